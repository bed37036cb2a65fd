/* The C library. Uses getaddrinfo for addresses, getnameinfo for reverse lookups, and res_query for the rest. */
#include <arpa/nameser.h>
#include <netdb.h>
#include <netinet/in.h>
#include <resolv.h>
#include <stdio.h>
#include <string.h>
#include <sys/socket.h>

static void print_addresses(const char *name)
{
    struct addrinfo hints = {.ai_socktype = SOCK_STREAM}, *first, *at;
    int error = getaddrinfo(name, NULL, &hints, &first);
    if (error) {
        printf("!%s\n", gai_strerror(error));
        return;
    }
    for (at = first; at; at = at->ai_next) {
        char text[NI_MAXHOST];
        getnameinfo(at->ai_addr, at->ai_addrlen, text, sizeof text, NULL, 0, NI_NUMERICHOST);
        printf("%s%s", at == first ? "" : "\t", text);
    }
    printf("\n");
    freeaddrinfo(first);
}

static void print_name(const char *address)
{
    struct addrinfo hints = {.ai_flags = AI_NUMERICHOST}, *parsed;
    char text[NI_MAXHOST];
    if (getaddrinfo(address, NULL, &hints, &parsed)) {
        printf("!no address\n");
        return;
    }
    int error = getnameinfo(parsed->ai_addr, parsed->ai_addrlen, text, sizeof text, NULL, 0, NI_NAMEREQD);
    printf("%s%s\n", error ? "!" : "", error ? gai_strerror(error) : text);
    freeaddrinfo(parsed);
}

static void print_records(const char *name, int type)
{
    static unsigned char answer[65536];
    int length = res_query(name, ns_c_in, type, answer, sizeof answer);
    ns_msg message;
    if (length < 0 || ns_initparse(answer, length, &message)) {
        printf("!%s\n", hstrerror(h_errno));
        return;
    }
    for (int at = 0; at < ns_msg_count(message, ns_s_an); at++) {
        ns_rr record;
        char text[1025];
        if (ns_parserr(&message, ns_s_an, at, &record)) {
            printf("!cannot be read\n");
            return;
        }
        const unsigned char *data = ns_rr_rdata(record);
        printf("%s", at ? "\t" : "");
        if (type == ns_t_srv) {
            dn_expand(answer, answer + length, data + 6, text, sizeof text);
            printf("%d:%s", ns_get16(data + 4), text);
        } else {
            printf("%.*s", data[0], data + 1);
        }
    }
    printf("\n");
}

int main(void)
{
    char kind[16], name[1025];
    setvbuf(stdout, NULL, _IOLBF, 0);
    while (scanf("%15s %1024s", kind, name) == 2) {
        if (!strcmp(kind, "address"))
            print_addresses(name);
        else if (!strcmp(kind, "ptr"))
            print_name(name);
        else
            print_records(name, strcmp(kind, "srv") ? ns_t_txt : ns_t_srv);
    }
    return 0;
}
