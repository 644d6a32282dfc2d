/*
 * Preloaded into a node, gives it the network of a pod: POD_IP instead of all addresses and of the
 * loopback address, and the names in the file POD_HOSTS, with "address name" on each line. As with
 * the Service for clients, port 443 leads to port 8080.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <dlfcn.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>

static int in_pod(const char *call, int file, const struct sockaddr *address, socklen_t length) {
    int (*next)(int, const struct sockaddr *, socklen_t) = dlsym(RTLD_NEXT, call);
    struct sockaddr_in changed;
    if (address->sa_family != AF_INET || length < sizeof changed) {
        return next(file, address, length);
    }
    memcpy(&changed, address, sizeof changed);
    in_addr_t host = ntohl(changed.sin_addr.s_addr);
    if (host == INADDR_ANY || host == INADDR_LOOPBACK) {
        inet_pton(AF_INET, getenv("POD_IP"), &changed.sin_addr);
    }
    if (changed.sin_port == htons(443)) {
        changed.sin_port = htons(8080);
    }
    return next(file, (struct sockaddr *)&changed, sizeof changed);
}

int bind(int file, const struct sockaddr *address, socklen_t length) {
    return in_pod("bind", file, address, length);
}

int connect(int file, const struct sockaddr *address, socklen_t length) {
    return in_pod("connect", file, address, length);
}

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints,
                struct addrinfo **result) {
    int (*next)(const char *, const char *, const struct addrinfo *, struct addrinfo **) =
        dlsym(RTLD_NEXT, "getaddrinfo");
    char address[64], known[128];
    int error = EAI_NONAME;
    FILE *hosts = fopen(getenv("POD_HOSTS"), "r");
    while (hosts != NULL && fscanf(hosts, "%63s %127s", address, known) == 2) {
        if (name != NULL && strcmp(known, name) == 0) {
            error = next(address, service, hints, result);
            break;
        }
    }
    if (hosts != NULL) {
        fclose(hosts);
    }
    return error;
}
