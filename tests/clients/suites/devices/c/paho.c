/* The driver of Paho for C, with its synchronous API. ../__init__.py describes the arguments. */
#include <MQTTClient.h>
#include <string.h>

#include "driver.h"

/* The timeout of Paho's samples. */
#define TIMEOUT_MS 10000

static void check_paho(int code, const char *what) {
    check(code == MQTTCLIENT_SUCCESS, what, code);
}

static int on_message(void *context, char *topic, int topic_size, MQTTClient_message *command) {
    handle(command->payload, command->payloadlen);
    MQTTClient_freeMessage(&command);
    MQTTClient_free(topic);
    return 1;
}

static void on_connection_lost(void *context, char *cause) {
    check(0, "the connection", MQTTCLIENT_DISCONNECTED);
}

static MQTTClient create(const char *url, const char *client_id) {
    MQTTClient client;
    check_paho(MQTTClient_create(&client, url, client_id, MQTTCLIENT_PERSISTENCE_NONE, NULL), "create");
    return client;
}

static void connect_and_subscribe(MQTTClient client, const char *client_id, int is_clean) {
    MQTTClient_connectOptions options = MQTTClient_connectOptions_initializer;
    options.cleansession = is_clean;
    /* Only a URL with TLS uses these. */
    MQTTClient_SSLOptions tls = MQTTClient_SSLOptions_initializer;
    options.ssl = &tls;
    check_paho(MQTTClient_connect(client, &options), "connect");

    char topic[TOPIC_BYTES_MAX];
    snprintf(topic, sizeof topic, "commands/%s", client_id);
    check_paho(MQTTClient_subscribe(client, topic, 1), "subscribe");
}

static void receive(const char *url, const char *client_id, int is_clean) {
    MQTTClient client = create(url, client_id);
    check_paho(MQTTClient_setCallbacks(client, NULL, on_connection_lost, on_message, NULL), "setCallbacks");

    connect_and_subscribe(client, client_id, is_clean);
    report_subscribed();
    pause();
}

static void wake(const char *url, const char *client_id, int number) {
    MQTTClient client = create(url, client_id);
    connect_and_subscribe(client, client_id, 1);

    char topic[TOPIC_BYTES_MAX], reading[16];
    snprintf(topic, sizeof topic, "readings/%s", client_id);
    int size = snprintf(reading, sizeof reading, "%d", number);

    MQTTClient_deliveryToken token;
    check_paho(MQTTClient_publish(client, topic, size, reading, number % 3, 0, &token), "publish");
    check_paho(MQTTClient_waitForCompletion(client, token, TIMEOUT_MS), "waitForCompletion");

    check_paho(MQTTClient_disconnect(client, TIMEOUT_MS), "disconnect");
    MQTTClient_destroy(&client);
}

int main(int argc, char **argv) {
    const char *action = argv[1], *url = argv[2], *client_id = argv[3], *argument = argv[4];

    if (strcmp(action, "receive") == 0) {
        receive(url, client_id, strcmp(argument, "clean") == 0);
    } else {
        for (int number = 0; number < atoi(argument); number++) {
            wake(url, client_id, number);
            usleep(SLEEP_MS * 1000);
        }
    }
    return 0;
}
