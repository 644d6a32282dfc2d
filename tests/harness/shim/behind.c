/* Preloaded into a process: its wall clock is behind by the seconds in ONCEKEY_TEST_BEHIND_S. */
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = (int)syscall(SYS_clock_gettime, clock, time);
    const char *seconds = clock == CLOCK_REALTIME ? getenv("ONCEKEY_TEST_BEHIND_S") : NULL;
    if (result == 0 && seconds != NULL) {
        time->tv_sec -= atoll(seconds);
    }
    return result;
}
