/* MQTT 3.1.1 devices that publish in turn at QoS 1, and a librdkafka consumer that reads their messages.
 *
 *   fleet_load TOPIC DEVICES PORTS CONNECTS tcp|tls KEY=VALUE...
 *
 * Device N publishes to TOPIC/device-N. The devices take the PORTS of 127.0.0.1 in turn. The file CONNECTS has a CONNECT
 * packet of under 130 bytes for each. The consumer has the KEY=VALUE settings, and reads partition 0 of TOPIC.
 * With a group.id it reads all partitions as a member of that group, and must have committed every record at the end.
 * Each line of standard input is a command, which is answered with one line of JSON:
 *
 *   connect PIDS               Connects all devices anew. A new persistent session subscribes to commands/device-N.
 *   storm PIDS PORTS           Closes all connections. Each device then tries one of the new PORTS until it is accepted,
 *                              and offers its TLS session.
 *   publish PIDS SECONDS RATE  The devices together publish RATE messages a second: for a warm-up, and then for SECONDS.
 *
 * The CPU time of the processes PIDS is read around the measured period. PIDS and PORTS are lists with commas.
 *
 * A message that is unacknowledged, lost, duplicated, changed or out of its device's order ends the run with exit code 1.
 * The devices are the main thread, so the CPU time of all other threads is the consumer's. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <glob.h>
#include <netinet/tcp.h>
#include <openssl/ssl.h>
#include <pthread.h>
#include <signal.h>
#include <stdint.h>
#include <sys/prctl.h>
#include <time.h>

#include "fleet.h"

enum { PAYLOAD_BYTES = 200, LIST_MAX = 8, STALL_LIMIT_S = 15, WARM_UP_S = 1, CONNECTING_MAX = 32, SOURCE_ADDRESSES = 16 };
/* With more devices at a time, Mosquitto's listen queue would overflow, and the time would be that of TCP's retries. */
enum { STORM_CONNECTING_MAX = 100, RETRY_PAUSE_US = 100000, SERVER_UNAVAILABLE = 3 };
#define NS 1000000000LL

#ifdef PROTOBUF
/* The message of ../protobuf.py. The broker stores a schema registry's prefix before it. */
enum { PREFIX_BYTES = 6, DOUBLES = 8 };
struct __attribute__((packed)) payload {
    uint8_t number_tag;
    int64_t number;
    uint8_t due_tag;
    int64_t due_ns;
    char filling[PAYLOAD_BYTES - 18];
};
#else
enum { PREFIX_BYTES = 0 };
/* `number` counts the messages of all devices. */
struct payload {
    int64_t number, due_ns;
    char filling[PAYLOAD_BYTES - 16];
};
#endif

struct device {
    BIO *stream;
    SSL_SESSION *tls_session;
    uint8_t connect[130];
    int is_in_flight;
    /* The consumer's: how many of this device's messages it has read. */
    int64_t consumed;
};

struct switches {
    double voluntary, involuntary;
};

static struct device *devices;
static struct payload blank;
static const char *name;
static SSL_CTX *tls;
static int pids[LIST_MAX], pid_count, ports[LIST_MAX], port_count;
static int64_t device_count, rate, total, sent, *latencies;
static _Atomic int64_t consumed, next_device, resumed, tls_resumed, retries;
/* A device that is turned away tries again until this time. */
static int64_t retry_until_ns;
/* The consumer if it is in a group, and otherwise null. */
static rd_kafka_t *member;

static int64_t clock_ns(clockid_t clock) {
    struct timespec time;
    require(!clock_gettime(clock, &time), "a server has exited");
    return time.tv_sec * NS + time.tv_nsec;
}

static int64_t servers_cpu_ns(void) {
    int64_t sum = 0;
    for (int i = 0; i < pid_count; i++) {
        clockid_t clock;
        require(!clock_getcpuclockid(pids[i], &clock), "a server has exited");
        sum += clock_ns(clock);
    }
    return sum;
}

