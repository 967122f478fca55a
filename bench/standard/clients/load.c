/* The loads of the Open MQTT Benchmark Suite, from one thread, for brokers on 127.0.0.1: QoS 1 and 16 bytes.
 *
 *   load PORTS SHAPE PUBLISHERS SUBSCRIBERS RATE WARM_UP_S MEASURED_S FACTOR
 *
 * The clients are spread over PORTS, a list with commas. Publisher N sends to test/N. The publishers take turns, at RATE
 * messages a second in all. With a RATE of 0, each keeps a window of messages in flight instead. SHAPE is one of:
 *
 *   p2p     subscriber N reads test/N
 *   fanin   all subscribers share $share/benchmark/test/#, with MQTT 5
 *   fanout  every subscriber has a subscription for each publisher's topic
 *
 * FACTOR is that of slow.c, or 1. All rates and times in the arguments and the result are those of the slowed clock.
 *
 * The program prints "ready" once the clients are connected, and "begin" and "end" around the measurement. A line of
 * JSON with the counts between those two follows at once, and another with the latencies once all messages have arrived.
 * It fails unless the number of deliveries is right. A latency runs from the write to the kernel's stamp on the
 * arriving segment, so it leaves out the time for which this program waits for a core. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <netinet/tcp.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

#define SECOND_NS 1000000000LL
/* The longest real time that the broker may take for the responses or deliveries that are due. */
#define PATIENCE_NS (60 * SECOND_NS)
#define POLL_NS (SECOND_NS / 100)

enum packet_type { CONNECT = 1, CONNACK = 2, PUBLISH = 3, PUBACK = 4, SUBSCRIBE = 8, SUBACK = 9 };
enum shape { P2P, FAN_IN, FAN_OUT };
enum {
    QOS = 1,
    PAYLOAD_BYTES = 16,
    KEEP_ALIVE_S = 300,
    /* The clients that connect at a time, which is less than Mosquitto's listen queue. */
    GROUP = 64,
    /* The most publishes before the next read, and the most reads before the next publish. */
    STEPS_MAX = 256,
    /* The limit of a packet in either direction. */
    PACKET_BYTES_MAX = 1024,
    READ_BYTES_MAX = 1 << 16,
    /* So many subscriptions fit in one SUBSCRIBE. */
    FAN_OUT_TOPICS_MAX = 64,
    PORTS_MAX = 8,
    /* At full speed: the most unacknowledged messages of a publisher, and the most undelivered ones of all. */
    WINDOW = 20,
    UNDELIVERED_MAX = 1000,
};

struct client {
    int fd;
    uint16_t packet_id;
    int unacknowledged;
    /* The beginning of a packet whose end has not arrived. */
    uint8_t *partial;
    size_t partial_bytes;
};

static struct {
    enum shape shape;
    int ports[PORTS_MAX], port_count, publishers, subscribers, factor;
    double rate, warm_up_s, measured_s;
} load;

/* The subscribers, and then the publishers. */
static struct client *clients;
static int queue;
static int64_t requests, responses, published, delivered;

/* The latencies of the messages that were published from `from_ns` until `until_ns`. */
static struct {
    int64_t from_ns, until_ns, count, capacity, *latencies_ns;
} measurement;

static void fail(const char *format, ...) {
    va_list arguments;
    va_start(arguments, format);
    vfprintf(stderr, format, arguments);
    fputc('\n', stderr);
    exit(1);
}

static void announce(const char *phase) {
    puts(phase);
    fflush(stdout);
}

static int64_t to_ns(struct timespec time) { return time.tv_sec * SECOND_NS + time.tv_nsec; }

/* The kernel stamps arriving segments with this clock. */
static int64_t now_ns(void) {
    struct timespec time;
    clock_gettime(CLOCK_REALTIME, &time);
    return to_ns(time);
}

static bool speaks_mqtt_5(void) { return load.shape == FAN_IN; }

static bool is_at_full_speed(void) { return load.rate == 0; }

static int64_t deliveries_per_publish(void) { return load.shape == FAN_OUT ? load.subscribers : 1; }

/* Sending. Each `put_` function returns the position after what it has written. */

