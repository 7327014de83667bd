/* The blocks of planes.h with AVX-512, which give the same bytes. Call them only if uses_avx512.
 *
 * A vector holds two lines or two planes, so a field of a block stays in four registers. The rows
 * of a block are adjacent here. Only the instructions of Skylake are used.
 */
#define WIDE \
    static __attribute__((target("avx2,f16c,popcnt,bmi2,avx512f,avx512bw,avx512dq,avx512vl")))
#define WIDE_INLINE WIDE inline __attribute__((always_inline))
#define WIDE_BYTES 64
#define EACH(i, count) UNROLLED for (int i = 0; i < (count); i++)

/* Masked planes are converted in batches, filled up with empty ones. Their number differs from block
 * to block, and a mispredicted branch costs as much as several planes. */
#define CODE_BATCH 2
#define TAIL_BATCH 4

typedef __m512i Wide;

WIDE_INLINE Wide load_wide(const void *from) { return _mm512_loadu_si512(from); }
WIDE_INLINE void store_wide(void *to, Wide bits) { _mm512_storeu_si512(to, bits); }
WIDE_INLINE Wide repeat32(uint32_t word) { return _mm512_set1_epi32(word); }
WIDE_INLINE bool has_bits(Wide a, uint32_t mask) { return _mm512_test_epi32_mask(a, repeat32(mask)); }

/* Return the bits of `a` where `mask` is set, and those of `b` elsewhere. */
WIDE_INLINE Wide select_bits(Wide mask, Wide a, Wide b) {
    return _mm512_ternarylogic_epi32(a, b, mask, 0xE4);
}

/* Exchange the bits of `b` that are in `mask` with the bits of `a` that are `shift` places higher. */
WIDE_INLINE void swap_fields(Wide *a, Wide *b, int shift, uint32_t mask) {
    Wide lower = _mm512_ternarylogic_epi32(_mm512_slli_epi32(*b, shift), *a, repeat32(mask), 0xD8);
    *b = select_bits(repeat32(mask), _mm512_srli_epi32(*a, shift), *b);
    *a = lower;
}

/* Exchange the upper 32 bytes of `a` with the lower ones of `b`. */
WIDE_INLINE void swap_lines(Wide *a, Wide *b) {
    Wide lower = _mm512_shuffle_i64x2(*a, *b, 0x44);
    *b = _mm512_shuffle_i64x2(*a, *b, 0xEE);
    *a = lower;
}

WIDE_INLINE Wide repeat_in_lines(uint32_t first, uint32_t second) {
    return _mm512_setr_epi32(first, first, first, first, first, first, first, first, second, second,
                             second, second, second, second, second, second);
}

/* Codes have their lowest bit in the first plane, and tails their highest. */
typedef enum { ASCENDING, TO_DESCENDING, FROM_DESCENDING } Order;

/* The step of transpose_bits between the two lines of a vector. */
WIDE_INLINE Wide transpose_lines(Wide v, Order order) {
    const uint32_t even = 0x55555555;
    Wide swapped = _mm512_shuffle_i64x2(v, v, 0x4E);
    if (order == TO_DESCENDING)
        return select_bits(repeat_in_lines(~even, even), swapped,
                           _mm512_rolv_epi32(v, repeat_in_lines(31, 1)));
    Wide kept = order == ASCENDING ? v : swapped, moved = order == ASCENDING ? swapped : v;
    return select_bits(repeat_in_lines(even, ~even), kept,
                       _mm512_rolv_epi32(moved, repeat_in_lines(1, 31)));
}

/* Turn 8 lines into planes, of which only the first `count`, 4 or 8, may have bits. */
WIDE_INLINE void transpose_to_planes(Wide *planes, Wide *lines, int count, Order order) {
    EACH(i, 2) swap_fields(&lines[i], &lines[i + 2], 4, 0x0F0F0F0F);
    EACH(i, count / 4) swap_fields(&lines[2 * i], &lines[2 * i + 1], 2, 0x33333333);
    EACH(i, count / 2) planes[order == ASCENDING ? i : 3 - i] = transpose_lines(lines[i], order);
}

