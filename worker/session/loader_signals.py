"""Keeps DataLoader processes alive when all processes of a machine receive SIGTERM.

torch lets such a process die, and then raises in the training loop, which still needs batches to
drain. So the signal is blocked from the start on, and only the parent's ends the process. A
``worker_init_fn`` would leave a gap, and loaders restart exactly when other nodes are preempted.

A fork server must survive too, or its processes count as dead. Loaders get one of their own, since
the script's other processes would inherit the blocked signal from a shared one.
"""

from __future__ import annotations

import functools
import inspect
import multiprocessing
import os
import signal
import subprocess
import threading
from collections.abc import Callable
from multiprocessing import forkserver, resource_tracker
from multiprocessing.connection import Connection
from typing import Any, Final

from gradsum.worker.compat import patches
from gradsum.worker.compat.fork_server import list_preloaded_modules
from gradsum.worker.compat.stack import calling_module

_TERM: Final = [signal.SIGTERM]


class _Shield:
    """The handlers for ``os.register_at_fork``."""

    def __init__(self) -> None:
        self._forking: set[int] = set()  # threads that are starting a loader's process
        self._is_loader = False

    def block(self) -> None:
        if _is_called_by_loader():
            if signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, _TERM):
                self._forking.add(threading.get_ident())

    def resume_parent(self) -> None:
        if threading.get_ident() in self._forking:
            self._forking.remove(threading.get_ident())
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _TERM)

    def resume_child(self) -> None:
        if self._is_loader:
            self._is_loader = False
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _TERM)
        elif threading.get_ident() in self._forking:
            self.become_loader(os.getppid())
        self._forking.clear()

    def become_loader(self, parent: int) -> None:
        self._is_loader = True
        _start_thread(_obey_signal, parent)
        _unblock_in_subprocesses()


_shield: Final = _Shield()
_server: Final = forkserver.ForkServer()  # it starts with the first loader that uses it


def _is_called_by_loader() -> bool:
    caller = calling_module((__name__, "gradsum.worker.compat.", "multiprocessing"))
    return caller.startswith(("torch.utils.data.", "torchdata."))


def _start_thread(target: Callable[..., None], *args: object) -> None:
    threading.Thread(target=target, args=args, name="gradsum-loader", daemon=True).start()


def _obey_signal(parent: int) -> None:
    while signal.sigwaitinfo(_TERM).si_pid != parent:
        pass
    os._exit(0)  # as torch's handler does


def _obey_pipe(reader: Connection) -> None:
    reader.poll(None)
    os._exit(0)


def _unblock_in_subprocesses() -> None:
    """Keep ``terminate()`` working for a dataset's programs, which would inherit the mask.

    Only the child may unblock the signal, or it could end the loader while a program starts.
    """
    popen: Any = subprocess.Popen
    start = popen.__init__

    @functools.wraps(start)
    def start_unblocked(*args: Any, **kwargs: Any) -> None:
        given = inspect.signature(start).bind(*args, **kwargs)
        if given.arguments.get("preexec_fn") is None:  # with one, ``resume_child`` unblocks it
            given.arguments["preexec_fn"] = functools.partial(
                signal.pthread_sigmask, signal.SIG_UNBLOCK, _TERM
            )
        start(*given.args, **given.kwargs)

    popen.__init__ = start_unblocked


class _Lifeline:
    """Ends a process that is not a fork of this one, on request or when this one dies.

    It takes effect when that process unpickles it. A signal would not do: while the process imports
    the script, the parent's SIGTERM merges with a pending one from elsewhere.
    """

    def __init__(self) -> None:
        self._reader, self._writer = multiprocessing.Pipe(duplex=False)

    def __reduce__(self) -> Any:
        return _follow_parent, (os.getpid(), self._reader)

    def terminate(self) -> None:
        if not self._reader.poll():
            self._writer.send_bytes(b"")  # closing is not enough, since forks have copies


def _follow_parent(parent: int, reader: Connection) -> None:
    shield_loaders()
    _shield.become_loader(parent)
    _start_thread(_obey_pipe, reader)


def _start_shielded(start: Callable[[Any, Any], None], popen: Any, process: Any) -> None:
    if not _is_called_by_loader():
        start(popen, process)
        return
    process._gradsum_lifeline = lifeline = _Lifeline()
    resource_tracker.ensure_running()  # which may unblock the signal
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, _TERM)
    try:
        start(popen, process)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    popen.terminate = lifeline.terminate


def _connect_to_server(connect: Callable[[list[int]], Any], descriptors: list[int]) -> Any:
    if not _is_called_by_loader():
        return connect(descriptors)
    _server.set_forkserver_preload(list_preloaded_modules())
    return _server.connect_to_new_process(descriptors)


@functools.cache
def shield_loaders() -> None:
    """Make the loader processes that start from now on obey only their parent's SIGTERM."""
    if not hasattr(signal, "sigwaitinfo"):
        return
    os.register_at_fork(
        before=_shield.block,
        after_in_parent=_shield.resume_parent,
        after_in_child=_shield.resume_child,
    )
    patches.START_PROCESS.install(_start_shielded)
    patches.CONNECT_TO_FORK_SERVER.install(_connect_to_server)
