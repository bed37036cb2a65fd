// memcpy, memmove and memcmp for the static binary on x86-64. musl's versions handle short inputs a byte
// at a time, and nearly all of herald's are short. With -DTEST, this file is a program that tests them.

#include <stddef.h>
#include <stdint.h>

#define UNALIGNED __attribute__((aligned(1), may_alias))
typedef uint32_t UNALIGNED half;
typedef uint64_t UNALIGNED word;
typedef char __attribute__((vector_size(16))) UNALIGNED block;

#define AT(type, address) (*(type *)(address))
// Copies between one and two values of `type`. Both are loaded first, so the ranges may overlap.
#define COPY_ENDS(type)                                                            \
    do {                                                                           \
        type first = AT(type, from), last = AT(type, from + length - sizeof last); \
        AT(type, to) = first, AT(type, to + length - sizeof last) = last;          \
    } while (0)

// From this length, the CPU's string instruction is faster than a loop.
enum { STRING_BYTES = 2048 };

void *memmove(void *target, const void *source, size_t length) {
    char *to = target;
    const char *from = source;
    if (length < 4) {
        if (!length) return target;
        char first = from[0], middle = from[length / 2], last = from[length - 1];
        to[0] = first, to[length / 2] = middle, to[length - 1] = last;
    } else if (length < 8) {
        COPY_ENDS(half);
    } else if (length < 16) {
        COPY_ENDS(word);
    } else if (length <= 32) {
        COPY_ENDS(block);
    } else if ((uintptr_t)to - (uintptr_t)from < length) {
        // The target starts within the source, so copy backwards.
        block first = AT(block, from);
        for (size_t end = length; end > 16; end -= 16) AT(block, to + end - 16) = AT(block, from + end - 16);
        AT(block, to) = first;
    } else if (length < STRING_BYTES || (uintptr_t)from - (uintptr_t)to < length) {
        block last = AT(block, from + length - 16);
        for (size_t at = 0; at < length - 16; at += 16) AT(block, to + at) = AT(block, from + at);
        AT(block, to + length - 16) = last;
    } else {
        asm volatile("rep movsb" : "+D"(to), "+S"(from), "+c"(length) : : "memory");
    }
    return target;
}

void *memcpy(void *, const void *, size_t) __attribute__((alias("memmove")));

int memcmp(const void *one, const void *other, size_t length) {
    const unsigned char *left = one, *right = other;
    size_t at = 0;
    for (; at + 8 <= length; at += 8) {
        uint64_t difference = AT(word, left + at) ^ AT(word, right + at);
        if (difference) return at += __builtin_ctzll(difference) / 8, left[at] - right[at];
    }
    for (; at < length; at++) {
        if (left[at] != right[at]) return left[at] - right[at];
    }
    return 0;
}

#ifdef TEST
enum { SIZE = 3 * (STRING_BYTES + 100) };

static unsigned char pattern(size_t at) { return at % 251; }

// Tries each length around the thresholds, with targets that overlap from either side and that do not.
int main(void) {
    static unsigned char buffer[SIZE];
    for (long length = 0; length < STRING_BYTES + 40; length = length == 100 ? STRING_BYTES - 20 : length + 1) {
        for (long shift = -length - 2; shift <= length + 2; shift += length > 100 && shift % 97 > 40 ? 37 : 1) {
            long from = SIZE / 3, to = from + shift;
            for (long at = 0; at < SIZE; at++) buffer[at] = pattern(at);
            if (memmove(buffer + to, buffer + from, length) != buffer + to) return 1;
            for (long at = 0; at < SIZE; at++) {
                if (buffer[at] != pattern(at >= to && at < to + length ? at - shift : at)) return 1;
            }
        }
    }
    for (size_t length = 0; length < 40; length++) {
        for (size_t at = 0; at < 40; at++) {
            unsigned char low[41] = {0}, high[41] = {0};
            // Only the first difference counts, and bytes are unsigned.
            high[at] = 200, low[at + 1] = 255;
            int expected = at < length;
            if ((memcmp(high, low, length) > 0) != expected || (memcmp(low, high, length) < 0) != expected) return 1;
            if (!expected && memcmp(low, high, length)) return 1;
        }
    }
    return 0;
}
#endif
