/* The loops, independent of Python and of the instruction set.
 *
 * INLINE functions are called with constant types, so that each combination compiles to its own
 * loop. The elements after the last full step go through the same code in a padded buffer.
 */
#include <stdbool.h>
#include <stddef.h>

#include "vectors.h"

typedef enum { FLOAT32, BFLOAT16, FLOAT16 } Type;

#define SIZE(type) ((size_t)((type) == FLOAT32 ? 4 : 2))
#define STEP (VECTOR / 2) /* elements in a Pair */
#define CHUNK 512         /* elements that are added and then checked, while in the L1 cache */
#define LINE 64           /* bytes of a cache line */
#define AHEAD 1024        /* bytes by which prefetches lead */
#define LONG_COPY 65536   /* bytes from which a copy is unlikely to find them in the cache */

/* numpy divides float16 sums scaled into the subnormal range of float32. That rounds like the
 * unscaled division here up to this divisor. */
#define MAX_FLOAT16_DIVISOR 4096

typedef struct {
    Floats first, second;
} Pair;

typedef struct {
    enum { KEEP, MULTIPLY, DIVIDE } operation;
    float by;
} Scale;

/* Only a power of two has an exact reciprocal. */
INLINE Scale scale_for(size_t divisor) {
    if (divisor & (divisor - 1)) return (Scale){DIVIDE, (float)divisor};
    return (Scale){divisor == 1 ? KEEP : MULTIPLY, 1.0f / (float)divisor};
}

INLINE Pair apply_scale(Pair x, Scale scale) {
    if (scale.operation == MULTIPLY) return (Pair){x.first * scale.by, x.second * scale.by};
    if (scale.operation == DIVIDE) return (Pair){x.first / scale.by, x.second / scale.by};
    return x;
}

/* split: the pair holds the even and the odd bfloat16 elements, which saves all shuffles. */
INLINE Pair load_pair(const char *from, Type type, bool split) {
    if (type == FLOAT32) return (Pair){(Floats)load(from), (Floats)load(from + VECTOR)};
    if (type == FLOAT16) return (Pair){load_float16(from), load_float16(from + VECTOR / 2)};
    if (split) return (Pair){(Floats)(load(from) << 16), (Floats)(load(from) & 0xFFFF0000)};
    return (Pair){load_bfloat16(from), load_bfloat16(from + VECTOR / 2)};
}

/* Round the upper 16 bits to nearest even. NaNs stem from bfloat16, so nothing carries into them. */
INLINE Bits round_bfloat16(Floats x) { return (Bits)x + 0x7FFF + ((Bits)x >> 16 & 1); }

INLINE void put(char *to, Bits bits, bool streaming) {
    if (streaming) stream(to, bits);
    else store(to, bits);
}

INLINE void store_floats(char *to, Pair x, bool streaming) {
    put(to, (Bits)x.first, streaming);
    put(to + VECTOR, (Bits)x.second, streaming);
}

INLINE Bits round_pair(Pair x, Type type, bool split) {
    if (type == FLOAT16) return round_float16(x.first, x.second);
    Bits first = round_bfloat16(x.first), second = round_bfloat16(x.second);
    return split ? first >> 16 | (second & 0xFFFF0000) : upper_halves(first, second);
}

/* Whether the upper 16 bits of every element's magnitude are below the limit. */
INLINE bool all_below(const char *from, Type type, size_t count, uint32_t limit) {
    const uint32_t mask = type == FLOAT32 ? 0x7FFF0000 : 0x7FFF7FFF;
    size_t nbytes = count * SIZE(type), at = 0;
    Bits most = {0};
    for (; at + 2 * VECTOR <= nbytes; at += 2 * VECTOR)
        most = max16(most, max16(load(from + at) & mask, load(from + at + VECTOR) & mask));
    if (at < nbytes) {
        char rest[2 * VECTOR] = {0};
        memcpy(rest, from + at, nbytes - at);
        most = max16(most, max16(load(rest) & mask, load(rest + VECTOR) & mask));
    }
    most += (0x8000 - limit) * 0x10001; /* sets the top bit of each half that reaches the limit */
    uint32_t any = 0;
    for (int lane = 0; lane < VECTOR / 4; lane++) any |= most[lane];
    return !(any & 0x80008000);
}

