// Answers DNS queries from a table, on the ingress of a network interface. Whatever it cannot answer
// exactly as the socket would, it leaves untouched. maps.rs has the same layouts.
//
// The program includes no kernel header: the few definitions below belong to the kernel's stable ABI
// (include/uapi/linux/bpf.h). It touches packets only through helpers and initialises every
// buffer, so that CAP_BPF and CAP_NET_ADMIN are enough to load it.

#include <stdint.h>

#define SECTION(name) __attribute__((section(name), used))
#define INLINE static inline __attribute__((always_inline))
// Keeps the compiler from moving a bounds check to a copy of the value, where the verifier misses it.
#define OPAQUE(value) asm volatile("" : "+r"(value))
#if __BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__
#define NETWORK16(value) __builtin_bswap16(value)
#else
#define NETWORK16(value) (value)
#endif

struct skb {
    uint32_t len, pkt_type, mark, queue_mapping, protocol, vlan_present, vlan_tci, vlan_proto, priority;
    uint32_t ingress_ifindex, ifindex, unused[33], gso_size;
};
struct sock { uint32_t unused[12]; uint16_t dst_port; };
struct map { uint32_t type, key_size, value_size, max_entries, flags; };

enum { TCX_NEXT = -1, TCX_PASS = 0, TCX_DROP = 2 };
enum { HASH = 1, PER_CPU_ARRAY = 6, NO_PREALLOC = 1, NO_EXIST = 1, PSEUDO_HEADER = 16, MANGLED_ZERO = 32 };
enum { LOOPBACK_INTERFACE = 1, CURRENT_NAMESPACE = -1 };

static void *(*map_lookup)(void *map, const void *key) = (void *)1;
static long (*map_update)(void *map, const void *key, const void *value, uint64_t flags) = (void *)2;
static uint32_t (*random32)(void) = (void *)7;
static long (*store_bytes)(struct skb *, uint32_t at, const void *from, uint32_t length, uint64_t) = (void *)9;
static long (*l3_csum_replace)(struct skb *, uint32_t at, uint64_t from, uint64_t to, uint64_t size) = (void *)10;
static long (*l4_csum_replace)(struct skb *, uint32_t at, uint64_t from, uint64_t to, uint64_t flags) = (void *)11;
static long (*redirect)(uint32_t interface, uint64_t flags) = (void *)23;
static long (*load_bytes)(struct skb *, uint32_t at, void *to, uint32_t length) = (void *)26;
static int64_t (*csum_diff)(void *from, uint32_t, void *to, uint32_t, uint32_t seed) = (void *)28;
static long (*change_tail)(struct skb *, uint32_t length, uint64_t flags) = (void *)38;
static struct sock *(*find_udp_socket)(struct skb *, void *tuple, uint32_t, uint64_t, uint64_t) = (void *)85;
static long (*release_socket)(struct sock *) = (void *)86;
static uint64_t (*boot_nanoseconds)(void) = (void *)125;

enum { LINK_BYTES = 14, UDP_BYTES = 8, HEADER_BYTES = 12, OPT_BYTES = 11 };
enum { MAX_NAME_BYTES = 120, MAX_QUERY_BYTES = 192, MAX_ANSWER_BYTES = 512, ORDERS = 16, QUERY_TYPES = 3 };

// Everything in a query that its answer depends on, with the name in lower case.
struct question {
    uint8_t name[MAX_NAME_BYTES];
    uint16_t type, class, flags;
    uint8_t has_edns, edns_flags;
};

// Whole messages, whose header ID and question are zeros, as is everything after their end.
struct answers {
    uint64_t expires_at;
    uint32_t query_type, unused;
    uint16_t lengths[ORDERS];
    uint8_t messages[ORDERS][MAX_ANSWER_BYTES];
};

// An address and port of the agent. An IPv4 address is mapped to IPv6.
struct listener {
    uint32_t address[4];
    uint16_t port, is_via_loopback;
};

SECTION("maps") struct map answers = {HASH, sizeof(struct question), sizeof(struct answers), 512, NO_PREALLOC};
// How often each question was asked since the agent last looked. The count stops at 255.
SECTION("maps") struct map demand = {HASH, sizeof(struct question), sizeof(uint32_t), 1024, 0};
SECTION("maps") struct map listeners = {HASH, sizeof(struct listener), sizeof(uint32_t), 256, 0};
SECTION("maps") struct map answered = {PER_CPU_ARRAY, sizeof(uint32_t), sizeof(uint64_t), QUERY_TYPES, 0};

