// Preloaded into a test process: as on macOS, setsockopt fails once the peer has closed a Unix
// socket or reset a TCP connection.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <poll.h>
#include <sys/socket.h>

#define REAL(function) ((__typeof__(&function))dlsym(RTLD_NEXT, #function))

int setsockopt(int socket, int level, int name, const void *value, socklen_t length) {
    // A socket that has not connected yet also reports POLLHUP, but not POLLRDHUP.
    struct pollfd state = {.fd = socket, .events = POLLRDHUP};
    if (poll(&state, 1, 0) == 1 && state.revents & POLLHUP && state.revents & POLLRDHUP) {
        errno = EINVAL;
        return -1;
    }
    return REAL(setsockopt)(socket, level, name, value, length);
}
