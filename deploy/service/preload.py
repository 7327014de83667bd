"""The worker's side of ``--preload``: imports modules, and forks before the script starts.

This runs in ``sitecustomize``. The fork, a *preloaded process*, waits there until its launcher
restarts the worker, forks the next one, and returns. So Python itself runs the script and exits, as
in any other process.

A preloaded process is a child of the launcher, which adopts it, and shares one socket with it. The
launcher receives its PID, and later sends the restart's variables with three file descriptors:
stdout, stderr and the socket for the next one. It exits when the launcher closes the socket.
"""

from __future__ import annotations

import fcntl
import json
import os
import random
import signal
import socket
import stat
import sys
import traceback
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from importlib import import_module
from pathlib import Path
from typing import Final

from gradsum.settings import exit_record
from gradsum.settings.exit_record import ExitRecord, Reason, RecordWriter
from gradsum.system.parent_death import end_with_parent

VARIABLE: Final = "_GRADSUM_PRELOAD"
"""JSON: the launcher's PID, the socket's file descriptor, and the names of the modules."""

PROCESS_NAME: Final = "gradsum-spare"  # as ps shows it; scripts may match it, so it must not change
MAX_MESSAGE: Final = 1 << 16

_NAME: Final = Path("/proc/self/comm")
_NVML_CHECK: Final = "PYTORCH_NVML_BASED_CUDA_CHECK"  # keeps is_available() from starting CUDA
_USER_SIGNALS: Final = (signal.SIGUSR1, signal.SIGUSR2)
_FORK_SAFE_THREADS: Final = frozenset({"jemalloc_bg_thd"})


def start() -> None:
    """Import the modules that the launcher has named. Returns once in every start of the worker."""
    launcher, descriptor, modules = json.loads(os.environ.pop(VARIABLE))
    channel = socket.socket(fileno=descriptor)
    channel.set_inheritable(False)
    inherited = _list_open_files()
    try:
        with _use_script_path(), _postpone_cuda():
            reset_generators = _import_modules(modules)
    except (Exception, SystemExit) as error:
        # Python would report an error of sitecustomize in one line, and still run the script.
        text = f"ConfigError: --preload failed: {error!r}; check its modules"
        if exit_record.VARIABLE in os.environ:
            RecordWriter(os.environ).write(ExitRecord((Reason.PRELOAD,), "ConfigError", text))
        traceback.print_exc()
        print(text, file=sys.stderr)
        sys.stderr.flush()
        os._exit(2)
    if obstacles := _list_obstacles(inherited):
        _warn(
            f"cannot shorten restarts, because its imports have left {', '.join(obstacles)}; "
            "name only libraries, and none that computes or uses a device when it is imported"
        )
    else:
        while _fork_preloaded(channel):
            try:
                channel = _wait_for_restart(channel)
                end_with_parent(launcher)
                reset_generators()
            except BaseException:  # otherwise Python would run the script in this process
                traceback.print_exc()
                os._exit(1)
    channel.close()


def _warn(text: str) -> None:
    print(f"gradsum: --preload {text}", file=sys.stderr)


@contextmanager
def _use_script_path() -> Iterator[None]:
    """Put first on ``sys.path`` what Python will put there, so that the same files are imported."""
    if sys.flags.safe_path:
        yield
        return
    if sys.argv[0] in ("", "-", "-c", "-m"):
        first = os.getcwd()
    else:
        script = os.path.realpath(sys.argv[0])
        first = script if os.path.isdir(script) else os.path.dirname(script)
    sys.path.insert(0, first)
    yield
    if sys.path[0] != first:
        _warn(
            f"has put {sys.path[0]} first on sys.path, but Python will put {first} before it; "
            "import the module that does this in the script instead"
        )
    with suppress(ValueError):
        sys.path.remove(first)


@contextmanager
def _postpone_cuda() -> Iterator[None]:
    """Let imports ask whether CUDA is available without initializing it, which no fork survives."""
    was_set = _NVML_CHECK in os.environ
    os.environ.setdefault(_NVML_CHECK, "1")
    yield
    if not was_set:
        os.environ.pop(_NVML_CHECK, None)


