/* Preload this library to record file operations and to inject disk errors.
 *
 * Syncs never reach the device, because images.py derives their effect from the trace. The
 * variables are read at each call, so that every child of a fork server can have its own.
 *
 * DISK_ROOT        the directory whose operations are recorded
 * DISK_TRACE       the file that receives the records, in the format of trace.py
 * DISK_ERROR       "write|sync GLOB N": the Nth such call on a matching path fails with EIO
 * DISK_BAD_SECTOR  "INODE OFFSET": every read of that byte fails with EIO
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <limits.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

#define ALIAS(name, target) extern __typeof__(name) name __attribute__((alias(#target)))

enum kind { CREATE, MKDIR, LINK, RENAME, REMOVE, WRITE, RESIZE, SYNC_STARTED, SYNCED, SYNC_FAILED };
enum { SYNC_MICROSECONDS_MAX = 2000 };

static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;
static int trace = -1;

/* --- The trace --- */

/* An operation and its record happen under one lock, so that the trace has the real order. */
static void lock(void) {
    pthread_mutex_lock(&mutex);
    if (trace < 0)
        trace = syscall(SYS_openat, AT_FDCWD, getenv("DISK_TRACE"), O_WRONLY | O_APPEND | O_CLOEXEC);
    while (flock(trace, LOCK_EX) != 0)
        if (errno != EINTR) abort();
}

static long unlock(long result) {
    int error = errno;
    flock(trace, LOCK_UN);
    pthread_mutex_unlock(&mutex);
    errno = error;
    return result;
}

static void record(enum kind kind, ino_t inode, long number, const char *path, const void *data,
                   size_t size) {
    int64_t header[] = {kind, inode, number, strlen(path), size};
    struct iovec parts[] = {{header, sizeof header}, {(void *)path, header[3]}, {(void *)data, size}};
    if (writev(trace, parts, 3) != (ssize_t)(sizeof header + header[3] + size)) abort();
}

/* --- Paths --- */

static void path_of(int descriptor, char *path) {
    char link[32] = "/proc/self/cwd";
    if (descriptor != AT_FDCWD) snprintf(link, sizeof link, "/proc/self/fd/%d", descriptor);
    ssize_t length = readlink(link, path, PATH_MAX - 1);
    path[length < 0 ? 0 : length] = 0;
}

/* RocksDB writes its diagnostic LOG through stdio, whose calls cannot be intercepted. */
static int is_recorded(const char *path) {
    const char *root = getenv("DISK_ROOT");
    if (!root || strncmp(path, root, strlen(root)) != 0) return 0;
    char next = path[strlen(root)];
    return (next == 0 || next == '/') && strncmp(strrchr(path, '/'), "/LOG", 4) != 0;
}

/* Store the absolute form of `name` in `path`, and return whether that path is recorded. */
static int resolve(int directory, const char *name, char *path) {
    path[0] = 0;
    if (name[0] != '/') {
        path_of(directory, path);
        strncat(path, "/", PATH_MAX - 1 - strlen(path));
    }
    strncat(path, name, PATH_MAX - 1 - strlen(path));
    return is_recorded(path);
}

/* Store the path of `descriptor` in `path`. Return its inode, or 0 if it is not recorded. */
static ino_t recorded_inode(int descriptor, char *path) {
    struct stat status;
    if (!getenv("DISK_ROOT") || fstat(descriptor, &status) != 0) return 0;
    if (!S_ISREG(status.st_mode) && !S_ISDIR(status.st_mode)) return 0;
    path_of(descriptor, path);
    return is_recorded(path) ? status.st_ino : 0;
}

static ino_t inode_at(const char *path) {
    struct stat status;
    return stat(path, &status) == 0 ? status.st_ino : 0;
}

/* --- Errors --- */

/* Return whether DISK_ERROR selects this call, and if so set errno. Requires the lock. */
static int must_fail(const char *call, const char *path) {
    static int matches;
    const char *rule = getenv("DISK_ERROR");
    char failing_call[8], glob[64];
    int number;
    if (!rule || sscanf(rule, "%7s %63s %d", failing_call, glob, &number) != 3) return 0;
    if (strcmp(call, failing_call) != 0 || fnmatch(glob, path, 0) != 0) return 0;
    if (++matches != number) return 0;
    errno = EIO;
    return 1;
}

/* An offset of -1 stands for the position of the file. */
static int has_bad_sector(int descriptor, size_t size, off_t offset) {
    const char *rule = getenv("DISK_BAD_SECTOR");
    struct stat status;
    unsigned long inode;
    long bad;
    if (!rule || sscanf(rule, "%lu %ld", &inode, &bad) != 2) return 0;
    if (fstat(descriptor, &status) != 0 || !S_ISREG(status.st_mode) || status.st_ino != inode)
        return 0;
    if (offset < 0) offset = lseek(descriptor, 0, SEEK_CUR);
    if (bad < offset || offset + (long)size <= bad) return 0;
    errno = EIO;
    return 1;
}

ssize_t pread(int descriptor, void *buffer, size_t size, off_t offset) {
    if (has_bad_sector(descriptor, size, offset)) return -1;
    return syscall(SYS_pread64, descriptor, buffer, size, offset);
}
ALIAS(pread64, pread);

ssize_t read(int descriptor, void *buffer, size_t size) {
    if (has_bad_sector(descriptor, size, -1)) return -1;
    return syscall(SYS_read, descriptor, buffer, size);
}

/* --- Contents of files --- */

