"""Measurement of a sender's bandwidth. No I/O.

A link is measured only while it is busy: the rate is the acknowledged bytes divided by the time
during which data was continuously in flight.
"""

from __future__ import annotations

from collections import deque
from statistics import median
from typing import Final

FALLBACK_RATE: Final = 250e3  # bytes/s of the slowest link, or share of one, until it is measured
MIN_TIMEOUT: Final = 3.0  # seconds without progress that TCP may need to recover from lost packets
MAX_TIMEOUT: Final = 60.0
TIMEOUT_FACTOR: Final = 4  # times the expected transfer time of the bytes in flight

MIN_SAMPLE_SECONDS: Final = 0.020  # minimum duration of a sample
MIN_SAMPLE_BYTES: Final = 512 << 10  # minimum size of a sample
MIN_BURST_BYTES: Final = 32 << 10  # fewer bytes say nothing about a link
RATE_SAMPLES: Final = 9  # latest samples that are kept for the rate
MIN_RATE_SAMPLES: Final = 3  # samples needed for a rate

CAPACITY_SAMPLES: Final = 64  # latest samples that are kept for the capacity
MIN_CAPACITY_SAMPLES: Final = 32  # samples needed for a capacity
CAPACITY_TRIM: Final = 8  # the fastest 1/CAPACITY_TRIM of these samples are outliers


class _Meter:
    """Samples throughput over periods in which data is continuously in flight."""

    def __init__(self, keep: int) -> None:
        """Create a throughput meter that retains the latest ``keep`` samples."""
        self.samples: deque[float] = deque(maxlen=keep)
        self.begin(0.0)

    def begin(self, now: float) -> None:
        """Start a new throughput sample."""
        self._since = now
        self._nbytes = 0

    def add(self, nbytes: int, now: float, least: int) -> bool:
        """Count acknowledged bytes, and return whether they complete a sample of ``least``."""
        self._nbytes += nbytes
        span = now - self._since
        if span < MIN_SAMPLE_SECONDS or self._nbytes < max(MIN_SAMPLE_BYTES, least):
            return False
        self.samples.append(self._nbytes / span)
        self.begin(now)
        return True


class Uplink:
    """Estimates a process's outgoing bandwidth and round-trip time, over all receivers.

    Attributes:
        rate: Median of the latest samples in bytes/s, or 0 if there are too few.
        burst: The highest rate of a whole period of sending, which may be too short for samples.
        latency: Round-trip time in seconds of a small message to the farthest receiver.
        cycle: Bytes that may be acknowledged together, and so cannot be divided into samples.
        total_bytes: All bytes that were measured.
        total_seconds: The time for which they were in flight.
    """

    def __init__(self) -> None:
        self._since: float | None = None
        self._nbytes = 0  # acknowledged since then
        self._skipped = 0  # plain bytes of payloads that were mostly zeros, since then
        self._rates = _Meter(RATE_SAMPLES)
        self._best = _Meter(CAPACITY_SAMPLES)
        self.cycle = self.total_bytes = 0
        self.total_seconds = self._counted = 0.0
        self.rate = self.burst = self.latency = 0.0

    def departed(self, now: float) -> None:
        """Start a throughput sample if none is running."""
        if self._since is None:
            self._since, self._nbytes, self._counted = now, 0, now
            self._skipped = 0
            self._rates.begin(now)
            self._best.begin(now)

    def arrived(self, nbytes: int, left: int, now: float, *, has_queue: bool = False) -> None:
        """Record that ``nbytes`` were acknowledged and ``left`` bytes are still in flight.

        ``has_queue`` says that further frames are waiting for this acknowledgment.
        """
        if self._since is None or nbytes <= 0:
            return
        self._nbytes += nbytes
        self.total_bytes += nbytes
        self.total_seconds += now - self._counted
        self._counted = now
        self._best.add(nbytes, now, 2 * self.cycle)  # a peak needs longer samples than a median
        is_sampled = self._rates.add(nbytes, now, self.cycle if has_queue else 0)
        if is_sampled and len(self._rates.samples) >= MIN_RATE_SAMPLES:
            self.rate = median(self._rates.samples)
        if not left and not has_queue:
            if self._nbytes >= MIN_BURST_BYTES and now > self._since:
                self.burst = max(self.burst, self._nbytes / (now - self._since))
            self._since = None

    def record_zeros(self, nbytes: int, in_flight: int) -> None:
        """Count payloads that were mostly zeros, whose scanning limits their rate.

        The measurement is discarded once they outweigh the bytes on the link. Otherwise one such
        tensor in each short step would leave a sender without any rate.
        """
        self._skipped += nbytes
        if self._skipped > self._nbytes + in_flight:
            self.interrupt()

    def interrupt(self) -> None:
        """Discard the current sample, since something other than the link has limited it."""
        self._since = None

    def timeout(self, in_flight: int) -> float:
        """Return the seconds without progress after which a connection counts as dead (C2)."""
        expected = in_flight / min(self._rates.samples, default=FALLBACK_RATE)
        return min(MIN_TIMEOUT + TIMEOUT_FACTOR * expected, MAX_TIMEOUT)

    @property
    def capacity(self) -> float:
        """The link's peak rate in bytes/s, or 0 if there are too few samples.

        It is for monitoring. Under the window it is the pace of the job, and not of this link.
        """
        samples = sorted(self._best.samples)
        return (
            samples[-1 - len(samples) // CAPACITY_TRIM]
            if len(samples) >= MIN_CAPACITY_SAMPLES
            else 0.0
        )

    def describe(self) -> dict[str, float]:
        """Return the link statistics for a heartbeat."""
        known = {"burst": self.burst, "trip": self.latency}
        rates = {"uplink": self.rate, "capacity": self.capacity}
        return rates | {name: value for name, value in known.items() if value}