static uint8_t *put_u16(uint8_t *to, uint16_t value) {
    *to++ = value >> 8;
    *to++ = value;
    return to;
}

static uint8_t *put_text(uint8_t *to, const char *text) {
    return mempcpy(put_u16(to, strlen(text)), text, strlen(text));
}

static uint8_t *put_topic(uint8_t *to, int publisher) {
    char topic[32];
    snprintf(topic, sizeof topic, "test/%d", publisher);
    return put_text(to, topic);
}

static uint8_t *put_no_properties(uint8_t *to) {
    if (speaks_mqtt_5()) *to++ = 0;
    return to;
}

static uint8_t *put_packet(uint8_t *to, enum packet_type type, int flags, const uint8_t *body, const uint8_t *end) {
    *to++ = type << 4 | flags;

    size_t length = end - body;
    for (; length > 127; length >>= 7) *to++ = 128 | (length & 127);
    *to++ = length;

    return mempcpy(to, body, end - body);
}

static void send_bytes(struct client *client, const uint8_t *bytes, const uint8_t *end) {
    if (send(client->fd, bytes, end - bytes, MSG_NOSIGNAL) != end - bytes) fail("failed to write: %m");
}

static void send_packet(struct client *client, enum packet_type type, int flags, const uint8_t *body,
                        const uint8_t *end) {
    uint8_t packet[PACKET_BYTES_MAX];
    send_bytes(client, packet, put_packet(packet, type, flags, body, end));
}

static int open_socket(int port) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(port)};
    address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    int fd = socket(AF_INET, SOCK_STREAM, 0);
    if (fd < 0 || connect(fd, (struct sockaddr *)&address, sizeof address)) fail("failed to connect: %m");

    int on = 1;
    struct timeval patience = {.tv_sec = PATIENCE_NS / SECOND_NS};
    setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
    setsockopt(fd, SOL_SOCKET, SO_TIMESTAMPNS, &on, sizeof on);
    setsockopt(fd, SOL_SOCKET, SO_SNDTIMEO, &patience, sizeof patience);

    /* A reset at the end leaves no socket in TIME_WAIT for the next run. */
    struct linger reset = {.l_onoff = 1, .l_linger = 0};
    setsockopt(fd, SOL_SOCKET, SO_LINGER, &reset, sizeof reset);
    return fd;
}

static void send_connect(int number) {
    enum { CLEAN_START = 2 };
    struct client *client = &clients[number];
    client->fd = open_socket(load.ports[number % load.port_count]);
    epoll_ctl(queue, EPOLL_CTL_ADD, client->fd, &(struct epoll_event){.events = EPOLLIN, .data.ptr = client});

    char client_id[32];
    snprintf(client_id, sizeof client_id, "load-%d", number);

    uint8_t body[PACKET_BYTES_MAX], *at = put_text(body, "MQTT");
    *at++ = speaks_mqtt_5() ? 5 : 4;
    *at++ = CLEAN_START;
    at = put_no_properties(put_u16(at, KEEP_ALIVE_S));
    send_packet(client, CONNECT, 0, body, put_text(at, client_id));
    requests++;
}

static void send_subscribe(int subscriber) {
    enum { PACKET_ID = 1, REQUIRED_FLAGS = 2 };
    uint8_t body[PACKET_BYTES_MAX], *at = put_no_properties(put_u16(body, PACKET_ID));

    if (load.shape == FAN_OUT) {
        for (int publisher = 0; publisher < load.publishers; publisher++) {
            at = put_topic(at, publisher);
            *at++ = QOS;
        }
    } else {
        at = load.shape == P2P ? put_topic(at, subscriber) : put_text(at, "$share/benchmark/test/#");
        *at++ = QOS;
    }

    send_packet(&clients[subscriber], SUBSCRIBE, REQUIRED_FLAGS, body, at);
    requests++;
}

static struct client *client_of(int publisher) { return &clients[load.subscribers + publisher]; }