/* Whether a + b can neither overflow nor add two NaNs, whose result depends on the order in which
 * a compiler puts the operands. Adding less than 2^103 overflows no float32, so checking b is
 * enough, unless the undivided sum must fit 16 bits. */
INLINE bool can_add(const char *a, Type a_type, const char *b, Type b_type, size_t count,
                    bool must_fit) {
    const uint32_t two_103 = 0x7300, float_32640 = 0x46FF, half_32768 = 0x7800, half_inf = 0x7C00;
    if (b_type != FLOAT16)
        return all_below(b, b_type, count, two_103) &&
               (!must_fit || all_below(a, a_type, count, two_103));
    if (!must_fit) return all_below(b, b_type, count, half_inf);
    return all_below(b, b_type, count, half_32768) &&
           all_below(a, a_type, count, a_type == FLOAT16 ? half_32768 : float_32640);
}

INLINE void add_step(char *out, Type out_type, const char *a, Type a_type, const char *b,
                     Type b_type, Scale scale, bool streaming) {
    bool split = out_type == BFLOAT16 && a_type == BFLOAT16;
    __builtin_prefetch((const void *)((uintptr_t)a + AHEAD));
    __builtin_prefetch((const void *)((uintptr_t)b + AHEAD));
    Pair x = load_pair(a, a_type, split), y = load_pair(b, b_type, split);
    Pair sum = {x.first + y.first, x.second + y.second};
    if (out_type == FLOAT32) store_floats(out, sum, streaming);
    else put(out, round_pair(apply_scale(sum, scale), out_type, split), streaming);
}

INLINE bool add_typed(char *out, Type out_type, const char *a, Type a_type, const char *b,
                      Type b_type, size_t count, size_t divisor, bool streaming) {
    Scale scale = scale_for(divisor);
    bool must_fit = out_type != FLOAT32 && divisor == 1, in_place = out == a || out == b;
    streaming = streaming && !in_place && (uintptr_t)out % LINE == 0;
    while (count >= STEP) {
        size_t n = count < CHUNK ? count - count % STEP : CHUNK;
        for (size_t i = 0; i < n; i += STEP)
            add_step(out + i * SIZE(out_type), out_type, a + i * SIZE(a_type), a_type,
                     b + i * SIZE(b_type), b_type, scale, streaming);
        if (!in_place && !can_add(a, a_type, b, b_type, n, must_fit)) return false;
        out += n * SIZE(out_type), a += n * SIZE(a_type), b += n * SIZE(b_type), count -= n;
    }
    if (count) {
        if (!in_place && !can_add(a, a_type, b, b_type, count, must_fit)) return false;
        char x[2 * VECTOR] = {0}, y[2 * VECTOR] = {0};
        memcpy(x, a, count * SIZE(a_type));
        memcpy(y, b, count * SIZE(b_type));
        add_step(x, out_type, x, a_type, y, b_type, scale, false);
        memcpy(out, x, count * SIZE(out_type));
    }
    return true;
}

/* Return whether `add_elements` may overwrite an operand, which it could not restore. */
KERNEL bool can_add_in_place(Type out_type, const char *a, Type a_type, const char *b, Type b_type,
                             size_t count, size_t divisor) {
    return can_add(a, a_type, b, b_type, count, out_type != FLOAT32 && divisor == 1);
}

