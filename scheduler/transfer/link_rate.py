"""Decides whether a job's links are slow enough for ``compression="auto"`` to compress. No I/O.

Every measurement can understate a link, so any of them can show that it is fast, and only an
undisturbed one that it is slow. In doubt, links are fast. ``judge_links`` has three steps:

1. If the coordinator's survey has found all links in use fast, nothing is timed.
2. Sums of growing size are timed. Their slices tell how many bytes have crossed each link, which
   for a small sum is many times its size. The difference of two sizes cancels the latency.
3. If few servers limit those sums, a slow worker may hide behind them. Unless the survey has
   measured its link, each worker then times a sum of its own.

The caller runs the sums, on a network or on virtual time::

    def time_sum(nbytes):
        seconds, slices = run(nbytes)  # [(machine of the server, length), ...]
        return Timing(seconds, count_load({"a": 1, "b": 1}, slices, servers=2))

    judge_links(time_sum).is_slow
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

FAST: Final = 225e6
"""The bytes/s from which a link is fast: 2 Gbit/s, less a tenth for headers and noise.

Above that, int8 costs more time than it saves. It removes 75% of the bytes, and a core encodes and
decodes 0.5 GB/s.
"""

SMALL: Final = 64 << 10  # bytes of the sum that measures the latency
SIZES: Final = (1 << 20, 4 << 20, 16 << 20, 64 << 20)  # of the further sums, as far as needed
BURST: Final = 2 << 20  # bytes that a slow link's token bucket may pass at once
MIN_SECONDS: Final = 0.1  # of a sum that shows a slow link
MIN_TRIPS: Final = 16  # the same in latencies, so that TCP and the credit have opened their windows
MIN_DEPTH: Final = 4  # slices for each server, below which pushes and sums may not overlap
FULL_DEPTH: Final = 16  # the same, from which the start and the end of a sum hardly count
LONG_SECONDS: Final = 1.0  # of a sum from which MIN_DEPTH is enough
MAX_SECONDS: Final = 3.0  # of a sum from which any depth is enough
OVERLAP: Final = 2  # by which a link seems slower if it carries the sums only after the pushes
ROUNDS: Final = 3  # of each size; the fastest counts, since the first may wait for a handshake
MIN_ROUNDS: Final = 2  # the same once they have taken LONG_SECONDS
EVEN: Final = 0.8  # of the busiest link's bytes, from which a sender's link is measured with it
MAX_ECHOES: Final = 32  # workers that time a sum of their own


class SurveyRate(NamedTuple):
    """The survey's bytes/s for the slowest link in use, or 0 if it has none.

    ``is_certain`` says that no busy processor and no other probe has lowered it.
    """

    rate: float = 0.0
    is_certain: bool = False


NO_SURVEY: Final = SurveyRate()


class Load(NamedTuple):
    """The bytes that one sum puts on the links, in each direction.

    Attributes:
        busiest: On the link that carries the most.
        lightest: On the senders' link that carries the least.
        serial: What one link would carry in the time of the sum, if no sum left its server before
            all pushes had arrived.
        depth: The number of its slices for each server that has a share.
    """

    busiest: int
    lightest: int
    serial: int
    depth: float


class Timing(NamedTuple):
    """One sum: the seconds of its slowest rank, and whether a processor may have limited it."""

    seconds: float
    load: Load
    is_busy: bool = False


class Verdict(NamedTuple):
    """Whether to compress, the slow link's bytes/s (else 0), and a phrase to follow "because"."""

    is_slow: bool
    rate: float
    reason: str


TimeSum = Callable[[int], Timing]
"""Runs and times one sum, to which each sender contributes the given number of bytes."""

_FAST: Final = Verdict(False, 0.0, "links are faster than a core compresses")
UNKNOWN: Final = Verdict(False, 0.0, "busy processors hide the rate of the links")


def count_load(senders: Mapping[str, int], slices: Iterable[tuple[str, int]], servers: int) -> Load:
    """Return the load of a sum. A place is a machine or a site, and has one link.

    Args:
        senders: The number of copies of the tensor that each place pushes.
        slices: The place of each slice's server, and the slice's length.
        servers: The number of servers that have a share.
    """
    summed: Counter[str] = Counter()
    count = 0
    for place, length in slices:
        summed[place] += length
        count += 1
    nbytes, copies = summed.total(), sum(senders.values())
    loads, phase = {}, 0
    for place in senders.keys() | summed.keys():
        own = senders.get(place, 0)
        pushed = own * (nbytes - summed[place])
        received = (copies - own) * summed[place]
        loads[place] = pushed + received
        phase = max(phase, pushed, received)
    if len(loads) == 1:  # all copies cross the loopback interface
        return Load(copies * nbytes, copies * nbytes, 2 * copies * nbytes, count / servers)
    lightest = min(loads[place] for place in senders)
    return Load(max(loads.values()), lightest, 2 * phase, count / servers)


