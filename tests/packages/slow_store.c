// For LD_PRELOAD: the first opening of the store takes 15 s.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

int open64(const char *path, int flags, int mode) {
    static int openings;
    if (strstr(path, "records.redb") && openings++ == 0) {
        sleep(15);
        fputs("the store was delayed\n", stderr);
    }
    int (*next)(const char *, int, ...) = dlsym(RTLD_NEXT, "open64");
    return next(path, flags, mode);
}
