/* Preloaded by volatile_disk.py, which is asked before each sync and each positional write. */
#define _GNU_SOURCE
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/un.h>
#include <unistd.h>

static int ask(const char *call, int file, long offset, long length) {
    struct sockaddr_un address = {AF_UNIX};
    unsigned char error;
    snprintf(address.sun_path, sizeof address.sun_path, "%s", getenv("VOLATILE_DISK"));
    int disk = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    if (connect(disk, (struct sockaddr *)&address, sizeof address)) abort();
    dprintf(disk, "%s %d %d %ld %ld\n", call, getpid(), file, offset, length);
    /* No response means that the power is off. */
    if (TEMP_FAILURE_RETRY(read(disk, &error, 1)) != 1) _exit(137);
    close(disk);
    return (errno = error) ? -1 : 0;
}

int fsync(int file) { return ask("sync", file, 0, 0); }
int fdatasync(int file) { return fsync(file); }

ssize_t pwrite64(int file, const void *data, size_t length, off64_t offset) {
    if (ask("write", file, offset, length)) return -1;
    return syscall(SYS_pwrite64, file, data, length, offset);
}
ssize_t pwrite(int file, const void *data, size_t length, off_t offset) {
    return pwrite64(file, data, length, offset);
}
