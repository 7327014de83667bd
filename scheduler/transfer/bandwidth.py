"""Bandwidth: measures a sender's link. No I/O.

A link is measured while it is busy: bytes that receivers report as arrived, over the time in which
some were in flight without a break.
"""

from __future__ import annotations

import math
from collections import deque
from statistics import median
from typing import Final

DEFAULT_FRAME_SECONDS: Final = 0.00007  # s of a thread for a frame, until that is measured
MIN_SAMPLE_FRAMES: Final = 200  # frames of a sample
COST_SAMPLES: Final = 9  # latest samples that are kept for each frame size
BREAK_EVEN: Final = 256 << 10  # bytes of a frame that cost about as much as its fixed work


class FrameCostMeter:
    """Measures the fixed CPU ``seconds`` per frame; DEFAULT_FRAME_SECONDS until it is known."""

    def __init__(self) -> None:
        self.seconds = DEFAULT_FRAME_SECONDS
        self._before: tuple[float, int, int] | None = None
        self._samples: dict[int, deque[float]] = {}  # by log2 of the mean frame size

    def update(self, worked: float, frames: int, nbytes: int) -> float:
        """The seconds per frame. worked: processor time of the thread so far; frames, nbytes: what
        it has sent so far. It receives as much."""
        if self._before is None or frames < self._before[1]:  # the counters of another job
            self._before = worked, frames, nbytes
        before, frames_before, sent = self._before
        if 2 * (frames - frames_before) >= MIN_SAMPLE_FRAMES:
            self._before = worked, frames, nbytes
            size = max(nbytes - sent, 0) / (frames - frames_before)
            samples = self._samples.setdefault(
                round(math.log2(size + 1)), deque(maxlen=COST_SAMPLES)
            )
            samples.append(
                (worked - before) / (2 * (frames - frames_before)) / (1 + size / BREAK_EVEN)
            )
            self.seconds = min(map(median, self._samples.values()))
        return self.seconds


FALLBACK_RATE: Final = (
    250e3  # bytes per second of the slowest link, or share of one, until it is measured
)
MIN_TIMEOUT: Final = 3.0  # s without progress that TCP may need to recover from lost packets
MAX_TIMEOUT: Final = 60.0
TIMEOUT_FACTOR: Final = 4  # times the expected transfer time of the bytes in flight

QUEUE_DELAY: Final = 0.003
"""Seconds of the link's rate that may be in flight in addition to its round trip. An urgent slice
waits for this long, and lanes to different receivers may drift apart by it."""


MIN_SAMPLE_SECONDS: Final = 0.020  # s: least duration of a sample
MIN_SAMPLE_BYTES: Final = 512 << 10  # bytes: least size of a sample
RATE_SAMPLES: Final = 9  # latest samples that are kept for the rate
MIN_RATE_SAMPLES: Final = 3  # samples needed for a rate

RTT_TRIM: Final = 4  # the slowest 1/RTT_TRIM of the round trips are outliers

MIN_ARRIVALS_PER_SAMPLE: Final = 8
"""A sample of the capacity is at least this many times its largest arrival. Otherwise it would
depend on the moments at which frames happen to be complete."""
CAPACITY_SAMPLES: Final = 64  # latest samples that are kept for the capacity
MIN_CAPACITY_SAMPLES: Final = 32  # samples needed for a capacity
CAPACITY_TRIM: Final = 8  # the fastest 1/CAPACITY_TRIM of these samples are outliers


class _Meter:
    """Samples of a rate, taken while bytes are in flight without a break."""

    def __init__(self, keep: int, min_arrivals: int) -> None:
        """lumps: how many times the largest arrival a sample must hold."""
        self.samples: deque[float] = deque(maxlen=keep)
        self._min_arrivals = min_arrivals
        self.begin(0.0)

    def begin(self, now: float) -> None:
        """Start a sample."""
        self._since = now
        self._nbytes = self._largest = 0

    def add(self, nbytes: int, now: float) -> bool:
        """``nbytes`` more have arrived. Returns whether that has completed a sample."""
        self._nbytes += nbytes
        self._largest = max(self._largest, nbytes)
        span = now - self._since
        if span < MIN_SAMPLE_SECONDS or self._nbytes < max(
            MIN_SAMPLE_BYTES, self._min_arrivals * self._largest
        ):
            return False
        self.samples.append(self._nbytes / span)
        self.begin(now)
        return True


