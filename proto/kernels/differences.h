/* Codes the difference between two versions of a buffer. See docs/internals/wire.md.
 *
 * Codes have the width of the numbers. A group is one byte of each bitmap. Only parse_changes checks
 * bounds. The shuffle tables are in planes.h.
 *
 * Unless `copy` is NULL, it receives the new numbers while they are in the cache.
 */
#define GROUP 8
#define BLOCK_GROUPS 1024
#define BLOCK_NUMBERS (GROUP * BLOCK_GROUPS)
#define WORD 32 /* numbers whose bits the encoder collects at once */
#define SAMPLES 64
#define MAX_LEVELS 32
#define LANES (VECTOR / 4)
#define BITMAP_BYTES(bits) (((bits) + 7) / 8)
#define EACH_PART(lane) UNROLLED for (int lane = 0; lane < GROUP; lane += LANES)

/* A block is coded, with up to 65 bits for a number, before it is known to shrink. */
#define DIFFERENCE_ROOM(nbytes) ((nbytes) + (nbytes) / BLOCK_NUMBERS + 9 * BLOCK_NUMBERS)

enum { UNCHANGED, RAW, SPARSE, DENSE };

typedef uint16_t HalfGroup __attribute__((vector_size(2 * GROUP)));

INLINE unsigned nonzero_lanes(Bits a) { return sign_bits((Bits)(a == 0)) ^ ((1 << LANES) - 1); }

INLINE void invert_bitmap(uint8_t *bitmap, size_t bits) {
    for (size_t i = 0; i < bits / 8; i++) bitmap[i] ^= 255;
    if (bits % 8) bitmap[bits / 8] ^= (1 << bits % 8) - 1;
}

/* -- encoding ---------------------------------------------------------------------------------- */

INLINE uint32_t read_code(const char *codes, size_t index, int width) {
    uint32_t code = 0;
    memcpy(&code, codes + index * width, width);
    return code;
}

/* Return a bit for each of WORD codes that has any of `bits`. */
INLINE uint32_t test_codes(const char *codes, uint32_t bits, int width) {
    uint32_t word = 0, halves = (bits & 0xFFFF) * 0x10001;
    UNROLLED for (int at = 0; at < WORD; at += width == 2 ? VECTOR : LANES) {
        const char *from = codes + at * width;
        if (width == 4) word |= nonzero_lanes(load(from) & bits) << at;
        else word |= nonzero_halves(load(from) & halves, load(from + VECTOR) & halves) << at;
    }
    return word;
}

/* Write the codes of WORD numbers and a bitmap of the changed ones, and update `base`. */
INLINE void code_steps(char *codes, uint8_t *changed, const char *new, char *base, char *copy,
                       int width) {
    UNROLLED for (int at = 0; at < WORD * width; at += VECTOR) {
        Bits after = load(new + at), before = load(base + at), step = after - before;
        Halves half = (Halves)after - (Halves)before;
        if (width == 4) store(codes + at, step << 1 ^ (Bits)((Signed)step >> 31));
        else store(codes + at, (Bits)(half << 1) ^ (Bits)((SignedHalves)half >> 15));
        store(base + at, after), store(copy + at, after);
    }
    memcpy(changed, &(uint32_t){test_codes(codes, ~0u, width)}, 4);
}

