/* Pump: does all socket and payload work of an event loop's turn with one release of the GIL.
 *
 * It runs the queued jobs in order, waits, receives and decrypts. It makes no decision of the
 * protocol, has no thread of its own, and reads one field of a frame: the priority. See
 * _native.pyi for the methods.
 */
#include <errno.h>
#include <sys/epoll.h>
#include <time.h>
#include <unistd.h>

#define MAX_ARRIVALS 1024      /* messages of one turn */
#define SOURCE_ARRIVALS 256    /* of them, from one socket */
#define MAX_EVENTS 64          /* of one epoll_wait */
#define INLINE_BYTES (64 << 10) /* writes up to this size cost less than another turn */
#define FINISH_BYTES (2 << 20) /* the same for all that a finished tensor waits for */
#define MONITOR (1ull << 32)   /* marks the epoll entry of a source's monitor */
#define IDLE_MS 10             /* a wait this long without an event makes the next ask all sockets */

enum { COUNTER = 1, ROUTED = 2, ORDERED = 4, FRAMES = 8 }; /* flags of a source */

typedef struct {
    PyObject *key;         /* what `run` reports; NULL if the entry is free */
    PyObject *inbox;       /* the list that receives its messages, or NULL */
    PyObject *descriptors; /* by route: the connection of each message without a body, or NULL */
    void *socket, *monitor;
    int fd, monitor_fd, flags;
    bool is_dirty; /* its descriptor may not signal what it has */
    bool is_ready, is_paused, has_hung_up, has_failed;
    size_t count, nbytes; /* received in this turn */
    Secret secret;        /* of the last message that was decrypted */
    long long budget;     /* messages that its key may still decrypt */
} Source;

typedef struct {
    enum { WRITE, SEAL, SEND } kind;
    int count; /* of buffers or parts */
    union {
        Write write;
        Py_buffer buffers[3]; /* SEAL: out, head, body */
        zmq_msg_t parts[3];
    };
    union {
        Secret secret;
        int source;
    };
    Condenser *condenser; /* SEND: it yields the body, which `count` does not include yet */
} Job;

typedef struct {
    zmq_msg_t parts[3]; /* route, head, body */
    int source, descriptor;
    bool has_body, has_excess;
    long long unsealed;
} Arrival;

typedef struct {
    PyObject_HEAD
    int epoll, source_count, first_source;
    bool defers, is_running, seal_failed;
    void *aes;
    Source *sources;
    Job *jobs;
    Py_ssize_t job_count, job_capacity, pending_bytes, priority_offset;
    Arrival *arrivals;
    size_t arrival_count;
    double waited;
} Pump;

static double read_clock(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec + 1e-9 * now.tv_nsec;
}

/* -- without the GIL --------------------------------------------------------------------------- */

static bool send_parts(Source *source, zmq_msg_t *parts, int count) {
    bool sent = !source->has_failed;
    source->is_dirty = true;
    for (int i = 0; sent && i < count; i++) {
        int flags = ZMQ_DONTWAIT | (i + 1 < count ? ZMQ_SNDMORE : 0);
        do sent = zmq.msg_send(&parts[i], source->socket, flags) >= 0;
        while (!sent && errno == EINTR);
    }
    if (!sent && (source->flags & (ORDERED | ROUTED)) == ORDERED) source->has_failed = true;
    return sent;
}

static void free_body(void *data, void *Py_UNUSED(hint)) { free(data); }

/* Condense the body of a message, encrypt it while it is in the cache, and hand it to libzmq. */
static bool finish_body(Pump *pump, Job *job) {
    Condenser *condenser = job->condenser;
    zmq_msg_t *head = &job->parts[job->count - 1];
    const char *plain = run_condenser(condenser);
    size_t nbytes = condenser->size;
    if (condenser->has_secret) {
        pump->seal_failed |= !seal_body(pump->aes, &condenser->secret, zmq.msg_data(head),
                                        zmq.msg_size(head), plain, nbytes, condenser->out);
        nbytes += TAG_BYTES;
    } else if (plain != condenser->out) {
        memcpy(condenser->out, plain, nbytes);
    }
    if (zmq.msg_init_data(head + 1, condenser->out, nbytes, free_body, NULL) != 0) return false;
    condenser->out = NULL;
    job->count++;
    return true;
}