def judge_links(
    time_sum: TimeSum,
    survey: SurveyRate = NO_SURVEY,
    echoes: Sequence[TimeSum] = (),
    timeout: float = math.inf,
) -> Verdict:
    """Return whether the slowest link in use carries less than 2 Gbit/s.

    Ranks that get the same timings make the same calls, and reach the same verdict.

    Args:
        time_sum: Times a sum of all senders. It is called several times for each size.
        survey: What the coordinator has measured.
        echoes: For each place with workers, times a sum to which only that place contributes.
        timeout: The seconds after which a sum fails. None is begun that may take half of them.
    """
    if survey.rate >= FAST:
        return _FAST
    if survey.is_certain:
        return _confirm_survey(time_sum, survey.rate, timeout)
    latency = _time_best(time_sum, SMALL)
    verdict, last = _judge_sums(time_sum, latency, SIZES, timeout)
    if verdict != _FAST or len(echoes) < 2:
        return verdict
    if _prove_rate(last) >= FAST or last.load.lightest >= EVEN * last.load.busiest:
        return verdict
    for time_echo in echoes[:: math.ceil(len(echoes) / MAX_ECHOES)]:
        verdict, _ = _judge_sums(time_echo, _time_best(time_echo, SMALL), SIZES[1:], timeout)
        if verdict != _FAST:
            break
    return verdict


def _confirm_survey(time_sum: TimeSum, rate: float, timeout: float) -> Verdict:
    """Accept a slow rate unless sums refute it. They use more flows than a probe does."""
    for timing in _time_sizes(time_sum, SIZES, timeout):
        if _prove_rate(timing) >= FAST:
            return _FAST
        is_spread = timing.seconds >= MIN_SECONDS and timing.load.depth >= MIN_DEPTH
        if is_spread or timing.seconds >= LONG_SECONDS:
            break
    return _report_slow(max(rate, _prove_rate(timing)))


def _judge_sums(
    time_sum: TimeSum, latency: Timing, sizes: Sequence[int], timeout: float
) -> tuple[Verdict, Timing]:
    """Time ever larger sums until the busiest link's rate is clear. Also return the last timing."""
    before = timing = latency
    for latest in _time_sizes(time_sum, sizes, timeout):
        before = timing
        timing = latest
        if _prove_rate(timing) >= FAST:
            return _FAST, timing
        if timing.seconds < max(MIN_SECONDS, MIN_TRIPS * _estimate_trip(latency, timing)):
            continue
        rate = _estimate_rate(latency, before, timing)
        is_clear = rate >= FAST or OVERLAP * rate < FAST
        if is_clear and _is_large_enough(timing):
            break
    rate = _estimate_rate(latency, before, timing)
    if rate >= FAST:
        return _FAST, timing
    if timing.load.depth < MIN_DEPTH and timing.load.serial >= FAST * timing.seconds:
        return _FAST, timing
    if timing.is_busy:
        return UNKNOWN, timing
    return _report_slow(rate), timing


def _is_large_enough(timing: Timing) -> bool:
    """Return whether a larger sum would take too long for the precision that it adds."""
    if timing.load.depth >= FULL_DEPTH or timing.seconds >= MAX_SECONDS:
        return True
    return timing.load.depth >= MIN_DEPTH and timing.seconds >= LONG_SECONDS


def _time_sizes(time_sum: TimeSum, sizes: Sequence[int], timeout: float) -> Iterator[Timing]:
    """Yield the timing of each size in turn, while the next one is far from the timeout."""
    expected = 0.0  # seconds for each byte
    for nbytes in sizes:
        if 2 * expected * nbytes > timeout:
            return
        timing = _time_best(time_sum, nbytes)
        expected = timing.seconds / nbytes
        yield timing


def _time_best(time_sum: TimeSum, nbytes: int) -> Timing:
    """Return the fastest of several sums. It counts as busy if any of them was."""
    timings = [time_sum(nbytes) for _ in range(MIN_ROUNDS)]
    while len(timings) < ROUNDS and sum(timing.seconds for timing in timings) < LONG_SECONDS:
        timings.append(time_sum(nbytes))
    best = min(timings, key=lambda timing: timing.seconds)
    return best._replace(is_busy=any(timing.is_busy for timing in timings))


def _prove_rate(timing: Timing) -> float:
    """Return the bytes/s that the link of every sender carries at least."""
    return (timing.load.lightest - BURST) / timing.seconds


def _estimate_trip(small: Timing, large: Timing) -> float:
    """Return the seconds of the small sum, without those of its bytes at the large one's rate."""
    rate = large.load.busiest / large.seconds
    return small.seconds - OVERLAP * small.load.busiest / rate


def _estimate_rate(latency: Timing, small: Timing, large: Timing) -> float:
    """Return the bytes/s of the busiest link, from what the larger sum has added."""
    trip = max(_estimate_trip(latency, large), 0.0)
    if large.load.depth < 1 and trip < large.seconds:  # no server had a further slice to receive
        return large.load.serial / (large.seconds - trip)
    if small.load.depth < 1:  # it has used only some links
        small = Timing(trip, Load(0, 0, 0, 0.0))
    if large.seconds <= small.seconds:
        return math.inf
    slope = (large.load.busiest - small.load.busiest) / (large.seconds - small.seconds)
    return max(slope, large.load.busiest / large.seconds)


def _report_slow(rate: float) -> Verdict:
    return Verdict(True, rate, f"the slowest link carries {rate / 1e6:.3g} MB/s")
