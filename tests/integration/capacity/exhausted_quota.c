/* Preload this library to simulate a user quota, which the reported free space does not reflect.
 * While the file named by QUOTA_MARKER exists, every write to a regular file fails with EDQUOT.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

ssize_t write(int descriptor, const void *data, size_t size) {
    const char *marker = getenv("QUOTA_MARKER");
    struct stat status;
    if (marker && access(marker, F_OK) == 0 && fstat(descriptor, &status) == 0 &&
        S_ISREG(status.st_mode)) {
        errno = EDQUOT;
        return -1;
    }
    return syscall(SYS_write, descriptor, data, size);
}
