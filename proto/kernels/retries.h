/* Send retries: makes TCP send again what this host's own full send queue has refused.
 *
 * Linux keeps such a packet as unsent, and tries again at the connection's next acknowledgment. If
 * nothing is in flight none comes, and the connection rests for 200 ms or more. That is common when
 * many connections send a slice each, and one resting connection stops the sums of all ranks.
 *
 * Setting TCP_NODELAY, which libzmq has set already, makes Linux try at once, within the limits of
 * congestion control. One thread of a process does so. It sleeps while nothing is sent, and never
 * takes the GIL. An event loop could not do it: the exchange has none while its caller computes.
 */
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdatomic.h>
#include <sys/ioctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <unistd.h>

#define UNSENT_BYTES_IOCTL 0x894B /* SIOCOUTQNSD, whose header is not always installed */
#define RETRY_BYTES 1024          /* smaller messages, such as pings, do not wake the thread */
#define RETRY_SHORTEST_US 8000    /* the pause after a retry has helped: less than a queue holds */
#define RETRY_LONGEST_US 32000    /* to which it grows otherwise */
#define RETRY_GROWTH 16           /* by one part in this many */
#define RETRY_CONNECTION_US 20    /* added for each connection, which bounds the thread's load */
#define RETRY_CLEANUP_TURNS 64    /* between two searches for closed connections */
#define RETRY_IDLE_US 100000      /* without traffic, after which the thread sleeps */

typedef struct {
    int fd;
    ino_t inode; /* libzmq closes a descriptor without notice, and its number is used again */
} Watched;

typedef enum { NOTHING_UNSENT, HAS_UNSENT, WAS_RESTING } RetryResult;

static struct {
    pthread_mutex_t lock; /* of the list */
    Watched *list;
    size_t count;
    bool has_thread;
    sem_t wake;
    atomic_bool has_sent, is_asleep;
} retries = {.lock = PTHREAD_MUTEX_INITIALIZER};

/* Return the inode of a socket, or 0 if the descriptor is none. */
static ino_t read_socket_inode(int fd) {
    struct stat status;
    return fstat(fd, &status) == 0 && S_ISSOCK(status.st_mode) ? status.st_ino : 0;
}

static int read_queue_bytes(int fd, int request) {
    int nbytes = 0;
    return ioctl(fd, request, &nbytes) == 0 ? nbytes : 0;
}

static bool is_still_open(Watched watched) {
    return read_socket_inode(watched.fd) == watched.inode;
}

static RetryResult retry_connection(Watched watched) {
    int fd = watched.fd, unsent = read_queue_bytes(fd, UNSENT_BYTES_IOCTL), on = 1;
    if (!unsent || !is_still_open(watched)) return NOTHING_UNSENT;
    bool is_in_flight = read_queue_bytes(fd, TIOCOUTQ) > unsent;
    setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
    if (is_in_flight) return HAS_UNSENT;
    return read_queue_bytes(fd, UNSENT_BYTES_IOCTL) < unsent ? WAS_RESTING : HAS_UNSENT;
}

static void forget_closed_connections(void) {
    size_t open = 0;
    for (size_t i = 0; i < retries.count; i++)
        if (is_still_open(retries.list[i])) retries.list[open++] = retries.list[i];
    retries.count = open;
}

/* Retry all connections. Each in turn is the first to get the queue's free room. */
static RetryResult retry_connections(size_t turn) {
    if (turn % RETRY_CLEANUP_TURNS == 0) forget_closed_connections();
    RetryResult worst = NOTHING_UNSENT;
    for (size_t i = 0; i < retries.count; i++) {
        RetryResult result = retry_connection(retries.list[(turn + i) % retries.count]);
        if (result > worst) worst = result;
    }
    return worst;
}

static void wake_retries(void) {
    if (atomic_exchange(&retries.is_asleep, false)) sem_post(&retries.wake);
}

static void *run_retries(void *Py_UNUSED(argument)) {
    size_t pause = RETRY_SHORTEST_US, idle = 0;
    for (size_t turn = 0;; turn++) {
        pthread_mutex_lock(&retries.lock);
        RetryResult result = retry_connections(turn);
        size_t count = retries.count;
        pthread_mutex_unlock(&retries.lock);
        bool is_sending = atomic_exchange(&retries.has_sent, false) || result != NOTHING_UNSENT;
        idle = is_sending ? 0 : idle + pause;
        if (result == WAS_RESTING) pause = RETRY_SHORTEST_US;
        else if (is_sending && pause < RETRY_LONGEST_US) pause += pause / RETRY_GROWTH;
        if (idle >= RETRY_IDLE_US) {
            atomic_store(&retries.is_asleep, true);
            if (atomic_load(&retries.has_sent)) wake_retries();
            while (sem_wait(&retries.wake) != 0) continue;
        }
        usleep(pause + count * RETRY_CONNECTION_US);
    }
    return NULL;
}

/* Note that a message has been given to libzmq. Any thread may call this. */
static void expect_retries(size_t nbytes) {
    if (nbytes < RETRY_BYTES) return;
    atomic_store(&retries.has_sent, true);
    wake_retries();
}

/* A forked child has no thread, and the list may have been in use. */
static void reset_retries(void) {
    pthread_mutex_init(&retries.lock, NULL);
    retries.list = NULL, retries.count = 0, retries.has_thread = false;
    atomic_store(&retries.is_asleep, false);
}

static bool start_retries(void) {
    sem_init(&retries.wake, 0, 0);
    pthread_t thread;
    if (!start_thread(&thread, run_retries, "gradsum-retries")) return false;
    pthread_detach(thread);
    return true;
}

static PyObject *retry_sends(PyObject *Py_UNUSED(module), PyObject *args) {
    Watched watched;
    if (!PyArg_ParseTuple(args, "i:retry_sends", &watched.fd)) return NULL;
    watched.inode = read_socket_inode(watched.fd);
    if (!watched.inode) return Py_NewRef(Py_False);
    if (!retries.has_thread) retries.has_thread = start_retries();
    if (!retries.has_thread) return Py_NewRef(Py_False);
    pthread_mutex_lock(&retries.lock);
    Watched *list = realloc(retries.list, (retries.count + 1) * sizeof(Watched));
    if (list) {
        retries.list = list;
        list[retries.count++] = watched;
    }
    pthread_mutex_unlock(&retries.lock);
    expect_retries(RETRY_BYTES); /* so that closed connections do not pile up */
    return PyBool_FromLong(list != NULL);
}

static PyObject *note_send(PyObject *Py_UNUSED(module), PyObject *Py_UNUSED(args)) {
    expect_retries(RETRY_BYTES);
    return Py_NewRef(Py_None);
}
