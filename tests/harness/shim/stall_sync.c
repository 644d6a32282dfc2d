/*
 * Preloaded into a node: a sync of a file whose path contains ONCEKEY_TEST_STALL_PATH hangs while
 * the file that ONCEKEY_TEST_STALL_SYNC names exists. It makes that file one byte long, to show
 * that it hangs.
 */
#define _GNU_SOURCE
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

int fdatasync(int file) {
    char link[32], path[PATH_MAX] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    if (readlink(link, path, sizeof path - 1) > 0 && strstr(path, getenv("ONCEKEY_TEST_STALL_PATH")) != NULL) {
        while (truncate(getenv("ONCEKEY_TEST_STALL_SYNC"), 1) == 0) {
            usleep(10000);
        }
    }
    return (int)syscall(SYS_fdatasync, file);
}
