// Look up the A records of each name on standard input, through one c-ares channel and thus one cache.
// Print the first address or the error. The argument is the server, as HOST:PORT.

#include <ares.h>
#include <arpa/inet.h>
#include <stdio.h>

static void print_result(void *argument, int status, int timeouts, struct ares_addrinfo *result) {
    puts(status ? ares_strerror(status) : inet_ntoa(((struct sockaddr_in *)result->nodes->ai_addr)->sin_addr));
    fflush(stdout);
    ares_freeaddrinfo(result);
}

int main(int argc, char **argv) {
    struct ares_options options = {.evsys = ARES_EVSYS_DEFAULT};
    struct ares_addrinfo_hints hints = {.ai_family = AF_INET, .ai_flags = ARES_AI_NOSORT};
    ares_channel_t *channel;
    char name[256];
    if (ares_library_init(ARES_LIB_INIT_ALL) || ares_init_options(&channel, &options, ARES_OPT_EVENT_THREAD) ||
        ares_set_servers_ports_csv(channel, argv[1])) {
        return 1;
    }
    while (scanf("%255s", name) == 1) {
        ares_getaddrinfo(channel, name, NULL, &hints, print_result, NULL);
        ares_queue_wait_empty(channel, -1);
    }
    return 0;
}
