// Preloaded into a test process: every host has six loopback addresses, connecting takes 200 ms,
// and resolving hung.test takes an hour. Hosts move to 127.0.0.2 once the file $MOVED exists.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define REAL(function) ((__typeof__(&function))dlsym(RTLD_NEXT, #function))

int getaddrinfo(const char *host, const char *port, const struct addrinfo *hints,
                struct addrinfo **list) {
    if (strcmp(host, "hung.test") == 0) sleep(3600);
    int has_moved = getenv("MOVED") && access(getenv("MOVED"), F_OK) == 0;
    for (int i = 0; i < 6; i++, list = &(*list)->ai_next) {
        int error = REAL(getaddrinfo)(has_moved ? "127.0.0.2" : "127.0.0.1", port, hints, list);
        if (error) return error;
    }
    return 0;
}

int connect(int socket, const struct sockaddr *address, socklen_t length) {
    usleep(200000);
    return REAL(connect)(socket, address, length);
}