/* The payload begins with the time. */
static uint8_t *put_publish(uint8_t *to, int publisher) {
    struct client *client = client_of(publisher);
    client->packet_id = client->packet_id % UINT16_MAX + 1;
    client->unacknowledged++;
    published++;

    uint8_t body[PACKET_BYTES_MAX];
    uint8_t *payload = put_no_properties(put_u16(put_topic(body, publisher), client->packet_id));
    int64_t published_ns = now_ns();
    memset(payload, 'x', PAYLOAD_BYTES);
    memcpy(payload, &published_ns, sizeof published_ns);

    return put_packet(to, PUBLISH, QOS << 1, body, payload + PAYLOAD_BYTES);
}

/* Publishes from the publisher whose turn it is. */
static void publish_next(void) {
    int publisher = published % load.publishers;
    uint8_t packet[PACKET_BYTES_MAX];
    send_bytes(client_of(publisher), packet, put_publish(packet, publisher));
}

/* Publishes in one write as many messages as the publisher's window has room for. */
static void fill_window(int publisher) {
    struct client *client = client_of(publisher);
    uint8_t packets[WINDOW * PACKET_BYTES_MAX], *end = packets;
    while (client->unacknowledged < WINDOW) end = put_publish(end, publisher);

    if (end > packets) send_bytes(client, packets, end);
}

/* Receiving */

struct packet {
    int type, flags;
    const uint8_t *body, *end;
};

/* Returns false unless the bytes begin with a whole packet. */
static bool parse_packet(const uint8_t *at, const uint8_t *end, struct packet *packet) {
    const uint8_t *body = at + 1;
    size_t length = 0;
    for (int shift = 0;; shift += 7) {
        if (body >= end) return false;

        length |= (size_t)(*body & 127) << shift;
        if (length > PACKET_BYTES_MAX || shift > 7) fail("the broker sent a packet that is too large");
        if (*body++ < 128) break;
    }
    if (body + length > end) return false;

    *packet = (struct packet){.type = *at >> 4, .flags = *at & 15, .body = body, .end = body + length};
    return true;
}

static void count_delivery(const struct packet *publish, int64_t arrived_ns) {
    int64_t published_ns;
    memcpy(&published_ns, publish->end - PAYLOAD_BYTES, sizeof published_ns);
    delivered++;

    if (is_at_full_speed()) return;
    if (published_ns < measurement.from_ns || published_ns >= measurement.until_ns) return;
    if (measurement.count == measurement.capacity) fail("the broker delivered messages more than once");
    measurement.latencies_ns[measurement.count++] = (arrived_ns - published_ns) / load.factor;
}

/* Writes the response, if the packet needs one, and returns the position after it. */
static uint8_t *handle_packet(const struct packet *packet, int64_t arrived_ns, uint8_t *response) {
    if (packet->type == PUBLISH) {
        if (packet->flags >> 1 != QOS) fail("the broker delivered a duplicate, or changed the QoS");
        count_delivery(packet, arrived_ns);

        size_t topic_bytes = packet->body[0] << 8 | packet->body[1];
        const uint8_t *packet_id = packet->body + 2 + topic_bytes;
        return put_packet(response, PUBACK, 0, packet_id, packet_id + 2);
    }

    if (packet->type == CONNACK && packet->body[1]) fail("the broker rejected a connect: %#x", packet->body[1]);
    if (packet->type == SUBACK && packet->end[-1] != QOS) fail("the broker rejected a filter: %#x", packet->end[-1]);
    if (packet->type == CONNACK || packet->type == SUBACK) responses++;
    return response;
}

/* Returns the number of bytes, which is 0 if there are none yet, and sets the time at which the last arrived. */
static size_t read_stamped(int fd, uint8_t *to, int64_t *arrived_ns) {
    _Alignas(struct cmsghdr) char control[CMSG_SPACE(sizeof(struct timespec))];
    struct iovec room = {to, READ_BYTES_MAX};
    struct msghdr header = {
        .msg_iov = &room, .msg_iovlen = 1, .msg_control = control, .msg_controllen = sizeof control};

    ssize_t length = recvmsg(fd, &header, MSG_DONTWAIT);
    if (length < 0 && errno == EAGAIN) return 0;
    if (length <= 0) fail("the broker closed a connection");

    struct cmsghdr *stamp = CMSG_FIRSTHDR(&header);
    *arrived_ns = stamp ? to_ns(*(struct timespec *)CMSG_DATA(stamp)) : now_ns();
    return length;
}

