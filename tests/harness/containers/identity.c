/* A server that answers with its identity, and its client. workloads.py links it with musl and with glibc.
 *
 *   identity serve IDENTITY PORT...                       answers HTTP and UDP on each port
 *   identity http|udp|lookup NAME PORT COUNT PAUSE_MS     prints one line per call; COUNT 0 calls until SIGTERM
 *
 * Each call resolves the name anew, tries only the first address, and is never repeated.
 */
#include <arpa/inet.h>
#include <errno.h>
#include <netdb.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/time.h>
#include <unistd.h>

enum { BUFFER_BYTES = 4096, TIMEOUT_S = 3 };

static void stop(int signal_number) { _exit(0); }

static int with_timeout(int fd) {
    struct timeval timeout = {.tv_sec = TIMEOUT_S};
    setsockopt(fd, SOL_SOCKET, SO_RCVTIMEO, &timeout, sizeof timeout);
    setsockopt(fd, SOL_SOCKET, SO_SNDTIMEO, &timeout, sizeof timeout);
    return fd;
}

static struct pollfd listen_on(int type, const char *port) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(atoi(port))};
    int fd = socket(AF_INET, type, 0);
    int on = 1;
    setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
    if (bind(fd, (struct sockaddr *)&address, sizeof address) || (type == SOCK_STREAM && listen(fd, SOMAXCONN))) {
        perror(port);
        exit(1);
    }
    return (struct pollfd){.fd = fd, .events = POLLIN};
}

static void answer_http(int listener, const char *identity) {
    char request[BUFFER_BYTES];
    int fd = with_timeout(accept(listener, NULL, NULL));
    if (fork() == 0) { /* an idle client must not delay the others */
        if (read(fd, request, sizeof request) > 0)
            dprintf(fd, "HTTP/1.0 200 OK\r\nContent-Length: %zu\r\n\r\n%s\n", strlen(identity) + 1, identity);
        _exit(0);
    }
    close(fd);
}

static void answer_udp(int fd, const char *identity) {
    char request[BUFFER_BYTES];
    struct sockaddr_in client;
    socklen_t size = sizeof client;
    if (recvfrom(fd, request, sizeof request, 0, (struct sockaddr *)&client, &size) >= 0)
        sendto(fd, identity, strlen(identity), 0, (struct sockaddr *)&client, size);
}

static void serve(const char *identity, int port_count, char **ports) {
    struct pollfd sockets[2 * port_count];
    for (int i = 0; i < port_count; i++) {
        sockets[2 * i] = listen_on(SOCK_STREAM, ports[i]);
        sockets[2 * i + 1] = listen_on(SOCK_DGRAM, ports[i]);
    }
    for (;;) {
        if (poll(sockets, 2 * port_count, -1) <= 0) continue;
        for (int i = 0; i < port_count; i++) {
            if (sockets[2 * i].revents) answer_http(sockets[2 * i].fd, identity);
            if (sockets[2 * i + 1].revents) answer_udp(sockets[2 * i + 1].fd, identity);
        }
    }
}

/* Print the first line of the response's body. Return -1 and leave errno set if the call fails. */
static int exchange(int fd, const struct addrinfo *server, const char *name) {
    char text[BUFFER_BYTES];
    int size = snprintf(text, sizeof text, "GET / HTTP/1.0\r\nHost: %.255s\r\n\r\n", name);
    if (connect(fd, server->ai_addr, server->ai_addrlen) || write(fd, text, size) < 0) return -1;
    size = recv(fd, text, sizeof text - 1, MSG_WAITALL);
    if (size == 0) errno = ECONNRESET;
    if (size <= 0) return -1;
    text[size] = '\0';

    int status = 200;
    sscanf(text, "HTTP/%*s %d", &status);
    char *header_end = strstr(text, "\r\n\r\n");
    char *body = header_end ? header_end + 4 : text;
    if (status == 200) printf("%.*s\n", (int)strcspn(body, "\n"), body);
    else printf("error: status %d\n", status);
    return 0;
}

static void call(const char *protocol, const char *name, const char *port) {
    struct addrinfo hints = {.ai_socktype = strcmp(protocol, "udp") ? SOCK_STREAM : SOCK_DGRAM};
    struct addrinfo *server;
    int error = getaddrinfo(name, port, &hints, &server);
    if (error) {
        puts(error == EAI_AGAIN ? "error: no name server" : "error: no address");
        return;
    }
    if (strcmp(protocol, "lookup") == 0) {
        char address[INET6_ADDRSTRLEN];
        getnameinfo(server->ai_addr, server->ai_addrlen, address, sizeof address, NULL, 0, NI_NUMERICHOST);
        puts(address);
    } else {
        int fd = with_timeout(socket(server->ai_family, server->ai_socktype, 0));
        if (exchange(fd, server, name))
            printf("error: %s\n", errno == EAGAIN || errno == EINPROGRESS ? "timed out" : strerror(errno));
        close(fd);
    }
    freeaddrinfo(server);
}

int main(int argc, char **argv) {
    signal(SIGTERM, stop); /* PID 1 has no default action */
    signal(SIGPIPE, SIG_IGN);
    signal(SIGCHLD, SIG_IGN);
    if (argc > 3 && strcmp(argv[1], "serve") == 0) serve(argv[2], argc - 3, argv + 3);
    if (argc != 6) {
        fputs("usage: identity serve IDENTITY PORT... | identity http|udp|lookup NAME PORT COUNT PAUSE_MS\n", stderr);
        return 2;
    }
    int count = atoi(argv[4]);
    for (int done = 0; count == 0 || done < count; done++) {
        call(argv[1], argv[2], argv[3]);
        fflush(stdout);
        usleep(1000 * atoi(argv[5]));
    }
    return 0;
}