/* Run a job of the kind SEND, and return whether the message was sent. */
static bool send_message(Pump *pump, Job *job) {
    Source *source = &pump->sources[job->source];
    if (job->condenser && !finish_body(pump, job)) return !(source->has_failed = true);
    if (pump->seal_failed) return false; /* the body may be plaintext, or uninitialized memory */
    return send_parts(source, job->parts, job->count);
}

static void run_job(Pump *pump, Job *job) {
    Py_buffer *buffers = job->buffers;
    if (job->kind == WRITE) {
        run_write(&job->write);
    } else if (job->kind == SEAL) {
        pump->seal_failed |= !seal_body(pump->aes, &job->secret, buffers[1].buf, buffers[1].len,
                                        buffers[2].buf, buffers[2].len, buffers[0].buf);
    } else {
        send_message(pump, job);
    }
}

static bool receive_part(Source *source, zmq_msg_t *part) {
    while (zmq.msg_recv(part, source->socket, ZMQ_DONTWAIT) < 0)
        if (errno != EINTR) return false;
    return true;
}

static void close_arrival(Arrival *arrival) {
    for (int i = 0; i < 3; i++) zmq.msg_close(&arrival->parts[i]);
}

/* Receive a message. ZeroMQ delivers all of its parts or none. */
static bool receive_message(Source *source, Arrival *arrival) {
    zmq_msg_t *route = &arrival->parts[0], *head = route + 1, *body = route + 2;
    for (int i = 0; i < 3; i++) zmq.msg_init(&arrival->parts[i]);
    if ((source->flags & ROUTED && !receive_part(source, route)) || !receive_part(source, head)) {
        close_arrival(arrival);
        return false;
    }
    arrival->has_body = zmq.msg_more(head) && receive_part(source, body);
    arrival->has_excess = false;
    while (arrival->has_body && zmq.msg_more(body) && receive_part(source, body))
        arrival->has_excess = true;
    bool is_noted = source->descriptors && !arrival->has_body;
    arrival->descriptor = is_noted ? zmq.msg_get(head, ZMQ_SRCFD) : -1;
    arrival->unsealed = 0;
    return true;
}

/* Decrypt a message if its source has a key. After one that is not authentic, it has none. */
static void unseal_arrival(Pump *pump, Source *source, Arrival *arrival) {
    if (source->budget <= 0) return;
    zmq_msg_t *head = &arrival->parts[1], *body = head + 1;
    size_t nbytes = zmq.msg_size(body);
    source->secret.number++;
    source->budget--;
    bool is_authentic = !arrival->has_excess &&
                        unseal_body(pump->aes, &source->secret, zmq.msg_data(head),
                                    zmq.msg_size(head), zmq.msg_data(body), nbytes);
    arrival->unsealed = is_authentic ? source->secret.number : -1;
    if (!is_authentic) source->budget = 0;
}

static bool is_more_urgent(const Pump *pump, zmq_msg_t *head, long long priority) {
    long long found;
    if (zmq.msg_size(head) < pump->priority_offset + sizeof found) return true;
    memcpy(&found, (char *)zmq.msg_data(head) + pump->priority_offset, sizeof found);
    return found < priority;
}

static bool is_readable(void *socket) {
    int events = 0;
    size_t size = sizeof events;
    while (zmq.getsockopt(socket, ZMQ_EVENTS, &events, &size) < 0 && errno == EINTR) continue;
    return events & ZMQ_POLLIN;
}

/* Take what a socket has. Return whether the turn must end without waiting for a batch. */
static bool read_source(Pump *pump, int index, size_t limit, long long priority) {
    Source *source = &pump->sources[index];
    if (!source->inbox) return source->is_ready = source->is_dirty = is_readable(source->socket);
    bool is_urgent = source->has_hung_up || source->has_failed;
    source->is_ready |= is_urgent;
    for (;;) {
        if (source->count == SOURCE_ARRIVALS || source->nbytes >= limit ||
            pump->arrival_count == MAX_ARRIVALS)
            return true;
        Arrival *arrival = &pump->arrivals[pump->arrival_count];
        if (!receive_message(source, arrival)) break;
        unseal_arrival(pump, source, arrival);
        arrival->source = index;
        pump->arrival_count++;
        source->count++;
        source->nbytes += zmq.msg_size(&arrival->parts[1]) + zmq.msg_size(&arrival->parts[2]);
        source->is_ready = true;
        is_urgent |= !(source->flags & FRAMES) || is_more_urgent(pump, &arrival->parts[1], priority);
    }
    source->is_dirty = source->has_hung_up || source->has_failed;
    return is_urgent;
}

