"""Keeps DataLoader processes alive when all processes of a machine receive SIGTERM.

torch lets such a process die, and then raises in the training loop, which still needs batches to
drain. So the signal is blocked from the fork on, and only the parent's ends the process. A
``worker_init_fn`` would leave a gap, and loaders restart exactly when other nodes are preempted.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import inspect
import multiprocessing
import os
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator
from multiprocessing import resource_tracker
from typing import Any, Final

from gradsum.worker.compat.stack import calling_module

_TERM: Final = [signal.SIGTERM]


class _Shield:
    """The handlers for ``os.register_at_fork``."""

    def __init__(self) -> None:
        self._forking: set[int] = set()  # threads that are starting a loader's process
        self._is_loader = False

    def block(self) -> None:
        caller = calling_module((__name__, "multiprocessing"))
        if caller.startswith(("torch.utils.data.", "torchdata.")):
            if signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, _TERM):
                self._forking.add(threading.get_ident())

    def resume_parent(self) -> None:
        if threading.get_ident() in self._forking:
            self._forking.remove(threading.get_ident())
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _TERM)

    def resume_child(self) -> None:
        was_loader, self._is_loader = self._is_loader, threading.get_ident() in self._forking
        self._forking.clear()
        if was_loader:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _TERM)
        elif self._is_loader:
            threading.Thread(target=_obey_parent, name="gradsum-loader", daemon=True).start()
            _unblock_in_subprocesses()


def _obey_parent() -> None:
    while signal.sigwaitinfo(_TERM).si_pid != os.getppid():
        pass
    os._exit(0)  # as torch's handler does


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


@functools.cache
def shield_loaders() -> None:
    """Make the loader processes that are forked from now on obey only their parent's SIGTERM."""
    if hasattr(signal, "sigwaitinfo"):
        shield = _Shield()
        os.register_at_fork(
            before=shield.block,
            after_in_parent=shield.resume_parent,
            after_in_child=shield.resume_child,
        )


@functools.cache
def _share_exit_flag() -> Any:
    """Return a shared flag that is set just before multiprocessing terminates its children."""
    flag = multiprocessing.RawValue("b", 0)
    atexit.register(setattr, flag, "value", 1)
    return flag


def _await_parent(flag: Any, init: Callable[[int], object] | None, worker: int) -> None:
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0) if flag.value else None)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _TERM)
    if init is not None:
        init(worker)


@contextlib.contextmanager
def shield_spawned(loader: Any) -> Iterator[None]:
    """Make the processes that ``loader`` starts without a fork ignore SIGTERM until this one exits.

    They are spawned even if the start method is ``forkserver``, which is the default. That server
    would die with the signal. It cannot be shielded, because the script's other processes would
    inherit its blocked signal.
    """
    if not getattr(loader, "num_workers", 0):
        yield
        return
    context = loader.multiprocessing_context
    if (context or multiprocessing).get_start_method() == "fork":
        yield
        return
    init = loader.worker_init_fn
    loader.multiprocessing_context = "spawn"
    loader.worker_init_fn = functools.partial(_await_parent, _share_exit_flag(), init)
    resource_tracker.ensure_running()  # which unblocks the signal
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, _TERM)
    try:
        yield
    finally:
        loader.multiprocessing_context = context
        loader.worker_init_fn = init
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