/* Undo transpose_to_planes. Planes are loaded singly, since a load across two stores stalls. */
WIDE_INLINE void transpose_to_lines(Wide *lines, const Plane *planes, int count, Order order) {
    lines[2] = lines[3] = repeat32(0);
    EACH(i, count / 2) {
        Wide first = _mm512_castsi256_si512((__m256i)load(planes[2 * i].bytes));
        Wide both = _mm512_inserti64x4(first, (__m256i)load(planes[2 * i + 1].bytes), 1);
        lines[order == ASCENDING ? i : 3 - i] = transpose_lines(both, order);
    }
    EACH(i, count / 4) swap_fields(&lines[2 * i], &lines[2 * i + 1], 2, 0x33333333);
    EACH(i, 2) swap_fields(&lines[i], &lines[i + 2], 4, 0x0F0F0F0F);
}

/* Multiply or divide 4 vectors of float32 numbers. */
WIDE_INLINE void scale_row(Wide *row, Scale scale) {
    if (LIKELY(scale.operation == KEEP)) return;
    if (scale.operation == MULTIPLY) {
        EACH(i, 4) row[i] = (Wide)((__m512)row[i] * scale.by);
    } else {
        EACH(i, 4) row[i] = (Wide)((__m512)row[i] / scale.by);
    }
}

/* Return what rescale does. */
INLINE Scale scale_of_block(unsigned scaling, uint32_t divisor) {
    if (scaling == UNSCALED) return (Scale){KEEP, 1};
    if (scaling == DIVIDED) return (Scale){DIVIDE, (float)divisor};
    return (Scale){MULTIPLY, (float)(1.0 / divisor)};
}

/* -- encoding ---------------------------------------------------------------------------------- */

/* Like unscale_block. */
WIDE_INLINE bool unscale_wide_block(char *out, const char *from, unsigned scaling, uint32_t divisor) {
    Scale scale = scale_of_block(scaling, divisor);
    Wide least = repeat32(~0u), most = repeat32(0);
    ROLLED for (int at = 0; at < 4 * ROW; at += ROW) {
        Wide given[4], values[4], wrong = repeat32(0);
        prefetch_ahead(from + at, ROW / 2);
        EACH(i, 4) {
            given[i] = load_wide(from + at + i * WIDE_BYTES);
            Wide product = (Wide)((__m512)given[i] * (float)divisor);
            values[i] = _mm512_add_epi32(product, repeat32(4)) & repeat32(~7u);
            store_wide(out + at + i * WIDE_BYTES, values[i]);
            Wide magnitude = given[i] & repeat32(0x7FFFFFFF);
            most = _mm512_max_epu32(most, magnitude);
            least = _mm512_min_epu32(least, _mm512_sub_epi32(magnitude, repeat32(1))); /* not 0 */
        }
        scale_row(values, scale);
        EACH(i, 4) wrong |= values[i] ^ given[i];
        if (has_bits(wrong, ~0u)) return false;
    }
    return !_mm512_cmplt_epu32_mask(least, repeat32(LEAST_SCALED - 1)) &&
           !_mm512_cmpgt_epu32_mask(most, repeat32(MOST_SCALED));
}

/* Return the depth of a field from the masks of its `count` planes. */
WIDE_INLINE Depth find_depth(const uint32_t *masks, int count) {
    unsigned dense = 0, used = 0; /* a bit for each plane */
    if (count == 16) {
        Wide all = load_wide(masks), nibble = repeat32(0x0F0F0F0F);
        Wide table = _mm512_set4_epi32(0x04030302, 0x03020201, 0x03020201, 0x02010100);
        Wide ones = _mm512_add_epi8(_mm512_shuffle_epi8(table, all & nibble),
                                    _mm512_shuffle_epi8(table, _mm512_srli_epi32(all, 4) & nibble));
        ones = _mm512_add_epi8(ones, _mm512_slli_epi32(ones, 8));
        ones = _mm512_add_epi8(ones, _mm512_slli_epi32(ones, 16));
        dense = _mm512_cmpge_epu32_mask(ones, repeat32(DENSE_BYTES << 24));
        used = _mm512_test_epi32_mask(all, all);
    } else {
        EACH(i, count) {
            unsigned ones = __builtin_popcount(masks[count - 1 - i]);
            dense += dense + (ones >= DENSE_BYTES);
            used += used + (ones != 0);
        }
    }
    return (Depth){bit_length(dense), bit_length(used) - bit_length(dense)};
}

