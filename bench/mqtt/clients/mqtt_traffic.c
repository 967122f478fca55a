/* MQTT 3.1.1 load from one thread, with packets that are encoded ahead: a client that costs less than any broker.
 *
 *   mqtt_traffic messages PORTS PIDS SECONDS WINDOW QOS PUBLISHERS SUBSCRIBERS RATE
 *   mqtt_traffic live     PORTS PIDS SECONDS WINDOW QOS PUBLISHERS SUBSCRIBERS RATE
 *   mqtt_traffic connects PORTS PIDS SECONDS WINDOW
 *
 * PORTS and PIDS are lists with commas. Clients take the ports of 127.0.0.1 in turn, publishers first. The CPU time of
 * the processes PIDS is read around the measured period, which follows a warm-up. Prints one JSON object.
 *
 * `messages`: publisher N publishes to `bench/N`. With as many subscribers as publishers they form pairs; otherwise
 * every subscriber gets every message. With RATE 0 each publisher keeps WINDOW messages in flight, and a message is in
 * flight until it is acknowledged and all its subscribers have it. Otherwise the publishers take turns at RATE messages
 * a second in total, without waiting for anything. A lost, duplicated or reordered message ends the run with exit code 1.
 *
 * `live`: as `messages`, but it prints an empty line after the warm-up, and stops early when its standard input ends.
 *
 * `connects`: WINDOW clients at a time connect, wait for CONNACK, send DISCONNECT and wait for the broker to close. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <fcntl.h>
#include <netinet/tcp.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <sys/timerfd.h>
#include <time.h>
#include <unistd.h>

enum { CONNACK = 2, PUBLISH, PUBACK, PUBREC, PUBREL, PUBCOMP };
enum {
    PAYLOAD_BYTES = 64,
    /* Every packet of this load is shorter, so its remaining length takes one byte. */
    PACKET_BYTES_MAX = 128,
    READ_BYTES = 1 << 16,
    WINDOW_MAX = 256,
    CLIENTS_MAX = 10000,
    RATE_MAX = 100000,
    SECONDS_MAX = 300,
    LIST_MAX = 8,
    EVENTS_MAX = 256,
    PACKET_IDS = 65535,
    STALL_LIMIT_S = 15,
};
#define NS 1000000000LL
#define WARM_UP_NS (NS / 5)

/* The start of every payload. */
struct stamp {
    uint64_t publisher, sequence;
    int64_t sent_ns;
};

struct client {
    int fd, is_dirty, is_blocked, is_connected;
    uint8_t partial[PACKET_BYTES_MAX], *out;
    size_t partial_len, out_len, out_capacity;
    /* A publisher's packet and counts. `missing`: by sequence, how many subscribers still lack a message. */
    uint8_t packet[PACKET_BYTES_MAX];
    size_t packet_len;
    uint64_t sent, accepted, acknowledged, delivered;
    uint16_t missing[WINDOW_MAX];
    /* A subscriber's next sequence, by publisher. */
    uint64_t *expected;
};

/* The address of `input` marks the events of standard input. */
static struct client *clients, **dirty, input;
static int ports[LIST_MAX], port_count, pids[LIST_MAX], pid_count;
static int poller, timer, dirty_count, qos, publishers, subscribers, receivers, is_sending;
static uint64_t window, rate, sent, acknowledged, deliveries, opened, closed;
static int64_t *latencies, read_ns;
static size_t latency_count;

static void die(const char *what) {
    fprintf(stderr, "mqtt_traffic: %s%s%s\n", what, errno ? ": " : "", errno ? strerror(errno) : "");
    exit(1);
}

static void require(int condition, const char *otherwise) {
    if (condition) return;
    errno = 0;
    die(otherwise);
}

static void *allocated(void *memory) {
    if (!memory) die("allocate");
    return memory;
}

static int64_t clock_ns(clockid_t clock) {
    struct timespec time;
    if (clock_gettime(clock, &time)) die("clock_gettime");
    return time.tv_sec * NS + time.tv_nsec;
}

static int64_t now_ns(void) { return clock_ns(CLOCK_MONOTONIC); }

static int64_t brokers_cpu_ns(void) {
    int64_t sum = 0;
    for (int i = 0; i < pid_count; i++) {
        clockid_t clock;
        require(!clock_getcpuclockid(pids[i], &clock), "a broker has exited");
        sum += clock_ns(clock);
    }
    return sum;
}

/* === sockets === */

static void watch(int operation, int fd, uint32_t events, struct client *client) {
    struct epoll_event event = {.events = events, .data.ptr = client};
    if (epoll_ctl(poller, operation, fd, &event)) die("epoll_ctl");
}

static void mark_dirty(struct client *client) {
    if (!client->is_dirty) dirty[dirty_count++] = client;
    client->is_dirty = 1;
}

