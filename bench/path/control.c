/* Lets another process control the clocks and the profile of an unchanged program, into which it is preloaded.
 *
 *   PATH_CLOCK    a file with two 64-bit times in nanoseconds: the wall clock, then the monotonic clock.
 *                 A clock runs normally while its time is zero.
 *   PATH_TOGGLES  a named pipe. One byte starts callgrind's profile with empty caches, and the next byte writes it.
 *
 * `callgrind_control` is of no use here, because it interrupts the system calls of all threads. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <pthread.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
#include <valgrind/callgrind.h>

enum { CLOCKS = 2, NANOSECONDS = 1000000000 };

static const volatile int64_t *times;

int clock_gettime(clockid_t clock, struct timespec *time) {
    int64_t stopped = times && (clock == CLOCK_REALTIME || clock == CLOCK_MONOTONIC) ? times[clock] : 0;
    if (!stopped) return syscall(SYS_clock_gettime, clock, time);
    *time = (struct timespec){stopped / NANOSECONDS, stopped % NANOSECONDS};
    return 0;
}

/* No timer can become due during a wait while the clocks stand still. */
int epoll_wait(int queue, struct epoll_event *events, int count, int timeout_ms) {
    return epoll_pwait(queue, events, count, timeout_ms && times[CLOCK_MONOTONIC] ? -1 : timeout_ms, NULL);
}

static void *toggle_profiles(void *unused) {
    int toggles = open(getenv("PATH_TOGGLES"), O_RDWR | O_CLOEXEC);
    for (char byte; read(toggles, &byte, 1) == 1;) {
        CALLGRIND_START_INSTRUMENTATION;
        if (read(toggles, &byte, 1) != 1) break;
        /* CALLGRIND_DUMP_STATS would write only this thread. */
        VALGRIND_MONITOR_COMMAND("dump");
        CALLGRIND_STOP_INSTRUMENTATION;
    }
    return NULL;
}

__attribute__((constructor)) static void start(void) {
    times = mmap(NULL, CLOCKS * sizeof *times, PROT_READ, MAP_SHARED, open(getenv("PATH_CLOCK"), O_RDONLY), 0);
    if (times == MAP_FAILED || pthread_create(&(pthread_t){0}, NULL, toggle_profiles, NULL)) abort();
}
