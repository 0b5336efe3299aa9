// For LD_PRELOAD: SIGUSR1 advances all clocks of the process by two hours. WALL_CLOCK_AHEAD sets the wall clock ahead by
// that many seconds from the start.
//
// A node removes no expired record in its first hour, or in the hour after a jump of the wall clock alone.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <linux/futex.h>
#include <signal.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>

static _Atomic long skipped;
static long ahead;
static int (*real_clock_gettime)(clockid_t, struct timespec *);
static long (*real_syscall)(long, ...);

static void skip(int signal) { skipped += 2 * 3600; }

__attribute__((constructor)) static void start(void) {
    real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    real_syscall = dlsym(RTLD_NEXT, "syscall");
    const char *seconds = getenv("WALL_CLOCK_AHEAD");
    ahead = seconds ? atol(seconds) : 0;
    signal(SIGUSR1, skip);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = real_clock_gettime(clock, time);
    time->tv_sec += skipped + (clock == CLOCK_REALTIME ? ahead : 0);
    return result;
}

// Threads of Rust wait for absolute deadlines, which the kernel compares with the real clock.
long wrap_syscall(long, long, long, long, struct timespec *, long, long) __asm__("syscall");
long wrap_syscall(long number, long word, long operation, long value, struct timespec *deadline, long other, long mask) {
    struct timespec real;
    if (number == SYS_futex && ((int)operation & FUTEX_CMD_MASK) == FUTEX_WAIT_BITSET && deadline) {
        real = *deadline;
        real.tv_sec = real.tv_sec > skipped ? real.tv_sec - skipped : 0;
        deadline = &real;
    }
    return real_syscall(number, word, operation, value, deadline, other, mask);
}