ROUNDING bool add_elements(char *out, Type out_type, const char *a, Type a_type, const char *b,
                           Type b_type, size_t count, size_t divisor, bool streaming) {
    if (b_type == FLOAT16 && divisor > MAX_FLOAT16_DIVISOR) return false;
    bool added = false;
#define CASE(OUT, A, B)                                \
    if (out_type == OUT && a_type == A && b_type == B) \
    added = add_typed(out, OUT, a, A, b, B, count, divisor, streaming)
    CASE(FLOAT32, FLOAT32, FLOAT32);
    CASE(BFLOAT16, BFLOAT16, BFLOAT16);
    CASE(FLOAT32, BFLOAT16, BFLOAT16);
    CASE(FLOAT32, FLOAT32, BFLOAT16);
    CASE(BFLOAT16, FLOAT32, BFLOAT16);
    CASE(FLOAT16, FLOAT16, FLOAT16);
    CASE(FLOAT32, FLOAT16, FLOAT16);
    CASE(FLOAT32, FLOAT32, FLOAT16);
    CASE(FLOAT16, FLOAT32, FLOAT16);
#undef CASE
    if (streaming) end_streaming();
    return added;
}

INLINE void divide_cached(char *out, const char *from, Type type, size_t count, Scale scale) {
    for (; count >= STEP; count -= STEP, out += 4 * STEP, from += SIZE(type) * STEP) {
        __builtin_prefetch((const void *)((uintptr_t)from + 2 * AHEAD));
        __builtin_prefetch((const void *)((uintptr_t)out + 2 * AHEAD));
        store_floats(out, apply_scale(load_pair(from, type, false), scale), false);
    }
    if (count) {
        char rest[2 * VECTOR] = {0};
        memcpy(rest, from, count * SIZE(type));
        store_floats(rest, apply_scale(load_pair(rest, type, false), scale), false);
        memcpy(out, rest, count * 4);
    }
}

INLINE void divide_typed(char *out, const char *from, Type type, size_t count, Scale scale,
                         bool streaming) {
    size_t head = -(uintptr_t)out % LINE / 4;
    if (streaming && !streams_slowly && (uintptr_t)out % 4 == 0 && count > head) {
        divide_cached(out, from, type, head, scale);
        out += 4 * head, from += SIZE(type) * head, count -= head;
        for (; count >= STEP; count -= STEP, out += 4 * STEP, from += SIZE(type) * STEP)
            store_floats(out, apply_scale(load_pair(from, type, false), scale), true);
        end_streaming();
    }
    divide_cached(out, from, type, count, scale);
}

ROUNDING void divide_elements(char *out, const char *from, Type type, size_t count, size_t divisor,
                              bool streaming) {
    Scale scale = scale_for(divisor);
    if (type == FLOAT32) divide_typed(out, from, FLOAT32, count, scale, streaming);
    if (type == BFLOAT16) divide_typed(out, from, BFLOAT16, count, scale, streaming);
    if (type == FLOAT16) divide_typed(out, from, FLOAT16, count, scale, streaming);
}

/* Copy through the cache, and prefetch the memory that follows. */
KERNEL void copy_ahead(char *out, const char *from, size_t nbytes) {
    size_t at = 0;
    for (; at + LINE <= nbytes; at += LINE) {
        __builtin_prefetch((const void *)((uintptr_t)from + at + 2 * AHEAD));
        __builtin_prefetch((const void *)((uintptr_t)out + at + 2 * AHEAD));
        for (int i = 0; i < LINE; i += VECTOR) store(out + at + i, load(from + at + i));
    }
    memmove(out + at, from + at, nbytes - at);
}

KERNEL void copy_bytes(char *out, const char *from, size_t nbytes, bool streaming) {
    size_t at = 0;
    if (streams_slowly && nbytes >= (streaming ? LINE : LONG_COPY)) { /* also faster than memmove */
        at = -(uintptr_t)out % LINE;
        memmove(out, from, at);
        copy_ahead(out + at, from + at, nbytes - at);
        return;
    } else if (streaming && nbytes >= LINE) {
        at = -(uintptr_t)out % LINE;
        memmove(out, from, at);
        for (; at + VECTOR <= nbytes; at += VECTOR) stream(out + at, load(from + at));
        end_streaming();
    }
    if (at < nbytes) memmove(out + at, from + at, nbytes - at);
}
