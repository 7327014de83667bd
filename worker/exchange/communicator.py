"""A private Gloo or NCCL communicator, from its connection to its end."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any, Final

import torch

from gradsum.errors import GradsumError, PeerLost
from gradsum.worker.compat.c10d import Store, create_gloo_options
from gradsum.worker.exchange import gloo, nccl
from gradsum.worker.exchange.peers import CHECK_INTERVAL
from gradsum.worker.exchange.sole_use import make_way

_WATCHDOG_MARGIN: Final = 60.0
"""NCCL's timeout is twice gradsum's, plus these seconds.

Its watchdog terminates the process, so gradsum's error and abort must come first. And it counts
from the launch of a kernel, which precedes gradsum's wait by up to a backward pass.
"""


class Communicator:
    """Connects some ranks through a backend that the script does not see.

    Each has one user, since ranks may interleave the calls of two users differently. If NCCL lacks
    memory, it fails the job and raises PeerLost. Other errors of the backend are passed on.

    Args:
        ranks: The ranks of the job that take part.
        rank: This process's rank in the job.
        gpu: This rank's device for NCCL, or None for Gloo.
        fail_job: Reports an error to the other ranks, which would otherwise wait for this one.

    Attributes:
        backend: torch's backend, after ``connect``.
        is_aborted: Whether it has been told to abort.
    """

    def __init__(
        self,
        ranks: tuple[int, ...],
        rank: int,
        gpu: torch.device | None,
        fail_job: Callable[[GradsumError], None],
    ) -> None:
        self.backend: Any = None
        self.is_aborted = False
        self._ranks = ranks
        self._rank = rank
        self._gpu = gpu
        self._fail_job = fail_job
        self._last_work: Any = None  # of NCCL, if nothing else makes it forget its calls
        self._abort_lock = threading.Lock()
        self._aborting: threading.Thread | None = None

    def connect(
        self,
        store: Store,
        timeout: float,
        check_job: Callable[[], None],
        *,
        host: str | None = None,
        connect_timeout: float | None = None,
    ) -> None:
        """Block until all ranks have connected, or ``check_job`` raises.

        Args:
            timeout: The seconds for which gradsum waits for a collective.
            host: The address on which Gloo listens. By default torch chooses it.
            connect_timeout: Seconds until this raises TimeoutError. Defaults to NCCL's timeout.
        """
        if self._gpu is not None:
            make_way(self)
        watchdog = 2 * timeout + _WATCHDOG_MARGIN
        deadline = time.monotonic() + (connect_timeout or watchdog)
        index = self._ranks.index(self._rank)
        size = len(self._ranks)
        stream = None
        if self._gpu is not None and torch.cuda.is_initialized():
            stream = torch.cuda.current_stream(self._gpu)

        def create() -> Any:
            if stream is not None:  # the default stream may wait for a rank that connects first
                torch.cuda.set_device(stream.device)
                torch.cuda.set_stream(stream)
            if self._gpu is not None:
                return nccl.connect(store, index, size, self._gpu, timedelta(seconds=watchdog))
            limit = timedelta(seconds=timeout)
            if host is None:
                return gloo.connect(store, index, size, limit)
            return gloo.connect(store, index, size, create_gloo_options(host, limit))

        def check() -> None:
            check_job()
            if time.monotonic() > deadline:
                raise TimeoutError("timed out while connecting")

        try:
            self.backend = gloo.connect_in_background(create, check)
        except RuntimeError as error:
            check_job()  # another rank's failure is the cause, however full this GPU is
            self._fail_if_full(error, is_connecting=True)
            raise

    def launch(self, start: Callable[[Any], Any]) -> Any:
        """Call ``start(backend)``, and return its Work."""
        if self._gpu is not None:
            make_way(self)
        try:
            work = start(self.backend)
        except RuntimeError as error:  # NCCL allocates an algorithm's buffers at its first use
            self._fail_if_full(error, is_connecting=False)
            raise
        if self._gpu is not None and nccl.has_blocking_wait():
            self._last_work = work
        return work

    def _fail_if_full(self, error: RuntimeError, *, is_connecting: bool) -> None:
        if self._gpu is None:
            return
        shortage = nccl.describe_shortage(self._gpu, error, is_connecting=is_connecting)
        if shortage:
            peer = f"rank {self._rank}"
            text = f"{peer} cannot connect NCCL among ranks {list(self._ranks)}: {shortage}"
            failure = PeerLost(f"{text}. {error}", peer=peer, hint=nccl.MEMORY_REMEDY)
            self._fail_job(failure.renew())
            raise failure from error

    def wait(self, work: Any, check_job: Callable[[], None]) -> None:
        """Make the current stream wait for NCCL, or block for Gloo unless ``check_job`` raises."""
        if self._gpu is not None:
            nccl.wait_on_stream(work)
            return
        while not work.is_completed():
            try:
                work.wait(timedelta(seconds=CHECK_INTERVAL))
            except RuntimeError:
                check_job()
        work.wait()

    def start_abort(self) -> None:
        """Abort the running calls on a new thread, since that is too slow for the I/O thread."""
        if self._gpu is None:
            end = partial(gloo.disconnect, self.backend)
        else:
            end = partial(nccl.abort, self.backend, self._gpu)
        with self._abort_lock:
            if self.is_aborted:
                return
            self.is_aborted = True
            thread = threading.Thread(target=end, name="gradsum-abort", daemon=True)
            try:
                thread.start()
                self._aborting = thread
            except RuntimeError:  # no thread starts during finalization
                end()

    def abort(self) -> None:
        """Abort the running calls, and wait for the abort to finish."""
        self.start_abort()
        if self._aborting is not None:
            self._aborting.join(nccl.END_TIMEOUT)

    def close(self, *, may_be_sending: bool = False) -> None:
        """End NCCL's backend. That of Gloo ends when it is freed.

        Args:
            may_be_sending: Whether calls may be running, or their data on its way to other
                machines. They are finished first. Otherwise this waits for no other rank.
        """
        last = self._last_work
        self._last_work = None
        if last is not None and not self.is_aborted:
            nccl.retire_calls(last)
        if self.is_aborted:
            self.abort()
        elif self._gpu is not None and may_be_sending:
            nccl.shut_down(self.backend, self._gpu)
        elif self._gpu is not None:
            nccl.release(self.backend, self._gpu)