/* The planes of a field, followed by a batch of empty ones. */
#define FIELD_PLANES (16 + TAIL_BATCH)
typedef struct {
    /* For each 8 bytes: themselves, 0xFF for those that are not zero, and the number of those. */
    _Alignas(WIDE_BYTES) uint64_t bytes[4 * FIELD_PLANES];
    uint64_t kept[4 * FIELD_PLANES], sizes[4 * FIELD_PLANES];
    uint32_t masks[FIELD_PLANES];
} Field;

/* A block between split_wide_block and write_wide_block. */
typedef struct {
    Wide heads[4];
    Field codes, tails;
    uint32_t descriptor; /* without the depths */
    bool has_long_codes; /* of more than 4 bits */
    enum { NO_TAILS, MASKED_TAILS, WHOLE_TAILS } tail_kind;
} SplitBlock;

WIDE_INLINE void fill_field(Field *field, const Wide *pairs, int count, int batch) {
    Wide zero = repeat32(0);
    EACH(i, count / 2) {
        uint64_t both = _mm512_test_epi8_mask(pairs[i], pairs[i]);
        Wide ones = _mm512_min_epu8(pairs[i], repeat32(0x01010101));
        memcpy(&field->masks[2 * i], &both, 8);
        store_wide(field->bytes + 8 * i, pairs[i]);
        store_wide(field->kept + 8 * i, _mm512_sub_epi8(zero, ones));
        store_wide(field->sizes + 8 * i, _mm512_sad_epu8(ones, zero));
    }
    memset(&field->masks[count], 0, 4 * batch);
    EACH(i, batch / 2) {
        int at = 4 * count + 8 * i;
        store_wide(field->bytes + at, zero);
        store_wide(field->kept + at, zero);
        store_wide(field->sizes + at, zero);
    }
}

WIDE_INLINE void copy_planes(void *to, const void *from, int count) {
    EACH(i, count / 2)
        store_wide((char *)to + i * WIDE_BYTES, load_wide((const char *)from + i * WIDE_BYTES));
}

/* Append a field of `count` planes. May write them all whole, 8 more bytes, and a batch of words. */
WIDE_INLINE Depth write_field(Writer *writer, const Field *field, int count, int batch) {
    Depth depth = find_depth(field->masks, count);
    if (count == 16 && depth.whole <= 6) copy_planes(writer->data, field->bytes, 6); /* a sum */
    else copy_planes(writer->data, field->bytes, count);
    Writer next = {writer->data + depth.whole * COLUMNS, writer->words};
    size_t p = depth.whole;
    ROLLED do {
        EACH(i, batch) write_word(&next, (field->masks + p)[i]);
        EACH(i, 4 * batch) {
            uint64_t bytes = _pext_u64((field->bytes + 4 * p)[i], (field->kept + 4 * p)[i]);
            memcpy(next.data, &bytes, 8);
            next.data += (field->sizes + 4 * p)[i];
        }
        p += batch;
    } while (p < depth.whole + depth.masked);
    writer->data = next.data, writer->words -= 4 * depth.masked;
    return depth;
}

/* Load the lower or upper 16 bits of the numbers in two lines, as their low and high bytes. */
WIDE_INLINE void split_lines(Wide *low, Wide *high, const char *from, int width, bool is_upper) {
    Wide v[4];
    EACH(i, width) v[i] = load_wide(from + i * WIDE_BYTES);
    if (width == 4) {
        EACH(i, 2) swap_fields(&v[2 * i], &v[2 * i + 1], 16, 0xFFFF);
        *low = v[is_upper], *high = v[2 + is_upper];
    } else {
        *low = v[0], *high = v[1];
    }
    swap_lines(low, high);
    swap_fields(low, high, 8, 0x00FF00FF);
}

