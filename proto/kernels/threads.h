/* The payload threads of a process. They run tasks for other threads, and never take the GIL.
 *
 * Whoever submits a task waits for it before it returns to Python, so Python code never sees work
 * in progress. A task makes no blocking call, which bounds that wait.
 */
#include <pthread.h>
#include <signal.h>
#include <time.h>

#define MAX_THREADS 16
#define MAX_PARTS 16           /* of one kernel call */
#define TASK_BYTES (64 << 10)  /* a smaller payload costs less than waking a thread */
#define PART_BYTES (256 << 10) /* the same for a part, for which its caller waits at once */

typedef struct Task {
    void (*run)(struct Task *, void *aes);
    struct Task *next;
    enum { UNUSED, QUEUED, RUNNING, ENDED } state;
    bool is_awaited;
    Mode mode; /* its submitter's, which may flush subnormal numbers to zero */
    double ended_at;
} Task;

typedef struct {
    pthread_mutex_t lock;
    pthread_cond_t has_work, has_ended;
    Task *first, *last;
    int count, task_count; /* threads, and the tasks that are queued or running */
    int users;             /* pumps and batches. The GIL guards this and `threads` */
    pthread_t threads[MAX_THREADS];
} Pool;

#define EMPTY_POOL                                                              \
    {.lock = PTHREAD_MUTEX_INITIALIZER, .has_work = PTHREAD_COND_INITIALIZER, \
     .has_ended = PTHREAD_COND_INITIALIZER}

static Pool pool = EMPTY_POOL;

/* The seconds for which this thread has waited for tasks. */
static _Thread_local double delegated_seconds;

static double read_clock(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec + 1e-9 * now.tv_nsec;
}

/* -- tasks ------------------------------------------------------------------------------------- */

static void submit_task(Task *task, void (*run)(Task *, void *)) {
    *task = (Task){.run = run, .state = QUEUED};
    READ_MODE(task->mode);
    pthread_mutex_lock(&pool.lock);
    if (pool.last) pool.last->next = task;
    else pool.first = task;
    pool.last = task;
    pool.task_count++;
    pthread_mutex_unlock(&pool.lock);
    pthread_cond_signal(&pool.has_work);
}

/* Take a task out of the queue. The caller has the lock. */
static void unlink_task(Task *task) {
    Task *previous = NULL, **link = &pool.first;
    while (*link != task) previous = *link, link = &previous->next;
    *link = task->next;
    if (pool.last == task) pool.last = previous;
}

/* Withdraw a task unless a thread has started it, and return whether it is withdrawn. */
static bool withdraw_task(Task *task) {
    pthread_mutex_lock(&pool.lock);
    bool is_queued = task->state == QUEUED;
    if (is_queued) {
        unlink_task(task);
        task->state = ENDED;
        pool.task_count--;
    }
    pthread_mutex_unlock(&pool.lock);
    return is_queued;
}

static void await_task(Task *task) {
    pthread_mutex_lock(&pool.lock);
    if (task->state != ENDED) {
        double start = read_clock();
        task->is_awaited = true;
        while (task->state != ENDED) pthread_cond_wait(&pool.has_ended, &pool.lock);
        delegated_seconds += task->ended_at - start;
    }
    pthread_mutex_unlock(&pool.lock);
}

/* -- threads ----------------------------------------------------------------------------------- */

/* Wait for the next task, or return NULL when the threads must stop. */
static Task *take_task(void) {
    pthread_mutex_lock(&pool.lock);
    while (!pool.first && pool.count) pthread_cond_wait(&pool.has_work, &pool.lock);
    Task *task = pool.first;
    if (task) {
        unlink_task(task);
        task->state = RUNNING;
    }
    pthread_mutex_unlock(&pool.lock);
    return task;
}

static void end_task(Task *task) {
    pthread_mutex_lock(&pool.lock);
    bool is_awaited = task->is_awaited;
    if (is_awaited) task->ended_at = read_clock();
    task->state = ENDED;
    pool.task_count--;
    pthread_mutex_unlock(&pool.lock);
    if (is_awaited) pthread_cond_broadcast(&pool.has_ended);
}

