"""The gather cache: which pieces of its shards a rank and its counterparts keep. No I/O.

The owner of a shard makes every decision, and receivers mirror its entries. A sample only chooses a
base: pieces.py compares every byte with it, so a wrong choice costs only bytes.

- A piece earns credit by recurring within a few steps. With enough, it is *proven*.
- A proven piece gets an entry. It displaces those that were not used during its last three uses,
  so the layers of a model that is too large do not displace each other.
- Other recurring pieces get entries *on trial*. Once training runs, those add at most a quarter.
- The pieces that were gathered before any recurred are the *first model*, whose trial has no such
  limit. Recomputed activations recur too, but only those of the first step can be among them.
- An unused piece stays for about as long as it had been recurring.
- If a proven piece has never outlived its step, later ones need more repeats within a step.
"""

from __future__ import annotations

import itertools
import mmap
from collections import Counter, OrderedDict, defaultdict
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, NamedTuple

import numpy as np

from gradsum.errors import ProtocolError
from gradsum.worker.data_parallel.sharded.samples import NUMBERS, Index, Sampled, draw_sample
from gradsum.worker.data_parallel.sharded.samples import Bytes as Bytes
from gradsum.worker.data_parallel.sharded.step_clock import StepClock, Time

MIN_ENTRY_BYTES: Final = 256
FEW_STEPS: Final = 8  # within which a piece must recur
LIFETIME: Final = 256  # gathers for which an unused piece of the first model is kept at first
MAX_UNCACHED: Final = 1 << 17  # samples of pieces that are neither proven nor on trial

# Credit. The third use proves a piece, but three saves in one step must not grow the cache.
_REPEAT: Final = 2
_RECURRENCE: Final = 3
_PROVEN: Final = 5
_REGULAR: Final = 12  # from which a piece drives the clock
_FREE_REPEATS: Final = 2  # that cannot prove a piece
_MAX_IDLE_REPEATS: Final = 6  # that earn no credit; with more, even an activation's entry pays

_TRIAL_SHARE: Final = 0.25
_CLOSE: Final = 3 * NUMBERS  # the distance up to which a difference saves about half
_SLACK_STEPS: Final = 2
_SLACK_GATHERS: Final = 8
_SAMPLE_STEPS: Final = 1024  # for which an unused sample is kept
_FORMER_SAMPLES: Final = 32  # of a piece with an entry
_REFUSALS: Final = 3  # in a row, after which a proven piece has displaced all that it can

_MIN_MAPPED_BYTES: Final = 128 << 10
_MADV_WIPEONFORK: Final = 18


class Kind(NamedTuple):
    """What a piece has in common with its possible bases.

    Attributes:
        channel: Its sequence of calls, within which all receivers see one order.
        width: The bytes in which its numbers are compared, 2 or 4.
    """

    channel: str
    receivers: tuple[int, ...]
    width: int
    shard_bytes: int
    offset: int
    nbytes: int

    @property
    def cost(self) -> int:
        """The bytes of an entry and its mirrors. A rank holds as many for its counterparts."""
        return self.nbytes * (1 + len(self.receivers))


class Entry(NamedTuple):
    """A cached piece. ``version`` counts its uses; in the first, ``data`` is uninitialized."""

    number: int
    version: int
    data: Bytes


class Eviction(NamedTuple):
    """Tells ``receivers`` to drop an entry, once they have used its last version."""

    receivers: tuple[int, ...]
    number: int
    version: int


@dataclass(eq=False, slots=True, kw_only=True)
class _Piece(Sampled):
    kind: Kind
    last: Time
    first_step: int  # since which it has been recurring
    earlier: tuple[int, ...] = ()  # the gathers of up to two uses before the last
    interval: int = 0  # the most gathers between two uses
    credit: int = 0
    refusals: int = 0
    was_rare: bool = False
    is_first_model: bool = False
    repeats: int = 0  # unchanged, and within a step
    has_lasted: bool = False  # whether it has changed, or recurred in a later step


