import java.net.URI;
import org.eclipse.paho.client.mqttv3.IMqttDeliveryToken;
import org.eclipse.paho.client.mqttv3.MqttCallback;
import org.eclipse.paho.client.mqttv3.MqttClient;
import org.eclipse.paho.client.mqttv3.MqttConnectOptions;
import org.eclipse.paho.client.mqttv3.MqttException;
import org.eclipse.paho.client.mqttv3.MqttMessage;

/** The driver of Paho for Java. */
public class PahoJava extends JavaDriver implements MqttCallback {
    public static void main(String[] arguments) throws Exception {
        new PahoJava().run(arguments);
    }

    @Override
    void subscribe(URI url, String clientId, boolean isClean) throws MqttException {
        MqttConnectOptions options = new MqttConnectOptions();
        options.setCleanSession(isClean);

        MqttClient client = create(url, clientId);
        client.setCallback(this);
        client.connect(options);
        client.subscribe("commands/" + clientId, 1);
    }

    @Override
    void wake(URI url, String clientId, int number) throws MqttException {
        try (MqttClient client = create(url, clientId)) {
            client.connect();
            client.subscribe("commands/" + clientId, 1);
            client.publish("readings/" + clientId, reading(number), number % 3, false);
            client.disconnect();
        }
    }

    private static MqttClient create(URI url, String clientId) throws MqttException {
        return new MqttClient(url.toString(), clientId);
    }

    @Override
    public void messageArrived(String topic, MqttMessage command) {
        handle(command.getPayload());
    }

    @Override
    public void connectionLost(Throwable cause) {
        exit(cause);
    }

    @Override
    public void deliveryComplete(IMqttDeliveryToken token) {}
}
