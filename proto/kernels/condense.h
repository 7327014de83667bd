/* Condenses, validates and expands whole payloads, independent of Python.
 *
 * Rows of zeros are left out, and the other rows form the blocks of planes.h. `validate_condensed`
 * is the only function that distrusts its input, and `expand_part` takes only its result.
 */
#include "planes.h"

#define MAX_RUN 0xFFFF
#define MAX_DIVISOR 65536
#define MAX_PAYLOAD ((size_t)1 << 30)
#define SAFE_EXPONENT 230 /* 2^103: see can_add */
#define MAX_SECTIONS 16
#define LEAST_SECTION_BLOCKS 32

/* The writer may exceed its limit by a block, the rows that form no block, and the tail. */
#define CONDENSE_SLACK (MAX_BLOCK_BYTES + 5 * ROW)

/* Return the bytes of working memory for the directory of a payload. */
static size_t directory_room(size_t nbytes) {
    size_t rows = nbytes / ROW;
    return 4 * (rows + 2) + 4 * (rows / 2 + 1) * (1 + MAX_PLANES);
}

INLINE size_t smaller(size_t a, size_t b) { return a < b ? a : b; }

INLINE bool is_zero_row(const char *row) {
    Bits any = load(row);
    if (LIKELY(!is_zero(any))) return false;
    UNROLLED for (int at = VECTOR; at < ROW; at += VECTOR) any |= load(row + at);
    return is_zero(any);
}

/* -- condensing -------------------------------------------------------------------------------- */

/* The runs of zero rows and stored rows so far, which are written to `writer`. */
typedef struct {
    Writer writer;
    uint32_t skipped, stored, count;
} Runs;

INLINE void end_run(Runs *runs) {
    for (; runs->skipped > MAX_RUN; runs->skipped -= MAX_RUN, runs->count++)
        write_word(&runs->writer, MAX_RUN);
    write_word(&runs->writer, runs->skipped | runs->stored << 16);
    runs->skipped = runs->stored = 0;
    runs->count++;
}

/* Add a row to the runs, and return whether it is stored. */
INLINE bool count_row(Runs *runs, bool is_skipped) {
    if (runs->stored == MAX_RUN || (is_skipped && runs->stored)) end_run(runs);
    if (is_skipped) runs->skipped++;
    else runs->stored++;
    return !is_skipped;
}

INLINE bool has_zero_row(const char *from, size_t count) {
    for (size_t i = 0; i < count; i++)
        if (is_zero_row(from + i * ROW)) return true;
    return false;
}

INLINE void write_scaled_block(Writer *writer, const char *const *rows, uint32_t divisor,
                               unsigned *usual) {
    _Alignas(COLUMNS) char values[4 * ROW];
    const char *unscaled[4] = {values, values + ROW, values + 2 * ROW, values + 3 * ROW};
    unsigned scaling = UNSCALED;
    if (divisor > 1 && looks_scaled(rows[0])) {
        for (int attempt = 0; attempt < 2 && !scaling; attempt++) {
            if (unscale_block(values, rows, *usual, divisor)) scaling = *usual;
            else *usual = *usual == MULTIPLIED ? DIVIDED : MULTIPLIED;
        }
    }
    write_block(writer, scaling ? unscaled : rows, 4, scaling);
}