static void enqueue(struct client *client, const uint8_t *bytes, size_t len) {
    if (client->out_len + len > client->out_capacity) {
        client->out_capacity = 2 * (client->out_len + len);
        client->out = allocated(realloc(client->out, client->out_capacity));
    }
    memcpy(client->out + client->out_len, bytes, len);
    client->out_len += len;
    mark_dirty(client);
}

static void flush_all(void) {
    for (int i = 0; i < dirty_count; i++) {
        struct client *client = dirty[i];
        ssize_t count = send(client->fd, client->out, client->out_len, MSG_NOSIGNAL | MSG_DONTWAIT);
        if (count < 0 && errno != EAGAIN) die("send");
        if (count > 0) memmove(client->out, client->out + count, client->out_len -= (size_t)count);
        int is_blocked = client->out_len > 0;
        if (is_blocked != client->is_blocked) watch(EPOLL_CTL_MOD, client->fd, EPOLLIN | (is_blocked ? EPOLLOUT : 0), client);
        client->is_blocked = is_blocked;
        client->is_dirty = 0;
    }
    dirty_count = 0;
}

/* Connects to the next port, and enqueues the CONNECT of a clean session with a new client id. */
static void open_client(struct client *client) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons((uint16_t)ports[opened % port_count])};
    int yes = 1;
    address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    client->fd = socket(AF_INET, SOCK_STREAM, 0);
    if (client->fd < 0 || connect(client->fd, (struct sockaddr *)&address, sizeof address)) die("connect");
    setsockopt(client->fd, IPPROTO_TCP, TCP_NODELAY, &yes, sizeof yes);
    watch(EPOLL_CTL_ADD, client->fd, EPOLLIN, client);
    uint8_t packet[PACKET_BYTES_MAX] = {0x10, 0, 0, 4, 'M', 'Q', 'T', 'T', 4, 2, 2, 88};
    int len = sprintf((char *)packet + 14, "load-%d-%llu", (int)getpid(), (unsigned long long)opened++);
    packet[1] = (uint8_t)(12 + len);
    packet[13] = (uint8_t)len;
    client->is_connected = 0;
    enqueue(client, packet, 14 + (size_t)len);
}

/* Sends what is enqueued and blocks until the response has arrived. */
static void expect(struct client *client, const uint8_t *response, size_t len, const char *otherwise) {
    struct timeval limit = {.tv_sec = STALL_LIMIT_S};
    uint8_t received[8];
    flush_all();
    setsockopt(client->fd, SOL_SOCKET, SO_RCVTIMEO, &limit, sizeof limit);
    require(recv(client->fd, received, len, MSG_WAITALL) == (ssize_t)len && !memcmp(received, response, len), otherwise);
}

/* === messages === */

static int is_paired(void) { return publishers == subscribers; }

static void subscribe(struct client *client, int number) {
    uint8_t packet[PACKET_BYTES_MAX] = {0x82, 0, 0, 1};
    char *filter = (char *)packet + 6;
    int len = is_paired() || publishers == 1 ? sprintf(filter, "bench/%d", number % publishers) : sprintf(filter, "bench/#");
    packet[1] = (uint8_t)(len + 5);
    packet[5] = (uint8_t)len;
    packet[6 + len] = (uint8_t)qos;
    enqueue(client, packet, 7 + (size_t)len);
    expect(client, (uint8_t[]){0x90, 3, 0, 1, (uint8_t)qos}, 5, "SUBSCRIBE was not granted");
    client->expected = allocated(calloc((size_t)publishers, sizeof *client->expected));
}

static void encode_publish(struct client *client, int number) {
    int len = sprintf((char *)client->packet + 4, "bench/%d", number);
    client->packet_len = 4 + (size_t)len + (qos ? 2 : 0) + PAYLOAD_BYTES;
    client->packet[0] = (uint8_t)(PUBLISH << 4 | qos << 1);
    client->packet[1] = (uint8_t)(client->packet_len - 2);
    client->packet[3] = (uint8_t)len;
}

static void publish(struct client *client, int64_t now) {
    struct stamp stamp = {(uint64_t)(client - clients), client->sent, now};
    uint8_t *payload = client->packet + client->packet_len - PAYLOAD_BYTES;
    uint64_t id = client->sent % PACKET_IDS + 1;
    if (qos) payload[-2] = (uint8_t)(id >> 8), payload[-1] = (uint8_t)id;
    memcpy(payload, &stamp, sizeof stamp);
    enqueue(client, client->packet, client->packet_len);
    client->missing[client->sent++ % WINDOW_MAX] = (uint16_t)receivers;
    sent++;
    if (!qos) client->acknowledged++, acknowledged++;
}