static ssize_t write_with(long call, int descriptor, const void *data, size_t size, off_t offset) {
    char path[PATH_MAX];
    ino_t inode = recorded_inode(descriptor, path);
    if (!inode) return syscall(call, descriptor, data, size, offset);
    lock();
    if (must_fail("write", path)) return unlock(-1);
    ssize_t written = syscall(call, descriptor, data, size, offset);
    if (written > 0) {
        if (call == SYS_write) offset = lseek(descriptor, 0, SEEK_CUR) - written;
        record(WRITE, inode, offset, path, data, written);
    }
    return unlock(written);
}

ssize_t write(int descriptor, const void *data, size_t size) {
    return write_with(SYS_write, descriptor, data, size, 0);
}

ssize_t pwrite(int descriptor, const void *data, size_t size, off_t offset) {
    return write_with(SYS_pwrite64, descriptor, data, size, offset);
}
ALIAS(pwrite64, pwrite);

static int resize_with(long call, int descriptor, long first, long second, long third) {
    char path[PATH_MAX];
    struct stat status;
    ino_t inode = recorded_inode(descriptor, path);
    if (!inode) return syscall(call, descriptor, first, second, third);
    lock();
    int result = syscall(call, descriptor, first, second, third);
    if (result == 0 && fstat(descriptor, &status) == 0)
        record(RESIZE, inode, status.st_size, path, "", 0);
    return unlock(result);
}

int ftruncate(int descriptor, off_t size) {
    return resize_with(SYS_ftruncate, descriptor, size, 0, 0);
}
ALIAS(ftruncate64, ftruncate);

int posix_fallocate(int descriptor, off_t offset, off_t size) {
    return resize_with(SYS_fallocate, descriptor, 0, offset, size) == 0 ? 0 : errno;
}
ALIAS(posix_fallocate64, posix_fallocate);

int fsync(int descriptor) {
    char path[PATH_MAX];
    ino_t inode = recorded_inode(descriptor, path);
    if (!inode) return 0;
    long thread = syscall(SYS_gettid);
    lock();
    record(SYNC_STARTED, inode, thread, path, "", 0);
    unlock(0);
    /* Other threads may write meanwhile, and this sync does not cover their writes. */
    usleep(random() % SYNC_MICROSECONDS_MAX);
    lock();
    int fails = must_fail("sync", path);
    record(fails ? SYNC_FAILED : SYNCED, inode, thread, path, "", 0);
    return unlock(fails ? -1 : 0);
}
ALIAS(fdatasync, fsync);

/* --- Directory entries --- */

static int open_with(int directory, const char *name, int flags, mode_t mode) {
    char path[PATH_MAX], opened[PATH_MAX];
    int is_unnamed = (flags & O_TMPFILE) == O_TMPFILE;
    if (!(is_unnamed || flags & (O_CREAT | O_TRUNC)) || !resolve(directory, name, path))
        return syscall(SYS_openat, directory, name, flags, mode);
    lock();
    int is_new = is_unnamed || !inode_at(path);
    int descriptor = syscall(SYS_openat, directory, name, flags, mode);
    if (descriptor >= 0) {
        ino_t inode = recorded_inode(descriptor, opened);
        if (is_new) record(CREATE, inode, 0, path, "", 0);
        if (is_new && !is_unnamed) record(LINK, inode, 0, path, "", 0);
        if (!is_new && flags & O_TRUNC) record(RESIZE, inode, 0, path, "", 0);
    }
    return unlock(descriptor);
}

int openat(int directory, const char *name, int flags, ...) {
    va_list arguments;
    va_start(arguments, flags);
    mode_t mode = va_arg(arguments, mode_t);
    va_end(arguments);
    return open_with(directory, name, flags, mode);
}
ALIAS(openat64, openat);

int open(const char *name, int flags, ...) {
    va_list arguments;
    va_start(arguments, flags);
    mode_t mode = va_arg(arguments, mode_t);
    va_end(arguments);
    return open_with(AT_FDCWD, name, flags, mode);
}
ALIAS(open64, open);

/* Record the change of the entry `path` if `result` is 0, and release the lock. */
static int changed(int result, enum kind kind, const char *path, const char *source) {
    if (result == 0) record(kind, inode_at(path), 0, path, source, strlen(source));
    return unlock(result);
}

int mkdir(const char *name, mode_t mode) {
    char path[PATH_MAX];
    if (!resolve(AT_FDCWD, name, path)) return syscall(SYS_mkdirat, AT_FDCWD, name, mode);
    lock();
    return changed(syscall(SYS_mkdirat, AT_FDCWD, name, mode), MKDIR, path, "");
}

int linkat(int from, const char *source, int to, const char *name, int flags) {
    char path[PATH_MAX];
    if (!resolve(to, name, path)) return syscall(SYS_linkat, from, source, to, name, flags);
    lock();
    return changed(syscall(SYS_linkat, from, source, to, name, flags), LINK, path, "");
}

int link(const char *source, const char *name) {
    return linkat(AT_FDCWD, source, AT_FDCWD, name, 0);
}

int rename(const char *source, const char *name) {
    char old[PATH_MAX], path[PATH_MAX];
    if (!resolve(AT_FDCWD, source, old) || !resolve(AT_FDCWD, name, path))
        return syscall(SYS_renameat2, AT_FDCWD, source, AT_FDCWD, name, 0);
    lock();
    return changed(syscall(SYS_renameat2, AT_FDCWD, source, AT_FDCWD, name, 0), RENAME, path, old);
}

int unlinkat(int directory, const char *name, int flags) {
    char path[PATH_MAX];
    if (!resolve(directory, name, path)) return syscall(SYS_unlinkat, directory, name, flags);
    lock();
    return changed(syscall(SYS_unlinkat, directory, name, flags), REMOVE, path, "");
}

int unlink(const char *name) { return unlinkat(AT_FDCWD, name, 0); }

int rmdir(const char *name) { return unlinkat(AT_FDCWD, name, AT_REMOVEDIR); }