INLINE size_t condense_rows(char *out, size_t most, char *directory, const char *from,
                            size_t nbytes, int width, uint32_t divisor) {
    size_t row_count = nbytes / ROW;
    char *runs_end = directory + 4 * (row_count + 2), *words_end = directory + directory_room(nbytes);
    Runs runs = {.writer.words = runs_end - 4};
    Writer writer = {out, words_end};
    const char *rows[4] = {0};
    int waiting = 0;
    unsigned usual = MULTIPLIED;
    for (const char *end = from + row_count * ROW; from < end;) {
        size_t step = width ? width : 1;
        if (!waiting && from + step * ROW <= end && runs.stored + step <= MAX_RUN &&
            !has_zero_row(from, step)) { /* the usual case */
            for (size_t i = 0; i < step; i++, from += ROW) rows[i] = from;
            if (!width) prefetch_ahead(rows[0], ROW);
            runs.stored += step;
        } else {
            const char *row = from;
            prefetch_ahead(row, ROW);
            from += ROW;
            if (!count_row(&runs, is_zero_row(row))) continue;
            rows[waiting++] = row;
            if (waiting < width) continue;
        }
        if ((size_t)(writer.data - out) > most) return 0;
        waiting = 0;
        if (width) prefetch_ahead(writer.data, 6 * LINE);
        if (width == 4) write_scaled_block(&writer, rows, divisor, &usual);
        else if (width == 2) write_block(&writer, rows, 2, UNSCALED);
        else writer.data = (char *)memcpy(writer.data, rows[0], ROW) + ROW;
    }
    if (runs.stored) end_run(&runs);
    for (int i = 0; i < waiting; i++) writer.data = (char *)memcpy(writer.data, rows[i], ROW) + ROW;
    writer.data = (char *)memcpy(writer.data, from, nbytes % ROW) + nbytes % ROW;

    size_t word_bytes = words_end - writer.words;
    if (word_bytes) write_word(&runs.writer, divisor);
    write_word(&(Writer){.words = runs_end}, runs.count | width << 24);
    size_t run_bytes = runs_end - runs.writer.words;
    size_t size = writer.data - out + word_bytes + run_bytes;
    if (size > most) return 0;
    memcpy(writer.data, writer.words, word_bytes);
    memcpy(writer.data + word_bytes, runs.writer.words, run_bytes);
    return size;
}

/* Condense a payload whose numbers have `width` bytes, or 0 to leave out only rows of zeros.
 *
 * Return the size of the result, or 0 if it would exceed `most`. `out` has room for `most` and
 * CONDENSE_SLACK, and `directory` for directory_room(nbytes). */
ROUNDING size_t condense_payload(char *out, size_t most, char *directory, const char *from,
                                 size_t nbytes, int width, uint32_t divisor) {
    if (width == 4) return condense_rows(out, most, directory, from, nbytes, 4, divisor);
    if (width == 2) return condense_rows(out, most, directory, from, nbytes, 2, 1);
    return condense_rows(out, most, directory, from, nbytes, 0, 1);
}

/* -- validation -------------------------------------------------------------------------------- */

/* A valid condensed payload. Its bytes must not change. */
typedef struct {
    Reader runs, sections[MAX_SECTIONS]; /* expansion can begin at each section of the blocks */
    size_t section_count, section_blocks;
    size_t nbytes, run_count, block_count, plain_rows;
    const char *plain; /* the rows that form no block, and the tail */
    int width;
    uint32_t divisor, top;
} Layout;

INLINE size_t count_ones(const uint8_t *bitmap, size_t bits) {
    size_t ones = 0, at = 0, nbytes = (bits + 7) / 8;
    for (uint64_t word; at + 8 <= nbytes; at += 8) {
        memcpy(&word, bitmap + at, 8);
        ones += __builtin_popcountll(word);
    }
    for (; at < nbytes; at++) ones += __builtin_popcount(bitmap[at]);
    return ones;
}

INLINE bool is_valid_descriptor(Descriptor d, int width) {
    return d.codes.whole + d.codes.masked <= 8 &&
           d.tails.whole + d.tails.masked <= (width == 4 ? 16u : 0u) &&
           d.scaling <= (width == 4 ? DIVIDED : UNSCALED);
}

