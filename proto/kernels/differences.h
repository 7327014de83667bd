/* Codes the difference between two versions of a buffer. docs/wire.md specifies the format.
 *
 * Codes have 32-bit lanes at either width. A group, which is one byte of each bitmap, is one vector
 * on AVX2 and two on NEON. Only parse_changes checks bounds. The shuffle tables are in planes.h.
 */
#define GROUP 8
#define BLOCK_GROUPS 1024
#define BLOCK_NUMBERS (GROUP * BLOCK_GROUPS)
#define SAMPLES 64
#define MAX_LEVELS 32
#define LANES (VECTOR / 4)
#define BITMAP_BYTES(bits) (((bits) + 7) / 8)
#define EACH_PART(lane) UNROLLED for (int lane = 0; lane < GROUP; lane += LANES)

/* A block is coded, with up to 65 bits for a number, before it is known to shrink. */
#define DIFFERENCE_ROOM(nbytes) ((nbytes) + (nbytes) / BLOCK_NUMBERS + 9 * BLOCK_NUMBERS)

enum { UNCHANGED, RAW, SPARSE, DENSE };

INLINE Bits load_codes(const uint32_t *from) { return load((const char *)from); }
INLINE void store_codes(uint32_t *to, Bits codes) { store((char *)to, codes); }
INLINE unsigned nonzero_lanes(Bits a) { return sign_bits((Bits)(a == 0)) ^ ((1 << LANES) - 1); }

/* Load numbers into the upper bits of the lanes, where their sums wrap around. */
INLINE Bits load_numbers(const char *from, int width) {
    return width == 4 ? load(from) : (Bits)load_bfloat16(from);
}

/* Return bit i of a mask in lane i. */
INLINE Bits spread_bits(unsigned mask) {
    static const uint32_t lanes[] = {0, 1, 2, 3, 4, 5, 6, 7};
    return ((Bits){0} + mask) >> load_codes(lanes) & 1;
}

INLINE void invert_bitmap(uint8_t *bitmap, size_t bits) {
    for (size_t i = 0; i < bits / 8; i++) bitmap[i] ^= 255;
    if (bits % 8) bitmap[bits / 8] ^= (1 << bits % 8) - 1;
}

/* -- encoding ---------------------------------------------------------------------------------- */

/* Mark the changed groups, collect their codes, and update `base`. Return the number of codes. */
INLINE size_t collect_codes(uint32_t *codes, uint64_t *marks, const char *new, char *base,
                            size_t groups, int width) {
    size_t count = 0;
    for (size_t first = 0; first < groups; first += 64) {
        uint64_t word = 0, length = Py_MIN(groups - first, 64);
        for (size_t group = 0; group < length; group++) {
            Bits any = {0};
            __builtin_prefetch(new + READ_AHEAD);
            __builtin_prefetch(base + READ_AHEAD);
            EACH_PART(lane) {
                Bits upper = load_numbers(new, width) - load_numbers(base, width);
                Signed step = (Signed)upper >> (32 - 8 * width);
                store_codes(codes + count + lane, (Bits)step << 1 ^ (Bits)(step >> 31));
                memcpy(base, new, LANES * width);
                any |= upper, new += LANES * width, base += LANES * width;
            }
            uint64_t is_changed = !is_zero(any);
            word = word >> 1 | is_changed << 63;
            count += GROUP * is_changed;
        }
        *marks++ = word >> (64 - length);
    }
    return count;
}

/* Return the position of the highest bit of a sample's median. */
INLINE int choose_order(const uint32_t *codes, size_t count) {
    int counts[32] = {0}, order = 0;
    for (size_t i = 0; i < SAMPLES; i++)
        counts[31 - __builtin_clz(codes[i * (count - 1) / (SAMPLES - 1)] | 1)]++;
    for (int seen = counts[0]; seen <= SAMPLES / 2;) seen += counts[++order];
    return order;
}

INLINE uint8_t *write_plane(uint8_t *out, const uint32_t *codes, size_t count, int bit) {
    for (size_t at = 0; at < count; at += GROUP) {
        unsigned byte = 0;
        EACH_PART(lane) byte |= sign_bits(load_codes(codes + at + lane) << (31 - bit)) << lane;
        *out++ = byte;
    }
    return out;
}

/* Shift the codes, mark those that are not zero, and keep them, less 1. Return their number. */
INLINE size_t write_level(uint8_t *out, uint32_t *codes, size_t count, int shift) {
    size_t kept = 0;
    for (size_t at = 0; at < count; at += GROUP) {
        unsigned byte = 0;
        EACH_PART(lane) {
            Bits values = load_codes(codes + at + lane) >> shift;
            unsigned mask = nonzero_lanes(values);
            store_codes(codes + kept, shuffle32(values - 1, gather_indices[mask]));
            kept += __builtin_popcount(mask), byte |= mask << lane;
        }
        *out++ = byte;
    }
    memset(codes + kept, 0, GROUP * sizeof *codes); /* the padding of the next bitmaps */
    return kept;
}

