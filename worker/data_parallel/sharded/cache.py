"""The gather cache: which pieces of its shards a rank and its counterparts keep. No I/O.

The owner of a shard makes every decision, and receivers mirror its entries. It recognizes a piece
by a sample, since addresses are recycled and the order of calls varies. The sample only chooses a
base: pieces.py compares every byte with it, so a wrong choice costs only bytes.

- A new piece gets an entry if there is room. Otherwise only its sample is kept.
- A piece that keeps recurring displaces entries that were not used meanwhile. So the layers of a
  model that is too large do not displace each other, and activations displace nothing.
- An entry expires once it is long overdue. Its sample stays, so a longer cycle is learned.

Time is counted in gathers.
"""

from __future__ import annotations

import itertools
import mmap
from collections import OrderedDict, defaultdict
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import numpy as np

from gradsum.errors import ProtocolError

Bytes = np.ndarray[Any, np.dtype[np.uint8]]

MIN_ENTRY_BYTES: Final = 256
RECURRING: Final = 4  # uses after which a piece may displace others
LIFETIME: Final = 256  # gathers for which an unused entry is kept at least
MAX_UNCACHED: Final = 16_384  # samples without an entry
MAX_ALIKE: Final = 1024  # samples of one kind, beyond which those without an entry are dropped

_MIN_MAPPED_BYTES: Final = 128 << 10
_MADV_WIPEONFORK: Final = 18

_SAMPLES: Final = 64
_POSITIONS: Final = np.arange(1, _SAMPLES + 1) * 0.6180339887 % 1  # follow no row or column
_STEPS: Final = np.arange(1 << 16).astype(np.int16).astype(np.float32)
_DISTANCES: Final = np.minimum(np.frexp(_STEPS)[1], 7).astype(np.uint8)
"""The bits in the difference of two 16-bit numbers, up to 7. Unrelated ones average over 6."""
_SIMILAR: Final = 5 * _SAMPLES
_NOISE: Final = 8  # a distance that a few weights can cover by changing back
_FORMER_SAMPLES: Final = 32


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


@dataclass(eq=False, slots=True)
class _Piece:
    kind: Kind
    sample: bytes
    uses: tuple[int, ...] = ()  # the times of the last few
    interval: int = 0  # the longest time between two uses
    repeats: int = 0  # the owner's count at the last use
    former: tuple[bytes, ...] = ()  # the samples before its last changes


def _allocate(nbytes: int) -> Bytes:
    """Return memory that a forked data loader does not inherit, and so does not keep a copy of."""
    if nbytes < _MIN_MAPPED_BYTES:
        return np.empty(nbytes, np.uint8)
    memory = mmap.mmap(-1, nbytes, mmap.MAP_PRIVATE)
    with suppress(OSError):  # some sandboxes lack it
        memory.madvise(_MADV_WIPEONFORK)
    return np.frombuffer(memory, np.uint8)


def _match_sample(pieces: list[_Piece], sample: bytes) -> _Piece | None:
    """Return the piece that has changed into one with this sample, if any, and update it."""
    if not pieces:
        return None
    samples = [piece.sample for piece in pieces]
    if sample in samples:
        return pieces[samples.index(sample)]
    index, distance = _find_nearest(samples, sample)
    if distance > _SIMILAR:
        return None
    # Similar tensors, such as a model and its reference copy, would overwrite one entry in turn.
    # That shows as a return to an earlier state.
    piece = pieces[index]
    if piece.former and 2 * _find_nearest(piece.former, sample)[1] + _NOISE <= distance:
        piece.former = ()
        return None
    piece.former = (*piece.former, piece.sample)[-_FORMER_SAMPLES:]
    piece.sample = sample
    return piece


def _draw_sample(data: Bytes, width: int) -> bytes:
    """Return the upper 16 bits of a few numbers."""
    count = data.size // width
    numbers = data[: count * width].view(np.uint16).reshape(count, -1)
    return bytes(numbers[(_POSITIONS * count).astype(np.intp), -1])


def _find_nearest(samples: Iterable[bytes], sample: bytes) -> tuple[int, int]:
    """Return the index of the most similar sample, and its distance."""
    rows = np.frombuffer(b"".join(samples), np.uint16).reshape(-1, _SAMPLES)
    distances = _DISTANCES.take(rows - np.frombuffer(sample, np.uint16)).sum(axis=1)
    index = int(distances.argmin())
    return index, int(distances[index])