/* Counts how often the servers' threads have slept and been preempted. The counts of a thread end with the thread. */
static struct switches servers_switches(void) {
    struct switches sum = {0};
    for (int i = 0; i < pid_count; i++) {
        char pattern[64], line[256];
        glob_t threads;
        snprintf(pattern, sizeof pattern, "/proc/%d/task/*/status", pids[i]);
        require(!glob(pattern, 0, NULL, &threads), "a server has exited");
        for (char **path = threads.gl_pathv; *path; path++) {
            FILE *status = fopen(*path, "r");
            if (!status) continue;
            for (long count; fgets(line, sizeof line, status);) {
                if (sscanf(line, "voluntary_ctxt_switches: %ld", &count) == 1) sum.voluntary += count;
                if (sscanf(line, "nonvoluntary_ctxt_switches: %ld", &count) == 1) sum.involuntary += count;
            }
            fclose(status);
        }
        globfree(&threads);
    }
    return sum;
}

static int64_t consumer_cpu_ns(void) { return clock_ns(CLOCK_PROCESS_CPUTIME_ID) - clock_ns(CLOCK_THREAD_CPUTIME_ID); }

static void *consume(void *topic) {
    while (consumed < total) {
        struct payload payload;
        rd_kafka_message_t *record = member ? rd_kafka_consumer_poll(member, 1000) : rd_kafka_consume(topic, 0, 1000);
        if (!record) continue;
        require(!record->err, rd_kafka_err2str(record->err));
        require(record->len == PREFIX_BYTES + sizeof payload, "a record of the wrong length");
        memcpy(&payload, (char *)record->payload + PREFIX_BYTES, sizeof payload);
        require(payload.number >= 0 && payload.number < total && !memcmp(payload.filling, blank.filling, sizeof blank.filling),
                "a message was changed");
        require(payload.number / device_count == devices[payload.number % device_count].consumed++,
                "a message was lost, duplicated or reordered");
        latencies[payload.number] = clock_ns(CLOCK_MONOTONIC) - payload.due_ns;
        rd_kafka_message_destroy(record);
        consumed++;
    }
    return NULL;
}

static int try_receive(struct device *device, char *bytes, int len) {
    for (int at = 0, count; at < len; at += count)
        if ((count = BIO_read(device->stream, bytes + at, len - at)) <= 0) return 0;
    return 1;
}

static void expect(struct device *device, const char *response, const char *otherwise) {
    char received[8];
    require(try_receive(device, received, 2 + response[1]), otherwise);
    require(!memcmp(received, response, 2u + response[1]), otherwise);
}

/* Several source addresses, because the kernel searches long for a port once half of an address's ports are in use. */
static int open_socket(int number) {
    struct sockaddr_in source = {.sin_family = AF_INET, .sin_addr = {htonl(INADDR_LOOPBACK + number % SOURCE_ADDRESSES)}};
    struct sockaddr_in server = {AF_INET, htons((uint16_t)ports[number % port_count]), {htonl(INADDR_LOOPBACK)}, {0}};
    struct timeval limit = {.tv_sec = STALL_LIMIT_S};
    int fd = socket(AF_INET, SOCK_STREAM, 0), yes = 1;
    setsockopt(fd, IPPROTO_IP, IP_BIND_ADDRESS_NO_PORT, &yes, sizeof yes);
    require(fd >= 0 && !bind(fd, (struct sockaddr *)&source, sizeof source) && !connect(fd, (struct sockaddr *)&server, sizeof server),
            "failed to connect");
    setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &yes, sizeof yes);
    setsockopt(fd, SOL_SOCKET, SO_RCVTIMEO, &limit, sizeof limit);
    return fd;
}

static void subscribe(struct device *device) {
    uint8_t packet[64] = {0x82, 0, 0, 1};
    int filter_len = sprintf((char *)packet + 6, "commands/device-%d", (int)(device - devices));
    packet[1] = (uint8_t)(5 + filter_len), packet[5] = (uint8_t)filter_len, packet[6 + filter_len] = 1;
    require(BIO_write(device->stream, packet, 7 + filter_len) == 7 + filter_len, "failed to send SUBSCRIBE");
    expect(device, "\x90\3\0\1\1", "SUBSCRIBE was not granted");
}

static SSL *tls_of(struct device *device) {
    SSL *connection = NULL;
    BIO_get_ssl(device->stream, &connection);
    return connection;
}