/* Pass `count` blocks if they are valid. The data and the directory of `reader` never cross. */
INLINE bool validate_blocks(Reader *reader, size_t count, int width, uint32_t *top) {
    const char *first = reader->words;
    size_t data_bytes = count * HEAD_BYTES, descriptor_ones = 0;
    for (; count; count--) {
        if (reader->words - reader->data < HEAD_BYTES) return false; /* more than a block's words */
        __builtin_prefetch((const void *)((uintptr_t)reader->words - AHEAD));
        uint32_t word = read_word(reader);
        Descriptor d = decode_descriptor(word);
        if (!is_valid_descriptor(d, width)) return false;
        reader->words -= 4 * (size_t)(d.codes.masked + d.tails.masked);
        if (d.top > *top) *top = d.top;
        data_bytes += (d.codes.whole + d.tails.whole) * COLUMNS;
        descriptor_ones += __builtin_popcount(word);
    }
    /* Each bit of a mask stands for a byte. A loop for each block would be mispredicted. */
    size_t ones = count_ones((const uint8_t *)reader->words, 8 * (first - reader->words));
    data_bytes += ones - descriptor_ones;
    if (data_bytes > (size_t)(reader->words - reader->data)) return false;
    reader->data += data_bytes;
    return true;
}

/* Return whether `size` bytes are the condensed form of `nbytes`. It reads only the directory. */
KERNEL bool validate_condensed(Layout *layout, const char *from, size_t size, size_t nbytes) {
    Reader reader = {from, from + size};
    size_t words = size / 4; /* that can still be read */
    if (!words-- || nbytes > MAX_PAYLOAD) return false;
    uint32_t last = read_word(&reader);
    *layout = (Layout){.runs = reader, .nbytes = nbytes, .run_count = last & 0xFFFFFF};
    int width = layout->width = last >> 24;
    if ((width != 0 && width != 2 && width != 4) || layout->run_count > words) return false;
    words -= layout->run_count;
    size_t rows = 0, stored = 0;
    for (size_t i = 0; i < layout->run_count; i++) {
        uint32_t run = read_word(&reader);
        stored += run >> 16, rows += (run >> 16) + (run & MAX_RUN);
    }
    if (rows > nbytes / ROW) return false;
    layout->block_count = width ? stored / width : 0;
    layout->plain_rows = stored - layout->block_count * width;
    if (layout->block_count) {
        if (!words--) return false;
        layout->divisor = read_word(&reader);
        if (!layout->divisor || layout->divisor > MAX_DIVISOR) return false;
    }
    size_t length = (layout->block_count + MAX_SECTIONS - 1) / MAX_SECTIONS;
    layout->section_blocks = length > LEAST_SECTION_BLOCKS ? length : LEAST_SECTION_BLOCKS;
    uint32_t top = 0;
    for (size_t left = layout->block_count; left; left -= length) {
        length = smaller(left, layout->section_blocks);
        layout->sections[layout->section_count++] = reader;
        if (width == 4 ? !validate_blocks(&reader, length, 4, &top)
                       : !validate_blocks(&reader, length, 2, &top))
            return false;
    }
    layout->top = top, layout->plain = reader.data;
    return layout->plain_rows * ROW + nbytes % ROW == (size_t)(reader.words - reader.data);
}

/* Return whether adding these float32 numbers can neither overflow nor add two NaNs. */
KERNEL bool can_add_condensed(const Layout *layout) {
    size_t count = (layout->plain_rows * ROW + layout->nbytes % ROW) / 4;
    return layout->width == 4 && layout->top < SAFE_EXPONENT &&
           can_add(NULL, FLOAT32, layout->plain, FLOAT32, count, false);
}

/* -- expansion --------------------------------------------------------------------------------- */

/* What to do with the numbers, which saves a pass over memory. QUOTIENT writes float32.
 *
 * Nothing is written past the cache: decoding hides the time to fetch the destination. */
typedef struct {
    enum { COPY, QUOTIENT, SUM } operation;
    char *out;
    const char *addend; /* SUM: float32 numbers, which may be `out` */
    Type type;
    size_t divisor;
} Target;

typedef struct {
    Target target;
    Scale scale;
    Reader runs;
    size_t stored, offset;
} Expansion;

/* Return the bytes of the target for each byte of the payload. */
INLINE size_t find_growth(const Target *target) {
    return target->operation == QUOTIENT && target->type != FLOAT32 ? 2 : 1;
}

