"""The table server's state machine, without I/O.

- A round completes when every rank has sent Reduce. Its gradients are added in rank order (T1).
- A Fetch waits for the version that it names, so it sees exactly the earlier rounds (T2).
- A request that waits for a disconnected rank is rejected (T3).
- A draining server asks every rank to move its table away, and serves it until then (T6).
- A table is freed when its last connection closes, or if an error interrupts a change of its rows.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import numpy as np

from gradsum.errors import (
    GradsumError,
    MismatchError,
    PeerLost,
    ProtocolError,
    Refused,
)
from gradsum.proto.limits import MAX_NAME, MAX_RANKS
from gradsum.proto.tables import (
    DRAINING,
    DTYPES,
    FIELDS,
    MAX_DIM,
    MAX_ROWS,
    SHARDS,
    Body,
    Done,
    Drop,
    Fetch,
    Open,
    Positions,
    Push,
    Reduce,
    Reduced,
    Rejected,
    Store,
    Values,
    as_body,
    pack_rows,
    unpack_rows,
)
from gradsum.server.tables.storage import Storage, checksum_shards, measure_shards, sum_rows

_AVERAGE_HINT = (
    "wrap the optimizer of the table's anchor in DistributedOptimizer, or the model in DDP, so "
    "that GradScaler skips the same steps on all ranks"
)

Gradient = list[tuple[Positions, Values]]


class Reply(NamedTuple):
    """A message for the connection ``peer``."""

    peer: bytes
    message: Any
    body: Body = None


class _Table:
    """A table's storage, its connections and its open round."""

    def __init__(self, message: Open) -> None:
        self.key, self.job, self.spec = message.key, message.job, message.spec
        self.size, self.version = message.size, message.version
        self.storage = Storage(message.spec)
        self.peers: dict[int, bytes] = {}
        self.departed: set[int] = set()
        self.uninitialized: list[int] = []
        self.opening: list[Reply] = []
        self.pushed: dict[int, Gradient] = {}
        self.kept: dict[int, Gradient] = {}  # from the last round, if that computed a norm
        self.reduces: dict[int, Reduce] = {}
        self.parked: list[tuple[bytes, Fetch, Positions]] = []


