/*
 * Preloaded into a node: its wall clock is ahead by as many hours as the file that
 * ONCEKEY_TEST_AHEAD names has bytes.
 */
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = (int)syscall(SYS_clock_gettime, clock, time);
    const char *path = clock == CLOCK_REALTIME ? getenv("ONCEKEY_TEST_AHEAD") : NULL;
    struct stat file;
    if (result == 0 && path != NULL && stat(path, &file) == 0) {
        time->tv_sec += file.st_size * 3600;
    }
    return result;
}