INLINE void emit_row(const Expansion *state, size_t offset, const char *row) {
    const Target *target = &state->target;
    char *to = target->out + offset;
    if (target->operation == COPY) {
        UNROLLED for (int at = 0; at < ROW; at += VECTOR) store(to + at, load(row + at));
    } else if (target->operation == SUM) {
        const char *addend = target->addend + offset;
        if (addend != to) prefetch_ahead(addend, ROW);
        UNROLLED for (int at = 0; at < ROW; at += VECTOR)
            store(to + at, (Bits)((Floats)load(addend + at) + (Floats)load(row + at)));
    } else if (target->type == FLOAT32) {
        UNROLLED for (int at = 0; at < ROW; at += 2 * VECTOR)
            store_floats(to + at, apply_scale(load_pair(row + at, FLOAT32, false), state->scale),
                         false);
    } else {
        for (int at = 0; at < ROW; at += VECTOR)
            store_floats(to + offset + 2 * at,
                         apply_scale(load_pair(row + at, target->type, false), state->scale), false);
    }
}

/* Emit rows of zeros up to the offset `end`. A sum needs them too: -0 + 0 is 0. */
KERNEL void emit_zeros(Expansion *state, size_t end) {
    static const char zeros[ROW];
    Expansion own = *state; /* which no store can change, so it stays in registers */
    for (; own.offset < end; own.offset += ROW) {
        prefetch_ahead(own.target.out + own.offset * find_growth(&own.target), ROW);
        emit_row(&own, own.offset, zeros);
    }
    state->offset = own.offset;
}

/* Advance to the next stored row, which must exist. */
INLINE void find_run(Expansion *state) {
    while (!state->stored) {
        uint32_t run = read_word(&state->runs);
        emit_zeros(state, state->offset + (size_t)(run & MAX_RUN) * ROW);
        state->stored = run >> 16;
    }
}

/* Return the offset of the next stored row, and pass it. */
INLINE size_t find_row(Expansion *state) {
    find_run(state);
    state->stored--;
    state->offset += ROW;
    return state->offset - ROW;
}

/* Pass stored rows and the zeros before them, which another part emits. */
KERNEL void skip_rows(Expansion *state, size_t count) {
    while (state->stored < count) {
        uint32_t run = read_word(&state->runs);
        count -= state->stored;
        state->offset += (state->stored + (run & MAX_RUN)) * ROW;
        state->stored = run >> 16;
    }
    state->stored -= count, state->offset += count * ROW;
}

INLINE void expand_blocks(Expansion *state, const Layout *layout, Reader reader, size_t count,
                          int width) {
    _Alignas(COLUMNS) char block[4 * ROW];
    bool is_direct = state->target.operation == COPY;
    size_t growth = find_growth(&state->target);
    for (size_t i = 0; i < count; i++) {
        size_t offsets[4];
        char *rows[4];
        for (int row = 0; row < width; row++) {
            offsets[row] = find_row(state);
            rows[row] = is_direct ? state->target.out + offsets[row] : block + row * ROW;
        }
        prefetch_ahead(reader.data, width * ROW / 2);
        read_block(&reader, rows, width, layout->divisor, state->target.out + offsets[0] * growth);
        for (int row = 0; !is_direct && row < width; row++) emit_row(state, offsets[row], rows[row]);
    }
}

/* Expand `count` blocks from the start of a section. */
INLINE void expand_sections(Expansion *state, const Layout *layout, size_t section, size_t count) {
    Reader reader = layout->sections[section];
    if (layout->width == 4) expand_blocks(state, layout, reader, count, 4);
    else expand_blocks(state, layout, reader, count, 2);
}

typedef struct {
    size_t first, end;
} Share;

INLINE Share find_share(size_t count, int part, int parts) {
    if (parts == 1) return (Share){0, count};
    return (Share){count * part / parts, count * (part + 1) / parts};
}

/* Expand a part of a payload into a target, which has room for all. SUM requires can_add_condensed.
 *
 * A part has its share of the blocks, of the plain rows, and of the zeros at the end. Parts touch
 * disjoint bytes of the target, so they may run at once. */