/* Note an event of epoll. Return whether the turn must end. */
static bool note_event(Pump *pump, uint64_t entry) {
    Source *source = &pump->sources[entry & ~MONITOR];
    if (source->socket) {
        if (entry & MONITOR) source->has_hung_up |= is_readable(source->monitor);
        source->is_dirty = true;
        return false;
    }
    uint64_t count;
    return source->is_ready = !(source->flags & COUNTER) || read(source->fd, &count, 8) == 8;
}

/* Wait until `deadline`, until there are `frames` messages, or one after `batch_end`. */
static void wait_for_batch(Pump *pump, double deadline, double batch_end, size_t limit,
                           long long priority, size_t frames) {
    bool is_over = false;
    for (bool has_polled = false;; has_polled = true) {
        for (int n = 0; n < pump->source_count; n++) {
            int index = (pump->first_source + n) % pump->source_count;
            Source *source = &pump->sources[index];
            if (source->is_paused) is_over = source->is_ready = true;
            else if (source->is_dirty) is_over |= read_source(pump, index, limit, priority);
        }
        is_over |= pump->arrival_count && pump->arrival_count >= frames;
        double end = pump->arrival_count && batch_end < deadline ? batch_end : deadline;
        double left = is_over ? 0 : end - read_clock();
        if (has_polled && left <= 0) return;
        struct epoll_event events[MAX_EVENTS];
        int ms = left <= 0 ? 0 : (int)(1000 * left) + 1;
        int count = epoll_wait(pump->epoll, events, MAX_EVENTS, ms);
        if (count < 0) return; /* a signal, whose handler needs the GIL */
        for (int i = 0; i < count; i++) is_over |= note_event(pump, events[i].data.u64);
        if (count) continue;
        for (int i = 0; ms >= IDLE_MS && !pump->arrival_count && i < pump->source_count; i++)
            pump->sources[i].is_dirty = pump->sources[i].socket != NULL;
        return;
    }
}

/* -- with the GIL ------------------------------------------------------------------------------ */

static bool require_usable(Pump *pump) {
    if (pump->epoll >= 0 && !pump->is_running) return true;
    PyErr_SetString(PyExc_RuntimeError, "the pump is closed, or in use by another thread");
    return false;
}

static Source *find_source(Pump *pump, int index) {
    bool exists = index >= 0 && index < pump->source_count && pump->sources[index].key;
    return require_usable(pump) && require(exists, "unknown source") ? &pump->sources[index] : NULL;
}

static void release_job(Job *job) {
    if (job->kind == WRITE) release_write(&job->write);
    Py_XDECREF((PyObject *)job->condenser);
    for (int i = 0; i < job->count; i++)
        if (job->kind == SEND) zmq.msg_close(&job->parts[i]);
        else PyBuffer_Release(&job->buffers[i]);
}

/* Release the queued jobs, and return false with an exception if encryption has failed. */
static bool release_jobs(Pump *pump) {
    for (Py_ssize_t i = 0; i < pump->job_count; i++) release_job(&pump->jobs[i]);
    pump->job_count = pump->pending_bytes = 0;
    release_returned_loans();
    if (pump->seal_failed) PyErr_SetString(PyExc_RuntimeError, "the cipher has failed to encrypt");
    return !pump->seal_failed;
}

/* Queue a job, which the pump then owns. */
static bool queue_job(Pump *pump, Job *job) {
    if (pump->job_count == pump->job_capacity) {
        Py_ssize_t capacity = 2 * pump->job_capacity + 16;
        Job *jobs = realloc(pump->jobs, capacity * sizeof(Job));
        if (!jobs) {
            release_job(job);
            PyErr_NoMemory();
            return false;
        }
        pump->jobs = jobs, pump->job_capacity = capacity;
    }
    pump->jobs[pump->job_count++] = *job;
    if (job->kind == WRITE) pump->pending_bytes += job->write.source.nbytes;
    return true;
}

