/* The kernels for batches of the pieces of shards. Each piece is a task. See _native.pyi. */
#define SUM_BYTES 2048 /* of each part, which are expanded and added while in the L1 cache */

typedef struct {
    Operand operand;
    Cursor cursor; /* if it is condensed */
} Input;

typedef struct {
    Task task;
    Py_buffer out, copy; /* `copy` is optional, and receives the same bytes */
    Input *inputs;
    Py_ssize_t input_count, divisor, result;
    int format; /* the width of a difference, or the type of a sum */
    uint8_t *body;
} Piece;

typedef void PieceKernel(Task *, void *);

static void encode_piece(Task *task, void *Py_UNUSED(aes)) {
    Piece *x = (Piece *)task;
    const char *new = x->inputs->operand.buffer.buf;
    x->result = write_difference(x->body, new, x->out.buf, x->copy.buf, x->out.len, x->format);
}

static void apply_piece(Task *task, void *Py_UNUSED(aes)) {
    Piece *x = (Piece *)task;
    const Py_buffer *body = &x->inputs->operand.buffer;
    Unread unread = {body->buf, (const uint8_t *)body->buf + body->len};
    if (!body->len && x->copy.buf) copy_bytes(x->copy.buf, x->out.buf, x->out.len, should_stream(&x->copy));
    x->result = !body->len || (read_difference(unread, NULL, NULL, x->out.len, x->format) &&
                               read_difference(unread, x->out.buf, x->copy.buf, x->out.len, x->format));
}

static const char *read_input(Piece *x, Input *input, size_t at, size_t nbytes, char *scratch) {
    if (!input->operand.condensed) return (const char *)input->operand.buffer.buf + at;
    expand_next(&input->cursor, scratch, nbytes, (char *)x->out.buf + at);
    return scratch;
}

/* Add a range of the inputs, or return false and leave `out`, which may be an input, unchanged. */
static bool add_range(Piece *x, size_t at, size_t nbytes) {
    _Alignas(LINE) char next[SUM_BYTES], totals[2][2 * SUM_BYTES];
    char *out = (char *)x->out.buf + at;
    Type type = x->format, total_type = type;
    size_t count = nbytes / SIZE(type);
    const char *total = read_input(x, x->inputs, at, nbytes, totals[0]);
    for (Py_ssize_t i = 1; i < x->input_count; i++) {
        bool is_last = i == x->input_count - 1, rounds = is_last && type != FLOAT32;
        size_t divisor = rounds ? x->divisor : 1;
        const char *part = read_input(x, &x->inputs[i], at, nbytes, next);
        if (is_last && divisor == (size_t)x->divisor && (total == out || part == out))
            return can_add_in_place(type, total, total_type, part, type, count, divisor) &&
                   add_elements(out, type, total, total_type, part, type, count, divisor, false);
        if (!add_elements(totals[i % 2], rounds ? type : FLOAT32, total, total_type, part, type, count,
                          divisor, false))
            return false;
        total = totals[i % 2], total_type = FLOAT32;
    }
    if (type == FLOAT32) divide_elements(out, total, type, count, x->divisor, false);
    else copy_ahead(out, total, nbytes);
    return true;
}

static void add_piece(Task *task, void *Py_UNUSED(aes)) {
    Piece *x = (Piece *)task;
    for (bool is_added = true; is_added && x->result < x->out.len;) {
        size_t nbytes = Py_MIN(x->out.len - x->result, SUM_BYTES);
        TO_NEAREST(is_added = add_range(x, x->result, nbytes));
        if (is_added) x->result += nbytes;
    }
}

static bool require_disjoint(const Py_buffer *a, const Py_buffer *b) {
    return require(!overlap(span_of(a), span_of(b)), "the buffers overlap");
}

static bool parse_difference(Piece *x, PyObject *given, bool encodes) {
    PyObject *copy;
    if (!(x->inputs = calloc(1, sizeof(Input)))) return PyErr_NoMemory();
    Py_buffer *source = &x->inputs[x->input_count++].operand.buffer;
    if (!PyArg_ParseTuple(given, "y*w*O", source, &x->out, &copy) ||
        (copy != Py_None && PyObject_GetBuffer(copy, &x->copy, PyBUF_WRITABLE) < 0))
        return false;
    if (encodes && !(x->body = malloc(DIFFERENCE_ROOM((size_t)x->out.len)))) return PyErr_NoMemory();
    return require(x->format == 2 || x->format == 4, "unsupported width") &&
           require(!encodes || source->len == x->out.len, "the lengths differ") &&
           require(copy == Py_None || x->copy.len == x->out.len, "the lengths differ") &&
           require_disjoint(source, &x->out) && require_disjoint(&x->copy, &x->out) &&
           require_disjoint(&x->copy, source);
}

