/* Converts a block of 256 numbers to bit planes and back. See docs/internals/wire.md.
 *
 * A block is 8 lines of 32 numbers. Each byte of their fields becomes 8 lines of 32 bytes, which a
 * transposition turns into 8 planes. The 32 columns are independent, so one vector covers them on
 * AVX2 and two on NEON. Nothing here checks bounds: condense.h does. At least 16 bytes of the
 * directory follow the data of a block.
 */
#define ROW 256
#define COLUMNS 32
#define HEAD_BYTES 256  /* the sign and the upper 7 bits of the mantissa, for each number */
#define DENSE_BYTES 28  /* nonzero bytes from which a mask saves nothing */
#define MAX_PLANES 24
#define MAX_BLOCK_BYTES (HEAD_BYTES + MAX_PLANES * COLUMNS)
#define LEAST_SCALED (2u << 23)
#define MOST_SCALED (227u << 23)
#define READ_AHEAD 2048

#define EACH_VECTOR(at) for (int at = 0; at < COLUMNS; at += VECTOR)
#define LIKELY(condition) __builtin_expect(condition, 1)
#define UNROLLED _Pragma("GCC unroll 16")
#define ROLLED _Pragma("GCC unroll 1")

enum { UNSCALED, MULTIPLIED, DIVIDED };

typedef struct {
    _Alignas(COLUMNS) char bytes[COLUMNS];
} Plane;

/* How many planes of a field are stored whole, and how many with a mask. The others are zero. */
typedef struct {
    unsigned whole, masked;
} Depth;

typedef struct {
    unsigned top, has_zeros, scaling;
    Depth codes, tails;
} Descriptor;

INLINE uint32_t encode_descriptor(Descriptor d) {
    return d.top | d.codes.whole << 8 | d.codes.masked << 12 | d.tails.whole << 16 |
           d.tails.masked << 21 | d.has_zeros << 26 | d.scaling << 27;
}

INLINE Descriptor decode_descriptor(uint32_t word) {
    return (Descriptor){.top = word & 255,
                        .codes = {word >> 8 & 15, word >> 12 & 15},
                        .tails = {word >> 16 & 31, word >> 21 & 31},
                        .has_zeros = word >> 26 & 1,
                        .scaling = word >> 27};
}

/* Data grows from the start of a payload, and the directory's words from its end. */
typedef struct {
    char *data, *words;
} Writer;

typedef struct {
    const char *data, *words;
} Reader;

INLINE void write_word(Writer *writer, uint32_t word) { memcpy(writer->words -= 4, &word, 4); }

INLINE uint32_t read_word(Reader *reader) {
    uint32_t word;
    memcpy(&word, reader->words -= 4, 4);
    return word;
}

INLINE void prefetch_ahead(const char *from, size_t nbytes) {
    UNROLLED for (size_t at = 0; at < nbytes; at += LINE)
        __builtin_prefetch((const void *)((uintptr_t)from + READ_AHEAD + at));
}

/* Prefetch ahead of `count` cache lines of a block. A core awaits only about ten lines at once, and
 * a further prefetch stops it, so these calls are spread over the computation. */
INLINE void prefetch_lines(const char *block, int first, int count) {
    __asm__ volatile(""); /* keeps the compiler from collecting them */
    prefetch_ahead((const char *)((uintptr_t)block + first * LINE), count * LINE);
}

INLINE unsigned bit_length(unsigned bits) { return 31 ^ __builtin_clz(2 * bits + 1); }

/* By a mask of 8 bits: the indices that remove the other bytes, and those that restore them. */
static uint8_t gather_indices[256][8], scatter_indices[256][8];
static _Alignas(16) uint8_t gather_halves[256][16], scatter_halves[256][16]; /* for 16-bit lanes */

