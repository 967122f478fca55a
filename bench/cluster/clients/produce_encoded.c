/* Produce requests that are encoded ahead, with acks=all, as fast as they are answered: brokers without the cost
 * of a client.
 *
 *   produce_encoded TOPIC SECONDS BATCH_BYTES PORT...
 *
 * PORT: that of the leader, for each partition. Requests are not idempotent. They have batches for
 * several of a leader's partitions as long as all together have no more than 1 MiB, and five requests under way.
 * The batch of records of 1 KiB is always the same. Offsets must follow each other. Prints `started` when the clock
 * starts, and one JSON object at the end, as produce_load does. */

#include <arpa/inet.h>
#include <endian.h>
#include <errno.h>
#include <fcntl.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

#ifndef RECORD_BYTES
#define RECORD_BYTES 1024
#endif

enum {
    RECORD_BYTES_MAX = RECORD_BYTES + 32,
    BATCH_BYTES_MAX = 16 << 20,
    BATCH_HEADER_BYTES = 61,
    ATTRIBUTES_AT = 21,
    PARTITIONS_MAX = 1000,
    LEADERS_MAX = 16,
    UNDER_WAY_MAX = 5,
    REQUEST_BYTES_MAX = 1 << 20,
    BATCHES_MAX = 64,
    SECONDS_MAX = 600,
    ANSWER_LIMIT_S = 60,
    HEAD_BYTES_MAX = 512,
    ANSWER_BYTES_MAX = 8192,
    ANSWERED_BATCH_BYTES = 30,
    NS = 1000000000,
};

/* One connection, and the partitions that are led there. */
struct leader {
    int socket, port;
    int partitions[PARTITIONS_MAX], count, turn;
    /* Correlation ids: of the next request, and of the next answer. */
    uint32_t asked, answered;
    /* What is left to write of the last request. */
    struct iovec parts[1 + 2 * BATCHES_MAX];
    int part, part_count;
    uint8_t head[HEAD_BYTES_MAX], batch_heads[BATCHES_MAX][8];
    uint8_t answer[ANSWER_BYTES_MAX];
    size_t answer_bytes;
};

static int64_t next_offset[PARTITIONS_MAX];
static struct leader leaders[LEADERS_MAX];
static int leader_count;
static uint8_t *batch;
static size_t batch_bytes;
static int records;
static const char *topic;
static uint64_t sent, acknowledged;

static int64_t now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * (int64_t)NS + now.tv_nsec;
}

static void die(const char *what, const char *why) {
    fprintf(stderr, "produce_encoded: %s: %s\n", what, why);
    exit(1);
}

/* === encoding === */

static uint8_t *put(uint8_t *at, uint64_t value, int bytes) {
    for (int byte = bytes - 1; byte >= 0; byte--) *at++ = (uint8_t)(value >> 8 * byte);
    return at;
}

static uint64_t get(const uint8_t *at, int bytes) {
    uint64_t value = 0;
    while (bytes--) value = value << 8 | *at++;
    return value;
}

static uint8_t *put_varint(uint8_t *at, int64_t value) {
    uint64_t rest = (uint64_t)value << 1 ^ (uint64_t)(value >> 63);
    for (; rest > 127; rest >>= 7) *at++ = (uint8_t)(rest | 128);
    *at++ = (uint8_t)rest;
    return at;
}

static uint32_t crc32c(const uint8_t *bytes, size_t count) {
    uint32_t crc = ~0u;
    while (count--) {
        crc ^= *bytes++;
        for (int bit = 0; bit < 8; bit++) crc = crc >> 1 ^ (crc & 1 ? 0x82f63b78 : 0);
    }
    return ~crc;
}