static bool parse_sum(Piece *x, PyObject *given) {
    PyObject *parts;
    if (!PyArg_ParseTuple(given, "w*O!", &x->out, &PyTuple_Type, &parts) || !require_type(x->format) ||
        !require(PyTuple_Size(parts) >= 2, "a sum needs two parts") ||
        !require(x->divisor == 1 || x->divisor >= PyTuple_Size(parts), "unsupported divisor"))
        return false;
    if (!(x->inputs = calloc(PyTuple_Size(parts), sizeof(Input)))) return PyErr_NoMemory();
    while (x->input_count < PyTuple_Size(parts)) {
        PyObject *part = PyTuple_GetItem(parts, x->input_count);
        Input *input = &x->inputs[x->input_count++];
        Operand *operand = &input->operand;
        if (!acquire_operand(operand, part, as_condensed(part)) ||
            !require(operand->nbytes == (size_t)x->out.len, "the lengths differ") ||
            !require_room(&x->out, 0, x->out.len, operand))
            return false;
        if (operand->condensed) input->cursor.rest = operand->condensed->layout;
    }
    return require_count(x->out.len, x->format, x->out.len / SIZE(x->format));
}

static void release_piece(Piece *x) {
    PyBuffer_Release(&x->out);
    PyBuffer_Release(&x->copy);
    for (Py_ssize_t i = 0; i < x->input_count; i++) release_operand(&x->inputs[i].operand);
    free(x->inputs);
    free(x->body);
}

/* Run the tasks, on the payload threads if there are several. Those cannot stop meanwhile. */
static void run_pieces(PieceKernel *kernel, Piece *pieces, Py_ssize_t count) {
    bool delegates = pool.users && count > 1 && pieces->out.len >= TASK_BYTES;
    pool.users += delegates;
    PyThreadState *state = release_gil(count * pieces->out.len);
    for (Py_ssize_t i = 0; i < count; i++)
        if (delegates) submit_task(&pieces[i].task, kernel);
        else kernel(&pieces[i].task, NULL);
    while (delegates && count--) await_task(&pieces[count].task);
    acquire_gil(state);
    if (delegates) leave_pool();
}

static PyObject *process_batch(PieceKernel *kernel, PyObject *args) {
    PyObject *batch;
    Piece common = {.divisor = 1};
    if (!PyArg_ParseTuple(args, "O!i|n", &PyTuple_Type, &batch, &common.format, &common.divisor))
        return NULL;
    Py_ssize_t count = PyTuple_Size(batch);
    Piece *pieces = calloc(count + 1, sizeof(Piece));
    PyObject *results = pieces ? PyTuple_New(count) : PyErr_NoMemory();
    for (Py_ssize_t i = 0; results && i < count; i++) {
        PyObject *given = PyTuple_GetItem(batch, i);
        pieces[i] = common;
        if (!require(PyTuple_Check(given), "a piece must be a tuple") ||
            !(kernel == add_piece ? parse_sum(&pieces[i], given)
                                  : parse_difference(&pieces[i], given, kernel == encode_piece)))
            Py_CLEAR(results);
    }
    if (results) run_pieces(kernel, pieces, count);
    for (Py_ssize_t i = 0; results && i < count; i++) {
        Piece *x = &pieces[i];
        PyObject *result = x->body ? PyBytes_FromStringAndSize((char *)x->body, x->result)
                                   : PyLong_FromSsize_t(x->result);
        if (!result || PyTuple_SetItem(results, i, result) < 0) Py_CLEAR(results);
    }
    for (Py_ssize_t i = 0; pieces && i < count; i++) release_piece(&pieces[i]);
    free(pieces);
    return results;
}

static PyObject *encode_differences(PyObject *Py_UNUSED(module), PyObject *args) {
    return process_batch(encode_piece, args);
}

static PyObject *apply_differences(PyObject *Py_UNUSED(module), PyObject *args) {
    return process_batch(apply_piece, args);
}

static PyObject *add_pieces(PyObject *Py_UNUSED(module), PyObject *args) {
    return process_batch(add_piece, args);
}