// Addresses and ports in the order of the packet, which is also that of a socket lookup.
union endpoints {
    struct { uint32_t source, target; uint16_t source_port, target_port; } v4;
    struct { uint32_t source[4], target[4]; uint16_t source_port, target_port; } v6;
};

struct datagram {
    union endpoints reply;
    struct listener listener;
    uint32_t is_v6, udp_at, payload_bytes;
};

// Other clients are subject to the rate limit, and may get other flags. See `is_private` in the DNS crate.
INLINE int is_private(const uint8_t *ip, int is_v6, int is_via_loopback) {
    if (is_v6) {
        const uint32_t *words = (const uint32_t *)ip;
        int is_loopback = !(words[0] | words[1] | words[2] | ip[12] | ip[13] | ip[14]) && ip[15] == 1;
        return (is_loopback && is_via_loopback) || (ip[0] & 0xfe) == 0xfc || (ip[0] == 0xfe && (ip[1] & 0xc0) == 0x80);
    }
    return (ip[0] == 127 && is_via_loopback) || ip[0] == 10 || (ip[0] == 172 && (ip[1] & 0xf0) == 16) ||
           (ip[0] == 192 && ip[1] == 168) || (ip[0] == 169 && ip[1] == 254) || (ip[0] == 100 && (ip[1] & 0xc0) == 64);
}

// Accepts a whole UDP datagram from a private client to the agent, without IP options or extension headers.
INLINE int read_datagram(struct skb *skb, struct datagram *it) {
    union { uint8_t bytes[48]; uint16_t halves[24]; uint32_t words[12]; } ip = {};
    uint32_t udp_bytes, ip_payload_bytes;
    it->is_v6 = skb->protocol == NETWORK16(0x86dd);
    it->listener.is_via_loopback = skb->ifindex == LOOPBACK_INTERFACE;
    if (it->is_v6) {
        if (load_bytes(skb, LINK_BYTES, &ip, 48) || ip.bytes[6] != 17) return 0;
        for (int word = 0; word < 4; word++) {
            it->reply.v6.target[word] = ip.words[2 + word];
            it->reply.v6.source[word] = it->listener.address[word] = ip.words[6 + word];
        }
        it->reply.v6.target_port = ip.halves[20];
        it->reply.v6.source_port = it->listener.port = ip.halves[21];
        it->udp_at = LINK_BYTES + 40, ip_payload_bytes = NETWORK16(ip.halves[2]), udp_bytes = NETWORK16(ip.halves[22]);
        if (!ip.halves[20] || !ip.halves[23] || !map_lookup(&listeners, &it->listener)) return 0;
        if (!is_private(ip.bytes + 8, 1, it->listener.is_via_loopback)) return 0;
    } else {
        if (skb->protocol != NETWORK16(0x0800) || load_bytes(skb, LINK_BYTES, &ip, 28)) return 0;
        if (ip.bytes[0] != 0x45 || ip.bytes[9] != 17 || ip.halves[3] & NETWORK16(0x3fff)) return 0;
        it->reply.v4.target = ip.words[3], it->reply.v4.target_port = ip.halves[10];
        it->reply.v4.source = it->listener.address[3] = ip.words[4];
        it->reply.v4.source_port = it->listener.port = ip.halves[11];
        ((uint16_t *)it->listener.address)[5] = 0xffff;
        it->udp_at = LINK_BYTES + 20, ip_payload_bytes = NETWORK16(ip.halves[1]) - 20, udp_bytes = NETWORK16(ip.halves[12]);
        if (!ip.halves[10] || !map_lookup(&listeners, &it->listener)) return 0;
        if (!is_private(ip.bytes + 12, 0, it->listener.is_via_loopback)) return 0;
    }
    it->payload_bytes = udp_bytes - UDP_BYTES;
    return udp_bytes == ip_payload_bytes && it->udp_at + udp_bytes == skb->len;
}