/* Returns 0 if the server does not answer, or answers that it is unavailable. */
static int try_open_device(struct device *device) {
    BIO_free_all(device->stream);
    int fd = open_socket((int)(device - devices)), yes = 1, len = 2 + device->connect[1];
    device->stream = BIO_new_socket(fd, BIO_CLOSE);
    if (tls) device->stream = BIO_push(BIO_new_ssl(tls, 1), device->stream);
    if (device->tls_session) SSL_set_session(tls_of(device), device->tls_session);
    if (BIO_write(device->stream, device->connect, len) != len) return 0;
    /* A server with Nagle's algorithm holds its CONNACK until the session tickets are acknowledged: 40 ms for each device. */
    setsockopt(fd, IPPROTO_TCP, TCP_QUICKACK, &yes, sizeof yes);
    char connack[4];
    if (!try_receive(device, connack, 4) || connack[3] == SERVER_UNAVAILABLE) return 0;
    require(connack[0] == 0x20 && connack[3] == 0, "CONNECT was not accepted");
    int is_present = connack[2] & 1, is_clean = device->connect[9] & 2;
    resumed += is_present;
    tls_resumed += tls && SSL_session_reused(tls_of(device));
    if (!is_present && !is_clean) subscribe(device);
    return 1;
}

static void open_device(struct device *device) {
    while (!try_open_device(device)) {
        require(clock_ns(CLOCK_MONOTONIC) < retry_until_ns, "CONNECT was not answered, or the server is unavailable");
        retries++;
        usleep(RETRY_PAUSE_US);
    }
}

/* Closes a device's connection, and keeps its TLS session for the next one. */
static void drop_device(struct device *device) {
    SSL_SESSION_free(device->tls_session);
    device->tls_session = tls ? SSL_SESSION_dup(SSL_get_session(tls_of(device))) : NULL;
    BIO_free_all(device->stream);
    device->stream = NULL;
}

static void *open_devices(void *unused) {
    for (int64_t number; (number = next_device++) < device_count;) open_device(&devices[number]);
    return unused;
}

static void measure_connects(int is_storm) {
    int thread_count = is_storm ? STORM_CONNECTING_MAX : CONNECTING_MAX;
    pthread_t threads[thread_count];
    int64_t began = clock_ns(CLOCK_MONOTONIC), servers = servers_cpu_ns();
    next_device = resumed = tls_resumed = retries = 0;
    retry_until_ns = is_storm ? began + 2 * STALL_LIMIT_S * NS : 0;
    if (is_storm)
        for (int i = 0; i < device_count; i++) drop_device(&devices[i]);
    for (int i = 0; i < thread_count; i++) require(!pthread_create(&threads[i], NULL, open_devices, NULL), "no thread");
    for (int i = 0; i < thread_count; i++) pthread_join(threads[i], NULL);
    printf("{\"seconds\": %.3f, \"cpu_us\": %.3f, \"resumed\": %d, \"tls_resumed\": %d, \"retries\": %d}\n",
           (clock_ns(CLOCK_MONOTONIC) - began) / 1e9, (servers_cpu_ns() - servers) / 1e3 / device_count, (int)resumed,
           (int)tls_resumed, (int)retries);
}

/* A device reads its PUBACK only before its next message, which leaves more of the machine to the servers. */
static void await_puback(struct device *device) {
    if (device->is_in_flight) expect(device, "\x40\2\0\1", "a message was not acknowledged");
    device->is_in_flight = 0;
}

static void publish(int64_t due_ns) {
    struct device *device = &devices[sent % device_count];
    struct payload payload = blank;
    payload.number = sent, payload.due_ns = due_ns;
    uint8_t packet[512] = {0x32};
    int topic_len = sprintf((char *)packet + 5, "%.100s/device-%d", name, (int)(device - devices));
    int remaining = 2 + topic_len + 2 + PAYLOAD_BYTES;
    packet[1] = (uint8_t)(remaining | 128), packet[2] = (uint8_t)(remaining >> 7), packet[4] = (uint8_t)topic_len;
    packet[6 + topic_len] = 1;
    memcpy(packet + 7 + topic_len, &payload, sizeof payload);
    await_puback(device);
    require(BIO_write(device->stream, packet, 3 + remaining) == 3 + remaining, "failed to send PUBLISH");
    device->is_in_flight = 1;
    sent++;
}

