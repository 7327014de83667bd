"""Runs a rank's sums in one hop, on a thread that owns their state.

A sum has the handle of a sum on the servers, and the job tracks it like one. So timeouts, stall
reports, flight records and the end of the job treat both alike.

Announcements and small sums keep their order on the foreground lane. Large pieces, and all but the
shortest from a device, take turns on lanes of their own, so a small sum never queues behind them.
"""

from __future__ import annotations

import itertools
import logging
import os
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Any, Final, NamedTuple

import numpy as np

from gradsum.errors import GradsumError, PeerLost, ProtocolError, StallTimeout
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.system.payload_threads import count_payload_threads
from gradsum.worker.data_parallel.one_hop.addition import add_in_order
from gradsum.worker.data_parallel.one_hop.limits import find_byte_limit
from gradsum.worker.data_parallel.one_hop.matching import ABSENT, Announcement, Matching, Progress
from gradsum.worker.data_parallel.one_hop.usage import Usage
from gradsum.worker.data_parallel.sharded.cache import Bytes
from gradsum.worker.data_parallel.sharded.job import ShardedJob
from gradsum.worker.exchange.mailbox import FOREGROUND, SUM_LANES
from gradsum.worker.exchange.peers import CHECK_INTERVAL
from gradsum.worker.exchange.pieces import Format, condense_piece, count_sent, open_piece
from gradsum.worker.exchange.transfers import MAX_WINDOW, MIN_CONDENSED, PIECE_BYTES
from gradsum.worker.features.components import Resource
from gradsum.worker.features.conflicts import ALL_REDUCES
from gradsum.worker.network.flows import choose_connections, count_nccl_sockets
from gradsum.worker.network.timeline import make_handle
from gradsum.worker.protocol.handle import Handle
from gradsum.worker.protocol.operations import gone_error
from gradsum.worker.protocol.transfers import NO_KEY, Op, Ready, Sink
from gradsum.worker.session.session import Session
from gradsum.worker.tensors.lanes import SUM_THREAD
from gradsum.worker.tensors.staging_ring import SegmentPool
from gradsum.worker.tensors.wire_bytes import WIRE

log = logging.getLogger("gradsum.worker")

SMALL_BYTES: Final = 256 << 10
"""Up to this size, a sum of host memory travels with its announcement."""

SMALL_DEVICE_BYTES: Final = 64 << 10
"""The same for a sum from a device. A longer one is usually a shard of a bucket, which would delay
the sums for which the backward pass waits, such as those of SyncBatchNorm."""

_CHANNEL: Final = "sums"
_ANNOUNCEMENT: Final = -1  # in place of a message's first piece
_LEAST_BATCH: Final = 4  # pieces, over which the cost of a message in Python is spread
_SHORT_PAUSE: Final = 0.00005  # seconds between looks at a device that has a new small sum
_SHORT_WAIT: Final = 0.005  # seconds for which a sum is new
_DEVICE_PAUSE: Final = 0.001


class _Sum(NamedTuple):
    """What the thread needs of a sum. ``ranks`` includes this one, and ``data`` may be empty."""

    op: Op
    handle: Handle
    progress: Progress
    ranks: tuple[int, ...]
    data: Bytes
    form: Format
    divisor: int


