/* ZeroMQ messages: libzmq's functions, the Message type, and buffers that are lent to libzmq.
 *
 * The functions are looked up in the library that pyzmq has loaded, so building needs no headers.
 */
#include <stdatomic.h>

enum { ZMQ_DONTWAIT = 1, ZMQ_SNDMORE = 2, ZMQ_SRCFD = 2, ZMQ_EVENTS = 15, ZMQ_POLLIN = 1 };

typedef struct {
    _Alignas(void *) unsigned char opaque[64];
} zmq_msg_t;

static struct {
    int (*msg_init)(zmq_msg_t *);
    int (*msg_init_size)(zmq_msg_t *, size_t);
    int (*msg_init_data)(zmq_msg_t *, void *, size_t, void (*)(void *, void *), void *);
    int (*msg_send)(zmq_msg_t *, void *, int);
    int (*msg_recv)(zmq_msg_t *, void *, int);
    int (*msg_close)(zmq_msg_t *);
    int (*msg_move)(zmq_msg_t *, zmq_msg_t *);
    int (*msg_copy)(zmq_msg_t *, zmq_msg_t *);
    void *(*msg_data)(zmq_msg_t *);
    size_t (*msg_size)(const zmq_msg_t *);
    int (*msg_more)(const zmq_msg_t *);
    int (*msg_get)(const zmq_msg_t *, int);
    int (*getsockopt)(void *, int, void *, size_t *);
} zmq;

static PyObject *bind_zmq(PyObject *Py_UNUSED(module), PyObject *args) {
    static const char *const names[] = {
        "zmq_msg_init", "zmq_msg_init_size", "zmq_msg_init_data", "zmq_msg_send",
        "zmq_msg_recv", "zmq_msg_close",     "zmq_msg_move",      "zmq_msg_copy",
        "zmq_msg_data", "zmq_msg_size",      "zmq_msg_more",      "zmq_msg_get",
        "zmq_getsockopt"};
    return bind_functions(args, names, &zmq, sizeof zmq);
}

/* -- Message: a received or kept body as a writable Python buffer ----------------------------- */

typedef struct {
    PyObject_HEAD
    zmq_msg_t part;
    long long unsealed; /* the number that authenticated it; -1 if that failed, 0 if not tried */
} Message;

static PyTypeObject *MessageType;

/* Return a view of a new Message, which takes over the content of `part`. */
static PyObject *view_part(zmq_msg_t *part, long long unsealed) {
    Message *message = (Message *)PyType_GenericAlloc(MessageType, 0);
    if (!message) return NULL;
    zmq.msg_init(&message->part);
    zmq.msg_move(&message->part, part);
    message->unsealed = unsealed;
    PyObject *view = PyMemoryView_FromObject((PyObject *)message);
    Py_DECREF(message);
    return view;
}

static int message_get_buffer(PyObject *self, Py_buffer *view, int flags) {
    zmq_msg_t *part = &((Message *)self)->part;
    return PyBuffer_FillInfo(view, self, zmq.msg_data(part), zmq.msg_size(part), 0, flags);
}

static void message_dealloc(PyObject *self) {
    zmq.msg_close(&((Message *)self)->part);
    free_instance(self);
}

static PyType_Spec message_spec = {
    .name = "gradsum.proto.kernels._native.Message",
    .basicsize = sizeof(Message),
    .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_DISALLOW_INSTANTIATION,
    .slots = (PyType_Slot[]){
        {Py_tp_dealloc, message_dealloc},
        {Py_bf_getbuffer, message_get_buffer},
        {Py_tp_members,
         (PyMemberDef[]){{"unsealed", T_LONGLONG, offsetof(Message, unsealed), READONLY, NULL}, {0}}},
        {0, NULL}},
};

/* -- Loans: Python buffers that libzmq sends without a copy ------------------------------------ */

/* libzmq's I/O thread cannot release a buffer, which needs the GIL. It pushes the loan on a stack,
 * and the next turn of any Pump releases it. */
typedef struct Loan {
    Py_buffer buffer;
    struct Loan *next;
} Loan;

static _Atomic(Loan *) returned_loans;

static void return_loan(void *Py_UNUSED(data), void *hint) {
    Loan *loan = hint;
    loan->next = atomic_load(&returned_loans);
    while (!atomic_compare_exchange_weak(&returned_loans, &loan->next, loan)) continue;
}

static void release_returned_loans(void) {
    for (Loan *next, *loan = atomic_exchange(&returned_loans, NULL); loan; loan = next) {
        next = loan->next;
        PyBuffer_Release(&loan->buffer);
        free(loan);
    }
}

#define LEND_BYTES (8 << 10) /* from this size on, a loan is cheaper than a copy */

/* Initialize `part` with the bytes of an object. Large ones must not change until they are sent. */
static bool init_part(zmq_msg_t *part, PyObject *object) {
    Py_buffer buffer;
    if (PyObject_GetBuffer(object, &buffer, PyBUF_SIMPLE) < 0) return false;
    if (buffer.len >= LEND_BYTES) {
        Loan *loan = malloc(sizeof(Loan));
        if (loan) loan->buffer = buffer;
        if (loan && zmq.msg_init_data(part, buffer.buf, buffer.len, return_loan, loan) == 0)
            return true;
        free(loan);
    } else if (zmq.msg_init_size(part, buffer.len) == 0) {
        memcpy(zmq.msg_data(part), buffer.buf, buffer.len);
        PyBuffer_Release(&buffer);
        return true;
    }
    PyBuffer_Release(&buffer);
    PyErr_NoMemory();
    return false;
}