static void receive(struct client *client) {
    static uint8_t input[2 * READ_BYTES_MAX], output[2 * READ_BYTES_MAX];
    int64_t arrived_ns;
    size_t length = read_stamped(client->fd, input + client->partial_bytes, &arrived_ns);
    if (!length) return;
    if (client->partial_bytes) memcpy(input, client->partial, client->partial_bytes);

    const uint8_t *at = input, *end = input + client->partial_bytes + length;
    uint8_t *output_end = output;
    for (struct packet packet; parse_packet(at, end, &packet); at = packet.end) {
        if (packet.type == PUBACK) client->unacknowledged--;
        output_end = handle_packet(&packet, arrived_ns, output_end);
    }
    if (output_end > output) send_bytes(client, output, output_end);

    client->partial_bytes = end - at;
    if (client->partial_bytes) {
        client->partial = realloc(client->partial, client->partial_bytes);
        memcpy(client->partial, at, client->partial_bytes);
    }
}

static void poll_clients(int64_t wait_ns) {
    struct epoll_event events[STEPS_MAX];
    struct timespec timeout = {wait_ns / SECOND_NS, wait_ns % SECOND_NS};
    int count = epoll_pwait2(queue, events, STEPS_MAX, &timeout, NULL);
    if (count < 0 && errno != EINTR) fail("failed to wait for the sockets: %m");

    for (int index = 0; index < count; index++) receive(events[index].data.ptr);
}

static void await_count(const int64_t *count, int64_t expected, const char *what) {
    int64_t limit = now_ns() + PATIENCE_NS;
    while (*count < expected && now_ns() < limit) poll_clients(POLL_NS);

    if (*count != expected) fail("expected %lld %s, and got %lld", (long long)expected, what, (long long)*count);
}

static void await_responses(void) { await_count(&responses, requests, "CONNACKs and SUBACKs"); }

static void await_deliveries(void) { await_count(&delivered, published * deliveries_per_publish(), "deliveries"); }

/* The phases of a run */

static void parse_ports(char *list) {
    for (char *port = strtok(list, ","); port; port = strtok(NULL, ",")) {
        if (load.port_count == PORTS_MAX) fail("PORTS takes at most %d ports", PORTS_MAX);
        load.ports[load.port_count++] = atoi(port);
    }
    if (!load.port_count) fail("PORTS is empty");
}

static void parse_arguments(int count, char **words) {
    if (count != 9) fail("usage: load PORTS SHAPE PUBLISHERS SUBSCRIBERS RATE WARM_UP_S MEASURED_S FACTOR");

    if (!strcmp(words[2], "p2p")) {
        load.shape = P2P;
    } else if (!strcmp(words[2], "fanin")) {
        load.shape = FAN_IN;
    } else if (!strcmp(words[2], "fanout")) {
        load.shape = FAN_OUT;
    } else {
        fail("SHAPE must be p2p, fanin or fanout");
    }

    parse_ports(words[1]);
    load.publishers = atoi(words[3]);
    load.subscribers = atoi(words[4]);
    load.rate = atof(words[5]);
    load.warm_up_s = atof(words[6]);
    load.measured_s = atof(words[7]);
    load.factor = atoi(words[8]);

    if (load.publishers < 1 || load.subscribers < 1 || load.factor < 1 || load.measured_s <= 0) {
        fail("the counts, the measured time and the factor must be positive");
    }
    if (load.rate < 0) fail("the rate must not be negative");
    if (load.shape == P2P && load.publishers != load.subscribers) fail("p2p needs a subscriber for each publisher");
    if (load.shape == FAN_OUT && load.publishers > FAN_OUT_TOPICS_MAX) {
        fail("fanout takes at most %d publishers", FAN_OUT_TOPICS_MAX);
    }
}

static void connect_all(void) {
    int count = load.subscribers + load.publishers;
    clients = calloc(count, sizeof *clients);
    queue = epoll_create1(0);

    for (int first = 0; first < count; first += GROUP) {
        int end = first + GROUP < count ? first + GROUP : count;
        for (int number = first; number < end; number++) send_connect(number);
        await_responses();

        for (int number = first; number < end && number < load.subscribers; number++) send_subscribe(number);
        await_responses();
    }
}