def _import_modules(names: Sequence[str]) -> Callable[[], None]:
    """Import torch and ``names``. Returns a function that resets the random number generators.

    It gives a fork the generators of a new process: with new seeds, except for those that the
    modules have used, and so may have seeded.
    """
    torch_rng, numpy_rng = import_module("torch").default_generator, import_module("numpy.random")

    def read_states() -> tuple[object, object, tuple[object, ...]]:
        _, key, *position = numpy_rng.get_state()
        return torch_rng.get_state().tolist(), (key.tolist(), position), random.getstate()

    before = read_states()
    for name in names:
        import_module(name)
    after = read_states()

    def reset_generators() -> None:
        if after[0] == before[0]:
            torch_rng.seed()
        if after[1] == before[1]:
            numpy_rng.seed()
        if after[2] != before[2]:
            random.setstate(after[2])  # every fork gives it a new seed

    return reset_generators


def _fork() -> int:
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # about threads
        return os.fork()


def _list_open_files() -> set[str]:
    """Return the open files, pipes and sockets whose position or data a fork would share."""
    names = set()
    for link in Path("/proc/self/fd").iterdir():
        with suppress(OSError):  # the descriptor of this listing
            is_log = fcntl.fcntl(int(link.name), fcntl.F_GETFL) & os.O_APPEND
            if not is_log and not stat.S_ISCHR(link.stat().st_mode):
                names.add(os.readlink(link))
    return names


def _list_obstacles(inherited: set[str]) -> list[str]:
    """Describe what a fork would lack or share, other than the ``inherited`` open files."""
    if not (child := _fork()):  # some libraries, such as OpenBLAS, stop their threads for a fork
        os._exit(0)
    os.waitpid(child, 0)
    threads = set()
    for task in Path("/proc/self/task").iterdir():
        with suppress(OSError):  # it has just ended
            if int(task.name) != os.getpid():
                threads.add((task / "comm").read_text(errors="replace").strip())
    obstacles = [f"a thread {name!r}" for name in sorted(threads - _FORK_SAFE_THREADS)]
    with suppress(ChildProcessError):
        if os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
            obstacles.append("a child process")
    return obstacles + [f"an open file {name!r}" for name in sorted(_list_open_files() - inherited)]


def _fork_preloaded(channel: socket.socket) -> bool:
    """Fork a process that the launcher adopts, and report its PID. Returns True in that process."""
    sys.stdout.flush()
    sys.stderr.flush()
    if child := _fork():
        os.waitpid(child, 0)
        return False
    pid = -1
    try:
        if pid := _fork():
            channel.send(str(pid).encode())
    finally:
        if pid:
            os._exit(0)
    return True


def _wait_for_restart(channel: socket.socket) -> socket.socket:
    """Wait as a preloaded process, and then take over the worker's output and variables.

    Returns the socket for the next one. There is no deadline: the wait ends with the launcher.
    """
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, _USER_SIGNALS)
    name = _NAME.read_bytes().removesuffix(b"\n")
    _NAME.write_text(PROCESS_NAME)
    os.setsid()
    with open(os.devnull, "wb") as null:  # the worker's pipes must close when it exits
        os.dup2(null.fileno(), 1)
        os.dup2(null.fileno(), 2)
    with channel:
        message, descriptors, _, _ = socket.recv_fds(channel, MAX_MESSAGE, 3)
    if not message:
        os._exit(0)
    for number in 1, 2:
        os.dup2(descriptors[number - 1], number)
        os.close(descriptors[number - 1])
    os.environ.update(json.loads(message))
    _NAME.write_bytes(name)
    while signal.sigtimedwait(_USER_SIGNALS, 0):  # they were meant for the previous worker
        pass
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    channel = socket.socket(fileno=descriptors[2])
    channel.setblocking(True)  # a preloaded module may have set a default timeout
    return channel
