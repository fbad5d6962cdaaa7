/* An LD_PRELOAD library that makes each fsync and fdatasync of a process take CHAOS_SYNC_MS milliseconds longer.
 *
 * The wait comes before the real call, so that a power cut during it loses the data.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static struct timespec delay;

__attribute__((constructor)) static void read_delay(void)
{
    const char *text = getenv("CHAOS_SYNC_MS");
    long ms = text == NULL ? 0 : atol(text);
    delay = (struct timespec){ms / 1000, ms % 1000 * 1000000};
}

static int after_delay(long call, int file)
{
    struct timespec left = delay;
    while (nanosleep(&left, &left) != 0 && errno == EINTR)
        continue;
    return (int)syscall(call, file);
}

int fsync(int file)
{
    return after_delay(SYS_fsync, file);
}

int fdatasync(int file)
{
    return after_delay(SYS_fdatasync, file);
}
