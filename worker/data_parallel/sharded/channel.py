"""The messages of one sequence of calls, between a rank, its counterparts and its neighbors.

Counterparts are the ranks at the same position on the other machines, and neighbors those on the
same machine. Every message describes its call, so ranks whose calls differ fail before they use it.

A rank sends only a few pieces beyond those that it has received. Since its counterparts do the
same, that bounds all queues without acknowledgments.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

import torch

from gradsum.errors import MismatchError, PeerLost, ProtocolError
from gradsum.ranges import format_ranges
from gradsum.worker.data_parallel.hierarchical.ranks import MachineRanks
from gradsum.worker.data_parallel.sharded import pieces
from gradsum.worker.data_parallel.sharded.cache import Bytes, Kind
from gradsum.worker.data_parallel.sharded.job import ShardedJob
from gradsum.worker.data_parallel.sharded.sums import add_pieces
from gradsum.worker.exchange.mailbox import BACKGROUND, FOREGROUND
from gradsum.worker.exchange.peers import SAME_GROUP_CALLS
from gradsum.worker.exchange.pieces import Format, condense_piece, count_sent, open_piece
from gradsum.worker.tensors.wire_bytes import dtype_name

PIECE_BYTES: Final = 1 << 20
BATCH_PIECES: Final = 6  # of one message, which the payload threads process at once
AHEAD_BYTES: Final = 16 << 20  # sent to all counterparts beyond what they have answered


class Channel:
    """Exchanges the host memory of one call at a time.

    Args:
        give_way: Makes it a channel of the background, and is called before it sends a batch.

    Attributes:
        column: This rank and its counterparts, in the order of their machines.
        index: The position of this rank in ``column``.
        what: The name of the running call in errors.
        timeout: The seconds for which that call waits for a message.
    """

    def __init__(
        self,
        job: ShardedJob,
        machines: MachineRanks,
        name: str,
        give_way: Callable[[], None] | None = None,
    ) -> None:
        self._give_way = give_way
        self._lane = FOREGROUND if give_way is None else BACKGROUND
        self.name, self.what, self.timeout = name, "", 0.0
        self._job, self._peers, self._here = job, job.peers, machines.here
        position = self._here.index(machines.rank)
        self.column = column = tuple(row[position] for row in machines.rows)
        self.index = column.index(machines.rank)
        # In turn, so that they do not all send to one machine first.
        self._others = [(self.index + step) % len(column) for step in range(1, len(column))]
        self.counterparts = tuple(column[index] for index in self._others)
        self._overfull = dict.fromkeys(self.counterparts, False)
        self._size = len(column) * len(self._here)
        self._members = format_ranges(rank for row in machines.rows for rank in row)
        room, piece_bytes = job.staging_bytes // 8, PIECE_BYTES * len(self._others)
        self._batch = max(min(room // (2 * piece_bytes), BATCH_PIECES), 1)  # pieces
        self._ahead = min(AHEAD_BYTES, room) // piece_bytes  # pieces, but at least two batches
        self._calls = 0
        self._announced: deque[tuple[str, str]] = deque()
        self.description = ""

    def begin_call(self, description: str, timeout: float, what: str = "") -> None:
        """Start a call, which all ranks must describe alike. Raise if the job has failed."""
        self._calls += 1
        self.description, self.timeout = description, timeout
        place = f"call {self._calls} of the group of ranks {self._members}"
        self.what = what or f"{description} ({place})"
        self.check()

    def check(self) -> None:
        """Raise if the job has failed, or the channel's group has been aborted."""
        self._peers.check(self.what, (), self.name)

    def announce_call(self) -> None:
        """Describe a call whose pieces take another channel, to counterparts that may differ."""
        for rank in self.counterparts:
            self._peers.send(rank, self.name, (self.description, None))
        self._announced.append((self.description, self.what))

    def compare_announcements(self, newest: int = 0) -> None:
        """Wait until the counterparts have announced the same calls, except for the ``newest``."""
        running = self.description, self.what
        while len(self._announced) > newest:
            self.description, self.what = self._announced.popleft()
            for rank in self.counterparts:
                self._receive(rank)
        self.description, self.what = running

    def meet_neighbors(self, value: Any = None) -> Any:
        """Wait until this machine's ranks have reached this point. Return the first one's value."""
        neighbors = [rank for rank in self._here if rank != self._peers.rank]
        for rank in neighbors:
            self._peers.send(rank, self.name, (self.description, value))
        values = {rank: self._receive(rank)[0] for rank in neighbors}
        return values.get(self._here[0], value)

    def gather(
        self,
        rows: Sequence[Bytes],
        dtype: torch.dtype,
        shard_bytes: int,
        offset: int,
        source: Bytes | None = None,
    ) -> None:
        """Send ``rows[index]``, which lies at ``offset`` in a shard, and receive the other rows.

        ``source`` overlaps no row, and is copied to ``rows[index]`` in the same pass.
        """
        job, form, own = self._job, self._find_format(dtype), rows[self.index]

        def send(spans: list[slice]) -> int:
            job.priority.reserve_link()
            batch, may_grow = [], not any(self._overfull.values())
            for span in spans:
                data, out = (own[span], None) if source is None else (source[span], own[span])
                start = offset + span.start
                kind = Kind(self.name, self.counterparts, form.width, shard_bytes, start, data.size)
                batch.append((data, job.choose_entry(kind, data, may_grow=may_grow), out))
            are_differences, bodies = zip(*pieces.encode_pieces(batch, form), strict=True)
            versions = [(0, 0) if entry is None else entry[:2] for _, entry, _ in batch]
            value = versions, are_differences, job.is_overfull
            return sum(self._send(rank, value, bodies) for rank in self.counterparts)

        def receive(spans: list[slice]) -> None:
            for index in reversed(self._others):
                rank, outs = self.column[index], [rows[index][span] for span in spans]
                (versions, are_differences, self._overfull[rank]), bodies = self._receive(rank)
                with self._blame(rank):
                    entries = [
                        job.advance_mirror(rank, number, version, out.size, self.name)
                        if number
                        else None
                        for (number, version), out in zip(versions, outs, strict=True)
                    ]
                    batch = zip(outs, entries, are_differences, bodies, strict=True)
                    pieces.decode_pieces(list(batch), form)

        self._stream(own.size, send, receive)

    def reduce(
        self, rows: Sequence[Bytes], out: Bytes, dtype: torch.dtype, factor: float, divisor: float
    ) -> None:
        """Send each counterpart its row, and write the sum of the rows for this rank to ``out``.

        Receivers multiply this rank's rows by ``factor``, which would fill their low bits here.
        """
        form = self._find_format(dtype)
        condense = partial(condense_piece, form=form, divisor=self._size, is_shared=False)

        def send(spans: list[slice]) -> int:
            sent = 0
            for index in self._others:
                bodies = [condense(rows[index][span]) for span in spans]
                sent += self._send(self.column[index], factor, bodies)
            return sent

        def receive(spans: list[slice]) -> None:
            own = [rows[self.index][span] for span in spans]
            parts, factors = [own] * len(rows), [factor] * len(rows)
            for index in reversed(self._others):
                factors[index], bodies = self._receive(self.column[index])
                with self._blame(self.column[index]):
                    parts[index] = list(map(open_piece, bodies, map(len, own), strict=True))
            batch = [(out[span], tuple(each)) for span, *each in zip(spans, *parts, strict=True)]
            add_pieces(batch, dtype, factors, divisor)

        self._stream(out.size, send, receive)

    def _find_format(self, dtype: torch.dtype) -> Format:
        return Format(dtype_name(dtype), dtype.itemsize, self._job.level)

    def _stream(
        self,
        nbytes: int,
        send: Callable[[list[slice]], int],
        receive: Callable[[list[slice]], None],
    ) -> None:
        """Send and receive the pieces of rows of ``nbytes``. ``send`` returns the bytes it sent."""
        spans = [slice(start, start + PIECE_BYTES) for start in range(0, nbytes, PIECE_BYTES)]
        size = self._batch
        batches = [spans[start : start + size] for start in range(0, len(spans), size)]
        ahead = max(self._ahead // size, 2)
        with self._job.meter.measure("exchange"):
            sent = sum(map(send, batches[:ahead]))
            for following, batch in enumerate(batches, ahead):
                receive(batch)
                if following < len(batches):
                    sent += send(batches[following])
        self._job.count_bytes(nbytes * len(self._others), sent)

    def _send(self, rank: int, value: Any, bodies: Sequence[Any]) -> int:
        if self._give_way is not None:
            self._give_way()
        self._peers.send(rank, self.name, (self.description, value), bodies, self._lane)
        return count_sent(bodies)

    def _receive(self, rank: int) -> tuple[Any, list[Any]]:
        peers = self._peers
        with self._job.meter.measure("receive"):
            message = peers.receive(rank, self.name, self.what, self.timeout, is_concurrent=True)
        description, value = message.value
        if description != self.description:
            text = f"rank {peers.rank} calls {self.what}, but rank {rank} calls {description}"
            peers.fail(MismatchError(text, peer=f"rank {rank}", hint=SAME_GROUP_CALLS))
        return value, message.frames

    @contextmanager
    def _blame(self, rank: int) -> Iterator[None]:
        """Fail the job if a piece from ``rank`` is invalid."""
        try:
            yield
        except ProtocolError as error:
            text = f"rank {rank} sent an invalid piece in {self.what}: {error.message}"
            hint = "restart the job from its last checkpoint; keys detect a corrupting network"
            self._peers.fail(PeerLost(text, peer=f"rank {rank}", hint=hint))
