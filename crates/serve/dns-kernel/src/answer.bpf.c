// Answers DNS queries from a table, on the ingress of a network interface. Whatever it cannot answer
// exactly as the socket would, it leaves untouched. layout.rs has the same layouts.
//
// The program includes no kernel header: the few definitions below belong to the kernel's stable ABI
// (include/uapi/linux/bpf.h). It touches packets only through helpers and initialises every
// buffer, so that CAP_BPF and CAP_NET_ADMIN are enough to load it. Direct writes would also make the
// kernel unshare every cloned packet on the interface, DNS or not.

#include <stdint.h>

#define SECTION(name) __attribute__((section(name), used))
#define UNROLLED _Pragma("unroll")
#define INLINE static inline __attribute__((always_inline))
#if __BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__
#define NETWORK16(value) __builtin_bswap16(value)
#define LITTLE64(value) (value)
#else
#define NETWORK16(value) (value)
#define LITTLE64(value) __builtin_bswap64(value)
#endif

// Clamps `size` to the range from 1 to `max`, right where the verifier needs to know. Older ones forget
// the bounds of a value that the compiler has put on the stack before checking it.
#define CLAMP(size, max) ({ \
    uint64_t clamped = size; \
    asm volatile("if %0 >= 1 goto +1; %0 = 1; if %0 <= %1 goto +1; %0 = %1" : "+r"(clamped) : "i"(max)); \
    clamped; })

// The alignment of a struct that `SET` writes to.
#define WORDS __attribute__((aligned(8)))
// Assigns to `field` of the struct at `base` by writing the whole 64-bit word around it. Without CAP_PERFMON,
// older verifiers reject a narrower write to the stack as a corruption of what was there.
#define SET(base, field, value) ({ \
    uint32_t offset = (char *)&(field) - (char *)(base); \
    volatile uint64_t *word = (uint64_t *)(base) + offset / 8; \
    union { uint64_t whole; __typeof__(field) parts[8 / sizeof(field)]; } copy = {*word}; \
    copy.parts[offset % 8 / sizeof(field)] = value; \
    *word = copy.whole; })
#define SWAP(base, left, right) ({ __auto_type first = left; SET(base, left, right); SET(base, right, first); })
// Like `SET`, and returns by how much that changes a checksum (RFC 1624).
#define REPLACE(base, field, value) ({ uint16_t old = field; SET(base, field, value); (uint16_t)~old + (field); })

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
static long (*l4_csum_replace)(struct skb *, uint32_t at, uint64_t from, uint64_t to, uint64_t flags) = (void *)11;
static long (*redirect)(uint32_t interface, uint64_t flags) = (void *)23;
static long (*load_bytes)(struct skb *, uint32_t at, void *to, uint32_t length) = (void *)26;
static int64_t (*csum_diff)(void *from, uint32_t, void *to, uint32_t, uint32_t seed) = (void *)28;
static long (*change_tail)(struct skb *, uint32_t length, uint64_t flags) = (void *)38;
static struct sock *(*find_udp_socket)(struct skb *, void *tuple, uint32_t, uint64_t, uint64_t) = (void *)85;
static long (*release_socket)(struct sock *) = (void *)86;
static uint64_t (*boot_nanoseconds)(void) = (void *)125;

enum { LINK_BYTES = 14, HEADER_BYTES = 12, OPT_BYTES = 11, UDP = 17, HOP_LIMIT = 64 };
enum { MAX_NAME_BYTES = 120, MAX_OPT_BYTES = 60, MAX_ANSWER_BYTES = 512, ORDERS = 16, QUERY_TYPES = 3 };
enum { MAX_RECORD_BYTES = MAX_ANSWER_BYTES - HEADER_BYTES };

// Everything in a query that its answer depends on, with the name in lower case.
struct question {
    uint64_t name[MAX_NAME_BYTES / 8];
    uint16_t type, class, flags;
    uint8_t has_edns, edns_flags;
};

// Messages without their question section. Everything after their end is zeros.
struct answers {
    uint64_t expires_at;
    uint32_t query_type, unused;
    uint16_t lengths[ORDERS];
    uint16_t messages[ORDERS][MAX_ANSWER_BYTES / 2];
};

// An address and port of the agent. An IPv4 address is mapped to IPv6.
struct WORDS listener {
    uint32_t address[4], port, is_via_loopback;
};