/* Publishes `count` messages, and waits until all are consumed and acknowledged. */
static void run(int64_t count) {
    int64_t began = clock_ns(CLOCK_MONOTONIC);
    for (int64_t i = 0; i < count; i++) {
        int64_t due = began + i * NS / rate;
        clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &(struct timespec){due / NS, due % NS}, NULL);
        publish(due);
    }
    for (int ms = 0; consumed < sent; ms++, usleep(1000)) require(ms < STALL_LIMIT_S * 1000, "a message never arrived");
    for (int i = 0; i < device_count; i++) await_puback(&devices[i]);
}

static int partition_count(rd_kafka_t *kafka, rd_kafka_topic_t *topic) {
    const rd_kafka_metadata_t *metadata;
    require(!rd_kafka_metadata(kafka, 0, topic, &metadata, STALL_LIMIT_S * 1000), "the topic has no metadata");
    int count = metadata->topics[0].partition_cnt;
    rd_kafka_metadata_destroy(metadata);
    return count;
}

/* Returns the sum of the partitions' end offsets. */
static int64_t stored_records(rd_kafka_t *kafka, int partitions) {
    int64_t sum = 0;
    for (int partition = 0; partition < partitions; partition++) {
        int64_t low, high;
        rd_kafka_resp_err_t error = rd_kafka_query_watermark_offsets(kafka, name, partition, &low, &high, STALL_LIMIT_S * 1000);
        require(!error, rd_kafka_err2str(error));
        sum += high;
    }
    return sum;
}

static int names_group(char **settings) {
    for (; *settings; settings++)
        if (!strncmp(*settings, "group.id=", strlen("group.id="))) return 1;
    return 0;
}

/* The member continues from the offset that the group has committed in the round before. */
static void join_group(void) {
    rd_kafka_topic_partition_list_t *topics = rd_kafka_topic_partition_list_new(1);
    rd_kafka_topic_partition_list_add(topics, name, RD_KAFKA_PARTITION_UA);
    require(!rd_kafka_poll_set_consumer(member) && !rd_kafka_subscribe(member, topics), "failed to subscribe");
    rd_kafka_topic_partition_list_destroy(topics);
}

static void leave_group(int partitions, int64_t stored) {
    rd_kafka_topic_partition_list_t *assigned;
    /* This fails if the automatic commit has left nothing to do, so only the broker's offset is checked. */
    rd_kafka_commit(member, NULL, 0);
    require(!rd_kafka_assignment(member, &assigned) && assigned->cnt == partitions, "the member lacks a partition");
    require(!rd_kafka_committed(member, assigned, STALL_LIMIT_S * 1000), "failed to read the group's offsets");
    int64_t committed = 0;
    /* A partition without a commit has a negative offset. */
    for (int i = 0; i < partitions; i++) committed += assigned->elems[i].offset > 0 ? assigned->elems[i].offset : 0;
    require(committed == stored, "the group has not committed every record");
    rd_kafka_topic_partition_list_destroy(assigned);
    require(!rd_kafka_consumer_close(member), "failed to leave the group");
}

static int parse_list(char *text, int *values) {
    int count = 0;
    for (; text; count++) {
        require(count < LIST_MAX, "a list is too long");
        values[count] = atoi(strsep(&text, ","));
    }
    return count;
}

static int ascending(const void *left, const void *right) {
    int64_t a = *(const int64_t *)left, b = *(const int64_t *)right;
    return (a > b) - (a < b);
}

