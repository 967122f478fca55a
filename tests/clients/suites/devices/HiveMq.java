import com.hivemq.client.mqtt.MqttGlobalPublishFilter;
import com.hivemq.client.mqtt.datatypes.MqttQos;
import com.hivemq.client.mqtt.mqtt5.Mqtt5BlockingClient;
import com.hivemq.client.mqtt.mqtt5.Mqtt5Client;
import com.hivemq.client.mqtt.mqtt5.Mqtt5ClientBuilder;
import java.net.URI;

/** The driver of HiveMQ's client, with MQTT 5. */
public class HiveMq extends JavaDriver {
    private static final long SESSION_EXPIRY_S = 3600;

    public static void main(String[] arguments) throws Exception {
        new HiveMq().run(arguments);
    }

    @Override
    void subscribe(URI url, String clientId, boolean isClean) {
        Mqtt5BlockingClient client = builder(url, clientId)
                .addDisconnectedListener(context -> exit(context.getCause()))
                .buildBlocking();
        client.toAsync().publishes(MqttGlobalPublishFilter.ALL, command -> handle(command.getPayloadAsBytes()));

        client.connectWith()
                .cleanStart(isClean)
                .sessionExpiryInterval(isClean ? 0 : SESSION_EXPIRY_S)
                .send();
        subscribeToCommands(client, clientId);
    }

    @Override
    void wake(URI url, String clientId, int number) {
        Mqtt5BlockingClient client = builder(url, clientId).buildBlocking();
        client.connect();
        subscribeToCommands(client, clientId);

        client.publishWith()
                .topic("readings/" + clientId)
                .payload(reading(number))
                .qos(MqttQos.fromCode(number % 3))
                .send();
        client.disconnect();
    }

    private static Mqtt5ClientBuilder builder(URI url, String clientId) {
        Mqtt5ClientBuilder builder =
                Mqtt5Client.builder().identifier(clientId).serverHost(url.getHost()).serverPort(url.getPort());
        if (!url.getScheme().equals("tcp")) {
            builder = builder.webSocketConfig().serverPath(url.getPath()).applyWebSocketConfig();
        }
        return url.getScheme().equals("wss") ? builder.sslWithDefaultConfig() : builder;
    }

    private static void subscribeToCommands(Mqtt5BlockingClient client, String clientId) {
        client.subscribeWith().topicFilter("commands/" + clientId).qos(MqttQos.AT_LEAST_ONCE).send();
    }
}