/* Write a block that has changed, and return its end. */
KERNEL uint8_t *write_changes(uint8_t *out, const char *new, char *base, size_t groups, int width) {
    _Alignas(VECTOR) uint32_t codes[BLOCK_NUMBERS + GROUP];
    uint64_t words[BLOCK_GROUPS / 64];
    size_t count = width == 2 ? collect_codes(codes, words, new, base, groups, 2)
                              : collect_codes(codes, words, new, base, groups, 4);
    int order = count ? choose_order(codes, count) : 0, bit = 0;
    int mode = 2 * count > GROUP * groups ? DENSE : SPARSE;
    uint8_t *start = out, *marks = (uint8_t *)words;
    if (mode == DENSE) invert_bitmap(marks, groups);
    *out++ = mode + 4 * order;
    size_t mark_bytes = BITMAP_BYTES(groups), nbytes = groups * GROUP * width;
    uint8_t *is_stored = memset(out, 0, BITMAP_BYTES(mark_bytes));
    out += BITMAP_BYTES(mark_bytes);
    for (size_t i = 0; i < mark_bytes; i++) {
        is_stored[i / 8] |= (marks[i] != 0) << i % 8;
        *out = marks[i], out += marks[i] != 0;
    }
    for (; bit + 8 <= order; bit += 8)
        for (size_t i = 0; i < count; i++) *out++ = codes[i] >> bit;
    for (; bit < order; bit++) out = write_plane(out, codes, count, bit);
    for (int shift = order; count; shift = 1) {
        size_t kept = write_level(out, codes, count, shift);
        out = write_plane(out + BITMAP_BYTES(count), codes, kept, 0);
        count = kept;
    }
    if ((size_t)(out - start) <= nbytes) return out;
    *start++ = RAW;
    return (uint8_t *)memcpy(start, base, nbytes) + nbytes;
}

/* Write a body into DIFFERENCE_ROOM(nbytes) bytes, update `base`, and return the body's length. */
KERNEL size_t write_difference(uint8_t *body, const char *new, char *base, size_t nbytes, int width) {
    size_t rest = nbytes % (GROUP * width), end = nbytes - rest;
    bool differs = memcmp(new + end, base + end, rest);
    uint8_t *out = body;
    for (size_t at = 0, length; at < end; at += length) {
        length = Py_MIN(end - at, (size_t)BLOCK_NUMBERS * width);
        if (memcmp(new + at, base + at, length)) {
            out = write_changes(out, new + at, base + at, length / (GROUP * width), width);
            differs = true;
        } else *out++ = UNCHANGED;
    }
    memcpy(out, memcpy(base + end, new + end, rest), rest);
    return differs ? out + rest - body : 0;
}

/* -- decoding ---------------------------------------------------------------------------------- */

typedef struct {
    const uint8_t *next, *end;
} Unread;

/* A parsed block. Level i has counts[i] codes, and counts[depth] is 0. */
typedef struct {
    int mode, order, depth;
    uint64_t marks[BLOCK_GROUPS / 64]; /* the changed groups */
    const uint8_t *data;               /* the raw numbers, or the low bits of the codes */
    const uint8_t *levels[MAX_LEVELS + 1];
    size_t counts[MAX_LEVELS + 2];
} Changes;

INLINE const uint8_t *take_bytes(Unread *body, size_t count) {
    return count > (size_t)(body->end - body->next) ? NULL : (body->next += count) - count;
}

INLINE bool is_padded(const uint8_t *bitmap, size_t bits) {
    return bits % 8 == 0 || bitmap[bits / 8] >> bits % 8 == 0;
}

INLINE const uint8_t *take_bitmap(Unread *body, size_t bits) {
    const uint8_t *bitmap = take_bytes(body, BITMAP_BYTES(bits));
    return bitmap && is_padded(bitmap, bits) ? bitmap : NULL;
}