class TableEngine:
    """Serves the tables of any number of jobs within ``memory`` bytes.

    Attributes:
        outbox: The replies that the caller has yet to send, in order.
        counters: The rows fetched and updated so far.
    """

    def __init__(self, memory: int) -> None:
        self.memory = memory
        self.outbox: list[Reply] = []
        self.counters = Counter(rows_fetched=0, rows_updated=0)
        self.is_draining = False
        self._tables: dict[str, _Table] = {}
        self._peers: dict[bytes, tuple[_Table, int]] = {}
        self._handlers: dict[type, Callable[[_Table, int, Any, Body], None]] = {
            Open: self._add_shards,
            Drop: self._drop,
            Fetch: self._fetch,
            Store: self._store,
            Push: self._push,
            Reduce: self._reduce,
        }

    @property
    def used(self) -> int:
        """The bytes reserved for all tables."""
        return sum(table.storage.nbytes for table in self._tables.values())

    def list_tables(self) -> dict[str, int]:
        """Return the bytes reserved for each "job/table"."""
        sizes: Counter[str] = Counter()
        for table in self._tables.values():
            sizes[f"{table.job}/{table.spec.name}"] += table.storage.nbytes
        return dict(sizes)

    def list_missing(self, peer: bytes) -> list[int]:
        """Return the ranks that have not completed the open round of a connection's table."""
        table, _ = self._peers.get(peer, (None, 0))
        if table is None or not table.reduces:
            return []
        return [rank for rank in range(table.size) if rank not in table.reduces]

    def drain(self) -> None:
        """Ask all ranks, and those that connect later, to move their tables to other servers."""
        self.is_draining = True
        self.outbox += [Reply(peer, DRAINING) for peer in self._peers]

    def handle(self, peer: bytes, message: Any, body: Body) -> None:
        """Process one request. An invalid one is rejected, and ends the connection's part."""
        try:
            if isinstance(message, Open) and peer not in self._peers:
                self._attach(peer, message)
            if peer not in self._peers:
                raise ProtocolError("this connection has no open table")
            self._handlers[type(message)](*self._peers[peer], message, body)
        except GradsumError as error:
            self._reject(peer, message.req, error)
            if not isinstance(error, Refused):  # a lack of memory does not affect the held shards
                self.disconnect(peer)

    def disconnect(self, peer: bytes) -> None:
        """Forget a connection, and reject the requests that can no longer complete."""
        if peer in self._peers:
            table, rank = self._peers.pop(peer)
            del table.peers[rank]
            table.departed.add(rank)
            if not table.peers:
                del self._tables[table.key]
            self._reject_blocked(table)

    def initialize_next(self) -> bool:
        """Initialize one shard, and return whether there was one."""
        table = next((each for each in self._tables.values() if each.uninitialized), None)
        if table is not None:
            with self._discard_on_error(table):
                table.storage.initialize(table.uninitialized.pop())
            self._confirm_opens(table)
        return table is not None

    @contextmanager
    def _discard_on_error(self, table: _Table) -> Iterator[None]:
        """Free a table that an exception may have left half updated. Its ranks lose this server."""
        try:
            yield
        except Exception as error:
            text = f"it has lost table {table.spec.name!r} to a {type(error).__name__}"
            table.reduces = {}
            for peer in list(table.peers.values()):
                self._reject(peer, 0, PeerLost(text, hint="see its log"))
                self.disconnect(peer)
            raise

    # -- shards -------------------------------------------------------------------------------

    def _attach(self, peer: bytes, message: Open) -> None:
        spec, table = message.spec, self._tables.get(message.key)
        if not (
            0 < spec.rows <= MAX_ROWS
            and 0 < spec.dim <= MAX_DIM
            and spec.dtype in DTYPES
            and spec.optimizer in FIELDS
            and spec.seed >= 0
            and spec.padding_idx < spec.rows
            and max(len(spec.name), len(message.job)) <= MAX_NAME
            and 0 <= message.rank < message.size <= MAX_RANKS
            and 0 <= message.version < 1 << 31
        ):
            raise ProtocolError(f"the request to open table {spec.name[:40]!r} is invalid")
        if table is None:
            try:
                table = _Table(message)
            except (OSError, OverflowError) as error:
                raise Refused(f"it cannot map table {spec.name!r}: {error}") from None
        elif (spec, message.size) != (table.spec, table.size):
            raise MismatchError(f"rank {message.rank} has {spec}, but others have {table.spec}")
        elif message.rank in table.peers or message.rank in table.departed:
            raise ProtocolError(f"rank {message.rank} has opened table {spec.name!r} before")
        self._tables[table.key], table.peers[message.rank] = table, peer
        self._peers[peer] = table, message.rank
        if self.is_draining:
            self.outbox.append(Reply(peer, DRAINING))

    def _add_shards(self, table: _Table, rank: int, message: Open, _: Body) -> None:
        new = [shard for shard in _check_shards(message.shards) if not table.storage.held[shard]]
        needed = len(new) * table.spec.shard_bytes
        if needed > (free := self.memory - self.used):
            raise Refused(
                f"it needs {needed:,} more bytes for table {table.spec.name!r}, but has {free:,}",
                hint="raise its --memory, or start more table servers",
            )
        table.storage.held[new] = True
        table.uninitialized += new if message.initialize else []
        table.opening.append(Reply(table.peers[rank], Done(message.req)))
        self._confirm_opens(table)

    def _confirm_opens(self, table: _Table) -> None:
        if not table.uninitialized:
            self.outbox += table.opening
            table.opening.clear()

    def _drop(self, table: _Table, rank: int, message: Drop, _: Body) -> None:
        table.storage.drop(_check_shards(message.shards))
        self.outbox.append(Reply(table.peers[rank], Done(message.req)))

    def _store(self, table: _Table, rank: int, message: Store, body: Body) -> None:
        positions, values = unpack_rows(table.spec, body)
        table.storage.check(positions)
        _find_array(table, message.field)[positions] = values
        self.outbox.append(Reply(table.peers[rank], Done(message.req)))

    # -- reads --------------------------------------------------------------------------------

    def _fetch(self, table: _Table, rank: int, message: Fetch, body: Body) -> None:
        data = b"" if body is None else body
        if len(data) % 8 or len(data) // 8 > table.spec.message_rows:
            raise ProtocolError(f"a Fetch has {len(data)} bytes of positions")
        positions = np.frombuffer(data, np.int64)
        table.storage.check(positions)
        _find_array(table, message.field)
        _check_version(table, message, table.version + (rank in table.reduces))
        if self._is_readable(table, message):
            self._send_rows(table, table.peers[rank], message, positions)
        else:
            table.parked.append((table.peers[rank], message, positions))

    def _is_readable(self, table: _Table, message: Fetch) -> bool:
        return message.version == table.version

    def _send_rows(self, table: _Table, peer: bytes, message: Fetch, positions: Positions) -> None:
        array = table.storage.arrays[message.field]
        if message.since < 0:
            rows = array.take(positions, axis=0)
            body = as_body(rows)
        else:
            changed = np.flatnonzero(table.storage.versions[positions] > message.since)
            rows = array.take(positions[changed], axis=0)
            body = pack_rows(changed.astype(np.int64), rows, np.arange(len(rows)))
        self.counters["rows_fetched"] += len(rows)
        self.outbox.append(Reply(peer, Done(message.req), body))

    # -- rounds -------------------------------------------------------------------------------

    def _push(self, table: _Table, rank: int, _: Push, body: Body) -> None:
        positions, values = unpack_rows(table.spec, body)
        table.storage.check(positions)
        if rank in table.reduces:
            raise ProtocolError(f"rank {rank} pushed rows before its last round had completed")
        table.pushed.setdefault(rank, []).append((positions, values))

    def _reduce(self, table: _Table, rank: int, message: Reduce, _: Body) -> None:
        _check_version(table, message, table.version)
        if rank in table.reduces or (message.keep and rank not in table.kept):
            raise ProtocolError(f"rank {rank} repeated a round, or kept a gradient that is gone")
        if message.keep:
            table.pushed[rank] = table.kept[rank]
        table.reduces[rank] = message
        if len(table.reduces) == table.size:
            with self._discard_on_error(table):
                self._complete_round(table)
        self._reject_blocked(table)

    def _complete_round(self, table: _Table) -> None:
        messages = [table.reduces[rank] for rank in range(table.size)]
        if error := _find_mismatch(table.spec.name, messages):
            self._reject_waiting(table, error)
            return
        gradients = {rank: table.pushed.pop(rank, []) for rank in range(table.size)}
        first = messages[0]
        table.version += 1
        with np.errstate(all="ignore"):
            positions, total = sum_rows(table.spec, [p for g in gradients.values() for p in g])
            total *= first.scale
            if first.order:
                body = as_body(measure_shards(table.spec, positions, total, first.order))
            else:
                rows = table.storage.update(positions, total, first.lr, table.version)
                body = as_body(checksum_shards(table.spec, positions, rows))
                self.counters["rows_updated"] += len(positions)
        table.kept = gradients if first.order else {}
        flags = any(m.present for m in messages), any(m.reshard for m in messages)
        for rank, peer in table.peers.items():
            self.outbox.append(Reply(peer, Reduced(messages[rank].req, *flags), body))
        for parked in table.parked:
            self._send_rows(table, *parked)
        table.reduces, table.parked = {}, []

    def _reject_blocked(self, table: _Table) -> None:
        if table.reduces and (gone := table.departed - table.reduces.keys()):
            text = f"it waits for rank {min(gone)}, which has exited or lost its connection"
            self._reject_waiting(table, PeerLost(text, hint="all ranks must take the same steps"))

    def _reject_waiting(self, table: _Table, error: GradsumError) -> None:
        for rank, message in table.reduces.items():
            if rank in table.peers:
                self._reject(table.peers[rank], message.req, error)
        for peer, fetch, _ in table.parked:
            self._reject(peer, fetch.req, error)
        table.reduces, table.parked, table.pushed = {}, [], {}

    def _reject(self, peer: bytes, req: int, error: GradsumError) -> None:
        rejected = Rejected(req, type(error).__name__, error.message, error.hint or "")
        self.outbox.append(Reply(peer, rejected))