WIDE_INLINE void split_tails(SplitBlock *block, const char *from) {
    Wide low[4], high[4], planes[8];
    EACH(i, 4) split_lines(&low[i], &high[i], from + i * ROW, 4, false);
    transpose_to_planes(planes, high, 8, TO_DESCENDING);
    transpose_to_planes(planes + 4, low, 8, TO_DESCENDING);
    uint32_t last_mask = _mm512_test_epi8_mask(planes[7], planes[7]) >> 32;
    if (__builtin_popcount(last_mask) >= DENSE_BYTES) {
        block->tail_kind = WHOLE_TAILS;
        EACH(i, 8) store_wide(block->tails.bytes + 8 * i, planes[i]);
    } else {
        block->tail_kind = MASKED_TAILS;
        fill_field(&block->tails, planes, 16, TAIL_BATCH);
    }
}

/* Turn numbers into planes. `source` is their place in the payload: `from`, unless they are scaled. */
WIDE_INLINE void split_wide_block(SplitBlock *block, const char *from, int width, unsigned scaling,
                                  const char *source) {
    Wide lines[4], planes[4], any = repeat32(0), most = repeat32(0), least = repeat32(~0u);
    EACH(i, 4) {
        const char *pair = from + i * width * WIDE_BYTES;
        Wide low, high, lowest = repeat32(0x01010101);
        prefetch_lines(source, i * width / 2, width / 2);
        EACH(k, width) any |= load_wide(pair + k * WIDE_BYTES);
        split_lines(&low, &high, pair, width, true);
        block->heads[i] = select_bits(lowest, _mm512_srli_epi32(high, 7), _mm512_add_epi8(low, low));
        lines[i] = select_bits(lowest, _mm512_srli_epi32(low, 7), _mm512_add_epi8(high, high));
        most = _mm512_max_epu8(most, lines[i]), least = _mm512_min_epu8(least, lines[i]);
    }
    Descriptor descriptor = {.scaling = scaling};
    descriptor.top = largest_byte(
        max8((Bytes)_mm512_castsi512_si256(most), (Bytes)_mm512_extracti64x4_epi64(most, 1)));
    descriptor.has_zeros = _mm512_testn_epi8_mask(least, least) != 0;
    Wide first = _mm512_set1_epi8(descriptor.top + descriptor.has_zeros);
    EACH(i, 4)
        lines[i] = _mm512_maskz_sub_epi8(_mm512_test_epi8_mask(lines[i], lines[i]), first, lines[i]);
    block->descriptor = encode_descriptor(descriptor);
    prefetch_lines(source, 2 * width, width);
    block->tail_kind = NO_TAILS;
    if (width == 4 && has_bits(any, 0xFFFF)) split_tails(block, from);
    block->has_long_codes = has_bits(lines[0] | lines[1] | lines[2] | lines[3], 0xF0F0F0F0);
    if (block->has_long_codes) {
        transpose_to_planes(planes, lines, 8, ASCENDING);
        fill_field(&block->codes, planes, 8, CODE_BATCH);
    } else {
        transpose_to_planes(planes, lines, 4, ASCENDING);
        fill_field(&block->codes, planes, 4, CODE_BATCH);
    }
    prefetch_lines(source, 3 * width, width);
}

WIDE_INLINE void write_wide_block(Writer *writer, const SplitBlock *block) {
    Writer before = *writer;
    Descriptor depths = {0};
    copy_planes(writer->data, block->heads, 8);
    writer->data += HEAD_BYTES, writer->words -= 4;
    if (block->has_long_codes) depths.codes = write_field(writer, &block->codes, 8, CODE_BATCH);
    else depths.codes = write_field(writer, &block->codes, 4, CODE_BATCH);
    prefetch_lines(before.data, 0, 6);
    if (block->tail_kind == MASKED_TAILS) {
        depths.tails = write_field(writer, &block->tails, 16, TAIL_BATCH);
        prefetch_lines(before.data, 6, 4);
    } else if (block->tail_kind == WHOLE_TAILS) {
        copy_planes(writer->data, block->tails.bytes, 16);
        writer->data += 16 * COLUMNS, depths.tails.whole = 16;
        prefetch_lines(before.data, 6, 8);
    }
    write_word(&before, block->descriptor | encode_descriptor(depths));
}