/* Locate the parts of the next block, and return whether it is valid. */
KERNEL bool parse_changes(Changes *block, Unread *body, size_t groups, int width) {
    const uint8_t *head = take_bytes(body, 1), *is_stored, *stored;
    if (!head) return false;
    block->mode = *head % 4, block->order = *head / 4;
    if (block->order >= (block->mode >= SPARSE ? 8 * width : 1)) return false;
    if (block->mode == UNCHANGED) return true;
    if (block->mode == RAW) return (block->data = take_bytes(body, groups * GROUP * width));
    size_t mark_bytes = BITMAP_BYTES(groups);
    if (!(is_stored = take_bitmap(body, mark_bytes)) ||
        !(stored = take_bytes(body, count_ones(is_stored, mark_bytes))))
        return false;
    uint8_t *marks = memset(block->marks, 0, sizeof block->marks);
    for (size_t i = 0; i < mark_bytes; i++) {
        int bit = is_stored[i / 8] >> i % 8 & 1;
        marks[i] = (stored += bit)[-1] & -bit; /* a branch would be unpredictable */
    }
    if (!is_padded(marks, groups)) return false;
    if (block->mode == DENSE) invert_bitmap(marks, groups);
    size_t count = GROUP * count_ones(marks, groups);
    if (!(block->data = take_bytes(body, count / 8 * block->order))) return false;
    for (block->depth = 0; (block->counts[block->depth] = count); block->depth++) {
        const uint8_t *level = take_bitmap(body, count);
        if (!level || block->depth > MAX_LEVELS) return false;
        block->levels[block->depth] = level;
        if (!take_bitmap(body, count = count_ones(level, count))) return false;
    }
    return true;
}

/* Append a low bit to each code. */
INLINE void read_plane(uint32_t *codes, const uint8_t *plane, size_t count) {
    for (size_t at = 0; at < count; at += GROUP, plane++) EACH_PART(lane) {
        uint32_t *part = codes + at + lane;
        store_codes(part, load_codes(part) << 1 | spread_bits(*plane >> lane));
    }
}

/* Undo write_level, except for its shift. Going backward overwrites no code that is still needed. */
INLINE void read_level(uint32_t *codes, const uint8_t *level, size_t count, size_t kept) {
    for (size_t at = GROUP * BITMAP_BYTES(count); at;) {
        at -= LANES;
        unsigned mask = level[at / GROUP] >> at % GROUP & ((1 << LANES) - 1);
        kept -= __builtin_popcount(mask);
        store_codes(codes + at, shuffle32(load_codes(codes + kept) + 1, scatter_indices[mask]));
    }
}

INLINE void add_steps(char *base, const uint32_t *codes, const uint64_t *marks, int width) {
    for (size_t first = 0; first < BLOCK_GROUPS; first += 64)
        for (uint64_t word = *marks++; word; word &= word - 1, codes += GROUP) EACH_PART(lane) {
            char *to = base + ((first + __builtin_ctzll(word)) * GROUP + lane) * width;
            __builtin_prefetch(to + READ_AHEAD);
            Bits code = load_codes(codes + lane), step = code >> 1 ^ -(code & 1);
            Bits sum = load_numbers(to, width) + (step << (32 - 8 * width));
            if (width == 2) sum = upper_halves(sum, sum);
            memcpy(to, &sum, LANES * width);
        }
}

KERNEL void apply_changes(const Changes *block, char *base, int width) {
    _Alignas(VECTOR) uint32_t codes[BLOCK_NUMBERS];
    memset(codes, 0, GROUP * sizeof *codes);
    for (int i = block->depth; i--;) {
        read_plane(codes, block->levels[i] + BITMAP_BYTES(block->counts[i]), block->counts[i + 1]);
        read_level(codes, block->levels[i], block->counts[i], block->counts[i + 1]);
    }
    size_t count = block->counts[0], bit = block->order;
    while (bit % 8) read_plane(codes, block->data + --bit * count / 8, count);
    while (bit) {
        const uint8_t *bytes = block->data + (bit -= 8) * count / 8;
        for (size_t i = 0; i < count; i++) codes[i] = codes[i] << 8 | bytes[i];
    }
    if (width == 2) add_steps(base, codes, block->marks, 2);
    else add_steps(base, codes, block->marks, 4);
}

/* Return whether a body is valid for `nbytes`. Unless `base` is NULL, also apply it. */
KERNEL bool read_difference(Unread body, char *base, size_t nbytes, int width) {
    size_t rest = nbytes % (GROUP * width), end = nbytes - rest;
    for (size_t at = 0, length; at < end; at += length) {
        Changes block;
        length = Py_MIN(end - at, (size_t)BLOCK_NUMBERS * width);
        if (!parse_changes(&block, &body, length / (GROUP * width), width)) return false;
        if (base && block.mode == RAW) memcpy(base + at, block.data, length);
        if (base && block.mode >= SPARSE) apply_changes(&block, base + at, width);
    }
    if ((size_t)(body.end - body.next) != rest) return false;
    if (base) memcpy(base + end, body.next, rest);
    return true;
}
