"""Imports sets of modules, and forks for each request. Arguments: FOLDER SET..."""

import atexit
import fcntl
import gc
import marshal
import os
import select
import signal
import socket
import sys
import warnings
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec
from itertools import chain
from pathlib import Path

from tests.support.forks import child, preloads, refusals
from tests.support.forks.quick_exit import FULL_EXIT, shorten_exit

AT_IMPORT = {
    "OMP_NUM_THREADS": "1",
    "OPENBLAS_NUM_THREADS": "1",
    "PYTORCH_NVML_BASED_CUDA_CHECK": "1",  # no fork survives CUDA's initialization
    "TORCH_DEVICE_BACKEND_AUTOLOAD": "0",  # each fork runs the entry points with its own variables
}
MAX_REQUEST = 1 << 18
STOP_POLL = 0.05  # seconds until a fork is stopped after its stand-in


class ForkServer:
    def __init__(self, folder, own_env, read_variables):
        self._own_env = own_env
        self._read_variables = read_variables
        self._log = Path(folder, "log")
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._listener.bind(f"{folder}/socket")
        self._listener.listen(256)
        self._wakeup, self._waker = socket.socketpair()
        self._waker.setblocking(False)
        self._asking = []
        self._stand_ins = {}  # the connection and the PID of each, by the PID of its fork
        self._stopped = set()

    def serve(self):
        """Serve until the input is closed. Returns in each fork, with its request."""
        signal.set_wakeup_fd(self._waker.fileno())
        signal.signal(signal.SIGCHLD, lambda *_: None)
        print("ready", flush=True)
        while True:
            files = [sys.stdin, self._listener, self._wakeup, *self._asking]
            ready, _, _ = select.select(files, [], [], STOP_POLL if self._stand_ins else None)
            if sys.stdin in ready:
                os._exit(0)
            if self._wakeup in ready:
                self._wakeup.recv(4096)
                self._report_exits()
            if self._listener in ready:
                self._asking.append(self._listener.accept()[0])
            self._mirror_stops()
            for connection in set(ready).intersection(self._asking):
                self._asking.remove(connection)
                if request := self._answer(connection):
                    self._close()
                    return request

    def _answer(self, connection):
        """Fork for a connection's request, or refuse it. Return the request in the fork."""
        message, files, _, _ = socket.recv_fds(connection, MAX_REQUEST, 3)
        if not message:  # the client was killed
            connection.close()
            return None
        peer = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED)
        request = marshal.loads(message) | {"files": files, "pid": peer, "server": os.getpid()}
        try:
            obstacle = refusals.find_obstacle(request, self._own_env, self._read_variables)
        except OSError as error:  # the client was killed, or its folder was removed
            obstacle = error.strerror
        if not (obstacle and request["is_adopted"]):  # otherwise the new process asks again
            with self._log.open("a") as log:
                print(obstacle or "forked", file=log)
        pid = 0
        if not obstacle:
            pid = _fork_orphan() if request["is_adopted"] else _fork()
            if not pid:
                connection.close()
                return request
        for file in files:
            os.close(file)
        if pid and not request["is_adopted"]:
            self._stand_ins[pid] = connection, peer
            _kill_on_close(connection, pid)
        if not _send(connection, pid) and pid:
            os.kill(pid, signal.SIGKILL)
        if pid not in self._stand_ins:
            connection.close()
        return None

    def _report_exits(self):
        for pid in list(self._stand_ins):
            has_exited, status = os.waitpid(pid, os.WNOHANG)
            if has_exited:
                connection, _ = self._stand_ins.pop(pid)
                self._stopped.discard(pid)
                _send(connection, status)
                connection.close()

    def _mirror_stops(self):
        """Stop each fork while its stand-in is stopped, which cannot pass SIGSTOP on."""
        for pid, (_, stand_in) in self._stand_ins.items():
            with suppress(OSError):  # the stand-in was killed
                is_stopped = child.read_stat(stand_in)[3] == b"T"
                if is_stopped != (pid in self._stopped):
                    os.kill(pid, signal.SIGSTOP if is_stopped else signal.SIGCONT)
                    self._stopped ^= {pid}

    def _close(self):
        signal.set_wakeup_fd(-1)
        connections = [connection for connection, _ in self._stand_ins.values()]
        for each in (self._listener, self._wakeup, self._waker, *self._asking, *connections):
            each.close()


def _send(connection, number):
    """Send a number, and return whether the client is still there."""
    try:
        connection.send(str(number).encode())
    except OSError:
        return False
    return True


def _kill_on_close(connection, pid):
    """Have the kernel kill a fork as soon as its stand-in dies, before a parent can notice that."""
    fcntl.fcntl(connection, fcntl.F_SETOWN, pid)
    fcntl.fcntl(connection, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(connection, fcntl.F_SETFL, os.O_ASYNC)


def _fork():
    """Fork a process in which signals stay pending until it has its own handlers."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    with warnings.catch_warnings(action="ignore"):  # about the idle thread of pyarrow's allocator
        pid = os.fork()
    if pid:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    else:
        os.setsid()
    return pid


def _fork_orphan():
    """Fork a process whose parent exits at once, so that the client adopts it."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        if parent := _fork():
            theirs.close()
            os.waitpid(parent, 0)
            return int(ours.recv(32))
        if _fork():
            os._exit(0)
        ours.close()
        theirs.send(str(os.getpid()).encode())
        theirs.recv(1)  # the server closes its end once the parent has exited
    return 0


def import_sets(names):
    """Import and return the modules of these sets."""
    modules = []
    for name in chain(*map(preloads.SETS.get, names), preloads.ALWAYS):
        try:
            is_installed = find_spec(name) is not None
        except ModuleNotFoundError:  # libraries are optional, and old releases lack some modules
            is_installed = False
        if is_installed:
            modules.append(import_module(name))
    return modules


def main(folder, *names):
    own_env = dict(os.environ)
    os.environ.update(AT_IMPORT)
    for name in [name for name in sys.modules if name.partition(".")[0] == "tests"]:
        del sys.modules[name]  # a script must find them on its own path
    if not os.path.exists("/dev/nvidiactl"):
        sys.modules["triton"] = None  # it needs a GPU, and reports its frozen objects as leaks
    gc.disable()  # collections would take a quarter of the time of the imports
    with refusals.record_read_variables() as read_variables:
        modules = import_sets(names)
    hooks = [module.after_fork for module in modules if hasattr(module, "after_fork")]
    hooks += child.load_torch_entry_points()
    gc.freeze()  # or the collector of each fork would copy the whole heap
    gc.enable()
    request = ForkServer(folder, own_env, read_variables).serve()
    if FULL_EXIT in request["env"]:
        atexit.register(gc.unfreeze)
    else:
        shorten_exit()
    child.become_process(request)
    for hook in hooks:
        hook()
    child.run_command(request)


if __name__ == "__main__":
    main(*sys.argv[1:])