/* Mark the changed groups, collect their codes, and update `base`. Return the number of codes. */
INLINE size_t collect_codes(char *codes, uint64_t *marks, const char *new, char *base, char *copy,
                            size_t groups, int width) {
    size_t count = 0, size = GROUP * width, step = WORD * width;
    for (size_t first = 0; first < groups; first += 64) {
        _Alignas(VECTOR) char all[64 * GROUP * 4];
        uint8_t changed[64] = {0};
        size_t nbytes = Py_MIN(groups - first, 64) * size, at = 0;
        for (; at + step <= nbytes; at += step, new += step, base += step, copy += step) {
            prefetch_ahead(new, step), prefetch_ahead(base, step), prefetch_ahead(copy, step);
            code_steps(all + at, changed + at / size, new, base, copy, width);
        }
        if (at < nbytes) {
            char after[4 * WORD] = {0}, before[4 * WORD] = {0};
            memcpy(after, new, nbytes - at), memcpy(before, base, nbytes - at);
            code_steps(all + at, changed + at / size, after, before, before, width);
            memcpy(base, after, nbytes - at), memcpy(copy, after, nbytes - at);
        }
        uint64_t word = 0;
        for (int i = 0; i < 64; i += VECTOR)
            word |= (uint64_t)nonzero_bytes((Bytes)load((char *)changed + i)) << i;
        for (*marks++ = word; word; word &= word - 1, count += GROUP)
            memcpy(codes + count * width, all + (unsigned)__builtin_ctzll(word) * size, size);
    }
    memset(codes + count * width, 0, step); /* the padding of the bitmaps */
    return count;
}

/* Return the position of the highest bit of a sample's median. */
INLINE int choose_order(const char *codes, size_t count, int width) {
    int counts[32] = {0}, order = 0;
    for (size_t i = 0; i < SAMPLES; i++)
        counts[31 - __builtin_clz(read_code(codes, i * (count - 1) / (SAMPLES - 1), width) | 1)]++;
    for (int seen = counts[0]; seen <= SAMPLES / 2;) seen += counts[++order];
    return order;
}

/* Write a bitmap of the codes that have any of `bits`, and return its end. May write beyond it. */
INLINE uint8_t *write_plane(uint8_t *out, const char *codes, size_t count, uint32_t bits, int width) {
    for (size_t at = 0; at < count; at += WORD)
        memcpy(out + at / 8, &(uint32_t){test_codes(codes + at * width, bits, width)}, 4);
    return out + BITMAP_BYTES(count);
}

/* Shift the codes, mark those that are not zero, and keep them, less 1. Return their number. */
INLINE size_t write_level(uint8_t *out, char *codes, size_t count, int shift, int width) {
    uint8_t *end = write_plane(out, codes, count, ~0u << shift, width);
    char *to = codes;
    _Pragma("GCC unroll 4") for (const char *from = codes; out < end; out++, from += GROUP * width) {
        size_t byte = *out;
        if (width == 2) {
            shuffle16(to, from, gather_halves[byte]);
            to += 2 * (size_t)__builtin_popcountl(byte);
        } else EACH_PART(lane) {
            size_t mask = byte >> lane & ((1 << LANES) - 1);
            store(to, shuffle32(load(from + 4 * lane), gather_indices[mask]));
            to += 4 * (size_t)__builtin_popcountl(mask);
        }
    }
    for (char *at = codes; at < to; at += VECTOR)
        store(at, width == 4 ? (load(at) >> shift) - 1 : (Bits)(((Halves)load(at) >> shift) - 1));
    UNROLLED for (int at = 0; at < WORD * width; at += VECTOR) store(to + at, (Bits){0});
    return (to - codes) / width;
}

/* Write a block that has changed, and return its end. */
INLINE uint8_t *write_changes(uint8_t *out, const char *new, char *base, char *copy, size_t groups,
                              int width) {
    _Alignas(VECTOR) char codes[4 * (BLOCK_NUMBERS + WORD)];
    uint64_t words[BLOCK_GROUPS / 64] = {0};
    size_t count = collect_codes(codes, words, new, base, copy ? copy : base, groups, width);
    int order = count ? choose_order(codes, count, width) : 0, bit = 0;
    int mode = 2 * count > GROUP * groups ? DENSE : SPARSE;
    uint8_t *start = out, *marks = (uint8_t *)words;
    if (mode == DENSE) invert_bitmap(marks, groups);
    *out++ = mode + 4 * order;
    size_t mark_bytes = BITMAP_BYTES(groups), nbytes = groups * GROUP * width;
    uint8_t *is_stored = out;
    for (size_t i = 0; i < mark_bytes; i += VECTOR)
        memcpy(out + i / 8, &(uint32_t){nonzero_bytes((Bytes)load((char *)marks + i))}, 4);
    out += BITMAP_BYTES(mark_bytes);
    for (size_t i = 0; i < mark_bytes; i += 8, is_stored++) {
        shuffle8((char *)out, (char *)marks + i, gather_indices[*is_stored]);
        out += __builtin_popcount(*is_stored);
    }
    for (; bit + 8 <= order; bit += 8)
        for (size_t i = 0; i < count; i++) *out++ = codes[i * width + bit / 8];
    for (; bit < order; bit++) out = write_plane(out, codes, count, 1u << bit, width);
    for (int shift = order; count; shift = 1) {
        size_t kept = write_level(out, codes, count, shift, width);
        out = write_plane(out + BITMAP_BYTES(count), codes, kept, 1, width);
        count = kept;
    }
    if ((size_t)(out - start) <= nbytes) return out;
    *start++ = RAW;
    return (uint8_t *)memcpy(start, base, nbytes) + nbytes;
}

