/* Preloaded into any broker, this imitates a slower disk, and a machine with many cores.
 *
 *   SLOW_SYNC_US      the least time of an fdatasync, in microseconds
 *   SLOW_SYNC_SERIAL  1 for a disk that takes one fdatasync of the process at a time, in the order of the calls
 *   SLOW_CORES        the number of cores that the program is told it has
 *   SLOW_CONTROL      a file with a `struct control`, which another process fills in once the clients are connected
 *
 * With a factor of N, the program's clocks run N times slower, its timed waits last N times as long, and each thread
 * sleeps N - 1 times as long as it has computed. N threads then fit on one real core, and each seems to have its own.
 * A thread pays for its computing when it next reads the clock, writes or waits.
 *
 * Only calls into the C library are seen. bench/README.md lists what the imitation leaves out. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <pthread.h>
#include <sched.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

#define SECOND_NS 1000000000LL
/* A thread that does not wait computes for this long between two sleeps. */
#define STEP_NS 40000
/* A longer wait outlasts any run, and would overflow if it were stretched. */
#define WAIT_MAX_S 1000

/* The C library's own version of a function that this file replaces. */
#define REAL(name)                                   \
    ({                                               \
        static __typeof__(name) *found;              \
        if (!found) found = dlsym(RTLD_NEXT, #name); \
        found;                                       \
    })

struct control {
    /* When the slowing began, by CLOCK_MONOTONIC. */
    int64_t since_ns;
    /* Zero until then. */
    int64_t factor;
    /* The CPU time that all threads have paid for, without that of this library's clock reads and sleeps. */
    int64_t computed_ns;
};

/* What a thread has computed and paid. The times are real ones, by CLOCK_MONOTONIC. */
struct account {
    /* The thread's CPU time and the time at its last payment. */
    int64_t cpu_ns, paid_at_ns;
    /* When a slowed core would have finished all that the thread has computed. */
    int64_t due_ns;
    /* How far the thread was behind `due_ns` at its last payment. */
    int64_t overslept_ns;
};

enum payment { AFTER_A_STEP, AT_ONCE };

static volatile struct control *control;
static int64_t sync_ns, cpu_clock_cost_ns;
static bool is_disk_serial;
static __thread __attribute__((tls_model("initial-exec"))) struct account account;

/* Real and slowed time */

static int64_t to_ns(struct timespec time) { return time.tv_sec * SECOND_NS + time.tv_nsec; }

static struct timespec to_timespec(int64_t ns) { return (struct timespec){ns / SECOND_NS, ns % SECOND_NS}; }

static int64_t factor(void) { return control && control->factor ? control->factor : 1; }

static int64_t real_now(clockid_t clock) {
    struct timespec time;
    REAL(clock_gettime)(clock, &time);
    return to_ns(time);
}

static void real_sleep_until(int64_t monotonic_ns) {
    struct timespec end = to_timespec(monotonic_ns);
    while (REAL(clock_nanosleep)(CLOCK_MONOTONIC, TIMER_ABSTIME, &end, NULL) == EINTR) {}
}

static bool is_slowed(clockid_t clock) {
    bool is_cpu_clock = clock < 0 || clock == CLOCK_PROCESS_CPUTIME_ID || clock == CLOCK_THREAD_CPUTIME_ID;
    return factor() > 1 && !is_cpu_clock && clock <= CLOCK_BOOTTIME;
}

/* How far each clock was ahead of CLOCK_MONOTONIC at the start. */
static int64_t clock_offsets_ns[CLOCK_BOOTTIME + 1];

static int64_t slowed_now(clockid_t clock) {
    int64_t elapsed = real_now(CLOCK_MONOTONIC) - control->since_ns;
    return clock_offsets_ns[clock] + control->since_ns + elapsed / factor();
}

/* The real length of a wait that the program asks for. */
static struct timespec real_duration(struct timespec duration) {
    return duration.tv_sec > WAIT_MAX_S ? duration : to_timespec(to_ns(duration) * factor());
}

/* The time of the kernel's clock at which the program's clock will show `deadline`. */
static struct timespec real_deadline(clockid_t clock, struct timespec deadline) {
    if (!is_slowed(clock)) return deadline;

    int64_t now = slowed_now(clock);
    if (deadline.tv_sec > now / SECOND_NS + WAIT_MAX_S) return deadline;

    int64_t left = to_ns(deadline) > now ? to_ns(deadline) - now : 0;
    return to_timespec(real_now(clock) + left * factor());
}

/* Sleeps until a slowed core would have finished what this thread has computed. */
static void pay(enum payment when) {
    if (factor() == 1) return;

    int64_t now = real_now(CLOCK_MONOTONIC);
    if (when == AFTER_A_STEP && now - account.paid_at_ns < STEP_NS / 2) return;

    int saved_errno = errno;
    int64_t cpu = real_now(CLOCK_THREAD_CPUTIME_ID);
    int64_t spent = account.cpu_ns ? cpu - account.cpu_ns - cpu_clock_cost_ns : 0;
    if (spent < 0) spent = 0;
    __atomic_add_fetch(&control->computed_ns, spent, __ATOMIC_RELAXED);

    /* A thread that was idle gets no credit, but one that woke late does. */
    int64_t began = now - spent - account.overslept_ns;
    if (account.due_ns < began) account.due_ns = began;
    account.due_ns += spent * factor();

    int64_t allowed_debt = when == AT_ONCE ? 0 : STEP_NS * factor();
    if (account.due_ns - now > allowed_debt) {
        real_sleep_until(account.due_ns);
        now = real_now(CLOCK_MONOTONIC);
        cpu = real_now(CLOCK_THREAD_CPUTIME_ID);
    }

    account.overslept_ns = now > account.due_ns ? now - account.due_ns : 0;
    account.cpu_ns = cpu;
    account.paid_at_ns = now;
    errno = saved_errno;
}

/* A thread pays before it waits, and keeps no credit through the wait. */
static void before_wait(void) {
    pay(AT_ONCE);
    account.overslept_ns = 0;
}

/* Clocks */

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (!is_slowed(clock)) return REAL(clock_gettime)(clock, time);

    pay(AFTER_A_STEP);
    *time = to_timespec(slowed_now(clock));
    return 0;
}