class Uplink:
    """The link of one member's sending side, over all receivers.

    rate: bytes per second, the median of the latest samples; 0 if there are too few. trip: the
    shortest round trip in seconds of a frame that had nothing queued ahead of it.
    """

    def __init__(self) -> None:
        self._since: float | None = None
        self._alone = False
        self._empty = True  # nothing is in flight, as far as is known
        self._rates = _Meter(RATE_SAMPLES, 1)
        self._best = _Meter(CAPACITY_SAMPLES, MIN_ARRIVALS_PER_SAMPLE)
        self._frames = 0
        self._nbytes = 0
        self._work = FrameCostMeter()
        self._trips: deque[float] = deque(maxlen=RATE_SAMPLES)
        self.bound: int | None = None  # bytes that may be in flight over all receivers
        self.rate = 0.0
        self.trip = 0.0

    def departed(self, now: float, frames: int = 1, *, sparse: bool = False) -> None:
        """Count sent frames. sparse: they were mostly zeros, so the link has waited for the scan
        and its speed cannot be measured."""
        self._frames += frames
        if sparse:
            self._since, self._empty = None, False
        elif self._since is None:
            self._since, self._alone = now, self._empty
            self._rates.begin(now)
            self._best.begin(now)

    def arrived(self, nbytes: int, left: int, now: float) -> None:
        """Receivers report ``nbytes`` more; ``left`` bytes are still in flight."""
        if self._since is None or nbytes <= 0:
            return
        self._nbytes += nbytes
        alone, self._alone = self._alone, False
        if alone:
            self._trips.append(now - self._since)
        sampled = False
        if (
            left or now - self._since >= MIN_SAMPLE_SECONDS
        ):  # else this burst is too short for a sample
            self._best.add(nbytes, now)
            sampled = self._rates.add(nbytes, now)
        if sampled or (alone and len(self._trips) < RATE_SAMPLES):
            self._update_estimates()
        self._empty = not left
        if not left:
            self._since = None

    def interrupt(self, left: int) -> None:
        """Abandon the current sample, as a connection has ended; ``left`` bytes are in flight."""
        self._since, self._empty = None, not left

    def forget_trips(self) -> None:
        """Discard the round trips, which include the transfer of a larger slice."""
        self._trips.clear()

    def _update_estimates(self) -> None:
        """There is a new sample.

        The bound uses the best rates and slow round trips. With the usual ones a link whose
        receivers are busy at times looks slow, so less is in flight, which makes it slower still.
        """
        rates, trips = sorted(self._rates.samples), sorted(self._trips)
        self.trip = trips[0] if trips else 0.0
        if len(rates) >= MIN_RATE_SAMPLES:
            self.rate = median(rates)
            trip = trips[-1 - len(trips) // RTT_TRIM] if trips else 0.0
            self.bound = int(rates[-1 - len(rates) // RATE_SAMPLES] * (QUEUE_DELAY + trip))

    def timeout(self, in_flight: int) -> float:
        """Return the seconds without progress after which a connection counts as dead (C2)."""
        expected = in_flight / min(self._rates.samples, default=FALLBACK_RATE)
        return min(MIN_TIMEOUT + TIMEOUT_FACTOR * expected, MAX_TIMEOUT)

    @property
    def capacity(self) -> float:
        """Best rate in bytes per second, since receivers with slower links hold most samples back;
        0 if there are too few samples."""
        samples = sorted(self._best.samples)
        return (
            samples[-1 - len(samples) // CAPACITY_TRIM]
            if len(samples) >= MIN_CAPACITY_SAMPLES
            else 0.0
        )

    def describe(self, worked: float) -> dict[str, float]:
        """The counters for heartbeats. worked: processor time of the thread that sends."""
        work = self._work.update(worked, self._frames, self._nbytes)
        return {"uplink": self.rate, "capacity": self.capacity, "work": work}