// Accepts an OPT record at `at` that ends the packet, with no option but a cookie, which the agent ignores.
INLINE int read_opt(struct skb *skb, uint32_t at, struct question *question) {
    uint8_t opt[OPT_BYTES] = {}, option[4] = {};
    // The root name, type 41, any size, no extended RCODE, and version 0.
    if (load_bytes(skb, at, opt, OPT_BYTES) || opt[0] | opt[1] | opt[5] | opt[6] | opt[8] | opt[9] || opt[2] != 41) return 0;
    question->has_edns = 1, question->edns_flags = opt[7];
    if (at + OPT_BYTES + opt[10] != skb->len) return 0;
    if (!opt[10]) return 1;
    return !load_bytes(skb, at + OPT_BYTES, option, 4) && !(option[0] | option[2]) && option[1] == 10 && option[3] + 4 == opt[10];
}

// Returns where the question of `query` ends, or 0 if the message is not a plain query.
INLINE uint64_t read_question(struct skb *skb, uint32_t at, const uint8_t *query, struct question *question) {
    const uint16_t *header = (const uint16_t *)query;
    // Neither a response nor another opcode. One question, and at most one additional record.
    if (query[2] & 0xf8 || header[2] != NETWORK16(1) || header[3] | header[4] | query[10] || query[11] > 1) return 0;
    question->flags = header[1];
    // A zero byte within a label ends the name early. The table has no such name.
    uint64_t length = 0;
    for (;; length++) {
        if (length == MAX_NAME_BYTES) return 0;
        int64_t byte = query[HEADER_BYTES + length];
        if (!byte) break;
        // This sets bit 5 of a capital letter without a branch, of which the verifier would follow both sides.
        int64_t is_capital = ('A' - 1 - byte) & (byte - 'Z' - 1);
        OPAQUE(is_capital);
        question->name[length] = byte | (is_capital >> 8 & 32);
    }
    uint64_t end = HEADER_BYTES + length + 5;
    if (load_bytes(skb, at + end - 4, &question->type, 4)) return 0;
    return (query[11] ? read_opt(skb, at + end, question) : at + end == skb->len) ? end : 0;
}

// On loopback, NAT may have redirected the query to the agent's port, and only the socket's answer would be
// translated back. A client that is connected to that very port has not been redirected.
INLINE int is_client_connected(struct skb *skb, struct datagram *it) {
    struct sock *client = it->is_v6 ? find_udp_socket(skb, &it->reply, sizeof it->reply.v6, CURRENT_NAMESPACE, 0)
                                    : find_udp_socket(skb, &it->reply, sizeof it->reply.v4, CURRENT_NAMESPACE, 0);
    if (!client) return 0;
    int is_connected = client->dst_port != 0;
    release_socket(client);
    return is_connected;
}

// Swaps the endpoints, and sets the lengths and checksums. `sum_change` is that of the payload.
//
// The checksums are updated rather than computed. That suits a packet whose checksum is still left to the
// hardware, and makes the client drop the answer to a corrupted query.
INLINE long turn_around(struct skb *skb, struct datagram *it, uint32_t answer_bytes, uint32_t sum_change) {
    uint16_t before = NETWORK16(UDP_BYTES + it->payload_bytes), after = NETWORK16(UDP_BYTES + answer_bytes);
    uint32_t checksum_at = it->udp_at + 6;
    uint8_t link[12] = {};
    long failed = load_bytes(skb, 0, link + 6, 6) | load_bytes(skb, 6, link, 6);
    failed |= store_bytes(skb, 0, link, sizeof link, 0);
    if (it->is_v6) {
        // The payload length, UDP, and a hop limit of 64.
        uint16_t fields[2] = {after, NETWORK16(17 << 8 | 64)};
        failed |= store_bytes(skb, LINK_BYTES + 4, fields, sizeof fields, 0);
        failed |= store_bytes(skb, LINK_BYTES + 8, &it->reply, sizeof it->reply.v6, 0);
    } else {
        // The total length, no ID, "don't fragment", a TTL of 64, and UDP.
        uint16_t old[4] = {}, fields[4] = {NETWORK16(20 + UDP_BYTES + answer_bytes), 0, NETWORK16(0x4000), NETWORK16(64 << 8 | 17)};
        failed |= load_bytes(skb, LINK_BYTES + 2, old, sizeof old);
        failed |= store_bytes(skb, LINK_BYTES + 2, fields, sizeof fields, 0);
        failed |= l3_csum_replace(skb, LINK_BYTES + 10, 0, csum_diff(old, sizeof old, fields, sizeof fields, 0), 0);
        failed |= store_bytes(skb, LINK_BYTES + 12, &it->reply, sizeof it->reply.v4, 0);
    }
    failed |= store_bytes(skb, it->udp_at + 4, &after, 2, 0);
    failed |= l4_csum_replace(skb, checksum_at, 0, sum_change, MANGLED_ZERO);
    // The length counts twice: in the UDP header, and in the pseudo-header.
    failed |= l4_csum_replace(skb, checksum_at, before, after, MANGLED_ZERO | 2);
    return failed | l4_csum_replace(skb, checksum_at, before, after, MANGLED_ZERO | PSEUDO_HEADER | 2);
}

