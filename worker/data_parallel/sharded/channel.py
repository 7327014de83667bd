"""The messages of one sequence of calls, between a rank, its counterparts and its neighbors.

Counterparts are the ranks at the same position on the other machines, and neighbors those on the
same machine. Every message describes its call, so ranks whose calls differ fail before they use it.

A rank sends only a few pieces beyond those that it has received. Since its counterparts do the
same, that bounds all queues without acknowledgments.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

import torch

from gradsum.errors import MismatchError, PeerLost, ProtocolError
from gradsum.ranges import format_ranges
from gradsum.worker.data_parallel.hierarchical.ranks import MachineRanks
from gradsum.worker.data_parallel.sharded import pieces
from gradsum.worker.data_parallel.sharded.cache import Bytes, Kind
from gradsum.worker.data_parallel.sharded.job import ShardedJob
from gradsum.worker.data_parallel.sharded.sums import add_parts
from gradsum.worker.exchange.mailbox import BACKGROUND, FOREGROUND
from gradsum.worker.exchange.peers import SAME_GROUP_CALLS
from gradsum.worker.tensors.wire_bytes import dtype_name

PIECE_BYTES: Final = 1 << 20
AHEAD_BYTES: Final = 16 << 20  # sent to all counterparts beyond what they have answered


class Channel:
    """Exchanges the host memory of one call at a time.

    Args:
        give_way: Makes it a channel of the background, and is called before it sends a piece.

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
        ahead = min(AHEAD_BYTES, job.staging_bytes // 8)
        self._ahead = max(ahead // (PIECE_BYTES * len(self._others)), 2)  # pieces
        self._calls = 0
        self._description = ""

    def begin_call(self, description: str, timeout: float) -> None:
        """Start a call, which all ranks must describe alike. Raise if the job has failed."""
        self._calls += 1
        self._description, self.timeout = description, timeout
        self.what = f"{description} (call {self._calls} of the group of ranks {self._members})"
        self._peers.check(self.what, ())

    def meet_neighbors(self, value: Any = None) -> Any:
        """Wait until this machine's ranks have reached this point. Return the first one's value."""
        neighbors = [rank for rank in self._here if rank != self._peers.rank]
        for rank in neighbors:
            self._peers.send(rank, self.name, (self._description, value))
        values = {rank: self._receive(rank)[0] for rank in neighbors}
        return values.get(self._here[0], value)

    def gather(
        self, rows: Sequence[Bytes], dtype: torch.dtype, shard_bytes: int, offset: int
    ) -> None:
        """Send ``rows[index]``, which lies at ``offset`` in a shard, and receive the other rows."""
        job, form = self._job, self._find_format(dtype)

        def send(piece: slice) -> int:
            data, start = rows[self.index][piece], offset + piece.start
            kind = Kind(self.name, self.counterparts, form.width, shard_bytes, start, data.size)
            entry = job.choose_entry(kind, data, may_grow=not any(self._overfull.values()))
            is_difference, body = pieces.encode_piece(data, entry, form)
            number, version = (0, 0) if entry is None else entry[:2]
            header = self._description, (number, version, is_difference, job.is_overfull)
            for rank in self.counterparts:
                self._peers.send(rank, self.name, header, [body], self._lane)
            return len(body) * len(self.counterparts)

        def receive(piece: slice) -> None:
            for index in reversed(self._others):
                rank, out = self.column[index], rows[index][piece]
                header, (body,) = self._receive(rank)
                number, version, is_difference, self._overfull[rank] = header
                with self._blame(rank):
                    entry = job.advance_mirror(rank, number, version, out.size) if number else None
                    pieces.decode_piece(out, entry, form, is_difference, body)

        self._stream(rows[0].size, send, receive)

    def reduce(
        self, rows: Sequence[Bytes], out: Bytes, dtype: torch.dtype, factor: float, divisor: float
    ) -> None:
        """Send each counterpart its row, and write the sum of the rows for this rank to ``out``.

        Receivers multiply this rank's rows by ``factor``, which would fill their low bits here.
        """
        form = self._find_format(dtype)

        def send(piece: slice) -> int:
            if self._give_way is not None:
                self._give_way()
            sent = 0
            for index in self._others:
                body = pieces.condense_piece(rows[index][piece], form, self._size)
                header = self._description, factor
                self._peers.send(self.column[index], self.name, header, [body], self._lane)
                sent += len(body)
            return sent

        def receive(piece: slice) -> None:
            own = rows[self.index][piece]
            parts, factors = [own] * len(rows), [factor] * len(rows)
            for index in reversed(self._others):
                factors[index], (body,) = self._receive(self.column[index])
                with self._blame(self.column[index]):
                    parts[index] = pieces.open_piece(body, own.size)
            out[piece] = add_parts(parts, dtype, factors, divisor)

        self._stream(out.size, send, receive)

    def _find_format(self, dtype: torch.dtype) -> pieces.Format:
        return pieces.Format(dtype_name(dtype), dtype.itemsize, self._job.level)

    def _stream(
        self, nbytes: int, send: Callable[[slice], int], receive: Callable[[slice], None]
    ) -> None:
        """Send and receive the pieces of rows of ``nbytes``. ``send`` returns the bytes it sent."""
        spans = [slice(start, start + PIECE_BYTES) for start in range(0, nbytes, PIECE_BYTES)]
        with self._job.meter.measure("exchange"):
            sent = sum(map(send, spans[: self._ahead]))
            for following, span in enumerate(spans, self._ahead):
                receive(span)
                if following < len(spans):
                    sent += send(spans[following])
        self._job.count_bytes(nbytes * len(self._others), sent)

    def _receive(self, rank: int) -> tuple[Any, list[Any]]:
        peers = self._peers
        with self._job.meter.measure("receive"):
            message = peers.receive(rank, self.name, self.what, self.timeout, is_concurrent=True)
        description, value = message.value
        if description != self._description:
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