static void fill_shuffle_tables(void) {
    for (int mask = 0; mask < 256; mask++) {
        int count = 0;
        for (int bit = 0; bit < 8; bit++) {
            scatter_indices[mask][bit] = mask >> bit & 1 ? count : 0x80;
            if (mask >> bit & 1) gather_indices[mask][count++] = bit;
        }
        for (int i = 0; i < 16; i++) {
            gather_halves[mask][i] = 2 * gather_indices[mask][i / 2] + i % 2;
            scatter_halves[mask][i] = mask >> i / 2 & 1 ? 2 * scatter_indices[mask][i / 2] + i % 2 : 0x80;
        }
    }
}

/* Exchange bit j of each byte of v[i] with bit i of v[j]. Doing it twice restores them.
 * If `count` is 4 and not 8, this applies to each half of a byte. */
INLINE void transpose_bits(Bits *v, int count) {
    UNROLLED for (int step = count / 2; step; step /= 2) {
        uint32_t mask = step == 4 ? 0x0F0F0F0F : step == 2 ? 0x33333333 : 0x55555555;
        UNROLLED for (int i = 0; i < count; i++) {
            if (i & step) continue;
            Bits difference = (v[i] >> step ^ v[i + step]) & mask;
            v[i + step] ^= difference;
            v[i] ^= difference << step;
        }
    }
}

INLINE Bits rotate_left(Bits x) { return (Bits)((Halves)x << 1 | (Halves)x >> 15); }
INLINE Bits rotate_right(Bits x) { return (Bits)((Halves)x >> 1 | (Halves)x << 15); }

/* The address of a line, in rows of 256 bytes. */
#define LINE_OF(rows, line, width) ((rows)[(line) * (width) / 8] + (line) * (width) % 8 * COLUMNS)

/* -- encoding ---------------------------------------------------------------------------------- */

INLINE Bits rescale(Bits value, unsigned scaling, uint32_t divisor) {
    if (scaling == DIVIDED) return (Bits)((Floats)value / (float)divisor);
    return (Bits)((Floats)value * (float)(1.0 / divisor));
}

/* Write to `out` the float32 numbers that give `rows` when rescaled, or return false.
 *
 * Three roundings separate such a number from row * divisor, so it is found if its last 3 bits are
 * zero. Tiny and huge numbers are refused, since their products depend on the processor's mode. */
INLINE bool unscale_block(char *out, const char *const *rows, unsigned scaling, uint32_t divisor) {
    const uint32_t least = LEAST_SCALED, most = MOST_SCALED;
    for (int line = 0; line < 8; line++) {
        Bits wrong = {0};
        prefetch_ahead(LINE_OF(rows, line, 4), 4 * COLUMNS);
        UNROLLED for (int at = 0; at < 4 * COLUMNS; at += VECTOR, out += VECTOR) {
            Bits given = load(LINE_OF(rows, line, 4) + at), magnitude = given & 0x7FFFFFFF;
            Bits value = ((Bits)((Floats)given * (float)divisor) + 4) & ~7u;
            wrong |= rescale(value, scaling, divisor) ^ given;
            wrong |= magnitude & (Bits)(magnitude - least > most - least);
            store(out, value);
        }
        if (!is_zero(wrong)) return false;
    }
    return true;
}

/* Return whether the last 3 bits of some number in a row are set, as a division leaves them. */
INLINE bool looks_scaled(const char *row) {
    Bits any = {0};
    UNROLLED for (int at = 0; at < 8 * COLUMNS; at += VECTOR) any |= load(row + at);
    return !is_zero(any & 7);
}

/* Return the OR of all lanes. */
INLINE uint32_t merge_lanes(Bits bits) {
    uint64_t words[VECTOR / 8], any = 0;
    memcpy(words, &bits, VECTOR);
    UNROLLED for (int i = 0; i < VECTOR / 8; i++) any |= words[i];
    return (uint32_t)(any | any >> 32);
}

/* Store a plane's vector, and store it again where it belongs if the plane is whole. */
INLINE void put_plane(const Writer *writer, Plane *planes, int index, int at, Bits bits) {
    store(planes[index].bytes + at, bits);
    store(writer->data + index * COLUMNS + at, bits);
}