// Checksums are computed over 32-bit words. The buffers are padded with zeros.
INLINE uint64_t whole_words(uint64_t bytes) { return (bytes + 3) / 4 * 4; }

SECTION("classifier") int answer(struct skb *skb) {
    struct datagram it = {};
    // Only a single, untagged packet that is addressed to this host.
    if (skb->pkt_type || skb->vlan_present || skb->gso_size || !read_datagram(skb, &it)) return TCX_NEXT;

    uint8_t query[MAX_QUERY_BYTES] __attribute__((aligned(8))) = {};
    struct question question __attribute__((aligned(8))) = {};
    uint64_t query_bytes = it.payload_bytes, at = it.udp_at + UDP_BYTES;
    OPAQUE(query_bytes);
    if (query_bytes <= HEADER_BYTES || query_bytes > sizeof query || load_bytes(skb, at, query, query_bytes)) return TCX_NEXT;
    uint64_t question_end = read_question(skb, at, query, &question);
    OPAQUE(question_end);
    if (question_end <= HEADER_BYTES || question_end > sizeof query) return TCX_NEXT;
    if (it.listener.is_via_loopback && !is_client_connected(skb, &it)) return TCX_NEXT;

    struct answers *found = map_lookup(&answers, &question);
    uint32_t random = random32(), one = 1;
    // A sample is enough to keep a question in the table.
    if (!found || random / ORDERS % 4 == 0) {
        uint32_t *count = map_lookup(&demand, &question);
        if (!count) map_update(&demand, &question, &one, NO_EXIST);
        else if (*count < 255) ++*count;
    }
    if (!found || boot_nanoseconds() >= found->expires_at) return TCX_NEXT;

    uint32_t order = random % ORDERS, query_type = found->query_type;
    uint8_t *message = found->messages[order];
    uint64_t answer_bytes = found->lengths[order];
    OPAQUE(answer_bytes);
    if (answer_bytes <= HEADER_BYTES || answer_bytes > MAX_ANSWER_BYTES) return TCX_NEXT;
    // Reduce the query to what the answer takes from it: the ID, and the question as the client spelled it.
    uint32_t sum_change = csum_diff(query, whole_words(query_bytes), 0, 0, 0);
    __builtin_memset(query + HEADER_BYTES, 0, sizeof query - HEADER_BYTES);
    if (load_bytes(skb, at, query, question_end)) return TCX_NEXT;
    __builtin_memset(query + 2, 0, HEADER_BYTES - 2);
    sum_change = csum_diff(0, 0, query, whole_words(question_end), sum_change);
    sum_change = csum_diff(0, 0, message, whole_words(answer_bytes), sum_change);
    __builtin_memcpy(query + 2, message + 2, HEADER_BYTES - 2);

    if (change_tail(skb, at + answer_bytes, 0)) return TCX_NEXT;
    if (store_bytes(skb, at, message, answer_bytes, 0) || store_bytes(skb, at, query, question_end, 0) ||
        turn_around(skb, &it, answer_bytes, sum_change))
        return TCX_DROP;
    uint64_t *total = map_lookup(&answered, &query_type);
    if (total) ++*total;
    // On loopback, the packet is already on its way to a local socket.
    return it.listener.is_via_loopback ? TCX_PASS : redirect(skb->ifindex, 0);
}

SECTION("license") char program_license[] = "Dual MIT/GPL";
