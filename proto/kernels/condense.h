/* Condenses, validates and expands whole payloads, independent of Python.
 *
 * Rows of zeros are left out, and the other rows form the blocks of planes.h. `validate_condensed`
 * is the only function that distrusts its input, and `expand_payload` takes only its result.
 */
#include "planes.h"

#define ROW 256
#define MAX_RUN 0xFFFF
#define MAX_DIVISOR 65536
#define MAX_PAYLOAD ((size_t)1 << 30)
#define SAFE_EXPONENT 230 /* 2^103: see can_add */
#define READ_AHEAD 2048

/* The writer may exceed its limit by a block, the rows that form no block, and the tail. */
#define CONDENSE_SLACK (MAX_BLOCK_BYTES + 5 * ROW)

/* Return the bytes of working memory for the directory of a payload. */
static size_t directory_room(size_t nbytes) {
    size_t rows = nbytes / ROW;
    return 4 * (rows + 2) + 4 * (rows / 2 + 1) * (1 + MAX_PLANES);
}

INLINE void prefetch_ahead(const char *from, size_t nbytes) {
    UNROLLED for (size_t at = 0; at < nbytes; at += LINE)
        __builtin_prefetch((const void *)((uintptr_t)from + READ_AHEAD + at));
}

INLINE bool is_zero_row(const char *row) {
    Bits any = load(row);
    if (!is_zero(any)) return false;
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

INLINE bool all_rows_start_nonzero(const char *from, size_t count) {
    for (size_t i = 0; i < count; i++)
        if (is_zero(load(from + i * ROW))) return false;
    return true;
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
        prefetch_ahead(from, step * ROW);
        if (!waiting && from + step * ROW <= end && runs.stored + step <= MAX_RUN &&
            all_rows_start_nonzero(from, step)) { /* the usual case */
            for (size_t i = 0; i < step; i++, from += ROW) rows[i] = from;
            runs.stored += step;
        } else {
            const char *row = from;
            from += ROW;
            if (!count_row(&runs, is_zero_row(row))) continue;
            rows[waiting++] = row;
            if (waiting < width) continue;
        }
        if ((size_t)(writer.data - out) > most) return 0;
        waiting = 0;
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
    Reader runs, blocks;
    size_t nbytes, run_count, block_count, plain_rows;
    const char *plain; /* the rows that form no block, and the tail */
    int width;
    uint32_t divisor, top;
} Layout;

INLINE bool is_valid_descriptor(Descriptor d, int width) {
    return d.codes.whole + d.codes.masked <= 8 &&
           d.tails.whole + d.tails.masked <= (width == 4 ? 16u : 0u) &&
           d.scaling <= (width == 4 ? DIVIDED : UNSCALED);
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
    size_t rows = 0, stored = 0, data_bytes = 0;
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
    layout->blocks = reader;
    for (size_t i = 0; i < layout->block_count; i++) {
        if (!words--) return false;
        Descriptor d = decode_descriptor(read_word(&reader));
        size_t masks = d.codes.masked + d.tails.masked;
        if (!is_valid_descriptor(d, width) || masks > words) return false;
        words -= masks;
        if (d.top > layout->top) layout->top = d.top;
        data_bytes += HEAD_BYTES + (d.codes.whole + d.tails.whole) * COLUMNS;
        while (masks--) data_bytes += __builtin_popcount(read_word(&reader));
    }
    size_t plain_bytes = layout->plain_rows * ROW + nbytes % ROW;
    if (data_bytes + plain_bytes != (size_t)(reader.words - from)) return false;
    layout->plain = from + data_bytes;
    return true;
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
    for (; state->offset < end; state->offset += ROW) emit_row(state, state->offset, zeros);
}

/* Return the offset of the next stored row, which must exist. */
INLINE size_t find_row(Expansion *state) {
    while (!state->stored) {
        uint32_t run = read_word(&state->runs);
        emit_zeros(state, state->offset + (size_t)(run & MAX_RUN) * ROW);
        state->stored = run >> 16;
    }
    state->stored--;
    state->offset += ROW;
    return state->offset - ROW;
}

INLINE void expand_blocks(Expansion *state, const Layout *layout, int width) {
    _Alignas(COLUMNS) char block[4 * ROW];
    bool is_direct = state->target.operation == COPY;
    size_t growth = state->target.operation == QUOTIENT ? 4 / SIZE(state->target.type) : 1;
    Reader reader = layout->blocks;
    for (size_t i = 0; i < layout->block_count; i++) {
        size_t offsets[4];
        char *rows[4];
        for (int row = 0; row < width; row++) {
            offsets[row] = find_row(state);
            rows[row] = is_direct ? state->target.out + offsets[row] : block + row * ROW;
        }
        prefetch_ahead(reader.data, width * ROW / 2);
        prefetch_ahead(state->target.out + offsets[0] * growth, width * ROW);
        read_block(&reader, rows, width, layout->divisor);
        for (int row = 0; !is_direct && row < width; row++) emit_row(state, offsets[row], rows[row]);
    }
}

/* Expand a payload into a target, which has room for it. SUM requires can_add_condensed. */
ROUNDING void expand_payload(const Layout *layout, Target target) {
    Expansion state = {.target = target, .runs = layout->runs};
    if (target.operation == QUOTIENT) state.scale = scale_for(target.divisor);
    if (layout->width == 4) expand_blocks(&state, layout, 4);
    else expand_blocks(&state, layout, 2);
    const char *from = layout->plain;
    for (size_t i = 0; i < layout->plain_rows; i++, from += ROW)
        emit_row(&state, find_row(&state), from);
    size_t rest = layout->nbytes % ROW, end = layout->nbytes - rest;
    emit_zeros(&state, end);
    if (!rest) return;
    if (target.operation == COPY)
        memcpy(target.out + end, from, rest);
    else if (target.operation == SUM)
        add_elements(target.out + end, FLOAT32, target.addend + end, FLOAT32, from, FLOAT32,
                     rest / 4, 1, false);
    else
        divide_elements(target.out + end / SIZE(target.type) * 4, from, target.type,
                        rest / SIZE(target.type), target.divisor, false);
}