def _allocate(nbytes: int) -> Bytes:
    """Return memory that a forked data loader does not inherit, and so does not keep a copy of."""
    if nbytes < _MIN_MAPPED_BYTES:
        return np.empty(nbytes, np.uint8)
    memory = mmap.mmap(-1, nbytes, mmap.MAP_PRIVATE)
    with suppress(OSError):  # some sandboxes lack it
        memory.madvise(_MADV_WIPEONFORK)
    return np.frombuffer(memory, np.uint8)


class Owner:
    """The entries of one rank's own shards, whose costs stay within ``budget``.

    Attributes:
        nbytes: The size of the entries, without their mirrors.
        needed: The cost of the recurring pieces when it first exceeded the budget, or 0.
    """

    def __init__(self, budget: int) -> None:
        self.nbytes = self.needed = 0
        self._budget = self._room = budget
        self._clock = StepClock()
        self._indexes: defaultdict[Kind, Index[_Piece]] = defaultdict(Index)
        self._entries: dict[_Piece, Entry] = {}
        # Each piece is in one of these queues, which begin with the least recently used.
        self._cached: OrderedDict[_Piece, None] = OrderedDict()  # proven
        self._refused: OrderedDict[_Piece, None] = OrderedDict()  # proven, but without room
        self._on_trial: OrderedDict[_Piece, None] = OrderedDict()
        self._uncached: OrderedDict[_Piece, None] = OrderedDict()
        self._proven_bytes: Counter[int] = Counter()  # by width
        self._trial_bytes = 0
        self._is_training = False  # whether a proven piece has recurred
        self._has_recurred = False  # whether any piece has, which completes the first model
        self._idle_repeats = 0  # the most repeats of a proven piece that has not lasted
        self._uses_until_sweep = 0
        self._evictions: list[Eviction] = []
        self._numbers = itertools.count(1)

    def begin_gather(self) -> None:
        """Advance the time, and drop the entries and samples that have expired."""
        self._clock.gather += 1
        if self._uses_until_sweep <= 0:
            pieces = [*self._entries, *self._refused]
            self._uses_until_sweep = len(pieces) // 4
            for piece in filter(self._has_expired, pieces):
                self._expire(piece)
        while self._uncached:
            piece = next(iter(self._uncached))
            is_recent = self._clock.step - piece.last.step <= _SAMPLE_STEPS
            if is_recent and len(self._uncached) <= MAX_UNCACHED:
                break
            del self._uncached[piece]
            self._indexes[piece.kind].remove(piece)
            if not self._indexes[piece.kind].pieces:
                del self._indexes[piece.kind]

    def choose_entry(self, kind: Kind, data: Bytes, *, may_grow: bool = True) -> Entry | None:
        """Return the next version of a piece's entry, which the caller must update and send."""
        if kind.nbytes < MIN_ENTRY_BYTES or not self._budget:
            return None
        self._uses_until_sweep -= 1
        piece = self._take_piece(kind, draw_sample(data, kind.width))
        if (entry := self._entries.get(piece)) is not None:
            entry = self._entries[piece] = Entry(entry.number, entry.version + 1, entry.data)
        elif may_grow and piece.earlier and self._make_room(piece):
            entry = self._entries[piece] = Entry(next(self._numbers), 1, _allocate(kind.nbytes))
            self._room -= kind.cost
            self.nbytes += kind.nbytes
        if piece.credit >= _PROVEN:
            queue = self._refused if entry is None else self._cached
        else:
            queue = self._uncached if entry is None else self._on_trial
        queue[piece] = None
        self._count_bytes(piece, kind.nbytes)
        return entry

    def shrink(self, share: float) -> None:
        """Evict this share of the entries' bytes, beginning with the least useful."""
        limit = (1 - share) * self.nbytes
        for piece in [*self._on_trial, *self._cached]:
            if self.nbytes <= limit:
                break
            self._evict(piece)

    def close_channel(self, channel: str) -> None:
        """Evict the entries of a channel that has ended."""
        for piece in [each for each in self._entries if each.kind.channel == channel]:
            self._evict(piece)

    def take_evictions(self) -> list[Eviction]:
        """Return the evictions since the last call, which the caller must send."""
        evictions, self._evictions = self._evictions, []
        return evictions

    def _take_piece(self, kind: Kind, sample: bytes) -> _Piece:
        """Record a use of the piece with this sample, and return it outside of the queues."""
        index, clock = self._indexes[kind], self._clock
        known, distance = index.find(sample)
        if known is not None and not (distance and known.is_return(sample, distance)):
            if distance:
                index.update(known, sample, _FORMER_SAMPLES if known in self._entries else 2)
            self._record_use(known, distance)
            return known
        piece = _Piece(sample, kind=kind, last=clock.now, first_step=clock.step)
        piece.is_first_model = not self._has_recurred
        if known is not None:
            # Similar tensors, such as a model and its reference copy, were taking turns as one.
            known.former = b""
            piece.credit, piece.earlier = min(known.credit, _PROVEN), known.earlier
            piece.first_step, piece.interval = known.first_step, known.interval + LIFETIME
            piece.is_first_model, piece.has_lasted = known.is_first_model, True
        index.add(piece)
        return piece

    def _record_use(self, piece: _Piece, distance: int) -> None:
        clock, last, nbytes = self._clock, piece.last, piece.kind.nbytes
        is_proven = piece in self._cached or piece in self._refused
        self._is_training |= is_proven
        if is_proven and piece.credit >= _REGULAR:
            clock.count_regular(nbytes)
        if distance and is_proven:
            clock.count_change(last, distance)
        elif 0 < distance <= _CLOSE:  # by size, since a frozen model's save has a few changes
            clock.count_change(last, 16 * nbytes / max(clock.regular, 1))
        self._dequeue(piece)
        steps = clock.step - last.step
        if steps or distance:
            piece.has_lasted = True
        else:
            piece.repeats += 1
        is_rare = steps > FEW_STEPS and not is_proven
        if is_rare:
            piece.credit, piece.interval, piece.earlier = 0, 0, ()
            piece.first_step, piece.was_rare = clock.step, distance <= _CLOSE
        else:
            piece.earlier = (*piece.earlier, last.gather)[-2:]
            piece.interval = max(piece.interval, clock.gather - last.gather)
            piece.credit = self._rate_use(piece, steps, distance)
            self._has_recurred |= piece.credit > 0
        if piece.was_rare and piece.credit < _REGULAR:
            clock.count_rare(nbytes if is_rare else 0)
        piece.last = clock.now

    def _rate_use(self, piece: _Piece, steps: int, distance: int) -> int:
        """Return the credit of a piece that has recurred after ``steps``."""
        if not any(piece.sample):
            return 0  # zeros condense to almost nothing
        proven, is_repeat = self._proven_bytes, not steps and not distance
        if is_repeat:
            self._clock.count_repeat(piece.kind.nbytes)
        if not piece.has_lasted and _FREE_REPEATS < piece.repeats <= self._idle_repeats:
            return piece.credit
        if piece.credit < _PROVEN:
            # Beside weights that a step gathers twice, what changes much is a momentum.
            if distance > _CLOSE and 3 * self._clock.repeated > proven.total() > 0:
                return max(piece.credit - 1, 0)
            # Beside 16-bit weights, float32 is a save or an export, unless each step gathers it.
            if piece.kind.width == 4 and proven[2] > proven[4]:
                return piece.credit + 1 if steps <= _SLACK_STEPS else 0
        would_grow = piece.kind.cost <= self._room
        return piece.credit + (_REPEAT if is_repeat and would_grow else _RECURRENCE)

    def _has_expired(self, piece: _Piece) -> bool:
        clock, last = self._clock, piece.last
        if (age := last.step - piece.first_step) > 1:
            return clock.step - last.step > min(age + _SLACK_STEPS, 2 * FEW_STEPS)
        slack = LIFETIME if piece.is_first_model and not self._is_training else _SLACK_GATHERS
        is_overdue = clock.gather - last.gather > 2 * piece.interval + slack
        return is_overdue or clock.step - last.step > _SLACK_STEPS

    def _make_room(self, piece: _Piece) -> bool:
        """Evict what a piece may displace until it fits, and return whether it does."""
        kind, since, now = piece.kind, piece.earlier[0], self._clock.gather
        if piece.credit < _PROVEN:
            is_small = self._trial_bytes + kind.nbytes <= _TRIAL_SHARE * self._proven_bytes.total()
            is_first_model = (
                piece.is_first_model and not self._is_training and piece.credit >= _REPEAT
            )
            return kind.cost <= self._room and (is_small or is_first_model or not self._entries)
        is_new = piece.first_step == piece.last.step and piece.credit < _REGULAR
        is_burst = is_new and now - since <= _SLACK_GATHERS  # as of one layer's activations
        while kind.cost > self._room and self._entries:
            other = next(iter(self._on_trial or self._cached))
            is_equal = other in self._cached or not self._is_training
            if is_equal and other.last.gather >= since:
                break
            if is_burst and now - other.last.gather <= other.interval:
                return False
            self._evict(other)
        piece.refusals = 0 if kind.cost <= self._room else piece.refusals + 1
        if piece.refusals >= _REFUSALS and not self.needed:
            pieces = piece, *self._cached, *self._refused
            self.needed = sum(each.kind.cost for each in pieces if each.last.gather >= since)
        return not piece.refusals

    def _expire(self, piece: _Piece) -> None:
        """Evict an unused piece, and learn from it how often this job gathers an activation."""
        if piece.credit >= _PROVEN and not piece.has_lasted:
            self._idle_repeats = max(self._idle_repeats, min(piece.repeats, _MAX_IDLE_REPEATS))
        self._evict(piece)

    def _evict(self, piece: _Piece) -> None:
        """Keep only the sample and the credit of a piece."""
        self._dequeue(piece)
        self._uncached[piece] = None
        piece.former, piece.refusals = b"", 0
        if (entry := self._entries.pop(piece, None)) is not None:
            self._room += piece.kind.cost
            self.nbytes -= piece.kind.nbytes
            self._evictions.append(Eviction(piece.kind.receivers, entry.number, entry.version))

    def _dequeue(self, piece: _Piece) -> None:
        self._count_bytes(piece, -piece.kind.nbytes)
        for queue in self._cached, self._refused, self._on_trial, self._uncached:
            queue.pop(piece, None)

    def _count_bytes(self, piece: _Piece, nbytes: int) -> None:
        """Add to the totals that include a piece."""
        if piece in self._on_trial:
            self._trial_bytes += nbytes
        elif piece not in self._uncached:
            self._proven_bytes[piece.kind.width] += nbytes
            if piece.credit >= _REGULAR:
                self._clock.regular += nbytes