/* -- decoding ---------------------------------------------------------------------------------- */

/* Restore two masked planes, and return the end of their data. May read 16 bytes beyond it. */
WIDE_INLINE const char *scatter_planes(Plane *planes, const char *from, uint64_t mask) {
#define PART(bits) _mm_loadu_si128((const void *)(from + __builtin_popcountll(bits)))
    Wide data = _mm512_castsi128_si512(PART(0));
    data = _mm512_inserti32x4(data, PART((uint16_t)mask), 1);
    data = _mm512_inserti32x4(data, PART((uint32_t)mask), 2);
    data = _mm512_inserti32x4(data, PART(mask << 16), 3);
#undef PART
    Wide sums = _mm512_movm_epi8(mask); /* -1 for each stored byte, summed within 16 bytes */
    sums = _mm512_add_epi8(sums, _mm512_bslli_epi128(sums, 1));
    sums = _mm512_add_epi8(sums, _mm512_bslli_epi128(sums, 2));
    sums = _mm512_add_epi8(sums, _mm512_bslli_epi128(sums, 4));
    sums = _mm512_add_epi8(sums, _mm512_bslli_epi128(sums, 8));
    Wide both = _mm512_maskz_shuffle_epi8(mask, data, ~sums);
    store(planes[0].bytes, (Bits)_mm512_castsi512_si256(both));
    store(planes[1].bytes, (Bits)_mm512_extracti64x4_epi64(both, 1));
    return from + __builtin_popcountll(mask);
}

/* Restore a field of `count` planes. Up to a batch of further ones is overwritten. */
WIDE_INLINE void read_wide_planes(Reader *reader, Plane *planes, int count, int batch, Depth depth) {
    const char *from = reader->data;
    if (LIKELY(depth.whole <= 2u * batch && reader->words - from >= 2 * batch * COLUMNS)) {
        /* Copy two batches. The first masked batch and the zeros after it replace the excess. */
        EACH(i, count / 2)
            store_wide(&planes[2 * i], i < batch ? load_wide(from + i * WIDE_BYTES) : repeat32(0));
        EACH(i, batch) store((planes + depth.whole)[batch + i].bytes, (Bits){0});
    } else {
        read_whole_planes(planes, from, count, depth.whole);
    }
    uint64_t masks[8];
    Wide backward = _mm512_set_epi32(0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15);
    Wide words = load_wide(reader->words - WIDE_BYTES); /* at least the heads come before them */
    store_wide(masks, _mm512_maskz_permutexvar_epi32((1u << depth.masked) - 1, backward, words));
    from += depth.whole * COLUMNS, planes += depth.whole;
    size_t pair = 0;
    ROLLED do {
        EACH(i, batch / 2) {
            from = scatter_planes(planes + 2 * pair, from, masks[pair]);
            pair++;
        }
    } while (2 * pair < depth.masked);
    reader->data = from, reader->words -= 4 * depth.masked;
}

/* Turn the low and high bytes of two lines into the 16 bits of the first and of the second line. */
WIDE_INLINE void join_lines(Wide *low, Wide *high) {
    swap_fields(low, high, 8, 0x00FF00FF);
    swap_lines(low, high);
}

/* Where blocks go. Numbers of 4 bytes are scaled, and added to `addend` unless it is NULL. */
typedef struct {
    char *out;
    const char *addend;
    Scale scale;
} Output;

