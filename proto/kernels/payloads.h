/* Condenser and Condensed: payloads that are converted at the latest moment. See _native.pyi.
 *
 * The pump condenses a Condenser just before it encrypts it, and the kernels expand a Condensed
 * straight into their result. Any other use goes through the buffer protocol, which converts first.
 */
#include "condense.h"

static PyTypeObject *CondenserType, *CondensedType;

static void free_instance(PyObject *self) {
    PyTypeObject *type = Py_TYPE(self);
    PyObject_Free(self);
    Py_DECREF(type);
}

/* -- Condenser --------------------------------------------------------------------------------- */

typedef struct {
    PyObject_HEAD
    Py_buffer source;
    char *out; /* the result, or NULL if the pump has it */
    Py_ssize_t size, most;
    int width, divisor;
    bool is_queued, has_secret; /* after either, only the pump may use it */
    bool is_shared;             /* by several messages: it keeps `out`, and stays readable */
    Secret secret;
} Condenser;

/* Condense, and return where the `size` bytes to send are. This needs no GIL. */
static const char *run_condenser(Condenser *self) {
    size_t nbytes = self->source.len;
    if (!self->size) {
        char *directory = malloc(directory_room(nbytes));
        size_t size = 0;
        if (directory)
            TO_NEAREST(size = condense_payload(self->out, self->most, directory, self->source.buf,
                                               nbytes, self->width, self->divisor));
        self->size = size ? size : nbytes;
        free(directory);
    }
    return self->size == self->source.len ? self->source.buf : self->out;
}

/* Return `object` if it is a Condenser that has not run, or NULL. */
static Condenser *as_pending(PyObject *object) {
    Condenser *self = (Condenser *)object;
    if (Py_TYPE(object) != CondenserType) return NULL;
    if (self->is_shared) return self->has_secret || !self->size ? self : NULL;
    return !self->is_queued && !self->size ? self : NULL;
}

static const char *read_condenser(Condenser *self) {
    if ((!self->is_queued || self->is_shared) && !self->has_secret) return run_condenser(self);
    PyErr_SetString(PyExc_BufferError, "the payload has been given to a pump");
    return NULL;
}

static int condenser_get_buffer(Condenser *self, Py_buffer *view, int flags) {
    const char *body = read_condenser(self);
    return body ? PyBuffer_FillInfo(view, (PyObject *)self, (void *)body, self->size, 1, flags) : -1;
}

static Py_ssize_t condenser_length(Condenser *self) { return read_condenser(self) ? self->size : -1; }

static void condenser_dealloc(Condenser *self) {
    PyBuffer_Release(&self->source);
    free(self->out);
    free_instance((PyObject *)self);
}

static PyObject *condenser_new(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(keywords)) {
    Condenser *self = (Condenser *)PyType_GenericAlloc(type, 0);
    if (!self) return NULL;
    int is_shared = false;
    if (PyArg_ParseTuple(args, "y*iin|p:Condenser", &self->source, &self->width, &self->divisor,
                         &self->most, &is_shared) &&
        require(self->width == 0 || self->width == 2 || self->width == 4, "unsupported width") &&
        require(self->divisor >= 1 && self->divisor <= MAX_DIVISOR, "unsupported divisor") &&
        require(0 <= self->most && self->most < self->source.len &&
                    (size_t)self->source.len <= MAX_PAYLOAD,
                "unsupported size")) {
        self->is_shared = is_shared;
        self->out = malloc(self->source.len + CONDENSE_SLACK + TAG_BYTES);
        if (self->out) return (PyObject *)self;
        PyErr_NoMemory();
    }
    Py_DECREF(self);
    return NULL;
}

static PyType_Spec condenser_spec = {
    .name = "gradsum.proto.kernels._native.Condenser",
    .basicsize = sizeof(Condenser),
    .flags = Py_TPFLAGS_DEFAULT,
    .slots = (PyType_Slot[]){
        {Py_tp_new, condenser_new},
        {Py_tp_dealloc, condenser_dealloc},
        {Py_bf_getbuffer, condenser_get_buffer},
        {Py_mp_length, condenser_length},
        {Py_tp_members,
         (PyMemberDef[]){{"size", T_PYSSIZET, offsetof(Condenser, size), READONLY, NULL},
                         {"nbytes", T_PYSSIZET, offsetof(Condenser, source.len), READONLY, NULL},
                         {0}}},
        {0, NULL}},
};

/* -- Condensed --------------------------------------------------------------------------------- */