/* The record batch v2 that every request has: as many records as fit. */
static void encode_batch(size_t bytes_max) {
    if (!(batch = malloc(bytes_max))) die("memory", strerror(errno));
    uint8_t value[RECORD_BYTES];
    FILE *random = fopen("/dev/urandom", "r");
    if (!random || fread(value, sizeof value, 1, random) != 1) die("/dev/urandom", strerror(errno));
    fclose(random);

    uint8_t *at = batch + BATCH_HEADER_BYTES;
    for (; (size_t)(at - batch) + RECORD_BYTES_MAX <= bytes_max; records++) {
        uint8_t body[RECORD_BYTES_MAX], *end = body;
        *end++ = 0;                   /* attributes */
        end = put_varint(end, 0);       /* timestamp */
        end = put_varint(end, records); /* offset */
        end = put_varint(end, -1);      /* no key */
        end = put_varint(end, RECORD_BYTES);
        memcpy(end, value, RECORD_BYTES);
        end = put_varint(end + RECORD_BYTES, 0); /* no headers */
        at = put_varint(at, end - body);
        memcpy(at, body, end - body);
        at += end - body;
    }
    batch_bytes = at - batch;
    uint64_t ms = (uint64_t)time(NULL) * 1000;
    at = put(batch, 0, 8);                /* base offset */
    at = put(at, batch_bytes - 12, 4);    /* length of what follows */
    at = put(at, (uint32_t)-1, 4);        /* leader epoch */
    at = put(at, 2, 1);                   /* magic */
    uint8_t *crc = at;
    at = put(at, 0, 4 + 2);               /* CRC, attributes */
    at = put(at, records - 1, 4);         /* last offset */
    at = put(put(at, ms, 8), ms, 8);      /* first and last timestamp */
    at = put(at, (uint64_t)-1, 8);        /* no producer id, */
    at = put(put(at, (uint16_t)-1, 2), (uint32_t)-1, 4); /* epoch, sequence */
    put(at, records, 4);
    put(crc, crc32c(batch + ATTRIBUTES_AT, batch_bytes - ATTRIBUTES_AT), 4);
}

static uint8_t *put_string(uint8_t *at, const char *text) {
    size_t length = strlen(text);
    at = put(at, length, 2);
    memcpy(at, text, length);
    return at + length;
}

/* Produce v7: a batch for each of the next partitions in turn, as many as fit. */
static void encode_request(struct leader *leader) {
    int batches = REQUEST_BYTES_MAX / batch_bytes;
    if (batches < 1) batches = 1;
    if (batches > BATCHES_MAX) batches = BATCHES_MAX;
    if (batches > leader->count) batches = leader->count;

    uint8_t *at = leader->head + 4;
    at = put_string(put(put(put(at, 0, 2), 7, 2), leader->asked++, 4), "bench");
    at = put(at, (uint16_t)-1, 2);                /* no transaction */
    at = put(put(at, (uint16_t)-1, 2), 30000, 4); /* acks, timeout */
    at = put(put_string(put(at, 1, 4), topic), batches, 4);
    size_t bytes = at - leader->head;
    put(leader->head, bytes - 4 + batches * (8 + batch_bytes), 4);
    leader->parts[0] = (struct iovec){leader->head, bytes};
    for (int number = 0; number < batches; number++) {
        uint8_t *head = leader->batch_heads[number];
        put(put(head, leader->partitions[leader->turn], 4), batch_bytes, 4);
        leader->turn = (leader->turn + 1) % leader->count;
        leader->parts[1 + 2 * number] = (struct iovec){head, 8};
        leader->parts[2 + 2 * number] = (struct iovec){batch, batch_bytes};
        sent += records;
    }
    leader->part = 0;
    leader->part_count = 1 + 2 * batches;
}

/* === connections === */

static struct leader *leader_at(int port) {
    for (int number = 0; number < leader_count; number++)
        if (leaders[number].port == port) return &leaders[number];
    if (leader_count == LEADERS_MAX) die("usage", "too many leaders");
    struct leader *leader = &leaders[leader_count++];
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(port)};
    address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    int yes = 1;
    leader->port = port;
    leader->socket = socket(AF_INET, SOCK_STREAM, 0);
    if (connect(leader->socket, (struct sockaddr *)&address, sizeof address)) die("connect", strerror(errno));
    setsockopt(leader->socket, IPPROTO_TCP, TCP_NODELAY, &yes, sizeof yes);
    fcntl(leader->socket, F_SETFL, O_NONBLOCK);
    return leader;
}

/* Begins a request if one more may be under way; says whether there is something to write. */
static int begin(struct leader *leader, int is_over) {
    if (leader->part < leader->part_count) return 1;
    if (is_over || leader->asked - leader->answered == UNDER_WAY_MAX) return 0;
    encode_request(leader);
    return 1;
}

static void write_some(struct leader *leader) {
    ssize_t count = writev(leader->socket, leader->parts + leader->part, leader->part_count - leader->part);
    if (count < 0 && errno != EAGAIN) die("write", strerror(errno));
    for (size_t rest = count > 0 ? count : 0; leader->part < leader->part_count; leader->part++) {
        struct iovec *part = &leader->parts[leader->part];
        if (rest < part->iov_len) {
            part->iov_base = (uint8_t *)part->iov_base + rest;
            part->iov_len -= rest;
            break;
        }
        rest -= part->iov_len;
    }
}

/* A leader that has not heard yet that it is one: unknown topic, no leader, not the leader. */
static int is_early(int error, int partition) {
    return next_offset[partition] == 0 && (error == 3 || error == 5 || error == 6);
}

