/* The Python interface of the kernels: checks arguments and calls loops.h. See _native.pyi. */
#define PY_SSIZE_T_CLEAN
#define Py_LIMITED_API 0x030E0000
#include <Python.h>
#include <dlfcn.h>
#include <stdlib.h>
#include <structmember.h>

#include "loops.h"

/* Below this many bytes a loop takes less time than getting the GIL back may. */
#define RELEASE_GIL_BYTES (256 << 10)

/* Whether to write past the cache, which saves reading the destination first. That pays for a tensor
 * that will not stay in the cache, and much earlier for a block of shared memory, which other cores
 * read. Unlike memory from malloc, such blocks begin at a page. */
static bool should_stream(const Py_buffer *out) {
    return out->len >= ((uintptr_t)out->buf % 4096 == 0 ? 768 << 10 : 8 << 20);
}

static PyThreadState *release_gil(Py_ssize_t nbytes) {
    return nbytes > RELEASE_GIL_BYTES ? PyEval_SaveThread() : NULL;
}

static void acquire_gil(PyThreadState *state) {
    if (state) PyEval_RestoreThread(state);
}

static bool require(bool condition, const char *message) {
    if (!condition) PyErr_SetString(PyExc_ValueError, message);
    return condition;
}

static bool require_type(int type) {
    return require(type >= FLOAT32 && type <= FLOAT16, "unknown element type");
}

/* Fill a struct of function pointers from a library or its dependencies, or leave it unchanged. */
static PyObject *bind_functions(PyObject *args, const char *const *names, void *table, size_t size) {
    const char *path;
    if (!PyArg_ParseTuple(args, "z", &path)) return NULL;
    void *library = dlopen(path, RTLD_LAZY), *found[16];
    for (size_t i = 0; i < size / sizeof(void *); i++)
        if (!library || !(found[i] = dlsym(library, names[i]))) return Py_NewRef(Py_False);
    memcpy(table, found, size);
    return Py_NewRef(Py_True);
}

/* The other parts of the module use the helpers above them. */
#include "cipher.h"
#include "threads.h"
#include "payloads.h"

static bool require_count(size_t nbytes, int type, size_t count) {
    if (nbytes == count * SIZE(type)) return true;
    PyErr_Format(PyExc_ValueError, "a buffer of %zu bytes does not hold %zu elements of %zu bytes",
                 nbytes, count, SIZE(type));
    return false;
}

/* Check that nbytes at offset lie inside out, and are either the source or disjoint from it. */
static bool require_room(const Py_buffer *out, Py_ssize_t offset, size_t nbytes,
                         const Operand *source) {
    if (offset < 0 || offset > out->len || nbytes > (size_t)(out->len - offset)) {
        PyErr_Format(PyExc_ValueError, "%zu bytes at offset %zd do not fit a buffer of %zd", nbytes,
                     offset, out->len);
        return false;
    }
    uintptr_t to = (uintptr_t)out->buf + offset, from = (uintptr_t)source->buffer.buf;
    bool same = to == from && nbytes == source->nbytes && !source->condensed;
    return require(same || to + nbytes <= from || from + source->buffer.len <= to,
                   "the result partly overlaps an operand");
}

typedef struct {
    char *out;
    const char *a, *b;
    Type out_type, a_type, b_type;
    size_t count, divisor;
    bool streaming;
} Addition;

static Addition cut_addition(const Addition *whole, int index, int count) {
    Addition part = *whole;
    size_t first = find_part(whole->count, index, count);
    part.count = find_part(whole->count, index + 1, count) - first;
    part.out += first * SIZE(part.out_type);
    part.a += first * SIZE(part.a_type);
    part.b += first * SIZE(part.b_type);
    return part;
}

static bool run_check_part(const void *whole, int index, int count) {
    Addition x = cut_addition(whole, index, count);
    return can_add_in_place(x.out_type, x.a, x.a_type, x.b, x.b_type, x.count, x.divisor);
}

static bool run_add_part(const void *whole, int index, int count) {
    Addition x = cut_addition(whole, index, count);
    return add_elements(x.out, x.out_type, x.a, x.a_type, x.b, x.b_type, x.count, x.divisor,
                        x.streaming);
}

