// Every simulated process loads this library first. It replaces the functions that the C library answers without a
// system call, which the simulator cannot see, and hides the real times and device numbers of files. `clock.rs`
// describes the file that it maps.
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/statfs.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

// Virtual time begins in 2060, so a file with a time before 2050 was changed by Linux.
#define REAL_UNTIL_S 2524608000

struct clocks {
    int64_t now_ns, wall_offset_ns, monotonic_offset_ns;
};

static const volatile struct clocks *clocks;
static int64_t last_ns;

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (!clocks) {
        int file = open("/opt/clocks", O_RDONLY | O_CLOEXEC);
        clocks = mmap(NULL, sizeof *clocks, PROT_READ, MAP_SHARED, file, 0);
        if (clocks == MAP_FAILED) abort();
        close(file);
    }
    // No two readings are equal, so that a loop which only watches the clock comes to an end.
    last_ns = clocks->now_ns > last_ns ? clocks->now_ns : last_ns + 1;
    int is_wall = clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE;
    int64_t ns = last_ns + (is_wall ? clocks->wall_offset_ns : clocks->monotonic_offset_ns);
    time->tv_sec = ns / 1000000000;
    time->tv_nsec = ns % 1000000000;
    return 0;
}

int gettimeofday(struct timeval *restrict time, void *restrict zone) {
    (void)zone;
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    time->tv_sec = now.tv_sec;
    time->tv_usec = now.tv_nsec / 1000;
    return 0;
}

time_t time(time_t *copy) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (copy) *copy = now.tv_sec;
    return now.tv_sec;
}

ssize_t getrandom(void *bytes, size_t length, unsigned flags) {
    return syscall(SYS_getrandom, bytes, length, flags);
}

// A file that has changed gets the virtual time at which it is first synced or examined.
static int sync_with_time(long call, int file) {
    struct stat found;
    struct timespec times[2] = {{0, UTIME_OMIT}};
    clock_gettime(CLOCK_REALTIME, &times[1]);
    if (fstat(file, &found) == 0 && found.st_mtime < REAL_UNTIL_S) futimens(file, times);
    return syscall(call, file);
}

int fsync(int file) { return sync_with_time(SYS_fsync, file); }

int fdatasync(int file) { return sync_with_time(SYS_fdatasync, file); }

int statx(int dir, const char *restrict name, int flags, unsigned mask, struct statx *restrict found) {
    if (syscall(SYS_statx, dir, name, flags, mask, found) != 0) return -1;
    char joined[4200];
    if (dir != AT_FDCWD && *name != '/') {
        snprintf(joined, sizeof joined, "/proc/self/fd/%d%s%s", dir, *name ? "/" : "", name);
        name = joined;
    }
    if (found->stx_mtime.tv_sec < REAL_UNTIL_S) {
        struct timespec times[2] = {{0, UTIME_OMIT}};
        clock_gettime(CLOCK_REALTIME, &times[1]);
        // A file that cannot be changed, such as the program, is older than the simulation.
        if (utimensat(AT_FDCWD, name, times, S_ISLNK(found->stx_mode) ? AT_SYMLINK_NOFOLLOW : 0) != 0) {
            times[1] = (struct timespec){REAL_UNTIL_S, 0};
        }
        found->stx_mtime = (struct statx_timestamp){.tv_sec = times[1].tv_sec, .tv_nsec = times[1].tv_nsec};
    }
    found->stx_atime = found->stx_btime = found->stx_ctime = found->stx_mtime;
    // `host.rs` gives each disk its own number of inodes.
    struct statfs disk;
    if (statfs(name, &disk) == 0) {
        found->stx_dev_major = 253;
        found->stx_dev_minor = disk.f_files;
    }
    return 0;
}
