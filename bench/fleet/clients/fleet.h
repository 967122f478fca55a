/* Shared by fleet_load.c and fleet_bridge.c. */
#include <librdkafka/rdkafka.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static void require(int condition, const char *otherwise) {
    if (condition) return;
    fprintf(stderr, "%s\n", otherwise);
    _exit(1);
}

/* A client with librdkafka's defaults and the KEY=VALUE `settings`, which end with a null pointer. */
static rd_kafka_t *kafka_client(rd_kafka_type_t type, char **settings) {
    char error[512];
    rd_kafka_conf_t *conf = rd_kafka_conf_new();
    for (; *settings; settings++) {
        char *copy = strdup(*settings), *value = copy, *key = strsep(&value, "=");
        require(rd_kafka_conf_set(conf, key, value, error, sizeof error) == RD_KAFKA_CONF_OK, error);
        free(copy);
    }
    rd_kafka_t *client = rd_kafka_new(type, conf, error, sizeof error);
    require(client != NULL, error);
    return client;
}
