"""Bandwidth: measures a sender's link. No I/O.

A link is measured while it is busy: bytes that receivers report as arrived, over the time in which
some were in flight without a break.
"""

from __future__ import annotations

from collections import deque
from statistics import median
from typing import Final

from gradsum.scheduler.transfer.slice_work import SliceWork

SLOW: Final = 250e3  # bytes per second of the slowest link, or share of one, until it is measured
GIVEN_UP: Final = 60.0  # s after which a frame is lost although others go on arriving elsewhere
LONGEST: Final = 16.0  # s for which frames are trusted to be in flight, however slow the link is

UNDER_WAY: Final = 0.003
"""Seconds of the link's rate that may be in flight in addition to its round trip. An urgent slice
waits for this long, and lanes to different receivers may drift apart by it."""

PROMPT: Final = 0.02  # s that a receiver may be busy before a frame counts as lost
MANIFOLD: Final = 4  # times the expected time, in addition, before a frame counts as lost

LOSSES: Final = 4  # lost frames among LOSSY that show a lossy link, not an accident
LOSSY: Final = 100  # frames

SPAN: Final = 0.020  # s: least duration of a sample
ENOUGH: Final = 512 << 10  # bytes: least size of a sample
SAMPLES: Final = 9  # latest samples that are kept for the rate
TRUSTED: Final = 3  # samples needed for a rate

LATE: Final = 4  # the slowest 1/LATE of the round trips are outliers

LUMPS: Final = 8
"""A sample of the capacity is at least this many times its largest arrival. Otherwise it would
depend on the moments at which frames happen to be complete."""
LONG: Final = 64  # latest samples that are kept for the capacity
FULL: Final = 32  # samples needed for a capacity
BEST: Final = 8  # the fastest 1/BEST of these samples are outliers


class _Meter:
    """Samples of a rate, taken while bytes are in flight without a break."""

    __slots__ = ("_lump", "_lumps", "_nbytes", "_since", "samples")

    def __init__(self, keep: int, lumps: int) -> None:
        """lumps: how many times the largest arrival a sample must hold."""
        self.samples: deque[float] = deque(maxlen=keep)
        self._lumps = lumps
        self.begin(0.0)

    def begin(self, now: float) -> None:
        """Start a sample."""
        self._since = now
        self._nbytes = self._lump = 0

    def add(self, nbytes: int, now: float) -> bool:
        """``nbytes`` more have arrived. Returns whether that has completed a sample."""
        self._nbytes += nbytes
        self._lump = max(self._lump, nbytes)
        span = now - self._since
        if span < SPAN or self._nbytes < max(ENOUGH, self._lumps * self._lump):
            return False
        self.samples.append(self._nbytes / span)
        self.begin(now)
        return True


class Uplink:
    """The link of one member's sending side, over all receivers.

    rate: bytes per second, the median of the latest samples; 0 if there are too few. trip: the
    shortest round trip in seconds of a frame that had nothing queued ahead of it.
    """

    __slots__ = (
        "_alone",
        "_best",
        "_bound",
        "_empty",
        "_frames",
        "_losses",
        "_moved",
        "_nbytes",
        "_rates",
        "_since",
        "_trips",
        "_work",
        "rate",
        "trip",
    )

    def __init__(self) -> None:
        self._since: float | None = None
        self._alone = False
        self._moved = 0.0  # when bytes have arrived last
        self._empty = True  # nothing is in flight, as far as is known
        self._rates = _Meter(SAMPLES, 1)
        self._best = _Meter(LONG, LUMPS)
        self._frames = 0
        self._nbytes = 0
        self._work = SliceWork()
        self._losses: deque[int] = deque(maxlen=LOSSES)
        self._trips: deque[float] = deque(maxlen=SAMPLES)
        self._bound: int | None = None
        self.rate = 0.0
        self.trip = 0.0

    def departed(self, now: float, *, packed: bool = False) -> None:
        """A frame was sent. While some are packed, links wait for the processor that looks for
        zeros, so that their speed cannot be measured."""
        self._frames += 1
        if packed:
            self._since, self._empty = None, False
        elif self._since is None:
            self._since, self._alone = now, self._empty
            self._rates.begin(now)
            self._best.begin(now)

    def arrived(self, nbytes: int, left: int, now: float) -> None:
        """Receivers report ``nbytes`` more; ``left`` bytes are still in flight."""
        if nbytes > 0:
            self._moved = now
        if self._since is None or nbytes <= 0:
            return
        self._nbytes += nbytes
        alone, self._alone = self._alone, False
        if alone:
            self._trips.append(now - self._since)
        self._best.add(nbytes, now)
        if self._rates.add(nbytes, now) or alone:
            self._reckon()
        self._empty = not left
        if not left:
            self._since = None

    def lost(self) -> None:
        """A frame was lost: the time until that was known does not measure the link."""
        self._losses.append(self._frames)
        self._since, self._empty = None, False

    def _reckon(self) -> None:
        """There is a new sample.

        The bound uses the best rates and slow round trips. With the usual ones a link whose
        receivers are busy at times looks slow, so less is in flight, which makes it slower still.
        """
        rates, trips = sorted(self._rates.samples), sorted(self._trips)
        self.trip = trips[0] if trips else 0.0
        if len(rates) >= TRUSTED:
            self.rate = median(rates)
            trip = trips[-1 - len(trips) // LATE] if trips else 0.0
            self._bound = int(rates[-1 - len(rates) // SAMPLES] * (UNDER_WAY + trip))

    @property
    def bound(self) -> int | None:
        """Bytes that may be in flight over all receivers. None if that is unknown, or if frames get
        lost: a lane with few bytes in flight would often wait for a lost frame."""
        if len(self._losses) == LOSSES and self._frames - self._losses[0] < LOSSY:
            return None
        return self._bound

    def patience(self, nbytes: int) -> float:
        """Seconds until a frame of ``nbytes`` is reported as arrived; 1 if unknown."""
        if not self.rate:
            return 1.0
        return PROMPT + MANIFOLD * (self.trip + nbytes / self.rate)

    def due(self, sent: float, left: int) -> float:
        """When a frame that left at ``sent`` counts as lost, with ``left`` bytes in flight."""
        return min(max(sent, self._moved) + self.transit(left), sent + GIVEN_UP)

    def transit(self, nbytes: int) -> float:
        """Seconds for which ``nbytes`` may be in flight on this link."""
        return min(nbytes / min(self._rates.samples, default=SLOW), LONGEST)

    @property
    def capacity(self) -> float:
        """Best rate in bytes per second, since receivers with slower links hold most samples back;
        0 if there are too few samples."""
        samples = sorted(self._best.samples)
        return samples[-1 - len(samples) // BEST] if len(samples) >= FULL else 0.0

    def describe(self, worked: float) -> dict[str, float]:
        """The counters for heartbeats. worked: processor time of the thread that sends."""
        work = self._work.look(worked, self._frames, self._nbytes)
        return {"uplink": self.rate, "capacity": self.capacity, "work": work}
