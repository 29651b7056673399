// A preloaded library that delays each fsync by 0.5 s while the file named by SLOW_FSYNC_IF exists.

#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static int sync_late(long call, int fd) {
    const char *flag = getenv("SLOW_FSYNC_IF");
    if (flag && access(flag, F_OK) == 0) {
        // The C library's function would pass through libfaketime.
        const struct timespec delay = {.tv_nsec = 500000000};
        syscall(SYS_clock_nanosleep, CLOCK_MONOTONIC, 0, &delay, NULL);
    }
    return syscall(call, fd);
}

int fsync(int fd) { return sync_late(SYS_fsync, fd); }

int fdatasync(int fd) { return sync_late(SYS_fdatasync, fd); }