int gettimeofday(struct timeval *time, void *zone) {
    (void)zone;
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    *time = (struct timeval){now.tv_sec, now.tv_nsec / 1000};
    return 0;
}

/* Waits */

int epoll_wait(int queue, struct epoll_event *events, int count, int timeout_ms) {
    if (timeout_ms == 0) {
        pay(AFTER_A_STEP);
    } else {
        before_wait();
    }

    if (timeout_ms > 0 && timeout_ms <= WAIT_MAX_S * 1000) timeout_ms *= factor();
    return REAL(epoll_wait)(queue, events, count, timeout_ms);
}

/* Rust's standard library waits on a futex until a deadline, and parking_lot for a duration. */
long syscall(long number, ...) {
    enum { ARGUMENTS = 6, OPERATION = 1, TIMEOUT = 3 };
    long arguments[ARGUMENTS];
    va_list list;
    va_start(list, number);
    for (int index = 0; index < ARGUMENTS; index++) arguments[index] = va_arg(list, long);
    va_end(list);

    int operation = arguments[OPERATION], command = operation & FUTEX_CMD_MASK;
    struct timespec real_timeout;
    if (number == SYS_futex && (command == FUTEX_WAIT || command == FUTEX_WAIT_BITSET)) {
        before_wait();

        const struct timespec *timeout = (const struct timespec *)arguments[TIMEOUT];
        if (timeout) {
            clockid_t clock = operation & FUTEX_CLOCK_REALTIME ? CLOCK_REALTIME : CLOCK_MONOTONIC;
            real_timeout = command == FUTEX_WAIT ? real_duration(*timeout) : real_deadline(clock, *timeout);
            arguments[TIMEOUT] = (long)&real_timeout;
        }
    }

    return REAL(syscall)(number, arguments[0], arguments[1], arguments[2], arguments[3], arguments[4], arguments[5]);
}

int pthread_cond_clockwait(pthread_cond_t *condition, pthread_mutex_t *mutex, clockid_t clock,
                           const struct timespec *deadline) {
    struct timespec real = real_deadline(clock, *deadline);
    return REAL(pthread_cond_clockwait)(condition, mutex, clock, &real);
}

int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *deadline) {
    /* A condition variable does not reveal its clock, but the two clocks are decades apart. */
    bool is_wall_time = deadline->tv_sec > real_now(CLOCK_REALTIME) / SECOND_NS / 2;
    return pthread_cond_clockwait(condition, mutex, is_wall_time ? CLOCK_REALTIME : CLOCK_MONOTONIC, deadline);
}

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time, struct timespec *left) {
    before_wait();

    bool is_deadline = flags & TIMER_ABSTIME;
    struct timespec real = is_deadline ? real_deadline(clock, *time) : real_duration(*time);
    int error = REAL(clock_nanosleep)(clock, flags, &real, left);
    if (error == EINTR && left && !is_deadline && left->tv_sec <= WAIT_MAX_S) {
        *left = to_timespec(to_ns(*left) / factor());
    }
    return error;
}

int nanosleep(const struct timespec *duration, struct timespec *left) {
    int error = clock_nanosleep(CLOCK_MONOTONIC, 0, duration, left);
    if (!error) return 0;

    errno = error;
    return -1;
}

/* Writes */

ssize_t send(int fd, const void *bytes, size_t count, int flags) {
    pay(AFTER_A_STEP);
    return REAL(send)(fd, bytes, count, flags);
}