class Owner:
    """The entries of one rank's own shards, whose costs stay within ``budget``.

    Attributes:
        nbytes: The size of the entries, without their mirrors.
        needed: The cost of the recurring pieces when it first exceeded the budget, or 0.
    """

    def __init__(self, budget: int) -> None:
        self.nbytes = self.needed = 0
        self._budget = self._room = budget
        self._candidates: defaultdict[Kind, list[_Piece]] = defaultdict(list)
        self._entries: OrderedDict[_Piece, Entry] = OrderedDict()  # least recently used first
        self._uncached: OrderedDict[_Piece, None] = OrderedDict()
        self._evictions: list[Eviction] = []
        self._numbers = itertools.count(1)
        self._now = 0
        self._repeats = 0  # gathers that had a known piece
        self._is_repeat = False

    def begin_gather(self) -> None:
        """Advance the time, and evict the entries that have expired."""
        self._now += 1
        self._repeats += self._is_repeat
        self._is_repeat = False
        if self._now % (LIFETIME // 8) == 0:
            for piece in list(filter(self._has_expired, self._entries)):
                self._evict(piece)

    def choose_entry(self, kind: Kind, data: Bytes, *, may_grow: bool = True) -> Entry | None:
        """Return the next version of a piece's entry, which the caller must update and send."""
        if kind.nbytes < MIN_ENTRY_BYTES or not self._budget:
            return None
        piece = self._record_use(kind, _draw_sample(data, kind.width))
        self._uncached.pop(piece, None)
        if (entry := self._entries.pop(piece, None)) is not None:
            entry = Entry(entry.number, entry.version + 1, entry.data)
        elif may_grow and self._make_room(piece):
            entry = Entry(next(self._numbers), 1, _allocate(kind.nbytes))
            self._room -= kind.cost
            self.nbytes += kind.nbytes
        else:
            self._keep_sample(piece)
            return None
        self._entries[piece] = entry
        return entry

    def close_channel(self, channel: str) -> None:
        """Evict the entries of a channel that has ended."""
        for piece in [each for each in self._entries if each.kind.channel == channel]:
            self._evict(piece)

    def take_evictions(self) -> list[Eviction]:
        """Return the evictions since the last call, which the caller must send."""
        evictions, self._evictions = self._evictions, []
        return evictions

    def _record_use(self, kind: Kind, sample: bytes) -> _Piece:
        candidates = self._candidates[kind]
        if (piece := _match_sample(candidates, sample)) is None:
            piece = _Piece(kind, sample)
            candidates.append(piece)
        else:
            piece.interval = max(piece.interval, self._now - piece.uses[-1])
            self._is_repeat = True
        piece.uses = (*piece.uses, self._now)[-RECURRING:]
        piece.repeats = self._repeats
        return piece

    def _is_overdue(self, piece: _Piece) -> bool:
        return self._now - piece.uses[-1] > 2 * piece.interval

    def _has_expired(self, piece: _Piece) -> bool:
        if len(piece.uses) == 1:
            return self._now - piece.uses[0] > LIFETIME
        # A run of activations says nothing about whether weights are still in use.
        return self._repeats - piece.repeats > LIFETIME and self._is_overdue(piece)

    def _make_room(self, piece: _Piece) -> bool:
        """Evict what a piece may displace until it fits, and return whether it does."""
        cost, since = piece.kind.cost, piece.uses[0]
        if cost <= self._room or len(piece.uses) < RECURRING:
            return cost <= self._room
        unused = itertools.takewhile(lambda other: other.uses[-1] < since, self._entries)
        for other in list(filter(self._is_overdue, unused)):
            self._evict(other)
            if cost <= self._room:
                return True
        if not self.needed:
            used = (it for it in (piece, *self._entries, *self._uncached) if it.uses[-1] >= since)
            needed = sum(it.kind.cost for it in used if len(it.uses) >= RECURRING - 1)
            self.needed = needed if needed > self._budget else 0
        return False

    def _evict(self, piece: _Piece) -> None:
        entry = self._entries.pop(piece)
        self._room += piece.kind.cost
        self.nbytes -= piece.kind.nbytes
        self._evictions.append(Eviction(piece.kind.receivers, entry.number, entry.version))
        self._keep_sample(piece)

    def _keep_sample(self, piece: _Piece) -> None:
        self._uncached[piece] = None
        alike = self._candidates[piece.kind]
        if len(alike) > MAX_ALIKE:
            uncached = (other for other in alike if other in self._uncached)
            self._forget(min(uncached, key=lambda other: other.uses[-1]))
        elif len(self._uncached) > MAX_UNCACHED:
            self._forget(next(iter(self._uncached)))

    def _forget(self, piece: _Piece) -> None:
        del self._uncached[piece]
        alike = self._candidates[piece.kind]
        alike.remove(piece)
        if not alike:
            del self._candidates[piece.kind]


class Mirrors:
    """One rank's copies of its counterparts' entries, which take ``nbytes``."""

    def __init__(self) -> None:
        self.nbytes = 0
        self._entries: dict[tuple[int, int], Entry] = {}  # by owner and number
        self._last_versions: dict[tuple[int, int], int] = {}  # of evictions that came early

    def advance_entry(self, owner: int, number: int, version: int, nbytes: int) -> Entry:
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
        entry = self._entries[key] = Entry(number, version, held.data)
        if key in self._last_versions:
            self.evict_entry(owner, number, self._last_versions.pop(key))
        return entry

    def evict_entry(self, owner: int, number: int, version: int) -> None:
        """Drop an entry after its use in ``version``, which may still be queued."""
        key = owner, number
        if key in self._entries and self._entries[key].version == version:
            self.nbytes -= self._entries.pop(key).data.size
        else:
            self._last_versions[key] = version
