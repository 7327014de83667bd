/* Pump: does all socket and payload work of an event loop's turn with one release of the GIL.
 *
 * It runs the queued jobs in order, waits, receives and decrypts. It makes no decision of the
 * protocol, and reads one field of a frame: the priority. Payload threads may work for it during a
 * call, but only its caller's thread uses the sockets. See _native.pyi for the methods.
 */
#include <errno.h>
#include <sys/epoll.h>
#include <unistd.h>

#define MAX_ARRIVALS 1024      /* messages of one turn */
#define SOURCE_ARRIVALS 256    /* of them, from one socket */
#define MAX_EVENTS 64          /* of one epoll_wait */
#define MAX_ROUTE 16           /* bytes of a route that can have a key; libzmq's own have 5 */
#define INLINE_BYTES (64 << 10) /* writes up to this size cost less than another turn */
#define FINISH_BYTES (2 << 20) /* the same for all that a finished tensor waits for */
#define MONITOR (1ull << 32)   /* marks the epoll entry of a source's monitor */
#define IDLE_MS 10             /* a wait this long without an event makes the next ask all sockets */

enum { COUNTER = 1, ROUTED = 2, ORDERED = 4, FRAMES = 8 }; /* flags of a source */

/* The key with which the next batch of a connection is decrypted on arrival. */
typedef struct {
    char route[MAX_ROUTE];
    size_t route_bytes;
    Secret secret;    /* of the last message that was decrypted */
    long long budget; /* messages that its key may still decrypt */
    bool is_used;
} Expectation;

typedef struct {
    PyObject *key;         /* what `run` reports; NULL if the entry is free */
    PyObject *inbox;       /* the list that receives its messages, or NULL */
    PyObject *descriptors; /* by route: the connection of each message without a body, or NULL */
    void *socket, *monitor;
    int fd, monitor_fd, flags;
    bool is_dirty; /* its descriptor may not signal what it has */
    bool is_ready, is_paused, has_hung_up, has_failed;
    size_t count, nbytes; /* received in this turn */
    Expectation *expectations;
    int expectation_count;
} Source;

typedef struct {
    Task task;
    zmq_msg_t parts[3]; /* route, head, body */
    int source, descriptor;
    bool has_body, has_excess, is_delegated;
    Secret secret;
    long long unsealed;
} Arrival;

typedef struct {
    PyObject_HEAD
    int epoll, source_count, first_source, threads;
    pid_t process; /* that has the threads */
    bool defers, is_running, seal_failed, has_refusal;
    PyObject *refused; /* a list of keys and routes */
    void *aes;
    Source *sources;
    Job *jobs;
    Py_ssize_t job_count, job_capacity, pending_bytes, priority_offset;
    Arrival *arrivals;
    size_t arrival_count;
    double waited, delegated;
} Pump;

/* -- without the GIL --------------------------------------------------------------------------- */

static bool send_parts(Source *source, zmq_msg_t *parts, int count) {
    bool sent = !source->has_failed;
    source->is_dirty = true;
    if (source->flags & ORDERED) expect_retries(zmq.msg_size(&parts[count - 1]));
    for (int i = 0; sent && i < count; i++) {
        int flags = ZMQ_DONTWAIT | (i + 1 < count ? ZMQ_SNDMORE : 0);
        do sent = zmq.msg_send(&parts[i], source->socket, flags) >= 0;
        while (!sent && errno == EINTR);
    }
    if (!sent && (source->flags & (ORDERED | ROUTED)) == ORDERED) source->has_failed = true;
    return sent;
}

static bool is_route(zmq_msg_t *part, const void *route, size_t nbytes) {
    return zmq.msg_size(part) == nbytes && !memcmp(zmq.msg_data(part), route, nbytes);
}

/* Return whether a ROUTER has refused an earlier job for the route of a queued job. */
static bool follows_refusal(Pump *pump, Job *job) {
    for (Job *earlier = pump->jobs; pump->has_refusal && earlier < job; earlier++)
        if (earlier->is_refused && earlier->source == job->source &&
            is_route(earlier->parts, zmq.msg_data(job->parts), zmq.msg_size(job->parts)))
            return true;
    return false;
}

