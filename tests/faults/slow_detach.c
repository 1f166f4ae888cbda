// Preloaded into a test process: pthread_detach stalls, as if its caller had been preempted, until
// the other thread has either blocked or ended. In the second case, it aborts the process.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <pthread.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

#define REAL(function) ((__typeof__(&function))dlsym(RTLD_NEXT, #function))

static bool is_blocked(pthread_t thread) {
    // Only recent versions of glibc can return another thread's ID, but its clock's ID encodes it.
    clockid_t clock;
    if (pthread_getcpuclockid(thread, &clock) != 0) return false;
    int id = ~(clock >> 3);

    char path[64];
    snprintf(path, sizeof path, "/proc/self/task/%d/stat", id);
    FILE *stat = fopen(path, "re");
    if (stat == NULL) return false;
    char state;
    int matched = fscanf(stat, "%*d (%*[^)]) %c", &state);
    fclose(stat);
    return matched == 1 && state == 'S';
}

int pthread_detach(pthread_t thread) {
    if (pthread_equal(thread, pthread_self())) return REAL(pthread_detach)(thread);
    while (!is_blocked(thread)) {
        if (pthread_tryjoin_np(thread, NULL) == 0) {
            fputs("a thread ended while it was being detached\n", stderr);
            abort();
        }
        usleep(1000);
    }
    fputs("detaching a blocked thread\n", stderr);
    return REAL(pthread_detach)(thread);
}