/* No part overwrites an operand before all parts are known to succeed. */
static bool run_addition(const Addition *addition) {
    int count = count_parts(addition->count * SIZE(addition->b_type));
    bool is_in_place = addition->out == addition->a || addition->out == addition->b;
    if (is_in_place && !run_parts(run_check_part, addition, count)) return false;
    return run_parts(run_add_part, addition, count);
}

static PyObject *add(PyObject *Py_UNUSED(module), PyObject *args) {
    Py_buffer out;
    Operand a = {0}, b = {0};
    PyObject *second, *result = NULL;
    int out_type, a_type, b_type;
    Py_ssize_t divisor;
    if (!PyArg_ParseTuple(args, "w*iy*iOin:add", &out, &out_type, &a.buffer, &a_type, &second,
                          &b_type, &divisor))
        return NULL;
    a.nbytes = a.buffer.len;
    size_t count = a.nbytes / SIZE(a_type);
    Condensed *condensed = b_type == FLOAT32 ? as_condensed(second) : NULL;
    if (condensed && !can_add_condensed(&condensed->layout)) condensed = NULL;
    if (acquire_operand(&b, second, condensed) && require_type(b_type) &&
        require(a_type == FLOAT32 || a_type == b_type, "unsupported type of the first operand") &&
        require(out_type == FLOAT32 || out_type == b_type, "unsupported type of the result") &&
        require(divisor == 1 || (divisor > 1 && out_type != FLOAT32), "unsupported divisor") &&
        require_count(a.nbytes, a_type, count) && require_count(b.nbytes, b_type, count) &&
        require_count(out.len, out_type, count) && require_room(&out, 0, out.len, &a) &&
        require_room(&out, 0, out.len, &b)) {
        PyThreadState *state = release_gil(b.nbytes);
        bool added = true;
        Target target = {.operation = SUM, .out = out.buf, .addend = a.buffer.buf};
        if (condensed) expand_condensed(condensed, target);
        else
            added = run_addition(&(Addition){out.buf, a.buffer.buf, b.buffer.buf, out_type, a_type,
                                             b_type, count, divisor, should_stream(&out)});
        acquire_gil(state);
        result = PyBool_FromLong(added);
    }
    PyBuffer_Release(&out);
    release_operand(&a);
    release_operand(&b);
    return result;
}

/* A copy of a payload into a buffer, or its division into float32. */
typedef struct {
    Py_buffer out;
    Operand source;
    bool divides;
    int type;
    Py_ssize_t offset, divisor;
} Write;

static void release_write(Write *write) {
    PyBuffer_Release(&write->out);
    release_operand(&write->source);
}

/* Read the arguments of copy or divide. On success the caller must call release_write. */
static bool parse_write(PyObject *args, bool divides, Write *write) {
    *write = (Write){.divides = divides};
    Py_buffer *out = &write->out;
    Operand *source = &write->source;
    PyObject *given;
    if (divides ? !PyArg_ParseTuple(args, "w*nOin:divide", out, &write->offset, &given,
                                    &write->type, &write->divisor)
                : !PyArg_ParseTuple(args, "w*nO:copy", out, &write->offset, &given))
        return false;
    if (acquire_operand(source, given, as_condensed(given))) {
        size_t count = source->nbytes / SIZE(write->type);
        if (divides ? require_type(write->type) &&
                          require(write->divisor >= 1, "unsupported divisor") &&
                          require_count(source->nbytes, write->type, count) &&
                          require_room(out, write->offset, 4 * count, source)
                    : require_room(out, write->offset, source->nbytes, source))
            return true;
    }
    release_write(write);
    return false;
}

static bool run_write_part(const void *whole, int index, int count) {
    const Write *write = whole;
    size_t size = write->divides ? SIZE(write->type) : 1, total = write->source.nbytes / size;
    size_t first = find_part(total, index, count), end = find_part(total, index + 1, count);
    const char *from = (const char *)write->source.buffer.buf + first * size;
    char *to = (char *)write->out.buf + write->offset;
    bool streaming = should_stream(&write->out);
    if (write->divides)
        divide_elements(to + 4 * first, from, write->type, end - first, write->divisor, streaming);
    else copy_bytes(to + first, from, end - first, streaming);
    return true;
}

