/* An LD_PRELOAD library that makes each sync of a process take CHAOS_SYNC_MS milliseconds longer.
 *
 * The wait comes before the real call, so that a power cut during it loses the data.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static struct timespec delay;

__attribute__((constructor)) static void read_delay(void)
{
    const char *text = getenv("CHAOS_SYNC_MS");
    long ns = text == NULL ? 0 : (long)(atof(text) * 1e6);
    delay = (struct timespec){ns / 1000000000, ns % 1000000000};
}

static void wait_for_disk(void)
{
    struct timespec left = delay;
    while (nanosleep(&left, &left) != 0 && errno == EINTR)
        continue;
}

int fsync(int file)
{
    wait_for_disk();
    return (int)syscall(SYS_fsync, file);
}

int fdatasync(int file)
{
    wait_for_disk();
    return (int)syscall(SYS_fdatasync, file);
}

/* A write with O_DSYNC is a sync too. LMDB ends each commit with one. */
ssize_t pwrite64(int file, const void *data, size_t size, off64_t offset)
{
    int flags = fcntl(file, F_GETFL);
    if (flags != -1 && (flags & O_DSYNC))
        wait_for_disk();
    return syscall(SYS_pwrite64, file, data, size, offset);
}

ssize_t pwrite(int file, const void *data, size_t size, off_t offset)
{
    return pwrite64(file, data, size, offset);
}