/* Complete a job on the pump's thread, and return false if its message was not sent. */
static bool run_job(Pump *pump, Job *job) {
    if (job->is_delegated) await_task(&job->task);
    else process_job(&job->task, pump->aes);
    pump->seal_failed |= job->seal_failed;
    if (job->kind != SEND) return true;
    if (pump->seal_failed) return false; /* the body may be plaintext, or uninitialized memory */
    Source *source = &pump->sources[job->source];
    if (job->lacks_body && !(source->flags & ROUTED)) source->has_failed = true;
    /* This copies no bytes: libzmq counts the references to a body. */
    if (job->keeper && !job->lacks_body) zmq.msg_copy(&job->keeper->part, &job->parts[job->count - 1]);
    return !job->lacks_body && !follows_refusal(pump, job) &&
           send_parts(source, job->parts, job->count);
}

/* Give the first jobs to the payload threads, and return whether they get any of the queue. */
static bool delegate_jobs(Pump *pump) {
    if (!pump->threads || !plan_jobs(pump->jobs, pump->job_count)) return false;
    start_jobs(pump->jobs, pump->job_count, 0);
    return true;
}

/* Complete the queued jobs in order. `delegates` is the result of `delegate_jobs`, or false. */
static void run_jobs(Pump *pump, bool delegates) {
    for (Py_ssize_t i = 0; i < pump->job_count; i++) {
        Job *job = &pump->jobs[i];
        if (!run_job(pump, job) && pump->sources[job->source].flags & ROUTED)
            job->is_refused = pump->has_refusal = true;
        if (delegates) start_jobs(pump->jobs, pump->job_count, i + 1);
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
    arrival->has_excess = arrival->is_delegated = false;
    while (arrival->has_body && zmq.msg_more(body) && receive_part(source, body))
        arrival->has_excess = true;
    bool is_noted = source->descriptors && !arrival->has_body;
    arrival->descriptor = is_noted ? zmq.msg_get(head, ZMQ_SRCFD) : -1;
    arrival->unsealed = 0;
    return true;
}

static void decrypt_arrival(Task *task, void *aes) {
    Arrival *arrival = (Arrival *)task;
    zmq_msg_t *head = &arrival->parts[1], *body = head + 1;
    bool is_authentic = !arrival->has_excess &&
                        unseal_body(aes, &arrival->secret, zmq.msg_data(head), zmq.msg_size(head),
                                    zmq.msg_data(body), zmq.msg_size(body));
    arrival->unsealed = is_authentic ? arrival->secret.number : -1;
}

static Expectation *find_expectation(Source *source, const void *route, size_t nbytes) {
    for (int i = 0; i < source->expectation_count; i++) {
        Expectation *each = &source->expectations[i];
        if (each->route_bytes == nbytes && !memcmp(each->route, route, nbytes)) return each;
    }
    return NULL;
}

/* Decrypt a message if its connection has a key, or have a payload thread do so. */
static void unseal_arrival(Pump *pump, Source *source, Arrival *arrival) {
    zmq_msg_t *route = &arrival->parts[0], *body = route + 2;
    Expectation *expected = find_expectation(source, zmq.msg_data(route), zmq.msg_size(route));
    if (!expected || expected->budget <= 0) return;
    expected->is_used = true;
    expected->secret.number++;
    expected->budget--;
    arrival->secret = expected->secret;
    arrival->is_delegated = pump->threads && zmq.msg_size(body) >= TASK_BYTES;
    if (arrival->is_delegated) submit_task(&arrival->task, decrypt_arrival);
    else decrypt_arrival(&arrival->task, pump->aes);
}

/* Drop the keys that have decrypted a batch. The caller's cipher decides how to continue. */
static void drop_used_expectations(Source *source) {
    for (int i = source->expectation_count; i--;)
        if (source->expectations[i].is_used || source->expectations[i].budget <= 0)
            source->expectations[i] = source->expectations[--source->expectation_count];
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
    return source->is_ready |= !(source->flags & COUNTER) || read(source->fd, &count, 8) == 8;
}

/* Wait until `deadline`, until there are `frames` messages, or one after `batch_end`.
 *
 * Return whether something has ended the turn. */
static bool wait_for_batch(Pump *pump, double deadline, double batch_end, size_t limit,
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
        if (has_polled && left <= 0) return is_over;
        struct epoll_event events[MAX_EVENTS];
        int ms = left <= 0 ? 0 : (int)(1000 * left) + 1;
        int count = epoll_wait(pump->epoll, events, MAX_EVENTS, ms);
        if (count < 0) return true; /* a signal, whose handler needs the GIL */
        for (int i = 0; i < count; i++) is_over |= note_event(pump, events[i].data.u64);
        if (count) continue;
        for (int i = 0; ms >= IDLE_MS && !pump->arrival_count && i < pump->source_count; i++)
            pump->sources[i].is_dirty = pump->sources[i].socket != NULL;
        return is_over;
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
    if (job->loan) return_loan(NULL, job->loan);
    Py_XDECREF((PyObject *)job->condenser);
    Py_XDECREF((PyObject *)job->keeper);
    for (int i = 0; i < job->count; i++)
        if (job->kind == SEND) zmq.msg_close(&job->parts[i]);
        else PyBuffer_Release(&job->buffers[i]);
}

static bool report_refusal(Pump *pump, Job *job) {
    PyObject *entry = Py_BuildValue("Oy#", pump->sources[job->source].key, zmq.msg_data(job->parts),
                                    (Py_ssize_t)zmq.msg_size(job->parts));
    bool is_reported = entry && PyList_Append(pump->refused, entry) == 0;
    Py_XDECREF(entry);
    return is_reported;
}

/* Release the queued jobs, and return false with an exception if encryption has failed. */
static bool release_jobs(Pump *pump) {
    bool is_reported = true;
    for (Py_ssize_t i = 0; i < pump->job_count; i++) {
        if (pump->jobs[i].is_refused) is_reported = is_reported && report_refusal(pump, &pump->jobs[i]);
        release_job(&pump->jobs[i]);
    }
    pump->job_count = pump->pending_bytes = 0;
    pump->has_refusal = false;
    release_returned_loans();
    if (pump->seal_failed) PyErr_SetString(PyExc_RuntimeError, "the cipher has failed to encrypt");
    return is_reported && !pump->seal_failed;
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
    run_jobs(pump, releases_gil && pump->process == getpid() && delegate_jobs(pump));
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
    bool delegates = delegate_jobs(pump);
    /* What has already arrived is decrypted beside the jobs. */
    bool is_over = delegates && wait_for_batch(pump, 0, 0, limit, priority, frames);
    run_jobs(pump, delegates);
    is_over |= pump->has_refusal;
    wait_for_batch(pump, is_over ? 0 : deadline, batch_end, limit, priority, frames);
    for (size_t i = pump->arrival_count; i--;) /* the last one first, which saves wake-ups */
        if (pump->arrivals[i].is_delegated) await_task(&pump->arrivals[i].task);
    pump->delegated = delegated_seconds;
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
        if (source->count) drop_used_expectations(source);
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

/* Make a pending Condenser the body of a message. A shared one is condensed by a job of its own. */
static bool take_condenser(Pump *pump, Job *job, Condenser *condenser) {
    job->condenser = (Condenser *)Py_NewRef((PyObject *)condenser);
    job->secret = condenser->secret, job->has_secret = condenser->has_secret;
    if (condenser->is_shared && !job->has_secret && (job->loan = malloc(sizeof(Loan))))
        PyBuffer_FillInfo(&job->loan->buffer, (PyObject *)condenser, NULL, 0, 1, PyBUF_SIMPLE);
    if (condenser->is_shared && !condenser->is_queued && pump->defers) {
        Job first = {.kind = CONDENSE, .condenser = (Condenser *)Py_NewRef((PyObject *)condenser)};
        if (!queue_job(pump, &first)) return false;
    }
    condenser->is_queued = true, condenser->has_secret = false;
    return true;
}

static PyObject *send_message(Pump *pump, PyObject *args, Message *keeper) {
    int index;
    PyObject *given[3];
    if (!PyArg_ParseTuple(args, "iOOO:send", &index, &given[0], &given[1], &given[2])) return NULL;
    Source *source = find_source(pump, index);
    if (!source || !require(source->socket, "the source is not a socket")) return NULL;
    if (!require(!keeper || given[2] != Py_None, "there is no body to keep")) return NULL;
    Job job = {.kind = SEND, .source = index, .keeper = (Message *)Py_XNewRef((PyObject *)keeper)};
    Condenser *condenser = as_pending(given[2]);
    int end = given[2] == Py_None || condenser ? 2 : 3;
    for (int i = source->flags & ROUTED ? 0 : 1; i < end; i++) {
        if (!init_part(&job.parts[job.count], given[i])) {
            release_job(&job);
            return NULL;
        }
        job.count++;
    }
    if (condenser && !take_condenser(pump, &job, condenser)) {
        release_job(&job);
        return NULL;
    }
    bool sent = !source->has_failed;
    if (pump->defers) return queue_job(pump, &job) ? PyBool_FromLong(sent) : NULL;
    sent = run_job(pump, &job);
    release_job(&job);
    return pump->seal_failed && !release_jobs(pump) ? NULL : PyBool_FromLong(sent);
}

static PyObject *pump_send(Pump *pump, PyObject *args) { return send_message(pump, args, NULL); }

static PyObject *pump_send_and_keep(Pump *pump, PyObject *args) {
    Message *keeper = (Message *)PyType_GenericAlloc(MessageType, 0);
    if (!keeper) return NULL;
    zmq.msg_init(&keeper->part);
    PyObject *sent = send_message(pump, args, keeper);
    if (!sent) Py_CLEAR(keeper);
    Py_XDECREF(sent);
    return (PyObject *)keeper;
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
    Expectation given = {0};
    int index, cipher;
    const char *key, *route = "";
    Py_ssize_t key_bytes, route_bytes = 0;
    if (!PyArg_ParseTuple(args, "iiy#LL|y#:expect", &index, &cipher, &key, &key_bytes,
                          &given.secret.number, &given.budget, &route, &route_bytes))
        return NULL;
    Source *source = find_source(pump, index);
    if (!source || !read_key(pump, cipher, key, key_bytes, &given.secret)) return NULL;
    if (route_bytes > MAX_ROUTE) return Py_NewRef(Py_None);
    memcpy(given.route, route, given.route_bytes = route_bytes);
    Expectation *entry = find_expectation(source, route, route_bytes);
    if (!entry) {
        entry = realloc(source->expectations, (source->expectation_count + 1) * sizeof given);
        if (!entry) return PyErr_NoMemory();
        source->expectations = entry;
        entry += source->expectation_count++;
    }
    *entry = given;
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
    free(old.expectations);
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
    if (pump->threads && pump->process == getpid()) leave_pool();
    pump->epoll = -1, pump->threads = 0, pump->seal_failed = false;
    release_jobs(pump);
    for (int i = 0; i < pump->source_count; i++) clear_source(&pump->sources[i]);
    return Py_NewRef(Py_None);
}

static void pump_dealloc(PyObject *self) {
    Pump *pump = (Pump *)self;
    if (pump->is_running) return; /* in a forked child, or a daemon thread at exit */
    Py_XDECREF(pump_close(pump, NULL));
    if (pump->aes) evp.free_context(pump->aes);
    Py_XDECREF(pump->refused);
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
    pump->refused = PyList_New(0);
    pump->arrivals = pump->refused ? malloc(MAX_ARRIVALS * sizeof(Arrival)) : NULL;
    pump->epoll = epoll_create1(EPOLL_CLOEXEC);
    if (pump->arrivals && pump->epoll >= 0) return (PyObject *)pump;
    int error = pump->arrivals ? errno : ENOMEM;
    Py_DECREF(pump);
    errno = error;
    return PyErr_SetFromErrno(PyExc_OSError);
}

static PyObject *pump_start_threads(Pump *pump, PyObject *args) {
    int count;
    if (!PyArg_ParseTuple(args, "i:start_threads", &count) || !require_usable(pump) ||
        !require(0 <= count && count <= MAX_THREADS, "unsupported number of threads"))
        return NULL;
    if (count && !pump->threads) pump->threads = join_pool(count), pump->process = getpid();
    return PyLong_FromLong(pump->threads);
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
                         METHOD(start_threads, METH_VARARGS), METHOD(send_and_keep, METH_VARARGS),
                         METHOD(has_aes, METH_NOARGS), METHOD(close, METH_NOARGS), {0}}},
        {Py_tp_members,
         (PyMemberDef[]){
             {"waited", T_DOUBLE, offsetof(Pump, waited), READONLY, NULL},
             {"delegated", T_DOUBLE, offsetof(Pump, delegated), READONLY, NULL},
             {"threads", T_INT, offsetof(Pump, threads), READONLY, NULL},
             {"refused", T_OBJECT, offsetof(Pump, refused), READONLY, NULL},
             {0}}},
        {0, NULL}},
};