def _check_shards(shards: Sequence[int]) -> set[int]:
    if not all(0 <= shard < SHARDS for shard in shards):
        raise ProtocolError(f"a shard's index must be below {SHARDS}")
    return set(shards)


def _check_version(table: _Table, message: Fetch | Reduce, expected: int) -> None:
    if message.version != expected:
        raise ProtocolError(
            f"a {type(message).__name__} names version {message.version} of table "
            f"{table.spec.name!r}, but this rank is at {expected}"
        )


def _find_array(table: _Table, field: str) -> Values:
    if field not in table.storage.arrays:
        raise ProtocolError(f"table {table.spec.name!r} has no field {field[:40]!r}")
    return table.storage.arrays[field]


def _find_mismatch(name: str, messages: Sequence[Reduce]) -> MismatchError | None:
    """Compare each rank's request with that of rank 0, allowing for different rounding."""
    checks = (
        ("order", "the norm's order (0 is a step)", "clip and step alike on all ranks"),
        ("skipped", "the number of skipped steps", _AVERAGE_HINT),
        ("lr", "the step size", "use the same learning rate on all ranks"),
        ("scale", "the gradient's scale", "use the same loss scale and clipping on all ranks"),
    )
    for rank, message in enumerate(messages):
        for field, what, hint in checks:
            first, own = getattr(messages[0], field), getattr(message, field)
            tolerance = 0 if field == "skipped" else 1e-4
            if not (
                math.isclose(first, own, rel_tol=tolerance) or all(map(math.isnan, (first, own)))
            ):
                return MismatchError(
                    f"in a step of table {name!r}, {what} is {first:g} on rank 0, but {own:g} on "
                    f"rank {rank}",
                    hint=hint,
                )
    return None