static void fill_window(struct client *client) {
    uint64_t done = client->acknowledged < client->delivered ? client->acknowledged : client->delivered;
    while (is_sending && !rate && client->sent - done < window) publish(client, 0);
}

static void acknowledge(struct client *client, int first, const uint8_t *id) {
    enqueue(client, (uint8_t[]){(uint8_t)first, 2, id[0], id[1]}, 4);
}

static void on_publish(struct client *client, int first, const uint8_t *body, size_t len) {
    struct stamp stamp;
    require(client->expected && (first >> 1 & 3) == qos, "a PUBLISH for a publisher, or at another QoS");
    require(len == 2u + body[1] + (qos ? 2 : 0) + PAYLOAD_BYTES, "a PUBLISH of the wrong length");
    const uint8_t *payload = body + len - PAYLOAD_BYTES;
    memcpy(&stamp, payload, sizeof stamp);
    require(stamp.publisher < (uint64_t)publishers, "a message of an unknown publisher");
    struct client *publisher = &clients[stamp.publisher];
    require(!is_paired() || client == publisher + publishers, "a message for another subscriber");
    uint64_t expected = client->expected[stamp.publisher]++;
    require(stamp.sequence >= expected, "a message was duplicated");
    require(stamp.sequence == expected && expected < publisher->sent, "a message was lost or reordered");
    if (qos) acknowledge(client, (qos == 1 ? PUBACK : PUBREC) << 4, payload - 2);
    deliveries++;
    if (rate) {
        latencies[latency_count++] = read_ns - stamp.sent_ns;
    } else if (--publisher->missing[expected % WINDOW_MAX] == 0) {
        publisher->delivered++;
        fill_window(publisher);
    }
}

static void on_packet(struct client *client, int first, const uint8_t *body, size_t len) {
    int type = first >> 4;
    if (type == PUBLISH) return on_publish(client, first, body, len);
    require(len == 2, "an unexpected packet");
    /* The specification orders PUBACK and PUBREC, but not PUBCOMP. */
    if (type == PUBACK || type == PUBREC)
        require((uint64_t)(body[0] << 8 | body[1]) == client->accepted++ % PACKET_IDS + 1, "an acknowledgement out of order");
    if (type == CONNACK) {
        require(body[1] == 0, "CONNECT was rejected");
        client->is_connected = 1;
        enqueue(client, (uint8_t[]){0xe0, 0}, 2);
    } else if (type == PUBREC) {
        acknowledge(client, PUBREL << 4 | 2, body);
    } else if (type == PUBREL) {
        acknowledge(client, PUBCOMP << 4, body);
    } else {
        require(type == (qos == 1 ? PUBACK : PUBCOMP) && client->acknowledged < client->sent, "an unexpected packet");
        client->acknowledged++, acknowledged++;
        fill_window(client);
    }
}

/* === the loop === */

static void on_close(struct client *client) {
    require(!publishers && client->is_connected, "the broker closed a connection");
    close(client->fd);
    closed++;
    if (is_sending) open_client(client);
}

static void on_readable(struct client *client) {
    static uint8_t buffer[PACKET_BYTES_MAX + READ_BYTES];
    memcpy(buffer, client->partial, client->partial_len);
    ssize_t count = recv(client->fd, buffer + client->partial_len, READ_BYTES, MSG_DONTWAIT);
    if (count < 0 && errno == EAGAIN) return;
    if (count < 0 && errno != ECONNRESET) die("recv");
    if (count <= 0) return on_close(client);
    if (rate) read_ns = now_ns();
    size_t at = 0, end = client->partial_len + (size_t)count;
    for (; at + 2 <= end; at += 2u + buffer[at + 1]) {
        require(buffer[at + 1] >= 2 && buffer[at + 1] + 2 <= PACKET_BYTES_MAX, "a packet of an unexpected length");
        if (at + 2 + buffer[at + 1] > end) break;
        on_packet(client, buffer[at], buffer + at + 2, buffer[at + 1]);
    }
    memcpy(client->partial, buffer + at, client->partial_len = end - at);
}

/* Publishes what is due after `count` messages, and sets the timer for the next. Returns the new count. */
static uint64_t publish_due(int64_t began, int64_t now, uint64_t count) {
    int64_t due;
    for (; (due = began + (int64_t)(count * NS / rate)) <= now; count++) publish(&clients[sent % publishers], now);
    struct itimerspec next = {.it_value = {due / NS, due % NS}};
    flush_all();
    if (timerfd_settime(timer, TFD_TIMER_ABSTIME, &next, NULL)) die("timerfd_settime");
    return count;
}

static int is_drained(void) {
    return publishers ? acknowledged == sent && deliveries == sent * receivers : closed == opened;
}