/* A broker may take a while to create a topic, and to learn that a client is quiet between its messages. A slowed
 * broker would take too long for that, so each publisher sends a few messages before the slowing begins. */
static void introduce_publishers(void) {
    enum { MESSAGES = 3, PAUSE_US = 200000 };
    for (int message = 0; message < MESSAGES; message++) {
        for (int publisher = 1; publisher <= load.publishers; publisher++) {
            publish_next();
            if (publisher % GROUP == 0) await_deliveries();
        }
        await_deliveries();

        for (int64_t end = now_ns() + PAUSE_US * 1000LL; now_ns() < end;) poll_clients(POLL_NS);
    }
}

/* Publishes at the load's rate until `end_ns`. The first publish is due at once. */
static void publish_paced(int64_t end_ns) {
    double interval_ns = SECOND_NS * load.factor / load.rate;
    int64_t start_ns = now_ns(), count = 0, due_ns = start_ns;

    for (int64_t now = start_ns; now < end_ns; now = now_ns()) {
        for (int step = 0; step < STEPS_MAX && due_ns <= now; step++) {
            publish_next();
            due_ns = start_ns + (int64_t)(++count * interval_ns);
        }

        int64_t wait_ns = (due_ns < end_ns ? due_ns : end_ns) - now_ns();
        poll_clients(wait_ns > 0 ? wait_ns : 0);
    }
}

/* A broker may acknowledge faster than it delivers, so the undelivered messages have a limit too. */
static void publish_at_full_speed(int64_t end_ns) {
    static int publisher;

    while (now_ns() < end_ns) {
        for (int turn = 0; turn < load.publishers; turn++) {
            if (published - delivered / deliveries_per_publish() >= UNDELIVERED_MAX) break;

            fill_window(publisher);
            publisher = (publisher + 1) % load.publishers;
        }
        poll_clients(POLL_NS);
    }
}

static void publish_until(int64_t end_ns) {
    if (is_at_full_speed()) {
        publish_at_full_speed(end_ns);
    } else {
        publish_paced(end_ns);
    }
}

static int64_t real_ns(double slowed_s) { return slowed_s * load.factor * SECOND_NS; }

static void measure(void) {
    measurement.capacity = (load.rate * load.measured_s + 2) * deliveries_per_publish();
    measurement.latencies_ns = calloc(measurement.capacity, sizeof(int64_t));

    int64_t published_before = published, delivered_before = delivered;
    announce("begin");
    measurement.from_ns = now_ns();
    measurement.until_ns = measurement.from_ns + real_ns(load.measured_s);
    publish_until(measurement.until_ns);
    announce("end");

    printf("{\"published\": %lld, \"delivered\": %lld}\n", (long long)(published - published_before),
           (long long)(delivered - delivered_before));
    fflush(stdout);
}

static int compare_latencies(const void *left, const void *right) {
    int64_t first = *(const int64_t *)left, second = *(const int64_t *)right;
    return (first > second) - (first < second);
}

static double quantile_ms(double share) { return measurement.latencies_ns[(int64_t)(share * measurement.count)] / 1e6; }

/* At full speed a latency would only reflect the window, so there is none. */
static void report(void) {
    if (is_at_full_speed()) {
        puts("{}");
        return;
    }
    if (!measurement.count) fail("no message was published during the measurement");

    qsort(measurement.latencies_ns, measurement.count, sizeof(int64_t), compare_latencies);
    printf("{\"deliveries\": %lld, \"p50_ms\": %.4f, \"p99_ms\": %.4f}\n", (long long)measurement.count,
           quantile_ms(0.5), quantile_ms(0.99));
}

int main(int count, char **words) {
    parse_arguments(count, words);
    connect_all();
    if (load.factor > 1) introduce_publishers();

    /* The reader of this line begins the slowing, and then closes the standard input. */
    announce("ready");
    getchar();

    publish_until(now_ns() + real_ns(load.warm_up_s));
    measure();
    await_deliveries();
    report();
}