static void run_write(const Write *write) {
    const Operand *source = &write->source;
    Target target = {.operation = write->divides ? QUOTIENT : COPY, .type = write->type,
                     .out = (char *)write->out.buf + write->offset, .divisor = write->divisor};
    if (source->condensed) expand_condensed(source->condensed, target);
    else run_parts(run_write_part, write, count_parts(source->nbytes));
}

static PyObject *locate(PyObject *Py_UNUSED(module), PyObject *object) {
    Py_buffer buffer;
    if (PyObject_GetBuffer(object, &buffer, PyBUF_SIMPLE) < 0) return NULL;
    PyObject *result = Py_BuildValue("Nn", PyLong_FromVoidPtr(buffer.buf), buffer.len);
    PyBuffer_Release(&buffer);
    return result;
}

#include "differences.h"
#include "messages.h"
#include "jobs.h"
#include "pieces.h"
#include "retries.h"
#include "pump.h"

static PyObject *divide(PyObject *Py_UNUSED(module), PyObject *args) {
    return write_payload(args, true);
}

static PyObject *copy(PyObject *Py_UNUSED(module), PyObject *args) {
    return write_payload(args, false);
}

static PyObject *tune(PyObject *Py_UNUSED(module), PyObject *is_tuned) {
    tune_kernels(is_tuned == Py_True);
    return PyBool_FromLong(streams_slowly);
}

static PyMethodDef methods[] = {
    {"add", add, METH_VARARGS, "Add two buffers, divide and round."},
    {"divide", divide, METH_VARARGS, "Divide a buffer into float32."},
    {"copy", copy, METH_VARARGS, "Copy a buffer into another."},
    {"tune", tune, METH_O, "Choose the loops for this processor, or the general ones."},
    {"locate", locate, METH_O, "Return the address and length of a buffer."},
    {"encode_differences", encode_differences, METH_VARARGS, "Code buffers against their bases."},
    {"apply_differences", apply_differences, METH_VARARGS, "Update bases with differences."},
    {"add_pieces", add_pieces, METH_VARARGS, "Add the parts of each piece, divide and round."},
    {"retry_sends", retry_sends, METH_VARARGS, "Retry what the send queue of this host drops."},
    {"note_send", note_send, METH_NOARGS, "Wake the thread that retries."},
    {"bind_zmq", bind_zmq, METH_VARARGS, "Look up the functions of libzmq."},
    {"bind_aes", bind_aes, METH_VARARGS, "Look up the functions of libcrypto."},
    {"bind_aegis", bind_aegis, METH_VARARGS, "Set the addresses of the functions of libaegis."},
    {NULL, NULL, 0, NULL},
};

static PyModuleDef definition = {PyModuleDef_HEAD_INIT, .m_name = "_native", .m_methods = methods};

static bool add_type(PyObject *module, PyType_Spec *spec, PyTypeObject **type) {
    *type = (PyTypeObject *)PyType_FromSpec(spec);
    return *type && PyModule_AddType(module, *type) == 0;
}

PyMODINIT_FUNC PyInit__native(void) {
    if (!processor_supported()) {
        PyErr_SetString(PyExc_ImportError, "the C extension needs a processor with " INSTRUCTIONS);
        return NULL;
    }
    PyObject *module = PyModule_Create(&definition);
    if (!module) return NULL;
    fill_shuffle_tables();
    tune_kernels(true);
    pthread_atfork(NULL, NULL, forget_pool);
    pthread_atfork(NULL, NULL, reset_retries);
    PyTypeObject *pump_type = NULL;
    if (!add_type(module, &message_spec, &MessageType) ||
        !add_type(module, &condenser_spec, &CondenserType) ||
        !add_type(module, &condensed_spec, &CondensedType) ||
        !add_type(module, &pump_spec, &pump_type) ||
        PyModule_AddStringConstant(module, "INSTRUCTIONS", INSTRUCTIONS) < 0)
        Py_CLEAR(module);
    Py_XDECREF((PyObject *)pump_type);
    return module;
}