typedef struct {
    PyObject_HEAD
    Py_buffer body; /* until it is expanded, unless a job reads it */
    Layout layout;
    char *expanded;
    int readers; /* operands that refer to `layout` */
} Condensed;

typedef struct {
    const Layout *layout;
    Target target;
} ExpandWork;

static bool run_expand_part(const void *argument, int index, int count) {
    const ExpandWork *work = argument;
    expand_part(work->layout, work->target, index, count);
    return true;
}

/* Expand a payload into a target, with the idle threads. This needs no GIL. */
static void expand_condensed(const Condensed *self, Target target) {
    ExpandWork work = {&self->layout, target};
    run_parts(run_expand_part, &work, count_parts(self->layout.nbytes));
}

static int condensed_get_buffer(Condensed *self, Py_buffer *view, int flags) {
    if (!self->expanded) {
        if (!(self->expanded = malloc(self->layout.nbytes + 1))) return PyErr_NoMemory(), -1;
        Target target = {.operation = COPY, .out = self->expanded};
        expand_condensed(self, target);
        if (!self->readers) PyBuffer_Release(&self->body);
    }
    return PyBuffer_FillInfo(view, (PyObject *)self, self->expanded, self->layout.nbytes, 0, flags);
}

static Py_ssize_t condensed_length(Condensed *self) { return self->layout.nbytes; }

static PyObject *condensed_subscript(PyObject *self, PyObject *key) {
    PyObject *view = PyMemoryView_FromObject(self);
    PyObject *part = view ? PyObject_GetItem(view, key) : NULL;
    Py_XDECREF(view);
    return part;
}

static void condensed_dealloc(Condensed *self) {
    PyBuffer_Release(&self->body);
    free(self->expanded);
    free_instance((PyObject *)self);
}

static PyObject *condensed_new(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(keywords)) {
    Condensed *self = (Condensed *)PyType_GenericAlloc(type, 0);
    Py_ssize_t nbytes;
    if (self && !(PyArg_ParseTuple(args, "y*n:Condensed", &self->body, &nbytes) &&
                  require(validate_condensed(&self->layout, self->body.buf, self->body.len, nbytes),
                          "invalid condensed payload")))
        Py_CLEAR(self);
    return (PyObject *)self;
}

static PyType_Spec condensed_spec = {
    .name = "gradsum.proto.kernels._native.Condensed",
    .basicsize = sizeof(Condensed),
    .flags = Py_TPFLAGS_DEFAULT,
    .slots = (PyType_Slot[]){
        {Py_tp_new, condensed_new},
        {Py_tp_dealloc, condensed_dealloc},
        {Py_bf_getbuffer, condensed_get_buffer},
        {Py_mp_length, condensed_length},
        {Py_mp_subscript, condensed_subscript},
        {Py_tp_members, (PyMemberDef[]){{"nbytes", T_PYSSIZET, offsetof(Condensed, layout.nbytes),
                                         READONLY, NULL},
                                        {0}}},
        {0, NULL}},
};

/* -- Operands ---------------------------------------------------------------------------------- */

/* What a kernel reads: a buffer, or a Condensed that stays condensed. Then `buffer` is its body. */
typedef struct {
    Py_buffer buffer;
    Condensed *condensed;
    size_t nbytes;
} Operand;

/* Return `object` if it is a Condensed that has not been expanded, or NULL. */
static Condensed *as_condensed(PyObject *object) {
    Condensed *self = (Condensed *)object;
    return Py_TYPE(object) == CondensedType && !self->expanded ? self : NULL;
}

/* Acquire `condensed` as an operand, or else the buffer of `object`. */
static bool acquire_operand(Operand *operand, PyObject *object, Condensed *condensed) {
    operand->condensed = condensed;
    if (condensed) {
        Py_INCREF((PyObject *)condensed);
        condensed->readers++;
        operand->buffer = condensed->body, operand->nbytes = condensed->layout.nbytes;
        return true;
    }
    if (PyObject_GetBuffer(object, &operand->buffer, PyBUF_SIMPLE) < 0) return false;
    operand->nbytes = operand->buffer.len;
    return true;
}

static void release_operand(Operand *operand) {
    if (!operand->condensed) {
        PyBuffer_Release(&operand->buffer);
        return;
    }
    Condensed *condensed = operand->condensed;
    if (!--condensed->readers && condensed->expanded) PyBuffer_Release(&condensed->body);
    Py_DECREF((PyObject *)condensed);
}
