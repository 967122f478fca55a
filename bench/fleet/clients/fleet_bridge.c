/* The least that a bridge from Mosquitto to Kafka can do: it produces each message of TOPIC/# to TOPIC, with the rest
 * of the MQTT topic as its key, whose hash selects the partition. It acknowledges a message before Kafka has it.
 *
 *   fleet_bridge TOPIC MQTT_PORT KEY=VALUE...
 *
 * Prints `subscribed` when it is ready. */
#include <mosquitto.h>

#include "fleet.h"

static const char *name;

static void on_subscribe(struct mosquitto *mqtt, void *topic, int id, int count, const int *granted) {
    require(granted[0] == 1, "SUBSCRIBE was not granted");
    puts("subscribed");
    fflush(stdout);
}

static void on_message(struct mosquitto *mqtt, void *topic, const struct mosquitto_message *message) {
    const char *key = message->topic + strlen(name) + 1;
    /* The default partitioner of librdkafka, consistent_random, takes the CRC32 of the key. */
    int failed = rd_kafka_produce(topic, RD_KAFKA_PARTITION_UA, RD_KAFKA_MSG_F_COPY | RD_KAFKA_MSG_F_BLOCK,
                                  message->payload, (size_t)message->payloadlen, key, strlen(key), NULL);
    require(!failed, "failed to produce");
}

int main(int argc, char **argv) {
    char filter[256];
    require(argc > 3, "usage: see the top of fleet_bridge.c");
    snprintf(filter, sizeof filter, "%s/#", name = argv[1]);
    rd_kafka_topic_t *topic = rd_kafka_topic_new(kafka_client(RD_KAFKA_PRODUCER, argv + 3), name, NULL);
    mosquitto_lib_init();
    struct mosquitto *mqtt = mosquitto_new("bridge", true, topic);
    /* With Nagle's algorithm at both ends, each would wait for the other's delayed ACK. */
    mosquitto_int_option(mqtt, MOSQ_OPT_TCP_NODELAY, 1);
    mosquitto_subscribe_callback_set(mqtt, on_subscribe);
    mosquitto_message_callback_set(mqtt, on_message);
    require(!mosquitto_connect(mqtt, "127.0.0.1", atoi(argv[2]), 600), "failed to connect");
    require(!mosquitto_subscribe(mqtt, NULL, filter, 1), "failed to subscribe");
    return mosquitto_loop_forever(mqtt, -1, 1);
}