static void measure_messages(int64_t count, char **settings) {
    int64_t warm_up = WARM_UP_S * rate;
    require(rate > 0 && count > 0, "SECONDS or RATE is out of range");
    total = warm_up + count, sent = consumed = 0;
    require((latencies = calloc((size_t)total, sizeof *latencies)) != NULL, "out of memory");
    for (int i = 0; i < device_count; i++) devices[i].consumed = 0;
    rd_kafka_t *kafka = kafka_client(RD_KAFKA_CONSUMER, settings);
    rd_kafka_topic_t *topic = rd_kafka_topic_new(kafka, name, NULL);
    int partitions = partition_count(kafka, topic);
    int64_t first = stored_records(kafka, partitions);
    pthread_t consumer;
    member = names_group(settings) ? kafka : NULL;
    if (member) join_group();
    else require(!rd_kafka_consume_start(topic, 0, first), "failed to consume");
    require(!pthread_create(&consumer, NULL, consume, topic), "no thread");
    /* The default slack of 50 µs would count as latency. The consumer's threads, which inherit it, have started. */
    prctl(PR_SET_TIMERSLACK, 1);

    /* The switches include the warm-up, because reading them after it would interrupt the load. */
    struct switches before = servers_switches();
    run(warm_up);
    int64_t servers = servers_cpu_ns(), own = consumer_cpu_ns(), began = clock_ns(CLOCK_MONOTONIC);
    run(count);
    double carried_rate = (double)count * NS / (clock_ns(CLOCK_MONOTONIC) - began);
    servers = servers_cpu_ns() - servers, own = consumer_cpu_ns() - own;
    struct switches after = servers_switches();
    prctl(PR_SET_TIMERSLACK, 0);
    pthread_join(consumer, NULL);
    if (member) leave_group(partitions, first + total);
    else rd_kafka_consume_stop(topic, 0);
    require(stored_records(kafka, partitions) == first + total, "the topic has more records than were published");
    rd_kafka_topic_destroy(topic);
    rd_kafka_destroy(kafka);
    int64_t *measured = latencies + warm_up;
    qsort(measured, (size_t)count, sizeof *measured, ascending);
    printf("{\"cpu_us\": %.3f, \"consumer_cpu_us\": %.3f, \"p50_ms\": %.3f, \"p99_ms\": %.3f, \"messages\": %ld, ",
           servers / 1e3 / count, own / 1e3 / count, measured[count / 2] / 1e6, measured[count * 99 / 100] / 1e6, (long)total);
    printf("\"carried_rate\": %.0f, ", carried_rate);
    printf("\"wake_ups\": %.4f, \"preemptions\": %.4f}\n", (after.voluntary - before.voluntary) / total,
           (after.involuntary - before.involuntary) / total);
    free(latencies);
}

int main(int argc, char **argv) {
    require(argc > 6, "usage: see the top of fleet_load.c");
    signal(SIGPIPE, SIG_IGN);
    name = argv[1], device_count = atoi(argv[2]), port_count = parse_list(argv[3], ports);
    FILE *connects = fopen(argv[4], "rb");
    require(connects && device_count > 0, "an argument is out of range");
    require((devices = calloc((size_t)device_count, sizeof *devices)) != NULL, "out of memory");
    for (int i = 0; i < device_count; i++) {
        uint8_t *packet = devices[i].connect;
        require(fread(packet, 2, 1, connects) && packet[1] < 128 && fread(packet + 2, packet[1], 1, connects), "CONNECTS is malformed");
    }
    memset(blank.filling, 'x', sizeof blank.filling);
#ifdef PROTOBUF
    blank.number_tag = 1 << 3 | 1, blank.due_tag = 2 << 3 | 1;
    for (int index = 0; index < DOUBLES; index++) blank.filling[9 * index] = (char)((3 + index) << 3 | 1);
    blank.filling[9 * DOUBLES] = (3 + DOUBLES) << 3 | 2;
    blank.filling[9 * DOUBLES + 1] = sizeof blank.filling - 9 * DOUBLES - 2;
#endif
    tls = strcmp(argv[5], "tls") ? NULL : SSL_CTX_new(TLS_client_method());
    /* OpenSSL's own first choice. A machine's openssl.cnf may prefer P-384, whose handshake costs ten times as much. */
    require(!tls || SSL_CTX_set1_groups_list(tls, "X25519"), "OpenSSL lacks X25519");
    for (char line[256], verb[16], list[128], argument[128]; fgets(line, sizeof line, stdin); fflush(stdout)) {
        int words = sscanf(line, "%15s %127s %127s %ld", verb, list, argument, &rate);
        require(words >= 2, "unknown command");
        pid_count = parse_list(list, pids);
        if (words == 2 && !strcmp(verb, "connect")) {
            measure_connects(0);
        } else if (words == 3 && !strcmp(verb, "storm")) {
            port_count = parse_list(argument, ports);
            measure_connects(1);
        } else {
            require(words == 4 && !strcmp(verb, "publish"), "unknown command");
            measure_messages((int64_t)(atof(argument) * rate), argv + 6);
        }
    }
    return 0;
}
