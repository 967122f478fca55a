/* Connects, waits for the CONNACK and disconnects, WINDOW clients at a time.
 *
 *   mqtt_logins PORT FILE
 *
 * FILE holds the CONNECT packets of MQTT 3.1.1, one after the other, each shorter than 130 bytes. Prints
 * one JSON object. A CONNECT that is rejected ends it with exit code 1. */
#include <arpa/inet.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

#ifndef WINDOW
#define WINDOW 32
#endif

static void check(int is_fine, const char *what) {
    if (is_fine) return;
    perror(what);
    exit(1);
}

static void finish(int fd) {
    /* A reset, so that no port stays in TIME_WAIT. */
    const struct linger reset = {.l_onoff = 1};
    uint8_t connack[4];
    check(recv(fd, connack, 4, MSG_WAITALL) == 4, "no CONNACK");
    check(memcmp(connack, "\x20\x02\x00\x00", 4) == 0, "a login was rejected");
    check(send(fd, "\xe0\x00", 2, MSG_NOSIGNAL) == 2, "DISCONNECT");
    setsockopt(fd, SOL_SOCKET, SO_LINGER, &reset, sizeof reset);
    close(fd);
}

int main(int argc, char **argv) {
    check(argc == 3, "usage: mqtt_logins PORT FILE");
    const struct sockaddr_in broker = {AF_INET, htons((uint16_t)atoi(argv[1])), {htonl(INADDR_LOOPBACK)}, {0}};
    FILE *packets = fopen(argv[2], "rb");
    check(packets != NULL, argv[2]);
    struct timespec began, ended;
    int open[WINDOW];
    size_t count = 0;
    uint8_t packet[2 + 255];
    clock_gettime(CLOCK_MONOTONIC, &began);
    for (; fread(packet, 2, 1, packets) && fread(packet + 2, packet[1], 1, packets); count++) {
        int *fd = &open[count % WINDOW];
        if (count >= WINDOW) finish(*fd);
        *fd = socket(AF_INET, SOCK_STREAM, 0);
        check(connect(*fd, (const struct sockaddr *)&broker, sizeof broker) == 0, "connect");
        check(send(*fd, packet, 2u + packet[1], MSG_NOSIGNAL) == 2 + packet[1], "CONNECT");
    }
    for (size_t i = 0; i < WINDOW && i < count; i++) finish(open[i]);
    clock_gettime(CLOCK_MONOTONIC, &ended);
    double seconds = (double)(ended.tv_sec - began.tv_sec) + (double)(ended.tv_nsec - began.tv_nsec) / 1e9;
    printf("{\"logins\": %zu, \"seconds\": %.6f}\n", count, seconds);
    return 0;
}
