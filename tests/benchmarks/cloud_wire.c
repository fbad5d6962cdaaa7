/* The wire of `cloud.py`: returns each packet to the TUN device on standard input, after argv[1] nanoseconds.
 *
 * It works on kernels without netem. It is in C, because its CPU time is taken from the stores that are measured.
 */
#define _GNU_SOURCE
#include <poll.h>
#include <stdlib.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

enum { MTU = 9000, PACKETS = 8192, SECOND = 1000000000 }; /* Further packets wait in the device's queue. */

static struct packet {
    long due_ns, size;
    char data[MTU];
} ring[PACKETS];

static long now_ns(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * SECOND + now.tv_nsec;
}

int main(int count, char **arguments)
{
    long delay_ns = count == 2 ? atol(arguments[1]) : 0, first = 0, held = 0;
    prctl(PR_SET_TIMERSLACK, 1);
    for (;;) {
        struct packet *oldest = &ring[first], *next = &ring[(first + held) % PACKETS];
        long left_ns = held ? oldest->due_ns - now_ns() : SECOND;
        if (left_ns <= 0) {
            if (write(STDIN_FILENO, oldest->data, oldest->size) < 0)
                return 1;
            first = --held ? (first + 1) % PACKETS : 0; /* The first slots stay in the processor's cache. */
        } else if (held < PACKETS && (next->size = read(STDIN_FILENO, next->data, MTU)) > 0) {
            next->due_ns = now_ns() + delay_ns;
            held++;
        } else {
            struct pollfd device = {STDIN_FILENO, held < PACKETS ? POLLIN : 0, 0};
            ppoll(&device, 1, &(struct timespec){left_ns / SECOND, left_ns % SECOND}, NULL);
        }
    }
}