WIDE_INLINE void join_wide_block(Output output, int width, const char *heads, const Wide *exponents,
                                 const Plane *tails, Scale scale) {
    Wide low[4] = {0}, high[4] = {0}, highest = repeat32(0x80808080);
    if (tails) {
        transpose_to_lines(high, tails, 8, FROM_DESCENDING);
        transpose_to_lines(low, tails + 8, 8, FROM_DESCENDING);
    }
    EACH(i, 4) {
        prefetch_lines(output.out, (4 + i) * width / 2, width / 2);
        Wide head = load_wide(heads + i * WIDE_BYTES);
        Wide a = select_bits(highest, _mm512_slli_epi32(exponents[i], 7), _mm512_srli_epi32(head, 1));
        Wide b = select_bits(highest, _mm512_slli_epi32(head, 7), _mm512_srli_epi32(exponents[i], 1));
        join_lines(&a, &b);
        char *to = output.out + i * width * WIDE_BYTES;
        if (width == 2) {
            store_wide(to, a), store_wide(to + WIDE_BYTES, b);
            continue;
        }
        Wide row[4] = {_mm512_slli_epi32(a, 16), a & repeat32(0xFFFF0000),
                       _mm512_slli_epi32(b, 16), b & repeat32(0xFFFF0000)};
        if (tails) {
            join_lines(&low[i], &high[i]);
            row[0] = low[i], row[1] = a, row[2] = high[i], row[3] = b;
            EACH(k, 2) swap_fields(&row[2 * k], &row[2 * k + 1], 16, 0xFFFF);
        }
        scale_row(row, scale), scale_row(row, output.scale);
        if (output.addend) {
            const char *addend = output.addend + i * ROW;
            if (addend != to) prefetch_ahead(addend, ROW);
            EACH(k, 4) row[k] = (Wide)((__m512)load_wide(addend + k * WIDE_BYTES) + (__m512)row[k]);
        }
        EACH(k, 4) store_wide(to + k * WIDE_BYTES, row[k]);
    }
}

/* Like read_block. */
WIDE_INLINE void read_wide_block(Reader *reader, Output output, int width, uint32_t divisor) {
    Descriptor descriptor = decode_descriptor(read_word(reader));
    _Alignas(WIDE_BYTES) Plane planes[16 + TAIL_BATCH];
    Wide lines[4];
    const char *heads = reader->data;
    prefetch_lines(heads, 0, 6);
    prefetch_lines(output.out, 0, width);
    reader->data += HEAD_BYTES;
    if (!LIKELY(descriptor.codes.whole + descriptor.codes.masked <= 4)) {
        read_wide_planes(reader, planes, 8, CODE_BATCH, descriptor.codes);
        transpose_to_lines(lines, planes, 8, ASCENDING);
    } else {
        read_wide_planes(reader, planes, 4, CODE_BATCH, descriptor.codes);
        transpose_to_lines(lines, planes, 4, ASCENDING);
    }
    prefetch_lines(output.out, width, width);
    Wide top = _mm512_set1_epi8(descriptor.top), has_zeros = _mm512_set1_epi8(descriptor.has_zeros);
    EACH(i, 4) lines[i] = _mm512_subs_epu8(top, _mm512_sub_epi8(lines[i], has_zeros));
    Scale scale = scale_of_block(descriptor.scaling, divisor);
    if (width == 2 || !(descriptor.tails.whole || descriptor.tails.masked)) {
        join_wide_block(output, width, heads, lines, NULL, scale);
        return;
    }
    if (descriptor.tails.whole == 16) {
        EACH(i, 8) {
            prefetch_ahead(reader->data, LINE);
            store_wide(&planes[2 * i], load_wide(reader->data));
            reader->data += WIDE_BYTES;
        }
    } else {
        prefetch_ahead(reader->data, 4 * LINE);
        read_wide_planes(reader, planes, 16, TAIL_BATCH, descriptor.tails);
    }
    join_wide_block(output, width, heads, lines, planes, scale);
}

/* Restore the next `count` blocks. */
WIDE void read_wide_blocks(Reader *reader, size_t count, const Output *first, int width,
                           uint32_t divisor) {
    Reader own = *reader; /* which no store can change, so it stays in registers */
    Output output = *first;
    for (; width == 2 && count; count--, output.out += 2 * ROW) read_wide_block(&own, output, 2, 1);
    for (; count; count--, output.out += 4 * ROW) {
        read_wide_block(&own, output, 4, divisor);
        if (output.addend) output.addend += 4 * ROW;
    }
    *reader = own;
}
