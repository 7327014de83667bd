"""The sends and receives of a process group, which continue while its script does other things."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor

from gradsum.errors import GradsumError, UsageError
from gradsum.worker.compat.dispatch import hidden_from_modes
from gradsum.worker.compat.overrides import SOURCE_RANK, overrides
from gradsum.worker.data_parallel.backend.runtime_errors import raises_runtime_errors
from gradsum.worker.data_parallel.backend.sealed.operations import flatten, write_back
from gradsum.worker.data_parallel.backend.sealed.requests import alias, refuse_arguments
from gradsum.worker.data_parallel.backend.work import NO_TIMEOUT, TransferWork
from gradsum.worker.exchange.payload import create_payload
from gradsum.worker.exchange.peers import Peers
from gradsum.worker.exchange.transfers import Terms, Transfer, Transfers
from gradsum.worker.tensors.lanes import TRANSFER_THREAD, lanes_of

_PATIENCE: Final = 0.002  # seconds in which the script may begin to wait, which saves a switch


class Sends:
    """Starts transfers, and has a thread that advances them while no other thread waits for one."""

    def __init__(self, peers: Peers, channel: str, terms: Terms) -> None:
        self.transfers = Transfers(peers, channel, terms)
        self.ranks = terms.members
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
        tensor = alias(tensors[0])
        flat = flatten(tensor)
        peer = "any rank" if rank is None else f"rank {rank}"
        what = f"send to {peer}" if name == "send" else f"recv from {peer}"
        self.transfers.check(what)
        transfer = Transfer(create_payload([flat]), rank, tag)
        if name == "send":
            self.transfers.start_send(transfer)
            if not self.transfers.is_idle:
                self.transfers.advance()
        else:
            if flat.data_ptr() != tensor.data_ptr():
                transfer.finish = partial(_write_strided, tensor, flat)
            self.transfers.start_receive(transfer)
        if not transfer.is_done:
            self._wake_thread()
        return _Work(self, transfer, what, list(tensors), timeout)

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

    def has_ended(self) -> bool:
        return self._transfer.is_done

    @raises_runtime_errors
    @hidden_from_modes
    def wait(self, timeout: timedelta = NO_TIMEOUT) -> bool:
        if not self._transfer.is_done:
            seconds = timeout.total_seconds() if timeout > NO_TIMEOUT else self._timeout
            self._sends.wait([self._transfer], self._what, seconds)
        return True

    def is_completed(self) -> bool:
        if self._transfer.is_done:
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
