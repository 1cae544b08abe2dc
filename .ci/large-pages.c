// Makes a program see pages of 16 KiB, as on Apple silicon. `.ci/laptop` preloads it into tests.
#define _GNU_SOURCE
#include <stdint.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { PAGE = 16384 };

extern long __sysconf(int name);

long sysconf(int name) { return name == _SC_PAGESIZE ? PAGE : __sysconf(name); }

static char *map(void *address, size_t len, long protection, long flags, long file, off_t offset) {
    return (char *)syscall(SYS_mmap, address, len, protection, flags, file, offset);
}

// A mapping of a file must start at such a page too. Reserves more, and returns what is left over.
void *mmap(void *address, size_t len, int protection, int flags, int file, off_t offset) {
    if (address || file < 0) return map(address, len, protection, flags, file, offset);
    size_t real_page = __sysconf(_SC_PAGESIZE);
    size_t whole_len = (len + real_page - 1) / real_page * real_page;
    char *reserved = map(NULL, whole_len + PAGE, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (reserved == MAP_FAILED) return MAP_FAILED;
    size_t skipped = -(uintptr_t)reserved % PAGE;
    if (skipped > 0) munmap(reserved, skipped);
    munmap(reserved + skipped + whole_len, PAGE - skipped);
    return map(reserved + skipped, len, protection, flags | MAP_FIXED, file, offset);
}

void *mmap64(void *address, size_t len, int protection, int flags, int file, off64_t offset) {
    return mmap(address, len, protection, flags, file, offset);
}