/* What became of the oldest request. */
static void take(struct leader *leader, const uint8_t *answer, size_t bytes) {
    size_t at = 4 + 4 + 2 + strlen(topic) + 4;
    if (bytes < at || get(answer, 4) != leader->answered++) die("an answer", "not to the oldest request");
    for (uint64_t left = get(answer + at - 4, 4); left > 0; left--, at += ANSWERED_BATCH_BYTES) {
        if (bytes < at + ANSWERED_BATCH_BYTES) die("an answer", "too short");
        uint64_t partition = get(answer + at, 4);
        if (partition >= PARTITIONS_MAX) die("an answer", "of an unknown partition");
        int error = (int16_t)get(answer + at + 4, 2);
        int64_t offset = get(answer + at + 6, 8);
        if (is_early(error, partition)) {
            sent -= records;
            continue;
        }
        if (error || offset != next_offset[partition]) {
            char text[100];
            snprintf(text, sizeof text, "error %d, offset %lld instead of %lld", error, (long long)offset,
                     (long long)next_offset[partition]);
            die("a batch", text);
        }
        next_offset[partition] += records;
        acknowledged += records;
    }
}

static void read_some(struct leader *leader) {
    ssize_t count = read(leader->socket, leader->answer + leader->answer_bytes,
                         sizeof leader->answer - leader->answer_bytes);
    if (count == 0) die("read", "the broker has closed the connection");
    if (count < 0 && errno != EAGAIN) die("read", strerror(errno));
    if (count > 0) leader->answer_bytes += count;
    size_t at = 0;
    while (leader->answer_bytes - at >= 4) {
        size_t bytes = get(leader->answer + at, 4);
        if (bytes > sizeof leader->answer - 4) die("an answer", "too long");
        if (leader->answer_bytes - at - 4 < bytes) break;
        take(leader, leader->answer + at + 4, bytes);
        at += 4 + bytes;
    }
    leader->answer_bytes -= at;
    memmove(leader->answer, leader->answer + at, leader->answer_bytes);
}

int main(int count, char **arguments) {
    if (count < 5 || count - 4 > PARTITIONS_MAX) die("usage", "TOPIC SECONDS BATCH_BYTES PORT...");
    topic = arguments[1];
    double seconds = atof(arguments[2]);
    size_t bytes_max = strtoull(arguments[3], NULL, 10);
    if (strlen(topic) > HEAD_BYTES_MAX / 2 || seconds <= 0 || seconds > SECONDS_MAX ||
        bytes_max < BATCH_HEADER_BYTES + RECORD_BYTES_MAX || bytes_max > BATCH_BYTES_MAX)
        die("usage", "out of range");
    encode_batch(bytes_max);
    for (int partition = 0; partition < count - 4; partition++) {
        struct leader *leader = leader_at(atoi(arguments[4 + partition]));
        leader->partitions[leader->count++] = partition;
    }

    int64_t began = now_ns(), end = began + (int64_t)(seconds * NS), limit = end + ANSWER_LIMIT_S * (int64_t)NS;
    printf("started\n");
    fflush(stdout);
    for (;;) {
        struct pollfd polled[LEADERS_MAX];
        int64_t now = now_ns();
        int is_over = now >= end, waiting = 0;
        if (now >= limit) die("the last answers", "not in time");
        for (int number = 0; number < leader_count; number++) {
            int writes = begin(&leaders[number], is_over);
            polled[number] = (struct pollfd){leaders[number].socket, POLLIN | (writes ? POLLOUT : 0), 0};
            waiting += leaders[number].asked != leaders[number].answered;
        }
        if (is_over && !waiting) break;
        if (poll(polled, leader_count, 100) < 0) die("poll", strerror(errno));
        for (int number = 0; number < leader_count; number++) {
            if (polled[number].revents & (POLLIN | POLLERR | POLLHUP)) read_some(&leaders[number]);
            if (polled[number].revents & POLLOUT) write_some(&leaders[number]);
        }
    }
    double took = (now_ns() - began) / 1e9;
    struct rusage used;
    getrusage(RUSAGE_SELF, &used);
    double cpu = used.ru_utime.tv_sec + used.ru_stime.tv_sec + (used.ru_utime.tv_usec + used.ru_stime.tv_usec) / 1e6;
    printf("{\"sent\":%llu,\"acknowledged\":%llu,\"error\":\"\",\"bytes\":%llu,\"seconds\":%.3f,"
           "\"client_cpu_seconds\":%.3f,\"batch_bytes\":%zu}\n",
           (unsigned long long)sent, (unsigned long long)acknowledged,
           (unsigned long long)acknowledged * RECORD_BYTES, took, cpu, batch_bytes);
    return 0;
}
