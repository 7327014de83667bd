"""Network model: a full-duplex link for each machine, and a switch that is never congested.

A frame occupies the sender's outgoing link for its bytes divided by the rate, and the receiver's
incoming link for as long, from the arrival of its first byte on (packets do not wait for each
other). Each direction carries frames in order of arrival. Frames within a machine take no time.

One machine may stand for several equal ones that do the same at the same time (see cluster.py); the
bytes are then those of one of them.
"""

from __future__ import annotations

from tests.scheduler.simulator.clock import Event, VirtualClock


class LinkDirection:
    """The sending or receiving direction of a simulated network link."""

    def __init__(self, rate: float) -> None:
        self.rate = rate
        self.free = 0.0
        self.carried = 0.0  # bytes in total

    def reserve(self, now: float, nbytes: float) -> tuple[float, float]:
        """Occupy the simulated link for a frame, and return its start and end times in seconds."""
        begin = max(now, self.free)
        self.free = begin + nbytes / self.rate
        self.carried += nbytes
        return begin, self.free


class SimulatedMachine:
    """A simulated machine that represents ``count`` real ones with links of ``rate`` bytes/s."""

    def __init__(self, rate: float, count: float = 1) -> None:
        self.count = count
        self.up = LinkDirection(rate)
        self.down = LinkDirection(rate)


class Network:
    """A simulated network that delivers frames between machines, modeling bandwidth and latency."""

    def __init__(self, clock: VirtualClock, latency: float) -> None:
        """Create a simulated network with a latency of ``latency`` seconds between machines."""
        self._clock = clock
        self._latency = latency

    def send(
        self,
        source: SimulatedMachine,
        target: SimulatedMachine,
        out: float,
        into: float,
        deliver: Event,
    ) -> None:
        """Simulate a transfer of ``out`` bytes on the sender's link and ``into`` on the
        receiver's.
        """
        if source is target:
            elsewhere = 1 - 1 / source.count  # one machine of the group is the receiver itself
            out, into = out * elsewhere, into * elsewhere
        if not out:
            self._clock.at(self._clock.now, deliver)
            return
        begin, end = source.up.reserve(self._clock.now, out)

        def enter() -> None:
            _, last = target.down.reserve(self._clock.now, into)
            self._clock.at(max(last, end + self._latency), deliver)

        self._clock.at(begin + self._latency, enter)

    def tell(self, deliver: Event) -> None:
        """Deliver a simulated control message after the network latency, without using
        bandwidth.
        """
        self._clock.at(self._clock.now + self._latency, deliver)
