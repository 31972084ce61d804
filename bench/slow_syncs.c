/* Preload this library to delay each sync by as many milliseconds as the file $SYNC_DELAY has bytes. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>

static int call_late(const char *name, int descriptor) {
    int (*real)(int) = dlsym(RTLD_NEXT, name);
    const char *path = getenv("SYNC_DELAY");
    struct stat delay;
    if (path && stat(path, &delay) == 0) {
        sleep(delay.st_size / 1000);
        usleep(delay.st_size % 1000 * 1000);
    }
    return real(descriptor);
}

int fsync(int descriptor) { return call_late("fsync", descriptor); }

int fdatasync(int descriptor) { return call_late("fdatasync", descriptor); }
