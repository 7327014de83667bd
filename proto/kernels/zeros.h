/* Removal and restoration of all-zero blocks, in the format of codings/blocks.py.
 *
 * These keep the GIL: their results are needed at once, and a pass over one slice takes less time
 * than getting the GIL back may.
 */
#define BLOCK 256

KERNEL bool is_zero_block(const char *block) {
    Bits bits = load(block);
    for (int at = VECTOR; at < BLOCK; at += VECTOR) bits |= load(block + at);
    uint64_t words[VECTOR / 8], any = 0;
    memcpy(words, &bits, VECTOR);
    for (int i = 0; i < VECTOR / 8; i++) any |= words[i];
    return !any;
}

static PyObject *pack_blocks(PyObject *Py_UNUSED(module), PyObject *args) {
    Py_buffer payload;
    double most;
    if (!PyArg_ParseTuple(args, "y*d:pack_blocks", &payload, &most)) return NULL;
    const char *from = payload.buf;
    size_t blocks = payload.len / BLOCK, rest = payload.len % BLOCK;
    uint32_t count = 0, *indices = blocks <= UINT32_MAX ? malloc(4 * blocks + 1) : NULL;
    for (size_t i = 0; indices && i < blocks; i++)
        if (!is_zero_block(from + i * BLOCK)) indices[count++] = i;
    size_t nbytes = 4 + (4 + BLOCK) * (size_t)count;
    PyObject *packed = !indices       ? PyErr_NoMemory()
                       : nbytes > most ? Py_NewRef(Py_None)
                                       : PyBytes_FromStringAndSize(NULL, nbytes + rest);
    if (packed && packed != Py_None) {
        char *to = PyBytes_AsString(packed);
        memcpy(to, &count, 4);
        memcpy(to + 4, indices, 4 * (size_t)count);
        to += 4 + 4 * (size_t)count;
        for (size_t i = 0; i < count; i++, to += BLOCK)
            memcpy(to, from + (size_t)indices[i] * BLOCK, BLOCK);
        memcpy(to, from + blocks * BLOCK, rest);
    }
    free(indices);
    PyBuffer_Release(&payload);
    return packed;
}

static PyObject *unpack_blocks(PyObject *Py_UNUSED(module), PyObject *args) {
    Py_buffer out, packed;
    if (!PyArg_ParseTuple(args, "w*y*:unpack_blocks", &out, &packed)) return NULL;
    const char *from = packed.buf;
    char *to = out.buf;
    size_t blocks = out.len / BLOCK, rest = out.len % BLOCK;
    uint32_t count = 0, index;
    if (packed.len >= 4) memcpy(&count, from, 4);
    bool is_valid = (size_t)packed.len == 4 + (4 + BLOCK) * (size_t)count + rest;
    if (is_valid) {
        memset(to, 0, blocks * BLOCK);
        memcpy(to + blocks * BLOCK, from + packed.len - rest, rest);
    }
    for (size_t i = 0; is_valid && i < count; i++) {
        memcpy(&index, from + 4 + 4 * i, 4);
        if ((is_valid = index < blocks))
            memcpy(to + (size_t)index * BLOCK, from + 4 + 4 * (size_t)count + i * BLOCK, BLOCK);
    }
    PyBuffer_Release(&out);
    PyBuffer_Release(&packed);
    return PyBool_FromLong(is_valid);
}
