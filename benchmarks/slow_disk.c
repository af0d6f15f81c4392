/* Delays every fsync() and fdatasync() of a program that preloads this library.
 *
 * slow_disk.py compiles it, and defines DELAY_NANOSECONDS and TALLY_PATH.
 */

#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

/* Append one byte to the tally, which exists only while slow_disk.py counts the syncs. */
static void count(void)
{
    int tally = open(TALLY_PATH, O_WRONLY | O_APPEND | O_CLOEXEC);
    if (tally >= 0) {
        write(tally, ".", 1);
        close(tally);
    }
}

/* A signal must not shorten the delay. PostgreSQL's processes wake each other with signals. */
static void delay(void)
{
    struct timespec remaining = {.tv_nsec = DELAY_NANOSECONDS};
    while (nanosleep(&remaining, &remaining) < 0 && errno == EINTR) {
    }
}

int fsync(int descriptor)
{
    count();
    delay();
    return syscall(SYS_fsync, descriptor);
}

int fdatasync(int descriptor)
{
    count();
    delay();
    return syscall(SYS_fdatasync, descriptor);
}