static bool flush_jobs(Pump *pump, bool releases_gil) {
    pump->is_running = true;
    PyThreadState *state = releases_gil ? PyEval_SaveThread() : NULL;
    for (Py_ssize_t i = 0; i < pump->job_count; i++) run_job(pump, &pump->jobs[i]);
    acquire_gil(state);
    bool has_succeeded = release_jobs(pump);
    pump->is_running = false;
    return has_succeeded;
}

static PyObject *part_to_bytes(zmq_msg_t *part, bool is_empty) {
    return PyBytes_FromStringAndSize(zmq.msg_data(part), is_empty ? 0 : zmq.msg_size(part));
}

static bool deliver_arrival(Source *source, Arrival *arrival) {
    zmq_msg_t *parts = arrival->parts;
    PyObject *route = part_to_bytes(&parts[0], false);
    PyObject *head = route ? part_to_bytes(&parts[1], arrival->has_excess) : NULL;
    PyObject *body = !head              ? NULL
                     : arrival->has_body ? view_part(&parts[2], arrival->unsealed)
                                         : Py_NewRef(Py_None);
    PyObject *message = body ? PyTuple_Pack(3, route, head, body) : NULL;
    bool is_delivered = message && PyList_Append(source->inbox, message) == 0;
    if (is_delivered && source->descriptors && !arrival->has_body) {
        PyObject *descriptor = PyLong_FromLong(arrival->descriptor);
        is_delivered = descriptor && PyDict_SetItem(source->descriptors, route, descriptor) == 0;
        Py_XDECREF(descriptor);
    }
    Py_XDECREF(route);
    Py_XDECREF(head);
    Py_XDECREF(body);
    Py_XDECREF(message);
    return is_delivered;
}

static PyObject *pump_run(Pump *pump, PyObject *args) {
    double timeout, batch_end;
    long long priority;
    Py_ssize_t limit, frames = MAX_ARRIVALS;
    if (!PyArg_ParseTuple(args, "ddLn|n:run", &timeout, &batch_end, &priority, &limit, &frames) ||
        !require_usable(pump) || !require(timeout <= 3600 && limit > 0, "unsupported limits"))
        return NULL;
    for (int i = 0; i < pump->source_count; i++) {
        Source *source = &pump->sources[i];
        source->is_paused = source->inbox && PyList_Size(source->inbox);
        source->is_ready = false;
        source->count = source->nbytes = 0;
        if (source->descriptors && !source->is_paused) PyDict_Clear(source->descriptors);
    }
    if (pump->source_count) pump->first_source = (pump->first_source + 1) % pump->source_count;
    double deadline = read_clock() + timeout;
    pump->is_running = true;
    release_returned_loans();
    PyThreadState *state = PyEval_SaveThread();
    for (Py_ssize_t i = 0; i < pump->job_count; i++) run_job(pump, &pump->jobs[i]);
    wait_for_batch(pump, deadline, batch_end, limit, priority, frames);
    double done = read_clock();
    PyEval_RestoreThread(state);
    pump->waited = read_clock() - done;

    PyObject *ready = release_jobs(pump) ? PySet_New(NULL) : NULL;
    for (size_t i = 0; i < pump->arrival_count; i++) {
        Arrival *arrival = &pump->arrivals[i];
        if (ready && !deliver_arrival(&pump->sources[arrival->source], arrival)) Py_CLEAR(ready);
        close_arrival(arrival);
    }
    pump->arrival_count = 0;
    for (int i = 0; i < pump->source_count; i++) {
        Source *source = &pump->sources[i];
        if (source->count) source->budget = 0; /* the caller's cipher decides how to continue */
        if (ready && source->is_ready && PySet_Add(ready, source->key) < 0) Py_CLEAR(ready);
    }
    pump->is_running = false;
    return ready;
}

static PyObject *pump_flush(Pump *pump, PyObject *Py_UNUSED(args)) {
    return require_usable(pump) && flush_jobs(pump, true) ? Py_NewRef(Py_None) : NULL;
}

static PyObject *pump_finish_writes(Pump *pump, PyObject *Py_UNUSED(args)) {
    if (!require_usable(pump)) return NULL;
    if (pump->pending_bytes > FINISH_BYTES) return Py_NewRef(Py_False);
    return !pump->pending_bytes || flush_jobs(pump, false) ? Py_NewRef(Py_True) : NULL;
}