/* Append the first `used` planes that put_plane has stored. May write a plane too much. */
INLINE Depth write_planes(Writer *writer, const Plane *planes, unsigned used) {
    uint32_t masks[16];
    unsigned whole = used;
    for (; whole; whole--) {
        uint32_t mask = 0;
        EACH_VECTOR(at) mask |= nonzero_bytes((Bytes)load(planes[whole - 1].bytes + at)) << at;
        if (__builtin_popcount(mask) >= DENSE_BYTES) break;
        masks[whole - 1] = mask;
    }
    char *to = writer->data + whole * COLUMNS;
    for (unsigned p = whole; p < used; p++) {
        write_word(writer, masks[p]);
        UNROLLED for (int i = 0; i < 4; i++) {
            size_t mask = ((const uint8_t *)&masks[p])[i];
            shuffle8(to, planes[p].bytes + 8 * i, gather_indices[mask]);
            to += __builtin_popcountl(mask);
        }
    }
    writer->data = to;
    return (Depth){whole, used - whole};
}

/* Append the first `used` of the lower 16 bits of float32 numbers, the highest bit first. */
INLINE Depth write_tails(Writer *writer, const char *const *rows, unsigned used) {
    Plane planes[16];
    EACH_VECTOR(at) {
        Bits lower[8], upper[8];
        UNROLLED for (int line = 0; line < 8; line++) {
            const char *from = LINE_OF(rows, line, 4) + at;
            Bits a = load(from), b = load(from + 32), c = load(from + 64), d = load(from + 96);
            swap_halves(&a, &c), swap_halves(&b, &d), swap_bytes(&a, &b);
            lower[line] = a, upper[line] = b;
        }
        transpose_bits(upper, 8);
        UNROLLED for (int bit = 0; bit < 8; bit++) put_plane(writer, planes, 7 - bit, at, upper[bit]);
        if (used <= 8) continue;
        transpose_bits(lower, 8);
        UNROLLED for (int bit = 0; bit < 8; bit++) put_plane(writer, planes, 15 - bit, at, lower[bit]);
    }
    return write_planes(writer, planes, used);
}

/* Append a block of `width` rows, whose numbers have `width` bytes. */
INLINE void write_block(Writer *writer, const char *const *rows, int width, unsigned scaling) {
    Plane planes[8];
    Bits any = {0};
    Bytes most = {0}, least = ~(Bytes){0};
    EACH_VECTOR(at) UNROLLED for (int line = 0; line < 8; line++) {
        const char *from = LINE_OF(rows, line, width) + at;
        if (!at) prefetch_ahead(from, width * COLUMNS);
        Bits heads = load(from), exponents = load(from + 32);
        if (width == 4) {
            Bits a = heads, b = exponents;
            heads = load(from + 64), exponents = load(from + 96);
            any |= a | b | heads | exponents;
            swap_halves(&a, &heads), swap_halves(&b, &exponents);
        }
        heads = rotate_left(heads), exponents = rotate_left(exponents);
        swap_bytes(&heads, &exponents);
        most = max8(most, (Bytes)exponents), least = min8(least, (Bytes)exponents);
        store(writer->data + line * COLUMNS + at, heads);
        store(planes[line].bytes + at, exponents);
    }
    Descriptor descriptor = {.scaling = scaling, .top = largest_byte(most)};
    descriptor.has_zeros = !is_zero((Bits)(least == 0));
    uint8_t first = descriptor.top + descriptor.has_zeros;
    Writer before = *writer;
    writer->data += HEAD_BYTES, writer->words -= 4;
    Bits any_code = {0};
    EACH_VECTOR(at) {
        Bits codes[8];
        UNROLLED for (int line = 0; line < 8; line++) {
            Bytes exponents = (Bytes)load(planes[line].bytes + at);
            any_code |= codes[line] = (Bits)((first - exponents) & ~(Bytes)(exponents == 0));
        }
        if (VECTOR == COLUMNS && LIKELY(is_zero(any_code & 0xF0F0F0F0))) {
            UNROLLED for (int i = 0; i < 4; i++) codes[i] |= codes[i + 4] << 4;
            transpose_bits(codes, 4);
            UNROLLED for (int bit = 0; bit < 4; bit++) put_plane(writer, planes, bit, at, codes[bit]);
            continue;
        }
        transpose_bits(codes, 8);
        UNROLLED for (int bit = 0; bit < 8; bit++) put_plane(writer, planes, bit, at, codes[bit]);
    }
    unsigned largest = largest_byte((Bytes)any_code), tail = merge_lanes(any) & 0xFFFF;
    descriptor.codes = write_planes(writer, planes, bit_length(largest));
    if (tail) descriptor.tails = write_tails(writer, rows, 16 - __builtin_ctz(tail));
    write_word(&before, encode_descriptor(descriptor));
}

