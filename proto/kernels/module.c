/* The Python interface of the kernels: checks arguments and calls loops.h. See _native.pyi. */
#define PY_SSIZE_T_CLEAN
#define Py_LIMITED_API 0x030B0000
#include <Python.h>
#include <stdlib.h>
#include <structmember.h>

/* In the headers of Python 3.12 these take no reference, which crashes Python 3.11 (cpython#134989). */
#undef Py_RETURN_NONE
#undef Py_RETURN_TRUE
#undef Py_RETURN_FALSE
#undef Py_RETURN_NOTIMPLEMENTED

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

static bool require_count(const Py_buffer *buffer, int type, size_t count) {
    if ((size_t)buffer->len == count * SIZE(type)) return true;
    PyErr_Format(PyExc_ValueError, "a buffer of %zd bytes does not hold %zu elements of %zu bytes",
                 buffer->len, count, SIZE(type));
    return false;
}

/* Check that nbytes at offset lie inside out, and are either the source or disjoint from it. */
static bool require_room(const Py_buffer *out, Py_ssize_t offset, size_t nbytes,
                         const Py_buffer *source) {
    if (offset < 0 || offset > out->len || nbytes > (size_t)(out->len - offset)) {
        PyErr_Format(PyExc_ValueError, "%zu bytes at offset %zd do not fit a buffer of %zd", nbytes,
                     offset, out->len);
        return false;
    }
    uintptr_t to = (uintptr_t)out->buf + offset, from = (uintptr_t)source->buf;
    bool same = to == from && nbytes == (size_t)source->len;
    return require(same || to + nbytes <= from || from + source->len <= to,
                   "the result partly overlaps an operand");
}

static PyObject *add(PyObject *Py_UNUSED(module), PyObject *args) {
    Py_buffer out, a, b;
    int out_type, a_type, b_type;
    Py_ssize_t divisor;
    if (!PyArg_ParseTuple(args, "w*iy*iy*in:add", &out, &out_type, &a, &a_type, &b, &b_type,
                          &divisor))
        return NULL;
    PyObject *result = NULL;
    size_t count = a.len / SIZE(a_type);
    if (require_type(b_type) &&
        require(a_type == FLOAT32 || a_type == b_type, "unsupported type of the first operand") &&
        require(out_type == FLOAT32 || out_type == b_type, "unsupported type of the result") &&
        require(divisor == 1 || (divisor > 1 && out_type != FLOAT32), "unsupported divisor") &&
        require_count(&a, a_type, count) && require_count(&b, b_type, count) &&
        require_count(&out, out_type, count) && require_room(&out, 0, out.len, &a) &&
        require_room(&out, 0, out.len, &b)) {
        PyThreadState *state = release_gil(b.len);
        bool added = add_elements(out.buf, out_type, a.buf, a_type, b.buf, b_type, count, divisor,
                                  should_stream(&out));
        acquire_gil(state);
        result = PyBool_FromLong(added);
    }
    PyBuffer_Release(&out);
    PyBuffer_Release(&a);
    PyBuffer_Release(&b);
    return result;
}

/* A copy of one buffer into another, or its division into float32. */
typedef struct {
    bool divides;
    int type;
    Py_ssize_t offset, divisor;
} Write;

/* Read the arguments of copy or divide. On success the caller owns both buffers: out and source. */
static bool parse_write(PyObject *args, bool divides, Write *write, Py_buffer *buffers) {
    Py_buffer *out = &buffers[0], *source = &buffers[1];
    *write = (Write){.divides = divides};
    if (divides ? !PyArg_ParseTuple(args, "w*ny*in:divide", out, &write->offset, source,
                                    &write->type, &write->divisor)
                : !PyArg_ParseTuple(args, "w*ny*:copy", out, &write->offset, source))
        return false;
    size_t count = source->len / SIZE(write->type);
    if (divides ? require_type(write->type) && require(write->divisor >= 1, "unsupported divisor") &&
                      require_count(source, write->type, count) &&
                      require_room(out, write->offset, 4 * count, source)
                : require_room(out, write->offset, source->len, source))
        return true;
    PyBuffer_Release(out);
    PyBuffer_Release(source);
    return false;
}

static void run_write(const Write *write, const Py_buffer *out, const Py_buffer *source) {
    char *to = (char *)out->buf + write->offset;
    if (write->divides)
        divide_elements(to, source->buf, write->type, source->len / SIZE(write->type),
                        write->divisor, should_stream(out));
    else copy_bytes(to, source->buf, source->len, should_stream(out));
}

static PyObject *locate(PyObject *Py_UNUSED(module), PyObject *object) {
    Py_buffer buffer;
    if (PyObject_GetBuffer(object, &buffer, PyBUF_SIMPLE) < 0) return NULL;
    PyObject *result = Py_BuildValue("Nn", PyLong_FromVoidPtr(buffer.buf), buffer.len);
    PyBuffer_Release(&buffer);
    return result;
}

/* The other parts of the module, which use the helpers above and those of earlier parts. */
#include "messages.h"
#include "cipher.h"
#include "pump.h"
#include "zeros.h"

static PyObject *divide(PyObject *Py_UNUSED(module), PyObject *args) {
    return write_payload(args, true);
}

static PyObject *copy(PyObject *Py_UNUSED(module), PyObject *args) {
    return write_payload(args, false);
}

static PyMethodDef methods[] = {
    {"add", add, METH_VARARGS, "Add two buffers, divide and round."},
    {"divide", divide, METH_VARARGS, "Divide a buffer into float32."},
    {"copy", copy, METH_VARARGS, "Copy a buffer into another."},
    {"locate", locate, METH_O, "Return the address and length of a buffer."},
    {"pack_blocks", pack_blocks, METH_VARARGS, "Remove the all-zero blocks of a buffer."},
    {"unpack_blocks", unpack_blocks, METH_VARARGS, "Restore the all-zero blocks of a buffer."},
    {"bind_zmq", bind_zmq, METH_VARARGS, "Look up the functions of libzmq."},
    {"bind_aes", bind_aes, METH_VARARGS, "Look up the functions of libcrypto."},
    {"bind_aegis", bind_aegis, METH_VARARGS, "Set the addresses of the functions of libaegis."},
    {NULL, NULL, 0, NULL},
};

static PyModuleDef definition = {PyModuleDef_HEAD_INIT, .m_name = "_native", .m_methods = methods};

PyMODINIT_FUNC PyInit__native(void) {
    if (!processor_supported()) {
        PyErr_SetString(PyExc_ImportError, "the C extension needs a processor with " INSTRUCTIONS);
        return NULL;
    }
    PyObject *module = PyModule_Create(&definition);
    if (!module) return NULL;
    MessageType = (PyTypeObject *)PyType_FromSpec(&message_spec);
    PyObject *pump_type = MessageType ? PyType_FromSpec(&pump_spec) : NULL;
    if (!pump_type || PyModule_AddObjectRef(module, "Pump", pump_type) < 0 ||
        PyModule_AddObjectRef(module, "Message", (PyObject *)MessageType) < 0 ||
        PyModule_AddStringConstant(module, "INSTRUCTIONS", INSTRUCTIONS) < 0)
        Py_CLEAR(module);
    Py_XDECREF(pump_type);
    return module;
}