static PyObject *pump_send(Pump *pump, PyObject *args) {
    int index;
    PyObject *given[3];
    if (!PyArg_ParseTuple(args, "iOOO:send", &index, &given[0], &given[1], &given[2])) return NULL;
    Source *source = find_source(pump, index);
    if (!source || !require(source->socket, "the source is not a socket")) return NULL;
    Job job = {.kind = SEND, .source = index};
    Condenser *condenser = as_pending(given[2]);
    int end = given[2] == Py_None || condenser ? 2 : 3;
    for (int i = source->flags & ROUTED ? 0 : 1; i < end; i++) {
        if (!init_part(&job.parts[job.count], given[i])) {
            release_job(&job);
            return NULL;
        }
        job.count++;
    }
    if (condenser) condenser->is_queued = true;
    job.condenser = (Condenser *)Py_XNewRef((PyObject *)condenser);
    bool sent = !source->has_failed;
    if (pump->defers) return queue_job(pump, &job) ? PyBool_FromLong(sent) : NULL;
    sent = send_message(pump, &job);
    release_job(&job);
    return pump->seal_failed && !release_jobs(pump) ? NULL : PyBool_FromLong(sent);
}

/* The pump whose defer_writes is running on this thread. */
static _Thread_local Pump *deferring_pump;

static PyObject *pump_defer_writes(Pump *pump, PyObject *args) {
    if (!require_usable(pump) || !require(PyTuple_Size(args) > 0, "a function is required"))
        return NULL;
    PyObject *arguments = PyTuple_GetSlice(args, 1, PY_SSIZE_T_MAX);
    if (!arguments) return NULL;
    Pump *outer = deferring_pump;
    deferring_pump = pump->defers ? pump : NULL;
    PyObject *result = PyObject_Call(PyTuple_GetItem(args, 0), arguments, NULL);
    deferring_pump = outer;
    Py_DECREF(arguments);
    return result;
}

/* Implement the module's copy and divide. */
static PyObject *write_payload(PyObject *args, bool divides) {
    Job job = {.kind = WRITE};
    if ((deferring_pump && !require_usable(deferring_pump)) ||
        !parse_write(args, divides, &job.write))
        return NULL;
    if (deferring_pump && job.write.source.nbytes > INLINE_BYTES)
        return queue_job(deferring_pump, &job) ? Py_NewRef(Py_None) : NULL;
    PyThreadState *state = release_gil(job.write.source.nbytes);
    run_write(&job.write);
    acquire_gil(state);
    release_job(&job);
    return Py_NewRef(Py_None);
}

static bool read_key(Pump *pump, int cipher, const char *key, Py_ssize_t nbytes, Secret *secret) {
    bool is_bound = cipher == AEGIS ? aegis.encrypt && aegis.decrypt : cipher == AES_GCM && pump->aes;
    if (!require_usable(pump) || !require(is_bound, "the cipher is not bound") ||
        !require(nbytes == KEY_BYTES, "unsupported size of the key"))
        return false;
    secret->cipher = cipher;
    memcpy(secret->key, key, KEY_BYTES);
    return true;
}

static PyObject *pump_seal(Pump *pump, PyObject *args) {
    Job job = {.kind = SEAL, .count = 3};
    int cipher;
    const char *key;
    Py_ssize_t key_bytes;
    PyObject *head, *body, *sealed = NULL;
    if (!PyArg_ParseTuple(args, "iy#LOO:seal", &cipher, &key, &key_bytes, &job.secret.number, &head,
                          &body) ||
        !read_key(pump, cipher, key, key_bytes, &job.secret))
        return NULL;
    Condenser *condenser = as_pending(body);
    if (condenser && !condenser->has_secret) { /* `send` has the same head */
        condenser->secret = job.secret, condenser->has_secret = true;
        return Py_NewRef(body);
    }
    Py_ssize_t nbytes = 0;
    zmq_msg_t part;
    if (PyObject_GetBuffer(head, &job.buffers[1], PyBUF_SIMPLE) == 0 &&
        PyObject_GetBuffer(body, &job.buffers[2], PyBUF_SIMPLE) == 0) {
        nbytes = job.buffers[2].len;
        if (zmq.msg_init_size(&part, nbytes + TAG_BYTES) == 0) {
            sealed = view_part(&part, 0);
            zmq.msg_close(&part);
        } else {
            PyErr_NoMemory();
        }
    }
    if (!sealed || PyObject_GetBuffer(sealed, &job.buffers[0], PyBUF_WRITABLE) < 0) {
        release_job(&job);
        Py_XDECREF(sealed);
        return NULL;
    }
    /* A small body is sealed at once, since `send` copies it. */
    if (pump->defers && nbytes >= LEND_BYTES) {
        if (!queue_job(pump, &job)) Py_CLEAR(sealed);
        return sealed;
    }
    run_job(pump, &job);
    release_job(&job);
    if (pump->seal_failed && !release_jobs(pump)) Py_CLEAR(sealed);
    return sealed;
}

