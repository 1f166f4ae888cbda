// Preloaded into a process, this resolves the names that hosts.rs describes. It also adds 2 ms to
// each connect. Without that, a client that connects just after its deadline could pass by luck.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define REAL(function) ((__typeof__(&function))dlsym(RTLD_NEXT, #function))

int getaddrinfo(const char *host, const char *port, const struct addrinfo *hints,
                struct addrinfo **list) {
    if (!host || !strstr(host, ".test")) return REAL(getaddrinfo)(host, port, hints, list);
    char link[4096], target[256] = {0};
    if (!strcmp(host, "alias.test")) {
        snprintf(link, sizeof link, "%s.alias", getenv("LD_PRELOAD"));
        if (readlink(link, target, sizeof target - 1) < 0) return EAI_NONAME;
        host = target;
    }
    if (!strcmp(host, "failing.test")) return EAI_AGAIN;
    if (!strcmp(host, "missing.test")) return EAI_NONAME;
    if (strstr(host, ".slow.test")) sleep(5);
    if (strstr(host, ".hung.test")) sleep(3600);
    for (char *rest = (char *)host; *rest != '.'; list = &(*list)->ai_next) {
        char address[32];
        snprintf(address, sizeof address, "127.0.0.%ld", labs(strtol(rest, &rest, 10)));
        int error = REAL(getaddrinfo)(address, port, hints, list);
        if (error) return error;
    }
    return 0;
}

int connect(int socket, const struct sockaddr *address, socklen_t length) {
    usleep(2000);
    return REAL(connect)(socket, address, length);
}