ROUNDING void expand_part(const Layout *layout, Target target, int part, int parts) {
    Expansion state = {.target = target, .runs = layout->runs};
    if (target.operation == QUOTIENT) state.scale = scale_for(target.divisor);
    Share sections = find_share(layout->section_count, part, parts);
    size_t before = sections.first * layout->section_blocks;
    size_t count = smaller(sections.end * layout->section_blocks, layout->block_count) - before;
    skip_rows(&state, before * layout->width);
    if (count) expand_sections(&state, layout, sections.first, count);

    Share plain = find_share(layout->plain_rows, part, parts);
    skip_rows(&state, (layout->block_count - before - count) * layout->width + plain.first);
    for (size_t i = plain.first; i < plain.end; i++) {
        size_t offset = find_row(&state);
        prefetch_ahead(layout->plain + i * ROW, ROW);
        prefetch_ahead(target.out + offset * find_growth(&target), ROW);
        emit_row(&state, offset, layout->plain + i * ROW);
    }
    skip_rows(&state, layout->plain_rows - plain.end);

    size_t rest = layout->nbytes % ROW, end = layout->nbytes - rest;
    Share zeros = find_share((end - state.offset) / ROW, part, parts);
    state.offset += zeros.first * ROW;
    emit_zeros(&state, state.offset + (zeros.end - zeros.first) * ROW);

    if (!rest || part < parts - 1) return;
    const char *from = layout->plain + layout->plain_rows * ROW;
    if (target.operation == COPY)
        memcpy(target.out + end, from, rest);
    else if (target.operation == SUM)
        add_elements(target.out + end, FLOAT32, target.addend + end, FLOAT32, from, FLOAT32,
                     rest / 4, 1, false);
    else
        divide_elements(target.out + end / SIZE(target.type) * 4, from, target.type,
                        rest / SIZE(target.type), target.divisor, false);
}

/* A position in a payload that is expanded a little at a time. */
typedef struct {
    Layout rest; /* its runs, blocks and plain rows that have not been read */
    size_t skipped, stored; /* rows that remain of the current run */
    size_t held;            /* rows that remain at the end of `block` */
    char block[4 * ROW];
} Cursor;

INLINE void read_next_blocks(Layout *rest, char *to, size_t count, int width, const char *target) {
    Reader reader = rest->sections[0];
    for (rest->block_count -= count; count; count--, to += width * ROW, target += width * ROW) {
        char *rows[4];
        for (int row = 0; row < width; row++) rows[row] = to + row * ROW;
        prefetch_ahead(reader.data, width * ROW * 3 / 4);
        read_block(&reader, rows, width, rest->divisor, target);
    }
    rest->sections[0] = reader;
}

/* Expand the next bytes, which are whole rows unless the payload ends with them.
 * Meanwhile prefetch ahead of as many bytes at `target`. */
ROUNDING void expand_next(Cursor *at, char *to, size_t nbytes, const char *target) {
    Layout *rest = &at->rest;
    size_t width = rest->width;
    for (size_t left = nbytes / ROW, rows; left; left -= rows, to += rows * ROW) {
        for (; !at->skipped && !at->stored && rest->run_count; rest->run_count--) {
            uint32_t run = read_word(&rest->runs);
            at->skipped = run & MAX_RUN, at->stored = run >> 16;
        }
        rows = 1;
        if (at->skipped || !at->stored) {
            memset(to, 0, ROW);
            at->skipped -= at->skipped > 0;
            continue;
        }
        if (at->held) {
            memcpy(to, at->block + (width - at->held--) * ROW, ROW);
        } else if (rest->block_count) {
            size_t whole = smaller(smaller(left, at->stored) / width, rest->block_count);
            if (width == 4) read_next_blocks(rest, whole ? to : at->block, whole ? whole : 1, 4, target);
            else read_next_blocks(rest, whole ? to : at->block, whole ? whole : 1, 2, target);
            rows = whole * width, at->held = whole ? 0 : width;
        } else {
            memcpy(to, rest->plain, ROW);
            rest->plain += ROW;
        }
        at->stored -= rows;
    }
    memcpy(to, rest->plain, nbytes % ROW);
}
