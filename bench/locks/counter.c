/* Logs the lock acquisitions of an unchanged x86-64 program, into which it is preloaded.
 *
 *   LOCKS_SITES  a file with the hexadecimal offsets of the program's `lock cmpxchg` instructions
 *   LOCKS_LOG    the file that gets a `struct event` for each acquisition, once SIGUSR2 has arrived
 *   LOCKS_CORES  the number of cores that the program is told it has
 *
 * Every lock of Rust's standard library, parking_lot, dashmap and tokio is taken by a compare-and-swap that expects zero.
 * SIGUSR2 replaces each LOCK prefix with a breakpoint. Its handler logs the instruction's operand, and returns to the
 * instruction without the prefix. That is still atomic, because the whole process runs on one core. */
#define _GNU_SOURCE
#include <execinfo.h>
#include <fcntl.h>
#include <link.h>
#include <sched.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

/* The first two frames are those of the handler. */
enum { FRAMES = 30, OWN_FRAMES = 2, SLOTS = 1 << 16, PAGE = 4096, LOCK = 0xf0, BREAKPOINT = 0xcc };

struct event {
    uint64_t lock, thread;
    /* Offsets in the program, innermost first, and zero beyond the stack's end. All zero unless it is sampled. */
    uint64_t frames[FRAMES];
};

static uint8_t *base, **sites;
static size_t site_count;
static int log_fd;

int sched_getaffinity(pid_t pid, size_t size, cpu_set_t *cores) {
    CPU_ZERO_S(size, cores);
    for (int core = atoi(getenv("LOCKS_CORES")); core--;) CPU_SET_S(core, size, cores);
    return 0;
}

/* The address that the ModRM byte at `code` selects. The instruction has no immediate operand. */
static uint64_t operand(const uint8_t *code, int rex, const greg_t *registers) {
    static const int names[16] = {REG_RAX, REG_RCX, REG_RDX, REG_RBX, REG_RSP, REG_RBP, REG_RSI, REG_RDI,
                                  REG_R8,  REG_R9,  REG_R10, REG_R11, REG_R12, REG_R13, REG_R14, REG_R15};
    int mode = *code >> 6, from = *code++ & 7, has_index = from == 4;
    uint64_t address = 0;
    if (has_index) {
        int index = (*code >> 3 & 7) | (rex & 2) << 2;
        if (index != 4) address = (uint64_t)registers[names[index]] << (*code >> 6);
        from = *code++ & 7;
    }
    int32_t displacement;
    memcpy(&displacement, code, sizeof displacement);
    if (mode == 0 && from == 5) return (has_index ? address : (uint64_t)code + 4) + displacement;
    return address + registers[names[from | (rex & 1) << 3]] + (mode == 2 ? displacement : mode == 1 ? (int8_t)*code : 0);
}

/* Unwinding is slow, so only two acquisitions of a lock at each power of two get their stack. */
static int is_sampled(uint64_t lock) {
    static struct slot { uint64_t lock, count; } slots[SLOTS];
    struct slot *slot = &slots[(lock * 0x9e3779b97f4a7c15 >> 32) % SLOTS];
    uint64_t count = slot->lock == lock ? slot->count + 1 : 1;
    *slot = (struct slot){lock, count};
    return !(count & (count - 1)) || !((count - 1) & (count - 2));
}

static void on_breakpoint(int signal, siginfo_t *info, void *context) {
    const greg_t *registers = ((ucontext_t *)context)->uc_mcontext.gregs;
    const uint8_t *code = (const uint8_t *)registers[REG_RIP];
    int rex = *code == 0x0f ? 0 : *code++;
    uint64_t width = code[1] == 0xb0 ? UINT8_MAX : rex & 8 ? UINT64_MAX : UINT32_MAX;
    if (registers[REG_RAX] & width) return;
    struct event event = {operand(code + 2, rex, registers), (uint64_t)gettid(), {0}};
    void *frames[OWN_FRAMES + FRAMES];
    for (int i = is_sampled(event.lock) ? backtrace(frames, OWN_FRAMES + FRAMES) - OWN_FRAMES : 0; i-- > 0;)
        event.frames[i] = (uint64_t)frames[OWN_FRAMES + i] - (uint64_t)base;
    if (write(log_fd, &event, sizeof event) != sizeof event) abort();
}

static void set_breakpoints(int signal) {
    for (size_t i = 0; i < site_count; i++) {
        if (mprotect((void *)((uint64_t)sites[i] & -PAGE), PAGE, PROT_READ | PROT_WRITE | PROT_EXEC)) abort();
        if (*sites[i] == LOCK) *sites[i] = BREAKPOINT;
    }
}

/* The first object is the program. */
static int note_base(struct dl_phdr_info *object, size_t size, void *unused) {
    base = (uint8_t *)object->dlpi_addr;
    return 1;
}

__attribute__((constructor)) static void start(void) {
    cpu_set_t one = {0};
    CPU_SET(sched_getcpu(), &one);
    FILE *offsets = fopen(getenv("LOCKS_SITES"), "r");
    log_fd = open(getenv("LOCKS_LOG"), O_WRONLY | O_CREAT | O_TRUNC | O_APPEND, 0600);
    if (sched_setaffinity(0, sizeof one, &one) || !offsets || log_fd < 0) abort();
    dl_iterate_phdr(note_base, NULL);
    for (size_t offset; fscanf(offsets, "%zx", &offset) == 1; sites[site_count++] = base + offset)
        if (!(sites = reallocarray(sites, site_count + 1, sizeof *sites))) abort();
    /* Its first call loads the unwinder, which a signal handler must not do. */
    backtrace(&(void *){NULL}, 1);
    sigaction(SIGTRAP, &(struct sigaction){.sa_sigaction = on_breakpoint, .sa_flags = SA_SIGINFO}, NULL);
    sigaction(SIGUSR2, &(struct sigaction){.sa_handler = set_breakpoints, .sa_flags = SA_RESTART}, NULL);
}