class Mirrors:
    """One rank's copies of its counterparts' entries, which take ``nbytes``."""

    def __init__(self) -> None:
        self.nbytes = 0
        self._entries: dict[tuple[int, int], Entry] = {}  # by owner and number
        self._channels: dict[tuple[int, int], str] = {}  # of the entries
        self._last_versions: dict[tuple[int, int], int] = {}  # of evictions that came early

    def advance_entry(
        self, owner: int, number: int, version: int, nbytes: int, channel: str = ""
    ) -> Entry:
        """Return an entry for its update to ``version``. Raise ProtocolError if it is stale."""
        key = owner, number
        held = self._entries.get(key) or Entry(number, 0, _allocate(nbytes))
        if (held.version + 1, held.data.size) != (version, nbytes):
            raise ProtocolError(
                f"it sent version {version} of cache entry {number} for {nbytes} bytes, but this "
                f"rank has version {held.version} with {held.data.size}"
            )
        if version == 1:
            self.nbytes += nbytes
            self._channels[key] = channel
        entry = self._entries[key] = Entry(number, version, held.data)
        if key in self._last_versions:
            self.evict_entry(owner, number, self._last_versions.pop(key))
        return entry

    def evict_entry(self, owner: int, number: int, version: int) -> None:
        """Drop an entry after its use in ``version``, which may still be queued."""
        key = owner, number
        if key in self._entries and self._entries[key].version == version:
            self._drop_entry(key)
        else:
            self._last_versions[key] = version

    def close_channel(self, channel: str) -> None:
        """Drop the entries of a channel that has ended. Their evictions may never be read."""
        for key in [key for key, name in self._channels.items() if name == channel]:
            self._drop_entry(key)

    def _drop_entry(self, key: tuple[int, int]) -> None:
        self.nbytes -= self._entries.pop(key).data.size
        del self._channels[key]
