/* Jobs: the work on payloads that a pump queues. Nothing here needs the GIL or uses a socket.
 *
 * The result is always that of running the jobs one after another. With payload threads, a job
 * starts early only if it shares no written memory with an unfinished job before it. Each nonce is
 * fixed when its job is queued, and the pump's thread sends the messages in that order.
 */
#define JOB_WINDOW 64 /* jobs that may run ahead of the oldest one */

typedef struct {
    Task task;
    enum { WRITE, SEAL, CONDENSE, SEND } kind;
    int count; /* of buffers or parts */
    union {
        Write write;
        Py_buffer buffers[3]; /* SEAL: out, head, body */
        zmq_msg_t parts[3];
    };
    Secret secret;
    int source;
    Condenser *condenser; /* SEND: it yields the body, which `count` does not include yet */
    Loan *loan;           /* of a shared Condenser that needs no cipher, until libzmq has it */
    Message *keeper;      /* SEND: it gets a share of the body as it is sent, or is NULL */
    bool has_secret, seal_failed, lacks_body;
    bool is_refused;    /* by a ROUTER, so that it still has its route */
    bool is_delegated;  /* to a payload thread */
    Py_ssize_t follows; /* the number of the queue's first jobs that must end before it starts */
} Job;

static void free_body(void *data, void *Py_UNUSED(hint)) { free(data); }

/* Condense the body of a message, encrypt it while it is in the cache, and hand it to libzmq. */
static bool finish_body(Job *job, void *aes) {
    Condenser *condenser = job->condenser;
    zmq_msg_t *head = &job->parts[job->count - 1];
    const char *plain = run_condenser(condenser);
    size_t nbytes = condenser->size;
    char *body = condenser->out;
    if (condenser->is_shared) body = malloc(nbytes + TAG_BYTES);
    else condenser->out = NULL;
    if (!body) return false;
    if (job->has_secret) {
        job->seal_failed = !seal_body(aes, &job->secret, zmq.msg_data(head), zmq.msg_size(head),
                                      plain, nbytes, body);
        nbytes += TAG_BYTES;
    } else if (plain != body) {
        memcpy(body, plain, nbytes);
    }
    if (zmq.msg_init_data(head + 1, body, nbytes, free_body, NULL) != 0) {
        free(body);
        return false;
    }
    job->count++;
    return true;
}

/* Hand a shared body to libzmq without a copy. */
static bool lend_body(Job *job) {
    void *body = (void *)run_condenser(job->condenser);
    if (zmq.msg_init_data(&job->parts[job->count], body, job->condenser->size, return_loan, job->loan))
        return false;
    job->loan = NULL;
    job->count++;
    return true;
}

/* Do all of a job except sending, on any thread. */
static void process_job(Task *task, void *aes) {
    Job *job = (Job *)task;
    Py_buffer *buffers = job->buffers;
    if (job->kind == WRITE)
        run_write(&job->write);
    else if (job->kind == SEAL)
        job->seal_failed = !seal_body(aes, &job->secret, buffers[1].buf, buffers[1].len,
                                      buffers[2].buf, buffers[2].len, buffers[0].buf);
    else if (job->kind == CONDENSE)
        run_condenser(job->condenser);
    else if (job->loan)
        job->lacks_body = !lend_body(job);
    else if (job->condenser)
        job->lacks_body = !finish_body(job, aes);
}

/* -- the order of jobs on several threads ------------------------------------------------------ */

typedef struct {
    uintptr_t start;
    size_t nbytes;
} Span;

static Span span_of(const Py_buffer *buffer) { return (Span){(uintptr_t)buffer->buf, buffer->len}; }

static bool overlap(Span a, Span b) {
    return a.start < b.start + b.nbytes && b.start < a.start + a.nbytes;
}

static Span find_input(const Job *job) {
    if (job->kind == WRITE) return span_of(&job->write.source.buffer);
    if (job->kind == SEAL) return span_of(&job->buffers[2]);
    return job->condenser ? span_of(&job->condenser->source) : (Span){0};
}

static Span find_output(const Job *job) {
    if (job->kind == SEAL) return span_of(&job->buffers[0]);
    if (job->kind != WRITE) return (Span){0};
    const Write *write = &job->write;
    size_t growth = write->divides ? 4 / SIZE(write->type) : 1;
    return (Span){(uintptr_t)write->out.buf + write->offset, write->source.nbytes * growth};
}

static bool must_follow(const Job *job, const Job *earlier) {
    if (earlier->kind == CONDENSE && earlier->condenser == job->condenser) return true;
    Span output = find_output(job), written = find_output(earlier);
    return overlap(find_input(job), written) || overlap(output, written) ||
           overlap(output, find_input(earlier));
}

/* Decide which jobs go to the payload threads, and when. Return whether any does. */
static bool plan_jobs(Job *jobs, Py_ssize_t count) {
    bool delegates = false;
    for (Py_ssize_t i = 0; i < count; i++) {
        Job *job = &jobs[i];
        size_t nbytes = Py_MAX(find_input(job).nbytes, find_output(job).nbytes);
        job->is_delegated = nbytes >= TASK_BYTES && !job->loan;
        if (!job->is_delegated) continue;
        delegates = true;
        Py_ssize_t oldest = Py_MAX(i - JOB_WINDOW, 0);
        job->follows = i;
        while (job->follows > oldest && !must_follow(job, &jobs[job->follows - 1])) job->follows--;
    }
    return delegates;
}

/* Submit the jobs that can start now that the first `ended` jobs have ended. */
static void start_jobs(Job *jobs, Py_ssize_t count, Py_ssize_t ended) {
    for (Py_ssize_t i = ended; i < count && i <= ended + JOB_WINDOW; i++)
        if (jobs[i].is_delegated && jobs[i].follows == ended) submit_task(&jobs[i].task, process_job);
}