ssize_t write(int fd, const void *bytes, size_t count) {
    pay(AFTER_A_STEP);
    return REAL(write)(fd, bytes, count);
}

ssize_t writev(int fd, const struct iovec *parts, int count) {
    pay(AFTER_A_STEP);
    return REAL(writev)(fd, parts, count);
}

/* Syncs */

/* The queue of a disk that takes one sync at a time. A mutex alone would let a late caller overtake the others. */
static struct {
    pthread_mutex_t mutex;
    pthread_cond_t turn_ended;
    uint64_t next_ticket, current_ticket;
    /* When the latest sync ends, by CLOCK_MONOTONIC. Only the thread whose turn it is uses this. */
    int64_t busy_until_ns;
} disk = {.mutex = PTHREAD_MUTEX_INITIALIZER, .turn_ended = PTHREAD_COND_INITIALIZER};

static void await_turn(void) {
    pthread_mutex_lock(&disk.mutex);
    uint64_t ticket = disk.next_ticket++;
    while (disk.current_ticket != ticket) pthread_cond_wait(&disk.turn_ended, &disk.mutex);
    pthread_mutex_unlock(&disk.mutex);
}

static void end_turn(void) {
    pthread_mutex_lock(&disk.mutex);
    disk.current_ticket++;
    pthread_cond_broadcast(&disk.turn_ended);
    pthread_mutex_unlock(&disk.mutex);
}

/* A caller books the disk's time in its turn, and sleeps afterwards. So the next sync begins when this one ends, as on
 * a real disk, and not when this thread has woken up. */
static int sync_serially(int fd) {
    await_turn();

    int64_t now = real_now(CLOCK_MONOTONIC);
    int64_t begin = disk.busy_until_ns > now ? disk.busy_until_ns : now;
    int64_t end = begin + sync_ns * factor();
    disk.busy_until_ns = end;
    int result = REAL(fdatasync)(fd), saved_errno = errno;

    end_turn();
    if (sync_ns) real_sleep_until(end);

    errno = saved_errno;
    return result;
}

int fdatasync(int fd) {
    pay(AT_ONCE);
    if (is_disk_serial) return sync_serially(fd);

    int64_t end = real_now(CLOCK_MONOTONIC) + sync_ns * factor();
    int result = REAL(fdatasync)(fd);
    if (sync_ns) real_sleep_until(end);
    return result;
}

/* Cores */

int sched_getaffinity(pid_t pid, size_t size, cpu_set_t *cores) {
    const char *imitated = getenv("SLOW_CORES");
    if (!imitated) return REAL(sched_getaffinity)(pid, size, cores);

    CPU_ZERO_S(size, cores);
    for (int core = 0; core < atoi(imitated); core++) CPU_SET_S(core, size, cores);
    return 0;
}

/* An imitated thread never waits for a core. The kernel's statistics of its real waits are hidden, because the slowed
 * clock would make those waits look N times as long. */
int open64(const char *path, int flags, ...) {
    va_list list;
    va_start(list, flags);
    mode_t mode = va_arg(list, mode_t);
    va_end(list);

    if (control && !strncmp(path, "/proc/", strlen("/proc/")) && strstr(path, "/schedstat")) {
        errno = ENOENT;
        return -1;
    }
    return REAL(open64)(path, flags, mode);
}

/* The start */

/* The least CPU time that a read of the thread's CPU clock takes. */
static int64_t measure_cpu_clock_cost(void) {
    enum { ROUNDS = 20, READS = 100 };
    int64_t least = INT64_MAX;
    for (int round = 0; round < ROUNDS; round++) {
        int64_t began = real_now(CLOCK_THREAD_CPUTIME_ID), ended = began;
        for (int read = 0; read < READS; read++) ended = real_now(CLOCK_THREAD_CPUTIME_ID);

        int64_t cost = (ended - began) / READS;
        if (cost < least) least = cost;
    }
    return least;
}

__attribute__((constructor)) static void start(void) {
    const char *sync_us = getenv("SLOW_SYNC_US"), *control_path = getenv("SLOW_CONTROL");
    if (sync_us) sync_ns = atol(sync_us) * 1000;

    const char *serial = getenv("SLOW_SYNC_SERIAL");
    is_disk_serial = serial && atoi(serial);
    if (!control_path) return;

    cpu_clock_cost_ns = measure_cpu_clock_cost();
    for (clockid_t clock = 0; clock <= CLOCK_BOOTTIME; clock++) {
        clock_offsets_ns[clock] = real_now(clock) - real_now(CLOCK_MONOTONIC);
    }
    clock_offsets_ns[CLOCK_MONOTONIC] = 0;

    int fd = open(control_path, O_RDWR);
    void *mapped = mmap(NULL, sizeof *control, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (mapped == MAP_FAILED) {
        perror(control_path);
        exit(1);
    }
    close(fd);
    control = mapped;
}