static PyObject *pump_unseal(Pump *pump, PyObject *args) {
    Secret secret;
    int cipher;
    const char *key;
    Py_ssize_t key_bytes;
    Py_buffer head, body;
    if (!PyArg_ParseTuple(args, "iy#Ly*w*:unseal", &cipher, &key, &key_bytes, &secret.number, &head,
                          &body))
        return NULL;
    PyObject *result = NULL;
    if (read_key(pump, cipher, key, key_bytes, &secret))
        result = PyBool_FromLong(
            unseal_body(pump->aes, &secret, head.buf, head.len, body.buf, body.len));
    PyBuffer_Release(&head);
    PyBuffer_Release(&body);
    return result;
}

static PyObject *pump_expect(Pump *pump, PyObject *args) {
    int index, cipher;
    const char *key;
    Py_ssize_t key_bytes;
    long long number, budget;
    if (!PyArg_ParseTuple(args, "iiy#LL:expect", &index, &cipher, &key, &key_bytes, &number, &budget))
        return NULL;
    Source *source = find_source(pump, index);
    if (!source || !read_key(pump, cipher, key, key_bytes, &source->secret)) return NULL;
    source->secret.number = number, source->budget = budget;
    return Py_NewRef(Py_None);
}

static bool add_descriptor(Pump *pump, int fd, uint64_t entry) {
    struct epoll_event event = {.events = EPOLLIN, .data.u64 = entry};
    if (fd < 0 || epoll_ctl(pump->epoll, EPOLL_CTL_ADD, fd, &event) == 0) return true;
    PyErr_SetFromErrno(PyExc_OSError);
    return false;
}

static PyObject *pump_watch(Pump *pump, PyObject *args) {
    Source source = {0};
    unsigned long long socket, monitor;
    if (!PyArg_ParseTuple(args, "OiKiKiOO:watch", &source.key, &source.fd, &socket,
                          &source.monitor_fd, &monitor, &source.flags, &source.inbox,
                          &source.descriptors) ||
        !require_usable(pump))
        return NULL;
    source.socket = (void *)(uintptr_t)socket, source.monitor = (void *)(uintptr_t)monitor;
    source.is_dirty = socket; /* messages that arrived earlier do not signal again */
    if (source.inbox == Py_None) source.inbox = NULL;
    if (source.descriptors == Py_None) source.descriptors = NULL;
    if (!require(!source.inbox || (socket && PyList_Check(source.inbox)), "invalid inbox") ||
        !require(!source.descriptors || PyDict_Check(source.descriptors), "invalid descriptors") ||
        !require((source.monitor_fd >= 0) == (socket && monitor), "invalid monitor"))
        return NULL;
    int index = 0;
    while (index < pump->source_count && pump->sources[index].key) index++;
    if (index == pump->source_count) {
        Source *sources = realloc(pump->sources, (index + 1) * sizeof(Source));
        if (!sources) return PyErr_NoMemory();
        pump->sources = sources;
        sources[pump->source_count++] = (Source){0};
    }
    if (!add_descriptor(pump, source.fd, index)) return NULL;
    if (!add_descriptor(pump, source.monitor_fd, index | MONITOR)) {
        epoll_ctl(pump->epoll, EPOLL_CTL_DEL, source.fd, NULL);
        return NULL;
    }
    Py_INCREF(source.key);
    Py_XINCREF(source.inbox);
    Py_XINCREF(source.descriptors);
    pump->sources[index] = source;
    return PyLong_FromLong(index);
}

static void clear_source(Source *source) {
    Source old = *source;
    *source = (Source){0};
    Py_XDECREF(old.key);
    Py_XDECREF(old.inbox);
    Py_XDECREF(old.descriptors);
}

static Source *parse_source(Pump *pump, PyObject *args) {
    int index;
    return PyArg_ParseTuple(args, "i", &index) ? find_source(pump, index) : NULL;
}

