/* Preload this library to add 1 ms to each read of a RocksDB table file, like a network disk. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

static int is_table_file(int descriptor) {
    char name[32], target[4096];
    snprintf(name, sizeof name, "/proc/self/fd/%d", descriptor);
    ssize_t length = readlink(name, target, sizeof target);
    return length > 4 && memcmp(target + length - 4, ".sst", 4) == 0;
}

ssize_t pread64(int descriptor, void *buffer, size_t size, off64_t offset) {
    ssize_t (*real)(int, void *, size_t, off64_t) = dlsym(RTLD_NEXT, "pread64");
    if (is_table_file(descriptor)) usleep(1000);
    return real(descriptor, buffer, size, offset);
}

ssize_t pread(int descriptor, void *buffer, size_t size, off_t offset) {
    return pread64(descriptor, buffer, size, offset);
}