/* Sends for `length_ns`, and then waits for everything in flight. */
static void run(int64_t length_ns) {
    int64_t began = now_ns();
    uint64_t paced = 0;
    int is_due = rate > 0;
    is_sending = 1;
    latency_count = 0;
    for (int i = 0; i < publishers; i++) fill_window(&clients[i]);
    for (uint64_t i = 0; !publishers && i < window; i++) open_client(&clients[i]);
    for (;;) {
        struct epoll_event events[EVENTS_MAX];
        int64_t now = now_ns();
        is_sending = now - began < length_ns;
        if (is_sending && is_due) paced = publish_due(began, now, paced);
        is_due = 0;
        flush_all();
        if (!is_sending && is_drained()) return;
        require(now - began < length_ns + STALL_LIMIT_S * NS, "a message or a response never arrived");
        int count = epoll_wait(poller, events, EVENTS_MAX, 100);
        if (count < 0 && errno != EINTR) die("epoll_wait");
        for (int i = 0; i < count; i++) {
            struct client *client = events[i].data.ptr;
            if (client == &input) {
                watch(EPOLL_CTL_DEL, STDIN_FILENO, 0, NULL);
                length_ns = now_ns() - began;
                continue;
            }
            if (!client) is_due = 1;
            if (client && events[i].events & EPOLLOUT) mark_dirty(client);
            if (client && events[i].events & ~EPOLLOUT) on_readable(client);
        }
    }
}

static int parse_list(char *text, int *values) {
    int count = 0;
    for (char *item = strtok(text, ","); item; item = strtok(NULL, ",")) {
        require(count < LIST_MAX, "a list is too long");
        values[count++] = atoi(item);
    }
    return count;
}

static int ascending(const void *left, const void *right) {
    int64_t a = *(const int64_t *)left, b = *(const int64_t *)right;
    return (a > b) - (a < b);
}

static void open_sessions(void) {
    for (int i = 0; i < publishers + subscribers; i++) {
        open_client(&clients[i]);
        expect(&clients[i], (uint8_t[]){CONNACK << 4, 2, 0, 0}, 4, "CONNECT was not accepted");
        if (i < publishers) encode_publish(&clients[i], i);
        else subscribe(&clients[i], i - publishers);
    }
}

int main(int argc, char **argv) {
    int is_live = argc == 10 && !strcmp(argv[1], "live");
    int is_messages = is_live || (argc == 10 && !strcmp(argv[1], "messages"));
    require(is_messages || (argc == 6 && !strcmp(argv[1], "connects")), "usage: see the top of mqtt_traffic.c");
    port_count = parse_list(argv[2], ports);
    pid_count = parse_list(argv[3], pids);
    double seconds = atof(argv[4]);
    window = strtoull(argv[5], NULL, 10);
    if (is_messages) {
        qos = atoi(argv[6]), publishers = atoi(argv[7]), subscribers = atoi(argv[8]), rate = strtoull(argv[9], NULL, 10);
        require(publishers > 0 && publishers <= CLIENTS_MAX && subscribers > 0 && subscribers <= CLIENTS_MAX, "1 to 10,000 clients");
    }
    receivers = is_paired() ? 1 : subscribers;
    require(port_count && seconds > 0 && seconds <= SECONDS_MAX && window >= 1 && window <= WINDOW_MAX && qos >= 0 &&
                qos <= 2 && rate <= RATE_MAX && (!rate || receivers == 1), "an argument is out of range");
    size_t count = is_messages ? (size_t)(publishers + subscribers) : window;
    clients = allocated(calloc(count, sizeof *clients));
    dirty = allocated(calloc(count, sizeof *dirty));
    latencies = allocated(calloc(rate * (size_t)(seconds + 2) + 1, sizeof *latencies));
    if ((poller = epoll_create1(0)) < 0 || (timer = timerfd_create(CLOCK_MONOTONIC, 0)) < 0) die("epoll or timer");
    watch(EPOLL_CTL_ADD, timer, EPOLLIN | EPOLLET, NULL);
    open_sessions();

    run(WARM_UP_NS);
    if (is_live) {
        watch(EPOLL_CTL_ADD, STDIN_FILENO, EPOLLIN, &input);
        puts("");
        fflush(stdout);
    }
    uint64_t before = deliveries + closed;
    int64_t cpu = brokers_cpu_ns(), began = now_ns();
    run((int64_t)(seconds * NS));
    int64_t took = now_ns() - began;
    cpu = brokers_cpu_ns() - cpu;
    qsort(latencies, latency_count, sizeof *latencies, ascending);
    printf("{\"count\": %llu, \"seconds\": %.6f, \"cpu_seconds\": %.6f, \"p50_us\": %.1f, \"p99_us\": %.1f}\n",
           (unsigned long long)(deliveries + closed - before), took / 1e9, cpu / 1e9, latencies[latency_count / 2] / 1e3,
           latencies[latency_count * 99 / 100] / 1e3);
    return 0;
}
