"""Keeps DataLoader processes alive when all processes of a machine receive SIGTERM.

torch lets such a process die, and then raises in the training loop, which still needs batches to
drain. So the signal is blocked from the start on, and only the parent's ends the process. A
``worker_init_fn`` would leave a gap, and loaders restart exactly when other nodes are preempted.

With the start method ``forkserver``, the server must survive too. Its children inherit its blocked
signal, so loaders get a server of their own, and the script's other processes are not affected.
"""

from __future__ import annotations

import contextlib
import functools
import multiprocessing
import os
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator
from multiprocessing.process import BaseProcess
from typing import Any, Final

from gradsum.worker.compat import patches
from gradsum.worker.compat.fork_server import get_own_fork_server
from gradsum.worker.compat.stack import calling_module

_TERM: Final = [signal.SIGTERM]
_PARENT_CHECK_INTERVAL: Final = 1.0  # seconds


def shield_loaders() -> None:
    """Make the loader processes that start from now on obey only their parent's SIGTERM."""
    patches.PROCESS_START.install(_start_process)
    patches.FORK_SERVER_CONNECT.install(_connect_to_fork_server)


def _is_called_by_loader() -> bool:
    caller = calling_module(("gradsum.", "multiprocessing"))
    return caller.startswith(("torch.utils.data.", "torchdata."))


@contextlib.contextmanager
def _change_mask(how: int) -> Iterator[None]:
    """Block or unblock SIGTERM for this thread, and so for the processes that it starts."""
    mask = signal.pthread_sigmask(how, _TERM)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _start_process(start: Callable[[BaseProcess], None], process: Any) -> None:
    if not _is_called_by_loader():
        start(process)
        return
    process.run = _run_loader
    # Starting the resource tracker would unblock the signal, but the loader's queues have done so.
    with _change_mask(signal.SIG_BLOCK):
        start(process)


def _connect_to_fork_server(connect: Callable[[Any], Any], descriptors: Any) -> Any:
    if _is_called_by_loader():
        return get_own_fork_server(os.getpid()).connect_to_new_process(descriptors)
    return connect(descriptors)


def _run_loader() -> None:
    """Run a loader's process, in which SIGTERM is blocked."""
    parent = multiprocessing.parent_process()
    threading.Thread(target=_obey, args=(parent,), name="gradsum-loader", daemon=True).start()
    _unblock_in_children()
    process = multiprocessing.current_process()
    type(process).run(process)


def _obey(parent: BaseProcess) -> None:
    """Exit on the parent's SIGTERM, or at its death, which torch misses behind a fork server."""
    while parent.is_alive():
        received = signal.sigtimedwait(_TERM, _PARENT_CHECK_INTERVAL)
        if received is not None and received.si_pid == parent.pid:
            break
    os._exit(0)  # as torch's handler does


def _unblock_in_children() -> None:
    """Keep ``terminate()`` working for a dataset's processes, which would inherit the mask."""
    os.register_at_fork(after_in_child=lambda: signal.pthread_sigmask(signal.SIG_UNBLOCK, _TERM))
    popen: Any = subprocess.Popen
    start = popen.__init__

    @functools.wraps(start)
    def start_unblocked(*args: Any, **kwargs: Any) -> None:
        with _change_mask(signal.SIG_UNBLOCK):
            start(*args, **kwargs)

    popen.__init__ = start_unblocked
