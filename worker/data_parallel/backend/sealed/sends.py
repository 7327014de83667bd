"""The sends and receives of a process group, which continue while its script does other things.

CUDA loads a kernel at its first launch. That waits for the GPU's running kernels, and meanwhile
holds up the copies of all other threads. One of the running kernels may be a call of NCCL whose
neighbor waits for a transfer of this rank. So on a machine with several ranks, the other end of a
transfer must not depend on a copy that starts after the call has returned. There, ``isend`` starts
its whole download at once, and a receive accepts its data while another thread uploads it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import cached_property, partial
from typing import Any, Final

import torch
from torch import Tensor

from gradsum.errors import GradsumError, UsageError
from gradsum.worker.compat.dispatch import hidden_from_modes
from gradsum.worker.compat.overrides import SOURCE_RANK, overrides
from gradsum.worker.compat.stack import BLOCKING_SEND, read_variables
from gradsum.worker.data_parallel.backend.call_queue import CallQueue
from gradsum.worker.data_parallel.backend.runtime_errors import raises_runtime_errors
from gradsum.worker.data_parallel.backend.sealed.operations import flatten, write_back
from gradsum.worker.data_parallel.backend.sealed.requests import alias, refuse_arguments
from gradsum.worker.data_parallel.backend.work import NO_TIMEOUT, CarriedWork, TransferWork
from gradsum.worker.exchange.payload import EarlyDownload, QueuedUploads, create_payload
from gradsum.worker.exchange.peers import Peers
from gradsum.worker.exchange.transfers import Terms, Transfer, Transfers
from gradsum.worker.tensors.lanes import TRANSFER_THREAD, UPLOAD_THREAD, lanes_of

_PATIENCE: Final = 0.002  # seconds in which the script may begin to wait, which saves a switch


class _Uploads:
    """Runs the copies of receives to their GPU in order, on a thread that starts with the first.

    Attributes:
        last: The Work of the latest one.
    """

    def __init__(self, peers: Peers) -> None:
        self.last: CarriedWork | None = None
        self._peers = peers
        self._queue: CallQueue | None = None

    @property
    def failure(self) -> BaseException | None:
        """The error of the first copy that has failed."""
        return None if self._queue is None else self._queue.failure

    def submit(self, what: str, upload: Callable[[], None]) -> None:
        """Queue a copy for the call ``what``. All callers hold the lock of the transfers."""
        if self._queue is None:
            self._queue = CallQueue(UPLOAD_THREAD)
        self.last = CarriedWork(f"the copy to the GPU in {what}", [])
        self._queue.submit_call(partial(self._run, upload), self.last)

    def _run(self, upload: Callable[[], None]) -> None:
        try:
            upload()
        except Exception as error:  # the sender has its confirmation, so the job must fail
            self._peers.report(error)
            raise

    def close(self, timeout: float) -> None:
        """End the thread after the queued copies."""
        if self._queue is not None:
            self._queue.close(timeout)


class Sends:
    """Starts transfers, and has a thread that advances them while no other thread waits for one."""

    def __init__(self, peers: Peers, channel: str, terms: Terms) -> None:
        self.transfers = Transfers(peers, channel, terms)
        self.ranks = terms.members
        self.uploads = _Uploads(peers)
        self._peers = peers
        self._waiting: set[object] = set()
        self._has_work = threading.Event()
        self._closed = threading.Event()
        self._thread: threading.Thread | None = None
        self._lock = threading.Lock()

    @hidden_from_modes
    def start(self, name: str, values: Sequence[Any], timeout: float) -> TransferWork:
        """Start a call of a group's method ``send``, ``recv`` or ``recv_anysource``."""
        tensors, *member, tag = values
        rank = self._find_rank(name, member[0]) if member else None
        peer = "any rank" if rank is None else f"rank {rank}"
        what = f"send to {peer}" if name == "send" else f"recv from {peer}"
        self.transfers.check(what)
        if name == "send":
            transfer = self._start_send(alias(tensors[0]), rank, tag)
        else:
            transfer = self._start_receive(alias(tensors[0]), rank, tag, what)
        if not transfer.is_done:
            self._wake_thread()
        return _Work(self, transfer, what, list(tensors), timeout)

    def _may_wait_in_nccl(self, tensor: Tensor) -> bool:
        """Return whether a tensor's GPU may run calls of NCCL that wait for a neighbor."""
        return tensor.is_cuda and tensor.numel() > 0 and self._peers.session.local_size > 1

    def _start_send(self, tensor: Tensor, rank: int | None, tag: int) -> Transfer:
        flat = flatten(tensor)
        is_early = self._may_wait_in_nccl(flat) and not _is_in_blocking_send()
        lanes = lanes_of(flat.device) if is_early else None
        payload = create_payload([flat]) if lanes is None else EarlyDownload(flat, lanes)
        transfer = Transfer(payload, rank, tag)
        self.transfers.start_send(transfer)
        if not self.transfers.is_idle:
            self.transfers.advance()
        return transfer

    def _start_receive(self, tensor: Tensor, rank: int | None, tag: int, what: str) -> Transfer:
        flat = flatten(tensor)
        is_queued = self._may_wait_in_nccl(flat)
        submit = partial(self.uploads.submit, what)
        payload = QueuedUploads(flat, submit) if is_queued else create_payload([flat])
        transfer = Transfer(payload, rank, tag)
        if flat.data_ptr() != tensor.data_ptr():
            write = partial(_write_strided, tensor, flat)
            transfer.finish = partial(submit, write) if is_queued else write
        self.transfers.start_receive(transfer)
        return transfer

    def _find_rank(self, name: str, member: int) -> int:
        if not 0 <= member < len(self.ranks):
            refuse_arguments(name, f"the rank {member} in a group of {len(self.ranks)}")
        if self.ranks[member] == self._peers.rank:
            refuse_arguments(name, "its own rank")
        return self.ranks[member]

    def wait(self, transfers: Sequence[Transfer], what: str, timeout: float) -> None:
        """Advance all transfers on this thread until some are done."""
        key = object()
        self._waiting.add(key)
        try:
            self.transfers.wait(transfers, what, timeout)
        finally:
            self._waiting.discard(key)

    def _wake_thread(self) -> None:
        if self._has_work.is_set():
            return
        self._has_work.set()
        with self._lock, suppress(RuntimeError):  # no thread starts during finalization
            if self._thread is None:
                thread = threading.Thread(target=self._serve, name=TRANSFER_THREAD, daemon=True)
                thread.start()
                self._thread = thread

    def _serve(self) -> None:
        # A waiting thread raises the error of the job or of the channel itself.
        with suppress(GradsumError, SystemExit):
            while self._has_work.wait() and not self._closed.wait(_PATIENCE):
                while not self._should_rest():
                    if not self.transfers.advance_or_pause(self._should_rest):
                        self.transfers.check("")
                # A transfer that starts between these lines sets the event again, or is seen here.
                self._has_work.clear()
                if not self.transfers.is_idle or self._closed.is_set():
                    self._has_work.set()

    def _should_rest(self) -> bool:
        return bool(self._waiting) or self.transfers.is_idle or self._closed.is_set()

    @hidden_from_modes
    def finish_sends(self, timeout: float) -> None:
        """Give the sends for which the script has not waited some seconds to leave."""
        with suppress(GradsumError):
            self.wait(self.transfers.list_sends(), "a send at the end of its group", timeout)

    def close(self, timeout: float) -> None:
        """End the thread. Open transfers then raise."""
        self._closed.set()
        self._has_work.set()
        if self._thread is not None:
            self._thread.join(timeout)
        hint = "wait() for each send and receive before the group or the job ends"
        self.transfers.abandon(UsageError("the process group has been closed", hint=hint))
        self.uploads.close(timeout)


