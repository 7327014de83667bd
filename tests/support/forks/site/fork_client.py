"""Asks a server for a fork, and stands in for it.

Thousands of processes import this, so it uses only modules that are built into the interpreter.
"""

import _signal as signal
import _socket as socket
import marshal
import os
import sys

SWITCH = "TEST_FORKS"
SERVERS = "TEST_FORK_SERVERS"
LIMIT = 120.0  # seconds for a server's answer
CATCHABLE = signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}
KEEPER = "gradsum.deploy.run.keeper"  # it would report its stand-in as a leftover process


def split_path(env):
    """Return the entries of PYTHONPATH."""
    return [path for path in env.get("PYTHONPATH", "").split(os.pathsep) if path]


def describe_process(words, folder, env):
    """Return the request for a Python command that inherits this thread's signal state."""
    start = 1
    while start < len(words) and words[start] in ("-u", "-P"):
        start += 1
    return {
        "words": words,
        "options": words[1:start],
        "command": words[start:],
        "folder": folder,
        "env": env,
        "prefix": sys.prefix,
        "ignored": {number for number in CATCHABLE if signal.getsignal(number) == signal.SIG_IGN},
        "blocked": signal.pthread_sigmask(signal.SIG_BLOCK, []),
        "has_other_files": False,
        "is_adopted": False,
    }


def choose_server(command, env):
    """Return the socket of the server for a command, or None if it is not to be forked."""
    if SERVERS not in env or env.get(SWITCH) == "0" or not command or command[:2] == ["-m", KEEPER]:
        return None
    plain, launchers, *scripts = env[SERVERS].split(os.pathsep)
    if os.path.basename(command[0]) == "gradsum":
        command = ["-m", "gradsum", *command[1:]]
    if command[:3] == ["-m", "gradsum", "run"]:
        return launchers
    if command[:2] == ["-m", "gradsum"]:
        return plain
    # A fork has the hash seed and the addresses of its server. With the parity of a rank's bits,
    # ranks of both servers meet within a machine and between machines.
    rank = env.get("RANK") or env.get("GRADSUM_RANK", "")
    if rank.isdecimal():
        return scripts[int(rank).bit_count() % 2]
    return scripts[os.getpid().bit_count() % 2]  # a process that joins a job has no rank yet


def request_fork(request, files):
    """Return the connection to the server, and the fork's PID, or None if there is no fork."""
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    path = choose_server(request["command"], request["env"])
    if path is None:
        return connection, None
    connection.settimeout(LIMIT)
    numbers = b"".join(file.to_bytes(4, sys.byteorder) for file in files)
    rights = socket.SOL_SOCKET, socket.SCM_RIGHTS, numbers
    try:
        connection.connect(path)
        connection.sendmsg([marshal.dumps(request)], [rights])
    except OSError:  # a mount hides the socket, or the command is too long for a message
        return connection, None
    return connection, int(connection.recv(32)) or None


def stand_in():
    """Have a fork run this process's command, and exit as it does. Return if there is no fork."""
    if os.environ.get(SWITCH) == "direct":
        return
    request = describe_process(sys.orig_argv, os.getcwd(), dict(os.environ))
    files = [name for name in os.listdir("/proc/self/fd") if _is_open(int(name))]
    request["has_other_files"] = sorted(files) != ["0", "1", "2"]
    signal.pthread_sigmask(signal.SIG_BLOCK, CATCHABLE)
    try:
        connection, pid = request_fork(request, [0, 1, 2])
        if pid is not None:
            os.closerange(0, 3)
            _forward_signals(pid, request["blocked"])
            connection.settimeout(None)  # the wait ends with the fork or with its server
            _exit_with(int(connection.recv(32) or signal.SIGKILL))
    except BaseException:  # Python would go on, and run the command for a second time
        sys.excepthook(*sys.exc_info())
        os._exit(1)
    connection.close()
    signal.pthread_sigmask(signal.SIG_SETMASK, request["blocked"])


def _is_open(descriptor):
    try:
        os.fstat(descriptor)
    except OSError:  # it was that of the listing
        return False
    return True


def _forward_signals(pid, blocked):
    """Pass all signals on to the fork.

    A launcher starts its daemons with SIGTERM blocked, and looks whether it is pending in them. So
    a blocked signal is also left pending here, until another signal tells the daemon to unblock it.
    """
    blocked = set(blocked)

    def forward(number, frame):
        try:
            os.kill(pid, number)
        except ProcessLookupError:  # its exit status follows
            return
        if number in blocked:
            signal.pthread_sigmask(signal.SIG_BLOCK, [number])
            os.kill(os.getpid(), number)
        elif number == signal.SIGRTMAX:  # see gradsum.system.held_signal
            while signal.sigtimedwait(blocked, 0):
                pass
            blocked.clear()
            signal.pthread_sigmask(signal.SIG_SETMASK, [])

    for number in CATCHABLE:
        signal.signal(number, forward)
    signal.pthread_sigmask(signal.SIG_SETMASK, [])


def _exit_with(status):
    code = os.waitstatus_to_exitcode(status)
    if code < 0:
        if -code in CATCHABLE:
            signal.signal(-code, signal.SIG_DFL)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [-code])
        os.kill(os.getpid(), -code)
    os._exit(code)
