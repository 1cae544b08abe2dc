// Delays threads at random, as a busy machine does. `.ci/delays` preloads it into tests.
//
// A thread may pause when it starts, wakes up or uses a socket. These pauses reorder events, and
// each is shorter than an election timeout. A sync on a disk occasionally takes much longer.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <linux/magic.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdint.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/vfs.h>
#include <time.h>
#include <unistd.h>

enum {
    PAUSE_MICROS_MAX = 40000,
    STALL_MICROS_MAX = 1500000,
    // After a delay, a thread runs undisturbed for this many times as long, so that tests finish.
    RUN_FACTOR = 8,
};

// Declares `real`, the function of the C library that `name` replaces.
#define REAL(name)                         \
    static __thread __typeof__(name) *real; \
    if (!real) real = dlsym(RTLD_NEXT, #name)

// Sleeps in one of `odds` calls, for up to `micros_max`.
static void delay(uint64_t odds, uint64_t micros_max) {
    static __thread uint64_t undisturbed_until;
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    uint64_t now_micros = now.tv_sec * 1000000ull + now.tv_nsec / 1000;
    uint64_t random = now.tv_nsec * 0x9E3779B97F4A7C15ull >> 24;
    if (now_micros < undisturbed_until || random % odds != 0) return;
    uint64_t micros = random / odds % micros_max;
    undisturbed_until = now_micros + micros * (1 + RUN_FACTOR);
    int error = errno;
    usleep(micros);
    errno = error;
}

int fdatasync(int file) {
    REAL(fdatasync);
    struct statfs system;
    if (fstatfs(file, &system) == 0 && system.f_type != TMPFS_MAGIC) delay(200, STALL_MICROS_MAX);
    delay(8, PAUSE_MICROS_MAX);
    return real(file);
}

int connect(int socket, const struct sockaddr *address, socklen_t len) {
    REAL(connect);
    delay(3, PAUSE_MICROS_MAX);
    return real(socket, address, len);
}

ssize_t recv(int socket, void *buffer, size_t len, int flags) {
    REAL(recv);
    ssize_t result = real(socket, buffer, len, flags);
    delay(8, PAUSE_MICROS_MAX);
    return result;
}

ssize_t send(int socket, const void *buffer, size_t len, int flags) {
    REAL(send);
    ssize_t result = real(socket, buffer, len, flags);
    delay(8, PAUSE_MICROS_MAX);
    return result;
}

// Rust's locks, condition variables and channels wait and wake through this function.
long syscall(long number, ...) {
    REAL(syscall);
    long args[6];
    va_list list;
    va_start(list, number);
    for (int i = 0; i < 6; i++) args[i] = va_arg(list, long);
    va_end(list);
    long result = real(number, args[0], args[1], args[2], args[3], args[4], args[5]);
    if (number == SYS_futex) delay(8, PAUSE_MICROS_MAX);
    return result;
}

// A named Rust thread calls this function first.
int pthread_setname_np(pthread_t thread, const char *name) {
    REAL(pthread_setname_np);
    delay(4, PAUSE_MICROS_MAX);
    return real(thread, name);
}