/* -- decoding ---------------------------------------------------------------------------------- */

/* Copy the first `whole` of `count` planes, and clear the others. */
INLINE void read_whole_planes(Plane *planes, const char *from, int count, unsigned whole) {
    UNROLLED for (int i = 0; i < count; i++) EACH_VECTOR(at) store(planes[i].bytes + at, (Bits){0});
    ROLLED for (unsigned p = 0; p < whole; p++, from += COLUMNS) {
        EACH_VECTOR(at) store(planes[p].bytes + at, load(from + at));
        __asm__(""); /* keeps the loop from becoming a slow call of memcpy */
    }
}

/* Restore a masked plane, and return the end of its data. May read up to 16 bytes beyond it. */
INLINE const char *scatter_plane(Plane *plane, const char *from, uint32_t mask) {
#if defined(__x86_64__) /* in one store, since a load across several stalls */
    const int64_t ones = 0x0101010101010101;
    __m256i places = _mm256_setr_epi64x(0, ones, 2 * ones, 3 * ones);
    Bytes bits = (Bytes)_mm256_set1_epi64x(0x8040201008040201);
    Bytes parts = (Bytes)_mm256_shuffle_epi8(_mm256_set1_epi32(mask), places);
    Bytes is_stored = (Bytes)((parts & bits) == bits), sums = is_stored; /* of -1, within 16 bytes */
    sums += (Bytes)_mm256_slli_si256((__m256i)sums, 1);
    sums += (Bytes)_mm256_slli_si256((__m256i)sums, 2);
    sums += (Bytes)_mm256_slli_si256((__m256i)sums, 4);
    sums += (Bytes)_mm256_slli_si256((__m256i)sums, 8);
    const void *second = from + __builtin_popcount(mask << 16);
    __m256i data = _mm256_setr_m128i(_mm_loadu_si128((const void *)from), _mm_loadu_si128(second));
    store(plane->bytes, (Bits)_mm256_shuffle_epi8(data, (__m256i)~(sums & is_stored)));
    return from + __builtin_popcount(mask);
#else
    UNROLLED for (int i = 0; i < 4; i++, mask >>= 8) {
        shuffle8(plane->bytes + 8 * i, from, scatter_indices[mask & 255]);
        from += __builtin_popcount(mask & 255);
    }
    return from;
#endif
}

/* Restore `count` planes. */
INLINE void read_planes(Reader *reader, Plane *planes, int count, Depth depth) {
    const char *from = reader->data + depth.whole * COLUMNS;
    read_whole_planes(planes, reader->data, count, depth.whole);
    ROLLED for (unsigned p = depth.whole; p < depth.whole + depth.masked; p++)
        from = scatter_plane(&planes[p], from, read_word(reader));
    reader->data = from;
}

/* Restore the planes of codes, but only 4 if no more are used.
 *
 * The usual depths alternate at random, so they share one branch. */
