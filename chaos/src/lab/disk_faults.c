/* Preloaded into nodes. While the symbolic link $DISK_FAULT reads "hang:DIR" or "full:DIR", calls for files below DIR
   wait, or fail with ENOSPC. */
#define _GNU_SOURCE
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static int applies(int fd, const char *kind) {
    char fault[512] = "", link[32], path[512] = "";
    int saved = errno, is_set = readlink(getenv("DISK_FAULT"), fault, sizeof fault - 1) > 0;
    errno = saved;
    if (!is_set || strncmp(fault, kind, 5) != 0) return 0;
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    return readlink(link, path, sizeof path - 1) > 0 && strncmp(path, fault + 5, strlen(fault + 5)) == 0;
}

static int admits(int fd, int needs_space) {
    while (applies(fd, "hang:")) usleep(100000);
    if (!needs_space || !applies(fd, "full:")) return 1;
    errno = ENOSPC;
    return 0;
}

ssize_t write(int fd, const void *data, size_t size) { return admits(fd, 1) ? syscall(SYS_write, fd, data, size) : -1; }
ssize_t pwrite64(int fd, const void *data, size_t size, off64_t at) {
    return admits(fd, 1) ? syscall(SYS_pwrite64, fd, data, size, at) : -1;
}
ssize_t pread64(int fd, void *data, size_t size, off64_t at) {
    return admits(fd, 0) ? syscall(SYS_pread64, fd, data, size, at) : -1;
}
int fsync(int fd) { return admits(fd, 0) ? syscall(SYS_fsync, fd) : -1; }
int fdatasync(int fd) { return admits(fd, 0) ? syscall(SYS_fdatasync, fd) : -1; }