/* Return whether a block equals its base. Only then is `copy` complete. */
INLINE bool compare_block(const char *new, const char *base, char *copy, size_t nbytes) {
    size_t at = 0;
    for (; at + LINE <= nbytes; at += LINE) {
        Bits any = {0};
        prefetch_ahead(new + at, LINE), prefetch_ahead(base + at, LINE);
        if (copy) prefetch_ahead(copy + at, LINE);
        UNROLLED for (int i = 0; i < LINE; i += VECTOR) {
            Bits known = load(base + at + i);
            any |= load(new + at + i) ^ known;
            if (copy) store(copy + at + i, known);
        }
        if (!is_zero(any)) return false;
    }
    if (copy) memcpy(copy + at, base + at, nbytes - at);
    return !memcmp(new + at, base + at, nbytes - at);
}

/* Write a body into DIFFERENCE_ROOM(nbytes) bytes, update `base`, and return the body's length. */
KERNEL size_t write_difference(uint8_t *body, const char *new, char *base, char *copy, size_t nbytes,
                               int width) {
    size_t rest = nbytes % (GROUP * width), end = nbytes - rest;
    bool differs = memcmp(new + end, base + end, rest);
    uint8_t *out = body;
    for (size_t at = 0, length; at < end; at += length) {
        length = Py_MIN(end - at, (size_t)BLOCK_NUMBERS * width);
        char *to = copy ? copy + at : NULL;
        if (!compare_block(new + at, base + at, to, length)) {
            out = width == 2 ? write_changes(out, new + at, base + at, to, length / (GROUP * 2), 2)
                             : write_changes(out, new + at, base + at, to, length / (GROUP * 4), 4);
            differs = true;
        } else *out++ = UNCHANGED;
    }
    memcpy(out, memcpy(base + end, new + end, rest), rest);
    if (copy) memcpy(copy + end, base + end, rest);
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
    char padded[BLOCK_GROUPS / 8 + 8] = {0}, *from = memcpy(padded, stored, body->next - stored);
    for (size_t i = 0; i < mark_bytes; i += 8, is_stored++) {
        shuffle8((char *)marks + i, from, scatter_indices[*is_stored]);
        from += __builtin_popcount(*is_stored);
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

/* Append a low bit to each code, and add `addend`. */
INLINE void read_plane(char *codes, const uint8_t *plane, size_t count, uint16_t addend, int width) {
    static const uint32_t lanes[] = {0, 1, 2, 3, 4, 5, 6, 7};
    for (size_t at = 0; at < count; at += GROUP, plane++, codes += GROUP * width) {
        if (width == 2) {
            HalfGroup group, indices; /* an index has its highest bit set where the plane has a zero */
            memcpy(&group, codes, sizeof group), memcpy(&indices, scatter_halves[*plane], sizeof group);
            group += group + (uint16_t)(addend + 1) - (indices >> 15);
            memcpy(codes, &group, sizeof group);
        } else EACH_PART(lane) {
            Bits bits = ((Bits){0} + *plane) >> load((const char *)(lanes + lane)) & 1;
            store(codes + 4 * lane, (load(codes + 4 * lane) << 1 | bits) + addend);
        }
    }
}

/* Restore the zeros of a level. Going backward overwrites no code that is still needed. */
INLINE void read_level(char *codes, const uint8_t *level, size_t count, size_t kept, int width) {
    _Pragma("GCC unroll 4") for (size_t group = BITMAP_BYTES(count); group--;) {
        size_t byte = level[group];
        char *to = codes + group * GROUP * width;
        if (width == 2) {
            kept -= __builtin_popcountl(byte);
            shuffle16(to, codes + 2 * kept, scatter_halves[byte]);
        } else for (int lane = GROUP - LANES; lane >= 0; lane -= LANES) {
            size_t mask = byte >> lane & ((1 << LANES) - 1);
            kept -= __builtin_popcountl(mask);
            store(to + 4 * lane, shuffle32(load(codes + 4 * kept), scatter_indices[mask]));
        }
    }
}

/* Add the steps of the changed groups, and prefetch their places in `copy`. */
INLINE void add_steps(char *base, char *copy, const char *codes, const uint64_t *marks, int width) {
    size_t size = GROUP * width;
    for (size_t first = 0; first < BLOCK_GROUPS; first += 64)
        for (uint64_t word = *marks++; word; word &= word - 1, codes += size) {
            size_t at = (first + (unsigned)__builtin_ctzll(word)) * size;
            __builtin_prefetch(base + at + READ_AHEAD);
            __builtin_prefetch(copy + at);
            if (width == 2) {
                HalfGroup sum, code;
                memcpy(&sum, base + at, sizeof sum), memcpy(&code, codes, sizeof code);
                sum += code >> 1 ^ -(code & 1);
                memcpy(base + at, &sum, sizeof sum);
            } else EACH_PART(lane) {
                Bits code = load(codes + 4 * lane);
                store(base + at + 4 * lane, load(base + at + 4 * lane) + (code >> 1 ^ -(code & 1)));
            }
        }
}

INLINE void apply_changes(const Changes *block, char *base, char *copy, int width) {
    _Alignas(VECTOR) union {
        uint16_t halves[BLOCK_NUMBERS];
        uint32_t words[BLOCK_NUMBERS];
    } all;
    char *codes = memset(&all, 0, GROUP * width);
    for (int i = block->depth; i--;) {
        size_t count = block->counts[i], kept = block->counts[i + 1];
        read_plane(codes, block->levels[i] + BITMAP_BYTES(count), kept, 1, width);
        read_level(codes, block->levels[i], count, kept, width);
    }
    size_t count = block->counts[0], bit = block->order;
    while (bit % 8) read_plane(codes, block->data + --bit * count / 8, count, 0, width);
    while (bit) {
        const uint8_t *bytes = block->data + (bit -= 8) * count / 8;
        for (size_t i = 0; i < count; i++)
            if (width == 2) all.halves[i] = all.halves[i] << 8 | bytes[i];
            else all.words[i] = all.words[i] << 8 | bytes[i];
    }
    add_steps(base, copy, codes, block->marks, width);
}

/* Return whether a body is valid for `nbytes`. Unless `base` is NULL, also apply it. */
KERNEL bool read_difference(Unread body, char *base, char *copy, size_t nbytes, int width) {
    size_t rest = nbytes % (GROUP * width), end = nbytes - rest;
    for (size_t at = 0, length; at < end; at += length) {
        Changes block;
        length = Py_MIN(end - at, (size_t)BLOCK_NUMBERS * width);
        if (!parse_changes(&block, &body, length / (GROUP * width), width)) return false;
        if (base && block.mode == RAW) memcpy(base + at, block.data, length);
        if (base && block.mode >= SPARSE) {
            char *to = (copy ? copy : base) + at;
            if (width == 2) apply_changes(&block, base + at, to, 2);
            else apply_changes(&block, base + at, to, 4);
        }
        if (copy) copy_ahead(copy + at, base + at, length);
    }
    if ((size_t)(body.end - body.next) != rest) return false;
    if (base) memcpy(base + end, body.next, rest);
    if (copy) memcpy(copy + end, body.next, rest);
    return true;
}