INLINE void read_codes(Reader *reader, Plane *planes, Depth depth) {
    const char *from = reader->data;
    if (!LIKELY(depth.whole >= 2 && depth.whole + depth.masked <= 4 &&
                reader->words - from >= 4 * COLUMNS)) {
        read_planes(reader, planes, 8, depth);
        return;
    }
    UNROLLED for (int p = 0; p < 4; p++)
        EACH_VECTOR(at) store(planes[p].bytes + at, load(from + p * COLUMNS + at));
    Reader masks = *reader;
    from += depth.whole * COLUMNS;
    UNROLLED for (unsigned p = 0; p < 2; p++) {
        uint32_t is_used = -(uint32_t)(p < depth.masked);
        from = scatter_plane(&planes[depth.whole + p], from, read_word(&masks) & is_used);
    }
    reader->data = from, reader->words -= 4 * depth.masked;
}

INLINE void join_block(char *const *rows, int width, const char *heads, Descriptor descriptor,
                       const Plane *code_planes, const Plane *tail_planes, const char *target) {
    Bytes top = (Bytes){0} + (uint8_t)descriptor.top;
    EACH_VECTOR(at) {
        Bits codes[8], lower[8] = {0}, upper[8] = {0};
        if (LIKELY(descriptor.codes.whole + descriptor.codes.masked <= 4)) {
            UNROLLED for (int i = 0; i < 4; i++) codes[i] = load(code_planes[i].bytes + at);
            transpose_bits(codes, 4);
            UNROLLED for (int i = 0; i < 4; i++)
                codes[i + 4] = codes[i] >> 4 & 0x0F0F0F0F, codes[i] &= 0x0F0F0F0F;
        } else {
            UNROLLED for (int i = 0; i < 8; i++) codes[i] = load(code_planes[i].bytes + at);
            transpose_bits(codes, 8);
        }
        if (tail_planes) {
            UNROLLED for (int i = 0; i < 8; i++) upper[i] = load(tail_planes[7 - i].bytes + at);
            transpose_bits(upper, 8);
            UNROLLED for (int i = 0; i < 8; i++) lower[i] = load(tail_planes[15 - i].bytes + at);
            transpose_bits(lower, 8);
        }
        UNROLLED for (int line = 0; line < 8; line++) {
            char *to = LINE_OF(rows, line, width) + at;
            if (!at) prefetch_lines(target, line * width / 2, width / 2);
            Bits a = lower[line], b = upper[line], c = load(heads + line * COLUMNS + at);
            Bits d = (Bits)subtract8(top, (Bytes)codes[line] - (uint8_t)descriptor.has_zeros);
            swap_bytes(&c, &d);
            c = rotate_right(c), d = rotate_right(d);
            if (width == 2) {
                store(to, c), store(to + 32, d);
                continue;
            }
            swap_bytes(&a, &b), swap_halves(&a, &c), swap_halves(&b, &d);
            store(to, a), store(to + 32, b), store(to + 64, c), store(to + 96, d);
        }
    }
}

/* Restore the next block into `width` rows, and prefetch ahead of `target`, where they will go. */
INLINE void read_block(Reader *reader, char *const *rows, int width, uint32_t divisor,
                       const char *target) {
    Descriptor descriptor = decode_descriptor(read_word(reader));
    Plane codes[8], tails[16];
    const char *heads = reader->data;
    reader->data += HEAD_BYTES;
    read_codes(reader, codes, descriptor.codes);
    if (width == 4 && (descriptor.tails.whole || descriptor.tails.masked)) {
        read_planes(reader, tails, 16, descriptor.tails);
        join_block(rows, width, heads, descriptor, codes, tails, target);
    } else {
        join_block(rows, width, heads, descriptor, codes, NULL, target);
    }
    for (int row = 0; width == 4 && descriptor.scaling && row < 4; row++)
        for (char *at = rows[row]; at < rows[row] + 8 * COLUMNS; at += VECTOR)
            store(at, rescale(load(at), descriptor.scaling, divisor));
}
