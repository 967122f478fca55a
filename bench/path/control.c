/* Lets another process control the clocks and the profile of an unchanged program, into which it is preloaded.
 *
 *   PATH_CLOCK     a file with a 64-bit time in nanoseconds for each clock id up to CLOCK_BOOTTIME.
 *                  A clock runs normally while its time is zero.
 *   PATH_COMMANDS  a named pipe. `s` starts callgrind's profile with empty caches, and `w` writes the profile.
 *                  `t` wakes the idle program if a timer is due.
 *
 * `callgrind_control` is of no use here, because it interrupts the system calls of all threads. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
#include <valgrind/callgrind.h>

enum { CLOCKS = CLOCK_BOOTTIME + 1, NANOSECONDS = 1000000000, NANOSECONDS_PER_MS = 1000000 };

static const volatile int64_t *times;
/* The thread that last waited for events, and the time at which that wait ends. */
static _Atomic pthread_t waiter;
static _Atomic int64_t deadline = INT64_MAX;

int clock_gettime(clockid_t clock, struct timespec *time) {
    int64_t stopped = times && clock >= 0 && clock < CLOCKS ? times[clock] : 0;
    if (!stopped) return syscall(SYS_clock_gettime, clock, time);
    *time = (struct timespec){stopped / NANOSECONDS, stopped % NANOSECONDS};
    return 0;
}

static int is_due(void) { return times[CLOCK_MONOTONIC] >= deadline; }

/* Waits by the stopped clock. callgrind.py counts each call as a wake-up, so a pause by SIGSTOP must not end the wait. */
__attribute__((noinline)) int wait_for_events(int queue, struct epoll_event *events, int count, int64_t timeout_ms) {
    waiter = pthread_self();
    deadline = timeout_ms < 0 ? INT64_MAX : times[CLOCK_MONOTONIC] + timeout_ms * NANOSECONDS_PER_MS;
    for (;;) {
        int ready = epoll_pwait(queue, events, count, -1, NULL);
        if (ready >= 0 || errno != EINTR) return ready;
        if (is_due()) return epoll_pwait(queue, events, count, 0, NULL);
    }
}

int epoll_wait(int queue, struct epoll_event *events, int count, int timeout_ms) {
    if (timeout_ms && times[CLOCK_MONOTONIC]) return wait_for_events(queue, events, count, timeout_ms);
    return epoll_pwait(queue, events, count, timeout_ms, NULL);
}

static void interrupt_wait(int unused) {}

static void *run_commands(void *unused) {
    int commands = open(getenv("PATH_COMMANDS"), O_RDWR | O_CLOEXEC);
    for (char command; read(commands, &command, 1) == 1;) {
        if (command == 's') {
            CALLGRIND_START_INSTRUMENTATION;
        } else if (command == 'w') {
            /* CALLGRIND_DUMP_STATS would write only this thread. */
            VALGRIND_MONITOR_COMMAND("dump");
            CALLGRIND_STOP_INSTRUMENTATION;
        } else if (command == 't' && is_due()) {
            pthread_kill(waiter, SIGURG);
        }
    }
    return NULL;
}

__attribute__((constructor)) static void start(void) {
    signal(SIGURG, interrupt_wait);
    times = mmap(NULL, CLOCKS * sizeof *times, PROT_READ, MAP_SHARED, open(getenv("PATH_CLOCK"), O_RDONLY), 0);
    if (times == MAP_FAILED || pthread_create(&(pthread_t){0}, NULL, run_commands, NULL)) abort();
}