static PyObject *pump_unwatch(Pump *pump, PyObject *args) {
    Source *source = parse_source(pump, args);
    if (!source) return NULL;
    bool has_succeeded = flush_jobs(pump, pump->job_count > 0);
    epoll_ctl(pump->epoll, EPOLL_CTL_DEL, source->fd, NULL);
    if (source->monitor) epoll_ctl(pump->epoll, EPOLL_CTL_DEL, source->monitor_fd, NULL);
    clear_source(source);
    return has_succeeded ? Py_NewRef(Py_None) : NULL;
}

static PyObject *pump_touch(Pump *pump, PyObject *args) {
    Source *source = parse_source(pump, args);
    if (!source) return NULL;
    source->is_dirty = source->socket;
    return Py_NewRef(Py_None);
}

static PyObject *pump_has_failed(Pump *pump, PyObject *args) {
    Source *source = parse_source(pump, args);
    return source ? PyBool_FromLong(source->has_failed) : NULL;
}

static PyObject *pump_close(Pump *pump, PyObject *Py_UNUSED(args)) {
    if (pump->is_running) return require_usable(pump), NULL;
    if (pump->epoll >= 0) close(pump->epoll);
    pump->epoll = -1, pump->seal_failed = false;
    release_jobs(pump);
    for (int i = 0; i < pump->source_count; i++) clear_source(&pump->sources[i]);
    return Py_NewRef(Py_None);
}

static void pump_dealloc(PyObject *self) {
    Pump *pump = (Pump *)self;
    if (pump->is_running) return; /* in a forked child, or a daemon thread at exit */
    Py_XDECREF(pump_close(pump, NULL));
    if (pump->aes) evp.free_context(pump->aes);
    free(pump->sources);
    free(pump->jobs);
    free(pump->arrivals);
    free_instance(self);
}

static PyObject *pump_new(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(keywords)) {
    int defers;
    Py_ssize_t offset;
    if (!PyArg_ParseTuple(args, "pn:Pump", &defers, &offset) ||
        !require(zmq.msg_init, "libzmq is not bound") || !require(offset >= 0, "negative offset"))
        return NULL;
    Pump *pump = (Pump *)PyType_GenericAlloc(type, 0);
    if (!pump) return NULL;
    pump->defers = defers, pump->priority_offset = offset;
    pump->aes = create_aes();
    pump->arrivals = malloc(MAX_ARRIVALS * sizeof(Arrival));
    pump->epoll = epoll_create1(EPOLL_CLOEXEC);
    if (pump->arrivals && pump->epoll >= 0) return (PyObject *)pump;
    int error = pump->arrivals ? errno : ENOMEM;
    Py_DECREF(pump);
    errno = error;
    return PyErr_SetFromErrno(PyExc_OSError);
}

static PyObject *pump_has_aes(Pump *pump, PyObject *Py_UNUSED(args)) {
    return PyBool_FromLong(pump->aes != NULL);
}

#define METHOD(name, flags) {#name, (PyCFunction)pump_##name, flags, NULL}

static PyType_Spec pump_spec = {
    .name = "gradsum.proto.kernels._native.Pump",
    .basicsize = sizeof(Pump),
    .flags = Py_TPFLAGS_DEFAULT,
    .slots = (PyType_Slot[]){
        {Py_tp_new, pump_new},
        {Py_tp_dealloc, pump_dealloc},
        {Py_tp_methods,
         (PyMethodDef[]){METHOD(run, METH_VARARGS), METHOD(flush, METH_NOARGS),
                         METHOD(send, METH_VARARGS), METHOD(defer_writes, METH_VARARGS),
                         METHOD(finish_writes, METH_NOARGS), METHOD(seal, METH_VARARGS),
                         METHOD(unseal, METH_VARARGS), METHOD(expect, METH_VARARGS),
                         METHOD(watch, METH_VARARGS), METHOD(unwatch, METH_VARARGS),
                         METHOD(touch, METH_VARARGS), METHOD(has_failed, METH_VARARGS),
                         METHOD(has_aes, METH_NOARGS), METHOD(close, METH_NOARGS), {0}}},
        {Py_tp_members,
         (PyMemberDef[]){
             {"waited", T_DOUBLE, offsetof(Pump, waited), READONLY, NULL},
             {0}}},
        {0, NULL}},
};
