/* Prints one line for each argument, with the IPv4 addresses that the C library finds for it. */
#include <arpa/inet.h>
#include <netdb.h>
#include <stdio.h>

int main(int count, char **names)
{
    struct addrinfo hints = {.ai_socktype = SOCK_STREAM};
    for (int index = 1; index < count; index++) {
        struct addrinfo *entry = NULL;
        int error = getaddrinfo(names[index], NULL, &hints, &entry);
        if (error)
            fputs(error == EAI_NONAME ? "unknown" : "failed", stdout);
        for (; entry; entry = entry->ai_next)
            if (entry->ai_family == AF_INET)
                printf("%s ", inet_ntoa(((struct sockaddr_in *)entry->ai_addr)->sin_addr));
        puts("");
    }
    return 0;
}