class OneHopSums(Resource):
    """The sums in one hop of all process groups. See worker/calls/one_hop.py for its interface."""

    def __init__(self, job: ShardedJob, session: Session) -> None:
        settings = session.settings
        self.chunk_bytes = SegmentPool(job.staging_bytes).segment_bytes
        self._job = job
        self._session = session
        self._peers = job.peers
        self._limits: dict[tuple[int, ...], float] = {}
        self._numbers = itertools.count(ABSENT + 1)
        self._inbox: SimpleQueue[_Sum | None] = SimpleQueue()
        self._is_reading = False
        self._is_closed = False
        self._touching = threading.RLock()  # held while the thread reads or writes a tensor

        # The thread owns the rest.
        batch = max(2 * count_payload_threads(settings, is_worker=True), _LEAST_BATCH)
        window = min(job.staging_bytes // 8, MAX_WINDOW) // PIECE_BYTES
        batch = max(min(batch, window // 2), 1)
        self._matching = Matching(max(window, 2), batch)
        self._sums: dict[Progress, _Sum] = {}
        self._partners: set[int] = set()
        flows = settings.connections or choose_connections(1, count_nccl_sockets(os.environ))
        self._lanes = SUM_LANES[:flows]
        self._next_lanes = itertools.cycle(self._lanes)
        self._usage = Usage(session.notes, job.remote_addresses)
        self._device_pause = 0.0  # seconds until a device must be asked again, or 0
        self._inspected = time.monotonic()
        self._has_moved = False  # since then
        self._is_stalled = False
        self._thread = threading.Thread(target=self._serve, name=SUM_THREAD, daemon=True)
        self._thread.start()

    # -- for the program's threads ------------------------------------------------------------

    def accepts(self, ranks: tuple[int, ...], nbytes: int) -> bool:
        if ranks not in self._limits:
            self._limits[ranks] = self._find_limit(ranks or self._session.ranks)
        # After join(), the servers' path raises the error that explains it.
        return nbytes <= self._limits[ranks] and not self._session.joined

    def _find_limit(self, ranks: tuple[int, ...]) -> float:
        if self._peers.reachability.find_separated_pair(ranks):
            return 0
        return find_byte_limit([self._job.places[rank] for rank in ranks])

    def start_sum(
        self,
        name: str,
        spec: TensorSpec,
        source: memoryview | None,
        *,
        average: bool,
        sink: Sink | None = None,
        ready: Ready | None = None,
    ) -> Handle:
        session, client = self._session, self._job.client
        session.check()
        client.features.enabled.add(ALL_REDUCES)
        if not spec.policy.ranks:
            client.one_hop_count += 1
        ranks = spec.policy.ranks or tuple(self._job.places)
        op = Op(NO_KEY, name, next(self._numbers), source, sink, 0, None, ready)
        op.present = True
        op.members = len(ranks)
        op.missing = tuple(rank for rank in ranks if rank != self._peers.rank)
        timeout = session.settings.stall_timeout
        handle = op.handle = make_handle(op, timeout, session.timeline, session.job.waited)
        count = -(-op.nbytes // PIECE_BYTES)
        progress = Progress(op.version, name, op.missing, count, is_small=op.nbytes <= SMALL_BYTES)
        data = np.frombuffer(source or b"", np.uint8)
        form = Format(spec.wire, WIRE[spec.wire].itemsize, self._job.level)
        session.job.track_one_hop(op)
        self._post(_Sum(op, handle, progress, ranks, data, form, len(ranks) if average else 1))
        return handle

    def _post(self, started: _Sum | None) -> None:
        # The thread sets the flag before it looks at the inbox, so one of the two sees the other.
        self._inbox.put(started)
        if self._is_reading:
            self._peers.mailbox.wake_reader()

    def abandon(self, prefixes: tuple[str, ...], error: GradsumError) -> None:
        with self._touching:
            handles = [it for it in self._list_handles() if it.name.startswith(prefixes)]
            for handle in handles:
                self._session.job.finish(handle, error)

    def _list_handles(self) -> list[Handle]:
        return [handle for op in list(self._session.job.one_hop) if (handle := op.handle)]

    def settle(self) -> None:
        for handle in self._list_handles():
            with suppress(PeerLost):  # the script gets it from the handle
                handle.wait()

    def prepare_to_leave(self, timeout: float) -> None:
        """Let the open sums end, since the other ranks need this rank's pieces for them.

        Pieces that do not travel with their announcement wait for a late rank, as with Gloo.
        """
        soon = time.monotonic() + timeout
        for op in list(self._session.job.one_hop):
            if (handle := op.handle) is None:
                continue
            is_sent_at_once = op.nbytes <= SMALL_BYTES and op.ready is None
            deadline = soon if is_sent_at_once else max(soon, handle.deadline)
            with suppress(StallTimeout, PeerLost):
                handle.wait(max(deadline - time.monotonic(), 0.0))
        self.close()

    def close(self) -> None:
        self._is_closed = True
        self._post(None)
        if self._thread is not threading.current_thread():
            self._thread.join(self._session.settings.shutdown_timeout)

    def abort(self) -> None:
        self.close()

    # -- the thread ---------------------------------------------------------------------------

    def _serve(self) -> None:
        try:
            while not self._is_closed:
                self._take_turn()
        except GradsumError as error:
            self._session.fail(error)
        except BaseException as error:  # other threads wait for this one, so they must be told
            log.exception("the thread of the sums in one hop has failed")
            self._session.fail(ProtocolError(f"gradsum's thread for sums has failed: {error!r}"))
        self._sums.clear()

    def _take_turn(self) -> None:
        while not self._inbox.empty():
            self._open(self._inbox.get())
        self._file_messages()
        has_sent = self._send_pieces()
        has_added = self._add_pieces()
        if time.monotonic() > self._inspected + CHECK_INTERVAL:
            self._inspect_sums()  # which may bring work for the next turn
        elif not self._sums and not self._session.joined:
            with suppress(Empty):
                self._open(self._inbox.get(timeout=CHECK_INTERVAL))
        elif has_sent or has_added:
            self._has_moved = True
            self._peers.read(bool, 0.0)
        else:
            self._wait_for_news()

    def _wait_for_news(self) -> None:
        timeout = self._device_pause or CHECK_INTERVAL
        if timeout < _DEVICE_PAUSE:  # sockets count in milliseconds
            time.sleep(timeout)
        self._is_reading = True
        self._peers.read(self._has_news, timeout)
        self._is_reading = False

    def _has_news(self) -> bool:
        if not self._inbox.empty():
            return True
        return any(self._peers.has_arrived(rank, _CHANNEL) for rank in self._partners)

    def _open(self, started: _Sum | None) -> None:
        """Announce a sum, with its data if that is small and ready."""
        if started is None:
            return
        progress = started.progress
        self._sums[progress] = started
        self._partners.update(progress.others)
        is_foreground = _takes_foreground(started.op)
        if not is_foreground:
            for rank in progress.others:
                self._peers.open_lanes(rank, self._lanes)
        is_sent = is_foreground and progress.count > 0 and self._is_ready(progress)
        number = progress.number if progress.count else ABSENT
        numbers = dict.fromkeys(progress.others, number)
        self._send(started, numbers, _ANNOUNCEMENT, range(1 if is_sent else 0), FOREGROUND)
        self._matching.open_sum(progress, is_sent=is_sent)

    def _file_messages(self) -> None:
        peers, matching = self._peers, self._matching
        is_joined = self._session.joined
        if is_joined:
            self._partners.update(peers.others)
        for rank in self._partners:
            for (name, number, first), bodies in peers.take_arrived(rank, _CHANNEL):
                if first == _ANNOUNCEMENT:
                    matching.receive_announcement(Announcement(rank, name, number, bodies))
                else:
                    matching.receive_pieces(rank, number, first, bodies)
        if is_joined:  # its own sums have ended before, so it will start none of these (E7)
            for rank, name, _, _ in matching.take_unanswered():
                peers.send(rank, _CHANNEL, (name, ABSENT, _ANNOUNCEMENT))

    def _is_ready(self, progress: Progress) -> bool:
        """Return whether a sum's data has reached the host. If not, choose when to ask again."""
        op = self._sums[progress].op
        if op.ready is None or op.ready.done():
            return True
        is_awaited = progress.is_small and time.monotonic() < op.since + _SHORT_WAIT
        self._device_pause = _SHORT_PAUSE if is_awaited else self._device_pause or _DEVICE_PAUSE
        return False

    def _send_pieces(self) -> bool:
        """Send one batch, and return whether there was any."""
        self._device_pause = 0.0
        chosen = self._matching.choose_pieces(self._is_ready, is_stalled=self._is_stalled)
        if chosen is None:
            self._is_stalled = self._is_stalled and self._device_pause > 0
            return False
        progress, indices = chosen
        numbers = {rank: progress.numbers[rank] for rank in progress.list_present()}
        started = self._sums[progress]
        lane = FOREGROUND if _takes_foreground(started.op) else next(self._next_lanes)
        self._send(started, numbers, indices.start, indices, lane)
        return True

    def _send(
        self, started: _Sum, numbers: dict[int, int], first: int, indices: range, lane: int
    ) -> None:
        """Send pieces to each rank of ``numbers``, unless the sum has failed."""
        pieces = bodies = _cut_pieces(started.data, indices)
        if started.data.size >= MIN_CONDENSED:
            size, is_shared = self._session.size, len(numbers) > 1
            bodies = [condense_piece(it, started.form, size, is_shared=is_shared) for it in pieces]
        places = self._job.places
        with self._touching:
            if started.handle.done():
                return
            for rank, number in numbers.items():
                self._peers.send(rank, _CHANNEL, (started.op.name, number, first), bodies, lane)
                if pieces and places[rank] != places[self._peers.rank]:
                    self._usage.count_bytes(count_sent(pieces), count_sent(bodies))

    def _add_pieces(self) -> bool:
        """Add all pieces that have arrived, and return whether there were any."""
        has_added = False
        for progress in self._matching.take_changed():
            started = self._sums[progress]
            if arrived := self._matching.take_pieces(progress):
                self._add_batch(started, arrived)
                has_added = True
            if progress.is_complete:
                self._close_sum(progress)
                self._complete(started)
        return has_added

    def _add_batch(self, started: _Sum, arrived: dict[int, dict[int, Any]]) -> None:
        batch = []
        for own, bodies in zip(_cut_pieces(started.data, arrived), arrived.values(), strict=True):
            parts = tuple(self._open_part(started, rank, own, bodies) for rank in started.ranks)
            batch.append((own, parts))
        with self._touching:
            if not started.handle.done():  # otherwise the tensor may be in use again
                add_in_order(batch, started.form.dtype, started.divisor)

    def _open_part(self, started: _Sum, rank: int, own: Bytes, bodies: dict[int, Any]) -> Any:
        """Return what a rank contributes to the piece ``own``, which is zeros if it is absent."""
        if rank == self._peers.rank:
            return own
        if rank not in bodies:
            return np.zeros_like(own)
        try:
            return open_piece(bodies[rank], own.size)
        except ProtocolError as error:
            name = started.op.name
            text = f"rank {rank} sent an invalid piece of tensor {name!r}: {error.message}"
            self._peers.fail(PeerLost(text, peer=f"rank {rank}", tensor=name, hint=error.hint))

    def _close_sum(self, progress: Progress) -> None:
        self._matching.close_sum(progress)
        self._session.job.one_hop.pop(self._sums.pop(progress).op, None)

    def _complete(self, started: _Sum) -> None:
        if started.handle.done():
            started.op.release_references()
            return
        if self._session.timeline is not None:
            self._session.timeline.record_hop(started.op)
        self._session.io_thread.completions.complete(started.op)

    def _inspect_sums(self) -> None:
        """Note for whom each sum waits, and end those that cannot complete."""
        peers = self._peers
        self._is_stalled = not self._has_moved
        self._has_moved = False
        self._inspected = time.monotonic()
        if not self._sums:
            return
        self._usage.read_times()
        awaited = {rank for progress in self._sums for rank in progress.list_missing()}
        exited = set(filter(peers.has_exited, awaited))
        self._file_messages()  # all those of the exited ranks have been read by now
        for progress, started in list(self._sums.items()):
            op = started.op
            op.missing = progress.list_missing() or (peers.rank,)
            if peers.failure is not None:
                self._session.job.finish(started.handle, peers.failure)
            elif gone := exited.intersection(op.missing):
                self._session.job.finish(started.handle, gone_error(op, gone))
            if started.handle.done():
                self._close_sum(progress)
                op.release_references()


def _takes_foreground(op: Op) -> bool:
    return op.nbytes <= (SMALL_BYTES if op.ready is None else SMALL_DEVICE_BYTES)


def _cut_pieces(data: Bytes, indices: Iterable[int]) -> list[Any]:
    return [data[index * PIECE_BYTES : (index + 1) * PIECE_BYTES] for index in indices]