def _is_in_blocking_send() -> bool:
    """Return whether the script waits for this send at once, and so launches nothing meanwhile."""
    return next(read_variables(BLOCKING_SEND), None) is not None


def _write_strided(tensor: Tensor, flat: Tensor) -> None:
    """Write what a receive has got to its tensor, and block until all streams can see it."""
    write = partial(write_back, tensor, flat)
    if (lanes := lanes_of(tensor.device)) is not None:
        lanes.run_upload(write).wait()
        return
    with torch.inference_mode():  # in this mode every tensor can be written
        write()


class _Work(TransferWork):
    """The Work of one send or receive."""

    def __init__(
        self,
        sends: Sends,
        transfer: Transfer,
        what: str,
        tensors: list[Tensor],
        timeout: float,
    ) -> None:
        super().__init__()
        self._sends = sends
        self._transfer = transfer
        self._what = what
        self._tensors = tensors
        self._timeout = timeout

    @cached_property
    def _upload(self) -> CarriedWork | None:
        """Once the transfer is done, an upload that follows its own and those of earlier ones."""
        return self._sends.uploads.last

    def _has_been_written(self) -> bool:
        if not self._transfer.is_done:
            return False
        return self._upload is None or self._upload.is_completed()

    def has_ended(self) -> bool:
        return self._has_been_written() and self._sends.uploads.failure is None

    @raises_runtime_errors
    @hidden_from_modes
    def wait(self, timeout: timedelta = NO_TIMEOUT) -> bool:
        seconds = timeout.total_seconds() if timeout > NO_TIMEOUT else self._timeout
        if not self._transfer.is_done:
            self._sends.wait([self._transfer], self._what, seconds)
        if self._upload is not None:
            self._upload.wait(timedelta(seconds=seconds))
        if (failure := self._sends.uploads.failure) is not None:
            raise failure
        return True

    def is_completed(self) -> bool:
        if self._has_been_written():
            return True
        try:
            self._sends.transfers.check(self._what)
        except GradsumError:
            return True
        return False

    def result(self) -> list[Tensor]:
        return self._tensors

    @overrides(SOURCE_RANK)
    def _find_sender(self) -> int:
        rank = self._transfer.rank
        return -1 if rank is None else self._sends.ranks.index(rank)