static void *serve_tasks(void *Py_UNUSED(argument)) {
    void *aes = create_aes();
    for (Task *task; (task = take_task());) {
        WRITE_MODE(task->mode);
        task->run(task, aes);
        end_task(task);
    }
    if (aes) evp.free_context(aes);
    return NULL;
}

/* Start a thread that takes no signal, since those must interrupt a thread that runs Python. */
static bool start_thread(pthread_t *thread, void *(*run)(void *), const char *name) {
    sigset_t all, own;
    sigfillset(&all);
    const int faults[] = {SIGSEGV, SIGBUS, SIGILL, SIGFPE}; /* for faulthandler */
    for (size_t i = 0; i < sizeof faults / sizeof *faults; i++) sigdelset(&all, faults[i]);
    pthread_sigmask(SIG_SETMASK, &all, &own);
    bool has_started = pthread_create(thread, NULL, run, NULL) == 0;
    pthread_sigmask(SIG_SETMASK, &own, NULL);
    if (has_started) pthread_setname_np(*thread, name);
    return has_started;
}

/* Start threads until there are `count`, or the system refuses one. Return how many there are. */
static int join_pool(int count) {
    pthread_mutex_lock(&pool.lock);
    while (pool.count < count &&
           start_thread(&pool.threads[pool.count], serve_tasks, "gradsum-payload"))
        pool.count++;
    count = pool.count;
    pthread_mutex_unlock(&pool.lock);
    pool.users += count > 0;
    return count;
}

/* Undo a `join_pool` that has found threads. The last user stops them. */
static void leave_pool(void) {
    if (--pool.users) return;
    pthread_mutex_lock(&pool.lock);
    int count = pool.count;
    pool.count = 0;
    pthread_mutex_unlock(&pool.lock);
    pthread_cond_broadcast(&pool.has_work);
    while (count--) pthread_join(pool.threads[count], NULL);
}

/* A forked child has none of the threads, one of which may have held the lock. */
static void forget_pool(void) { pool = (Pool)EMPTY_POOL; }

/* -- one kernel call on several threads -------------------------------------------------------- */

/* Do the part `index` of `count`, and return whether that has succeeded. */
typedef bool PartFunction(const void *work, int index, int count);

typedef struct {
    Task task;
    PartFunction *function;
    const void *work;
    int index, count;
    bool has_succeeded;
} Part;

static void run_part(Task *task, void *Py_UNUSED(aes)) {
    Part *part = (Part *)task;
    TO_NEAREST(part->has_succeeded = part->function(part->work, part->index, part->count));
}

/* Return the number of parts for a payload: one for the caller, and one for each idle thread. */
static int count_parts(size_t nbytes) {
    size_t most = Py_MIN(nbytes / PART_BYTES, (size_t)MAX_PARTS);
    if (most < 2) return 1;
    pthread_mutex_lock(&pool.lock);
    int idle = Py_MAX(pool.count - pool.task_count, 0);
    pthread_mutex_unlock(&pool.lock);
    return Py_MIN(1 + idle, (int)most);
}

/* Run all parts of some work, and return whether all have succeeded.
 *
 * The caller takes back the parts that no thread has started, so a task may call this too. */
static bool run_parts(PartFunction *function, const void *work, int count) {
    Part parts[MAX_PARTS];
    for (int i = 0; i < count; i++) {
        parts[i] = (Part){.function = function, .work = work, .index = i, .count = count};
        if (i) submit_task(&parts[i].task, run_part);
    }
    for (int i = 0; i < count; i++)
        if (!i || withdraw_task(&parts[i].task)) run_part(&parts[i].task, NULL);
    bool has_succeeded = true;
    for (int i = 0; i < count; i++) {
        if (i) await_task(&parts[i].task);
        has_succeeded &= parts[i].has_succeeded;
    }
    return has_succeeded;
}

/* Return the first of `total` elements in a part. Parts keep the alignment of the whole. */
static size_t find_part(size_t total, int index, int count) {
    return index == count ? total : total / count / LINE * LINE * index;
}