SECTION("maps") struct map answers = {HASH, sizeof(struct question), sizeof(struct answers), 512, NO_PREALLOC};
// How often each question was asked since the agent last looked. The count stops at 255.
SECTION("maps") struct map demand = {HASH, sizeof(struct question), sizeof(uint32_t), 1024, 0};
SECTION("maps") struct map listeners = {HASH, sizeof(struct listener), sizeof(uint32_t), 256, 0};
SECTION("maps") struct map answered = {PER_CPU_ARRAY, sizeof(uint32_t), sizeof(uint64_t), QUERY_TYPES, 0};

struct ipv4 {
    uint8_t version_and_length, service;
    uint16_t length, id, fragment, ttl_and_protocol, checksum;
    uint32_t source, target;
};
struct ipv6 {
    uint32_t version_and_flow;
    uint16_t payload_length;
    uint8_t protocol, hop_limit;
    uint32_t source[4], target[4];
};
// The headers of UDP and DNS.
struct transport {
    uint16_t source_port, target_port, length, checksum;
    uint16_t id, flags, counts[4];
};
// The start of a packet, from `target_mac` on. It is read and written with one helper call each, because
// those calls are the largest cost of the program.
struct WORDS headers {
    uint16_t padding, target_mac[3], source_mac[3], ether_type;
    union {
        struct { struct ipv4 v4; struct transport v4_transport; };
        struct { struct ipv6 v6; struct transport v6_transport; };
    };
};
// What follows the name in a query.
struct WORDS trailer {
    uint16_t type, class;
    uint8_t opt[MAX_OPT_BYTES];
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

// `is_v6` is a constant wherever these functions are inlined, and so is every offset.
INLINE struct transport *transport_of(struct headers *it, int is_v6) {
    return is_v6 ? &it->v6_transport : &it->v4_transport;
}
INLINE uint32_t udp_offset(int is_v6) { return LINK_BYTES + (is_v6 ? sizeof(struct ipv6) : sizeof(struct ipv4)); }
INLINE uint32_t name_offset(int is_v6) { return udp_offset(is_v6) + sizeof(struct transport); }

// Accepts a whole UDP datagram from a private client to the agent, without IP options or extension headers.
INLINE int read_headers(struct skb *skb, struct headers *it, int is_v6) {
    if (load_bytes(skb, 0, it->target_mac, name_offset(is_v6))) return 0;
    struct transport *udp = transport_of(it, is_v6);
    struct listener listener = {};
    SET(&listener, listener.port, NETWORK16(udp->target_port));
    SET(&listener, listener.is_via_loopback, skb->ifindex == LOOPBACK_INTERFACE);
    uint32_t udp_bytes = NETWORK16(udp->length);
    if (is_v6) {
        if (it->v6.protocol != UDP || it->v6.payload_length != udp->length || !udp->checksum) return 0;
        UNROLLED for (int part = 0; part < 4; part++) SET(&listener, listener.address[part], it->v6.target[part]);
    } else {
        if (it->v4.version_and_length != 0x45 || it->v4.fragment & NETWORK16(0x3fff)) return 0;
        if ((NETWORK16(it->v4.ttl_and_protocol) & 0xff) != UDP) return 0;
        if (NETWORK16(it->v4.length) != sizeof it->v4 + udp_bytes) return 0;
        SET(&listener, ((uint16_t *)listener.address)[5], 0xffff);
        SET(&listener, listener.address[3], it->v4.target);
    }
    const void *client = is_v6 ? it->v6.source : &it->v4.source;
    return udp->source_port && udp_offset(is_v6) + udp_bytes == skb->len && map_lookup(&listeners, &listener) &&
           is_private(client, is_v6, listener.is_via_loopback);
}

// Reads the name at `at` in lower case. Returns its length with the root label, or 0 if it is too long.
INLINE uint64_t read_name(struct skb *skb, uint32_t at, struct question *question) {
    const uint64_t ones = 0x0101010101010101, top_bits = ones << 7;
    uint64_t *name = question->name, available = skb->len - at, length = 0;
    if (!available || load_bytes(skb, at, name, CLAMP(available, MAX_NAME_BYTES))) return 0;
    UNROLLED for (int index = 0; index < MAX_NAME_BYTES / 8; index++) {
        if (length) {
            name[index] = 0;
            continue;
        }
        // Each byte of these words has its top bit set if the byte is zero, or a capital letter.
        uint64_t word = LITTLE64(name[index]), low_bits = word & ~top_bits;
        uint64_t zeros = ~((low_bits + ones * 127) | word) & top_bits;
        uint64_t capitals = ((low_bits + ones * (128 - 'A')) ^ (low_bits + ones * (127 - 'Z'))) & ~word & top_bits;
        // The bytes up to the first zero. One within a label ends the name early, and the table has no such name.
        uint64_t used = zeros ^ (zeros - 1);
        name[index] = LITTLE64((word | capitals >> 2) & used);
        if (zeros) length = 8 * index + ((used & ones) * ones >> 56);
    }
    return length;
}

// Accepts an OPT record of `bytes` with no option but a cookie, which the agent ignores.
INLINE int is_plain_opt(const uint8_t *opt, uint64_t bytes) {
    const uint8_t *option = opt + OPT_BYTES;
    // The root name, type 41, any size, no extended RCODE, and version 0.
    if (opt[0] | opt[1] | opt[5] | opt[6] | opt[8] | opt[9] || opt[2] != 41 || OPT_BYTES + opt[10] != bytes) return 0;
    return !opt[10] || (!(option[0] | option[2]) && option[1] == 10 && option[3] + 4 == opt[10]);
}

// Accepts a plain query, and reads what follows its name into `trailer` and `question`.
INLINE int read_trailer(struct skb *skb, uint32_t at, const struct transport *dns, struct trailer *trailer,
                        struct question *question) {
    // Neither a response nor another opcode. One question, and at most one additional record.
    if (dns->flags & NETWORK16(0xf800) || dns->counts[0] != NETWORK16(1) || dns->counts[1] | dns->counts[2]) return 0;
    if (NETWORK16(dns->counts[3]) > 1) return 0;
    uint64_t rest = (uint64_t)skb->len - at;
    if (rest < 4 || rest > sizeof *trailer || load_bytes(skb, at, trailer, CLAMP(rest, sizeof *trailer))) return 0;
    SET(question, question->type, trailer->type);
    SET(question, question->class, trailer->class);
    SET(question, question->flags, dns->flags);
    SET(question, question->has_edns, NETWORK16(dns->counts[3]));
    SET(question, question->edns_flags, trailer->opt[7]);
    return question->has_edns ? is_plain_opt(trailer->opt, rest - 4) : rest == 4;
}

INLINE void swap_endpoints(struct headers *it, int is_v6) {
    struct transport *udp = transport_of(it, is_v6);
    UNROLLED for (int half = 0; half < 3; half++) SWAP(it, it->source_mac[half], it->target_mac[half]);
    UNROLLED for (int part = 0; is_v6 && part < 4; part++) SWAP(it, it->v6.source[part], it->v6.target[part]);
    if (!is_v6) SWAP(it, it->v4.source, it->v4.target);
    SWAP(it, udp->source_port, udp->target_port);
}

// On loopback, NAT may have redirected the query to the agent's port, and only the socket's answer would be
// translated back. A client that is connected to that very port has not been redirected.
INLINE int is_client_connected(struct skb *skb, struct headers *reply, int is_v6) {
    // A socket lookup takes both addresses and then both ports, as they stand in a packet.
    void *tuple = is_v6 ? reply->v6.source : &reply->v4.source;
    struct sock *client = find_udp_socket(skb, tuple, 2 * (is_v6 ? 16 : 4) + 4, CURRENT_NAMESPACE, 0);
    if (!client) return 0;
    int is_connected = client->dst_port != 0;
    release_socket(client);
    return is_connected;
}

// Folds a sum into 16 bits, in one's complement (RFC 1071).
INLINE uint16_t fold(uint32_t sum) {
    sum = (sum & 0xffff) + (sum >> 16);
    return sum + (sum >> 16);
}

// Turns the query into the answer `message`. The ID and the question stay as the client wrote them.
//
// The checksums are updated rather than computed. That suits a packet whose checksum is still left to the
// hardware, and makes the client drop the answer to a corrupted query.
INLINE int write_answer(struct skb *skb, struct headers *it, int is_v6, uint32_t question_bytes, struct trailer *trailer,
                        uint16_t *message, uint64_t record_bytes) {
    struct transport *udp = transport_of(it, is_v6);
    uint16_t *records = message + HEADER_BYTES / 2;
    uint32_t udp_bytes = sizeof *udp + question_bytes + record_bytes, records_at = name_offset(is_v6) + question_bytes;
    uint16_t before = udp->length, after = NETWORK16(udp_bytes);
    if (change_tail(skb, records_at + record_bytes, 0)) return TCX_NEXT;

    // The records take the place of the query's OPT record. Both are padded with zeros to whole words.
    uint32_t change = udp->counts[3] ? csum_diff(trailer->opt, MAX_OPT_BYTES, 0, 0, 0) : 0;
    change = fold(csum_diff(0, 0, records, CLAMP((record_bytes + 3) / 4 * 4, MAX_RECORD_BYTES), change));
    // At an odd offset, each byte counts in the other half of the sum.
    if (question_bytes % 2) change = __builtin_bswap16(change);
    change += REPLACE(it, udp->length, after);
    change += REPLACE(it, udp->flags, message[1]);
    UNROLLED for (int section = 0; section < 4; section++) change += REPLACE(it, udp->counts[section], message[2 + section]);
    if (is_v6) {
        SET(it, it->v6.payload_length, after);
        SET(it, it->v6.hop_limit, HOP_LIMIT);
    } else {
        struct ipv4 *ip = &it->v4;
        uint32_t sum = (uint16_t)~ip->checksum;
        sum += REPLACE(it, ip->length, NETWORK16(sizeof *ip + udp_bytes));
        // A packet that must not be fragmented needs no ID.
        sum += REPLACE(it, ip->id, 0);
        sum += REPLACE(it, ip->fragment, NETWORK16(0x4000));
        sum += REPLACE(it, ip->ttl_and_protocol, NETWORK16(HOP_LIMIT << 8 | UDP));
        SET(it, ip->checksum, ~fold(sum));
    }
    uint32_t checksum_at = udp_offset(is_v6) + __builtin_offsetof(struct transport, checksum);
    if (store_bytes(skb, 0, it->target_mac, name_offset(is_v6), 0) ||
        store_bytes(skb, records_at, records, CLAMP(record_bytes, MAX_RECORD_BYTES), 0) ||
        l4_csum_replace(skb, checksum_at, 0, change, MANGLED_ZERO) ||
        // The length counts a second time, in the pseudo-header.
        l4_csum_replace(skb, checksum_at, before, after, MANGLED_ZERO | PSEUDO_HEADER | 2))
        return TCX_DROP;
    return TCX_PASS;
}

INLINE void count_demand(const struct question *question) {
    // A count of 1 in either byte order, as a whole word.
    uint64_t one = 1ull << 32 | 1;
    uint32_t *count = map_lookup(&demand, question);
    if (!count) map_update(&demand, question, &one, NO_EXIST);
    else if (*count < 255) ++*count;
}

INLINE int answer_over(struct skb *skb, int is_v6) {
    struct headers headers = {};
    if (!read_headers(skb, &headers, is_v6)) return TCX_NEXT;

    struct question question = {};
    uint32_t name_bytes = read_name(skb, name_offset(is_v6), &question);
    struct trailer trailer = {};
    if (!name_bytes || !read_trailer(skb, name_offset(is_v6) + name_bytes, transport_of(&headers, is_v6), &trailer, &question))
        return TCX_NEXT;
    swap_endpoints(&headers, is_v6);
    int is_via_loopback = skb->ifindex == LOOPBACK_INTERFACE;
    if (is_via_loopback && !is_client_connected(skb, &headers, is_v6)) return TCX_NEXT;

    struct answers *found = map_lookup(&answers, &question);
    // Test this only once. Without CAP_PERFMON, the verifier also follows a second test the wrong way.
    if (!found) return count_demand(&question), TCX_NEXT;
    uint32_t random = random32();
    // A sample is enough to keep a question in the table.
    if (random / ORDERS % 4 == 0) count_demand(&question);
    if (boot_nanoseconds() >= found->expires_at) return TCX_NEXT;

    uint32_t order = random % ORDERS;
    uint64_t record_bytes = found->lengths[order] - HEADER_BYTES;
    if (!record_bytes || record_bytes > MAX_RECORD_BYTES) return TCX_NEXT;
    int verdict = write_answer(skb, &headers, is_v6, name_bytes + 4, &trailer, found->messages[order], record_bytes);
    if (verdict != TCX_PASS) return verdict;
    uint64_t *total = map_lookup(&answered, &found->query_type);
    if (total) ++*total;
    // On loopback, the packet is already on its way to a local socket.
    return is_via_loopback ? TCX_PASS : redirect(skb->ifindex, 0);
}

SECTION("classifier") int answer(struct skb *skb) {
    // Only a single, untagged packet that is addressed to this host.
    if (skb->pkt_type || skb->vlan_present || skb->gso_size) return TCX_NEXT;
    if (skb->protocol == NETWORK16(0x0800)) return answer_over(skb, 0);
    return skb->protocol == NETWORK16(0x86dd) ? answer_over(skb, 1) : TCX_NEXT;
}

SECTION("license") char program_license[] = "Dual MIT/GPL";
