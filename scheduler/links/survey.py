"""Survey: chooses the probes among some places, and concludes which places are slow. No I/O.

A place is a machine, or a named site. A probe gives the lower rate of its two ends, and noise
lowers it further. So any probe can show that its ends are fast, but only one that runs alone, with
neither end busy, can show that a link is slow. In doubt, links are equal.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import chain, islice
from statistics import median, median_high
from typing import Final

SIMILAR: Final = 0.8  # a rate of at least this fraction of another counts as equal to it
FAR_BELOW: Final = 0.4  # fraction of the usual rate below which two probes are proof
ATTEMPTS: Final = 4  # partners that a slow place must try, and probes that are proof otherwise
MANY_PAIRS: Final = 8  # in a round, from which its fastest probes are likely to be bursts


@dataclass(slots=True)
class Sample:
    """A probe between two places. LinkProbes sets its rate, which is 0 if it has failed."""

    sender: str
    server: str
    rate: float = 0.0
    is_busy: bool = False
    pairs: int = 1  # that were probed at the same time

    def get_partner(self, name: str) -> str:
        """Return the other end."""
        return self.server if name == self.sender else self.sender


Rounds = Iterator[list[Sample]]
"""Yields the probes to run at the same time, and reads their results when it is resumed."""


class Survey:
    """The probes among some places, and what has followed from them.

    Attributes:
        homes: The places with workers, which send probes, and their positions by rank.
        hosts: The places with servers, which echo them, and their positions.
        usual: The bytes/s of the fast places, or 0 if unknown.
        rates: The rate of each place that was measured.
        slow: The places that are slower than usual.
        doubtful: The places whose rate may be understated, for example by busy processors.
        failed: The places that no probe has reached.
        due: The places that ``measure`` has yet to judge.
    """

    def __init__(self) -> None:
        self.homes: dict[str, int] = {}
        self.hosts: dict[str, int] = {}
        self.usual = 0.0
        self.rates: dict[str, float] = {}
        self.slow: set[str] = set()
        self.doubtful: set[str] = set()
        self.failed: set[str] = set()
        self.due: set[str] = set()
        self.samples: dict[str, list[Sample]] = {}
        self._peak = 0.0  # of ``usual``

    def set_places(self, homes: list[str], hosts: list[str]) -> None:
        """Note new places, and forget those that have left, which may return with another rate."""
        self.homes = {name: index for index, name in enumerate(homes)}
        self.hosts = {name: index for index, name in enumerate(hosts)}
        names = [name for name in homes if hosts not in ([], [name])]
        names += [name for name in hosts if homes not in ([], [name])]
        self.due.update(name for name in names if name not in self.samples)
        self.samples = {name: self.samples.get(name, []) for name in names}
        self.rates = {name: self.rates[name] for name in names if name in self.rates}
        for marked in (self.slow, self.doubtful, self.failed, self.due):
            marked.intersection_update(names)

    def restart(self) -> None:
        """Discard all probes. The conclusions remain until there are new ones."""
        self.samples = {name: [] for name in self.samples}
        self.due = set(self.samples)

    def measure(self) -> Rounds:
        """Judge the places that are due, on quiet links. A new call continues an unfinished one."""
        while self.due and (samples := self._match(self._list_untried())):
            yield from self._run(samples)
        if self.due and (samples := self._list_samples()):
            best = max(samples, key=lambda sample: sample.rate)
            again = self._match({best.server: [best.sender]})
            if again and self._estimate_rate(samples) < SIMILAR * best.rate:
                yield from self._run(again)  # it was a burst, or is the only fast pair
            self.usual = self._estimate_rate(self._list_samples())
            self._peak = max(self._peak, self.usual)
        measured = sorted(name for name in self.due - self.failed if self.samples[name])
        cleared = 0  # if the slowest places are fast alone, the others have only been crowded too
        for name in sorted(measured, key=lambda name: self._estimate_rate(self.samples[name])):
            was_fast = self._is_fast(name, self.usual)
            if was_fast or name in self.slow or cleared < ATTEMPTS:
                yield from self._judge(name)
                cleared += not was_fast and name not in self.slow
            self.rates.setdefault(name, self._estimate_rate(self.samples[name]))
            self.due.discard(name)
        if self.usual < SIMILAR * self._peak:  # all links have slowed down, and may recover
            self.doubtful.update(measured)
        self.due.clear()

    def check(self, names: Container[str], suspects: Container[str]) -> Rounds:
        """Probe these places beside the job's traffic, and restart if one of them has changed.

        The traffic lowers the rates, so only ``suspects`` are tested for having become slower.
        """
        fast = [s for s in self._list_samples() if self.slow.isdisjoint((s.sender, s.server))]
        most = max((sample.pairs for sample in fast), default=None)  # pairs may share a limit
        expected = median([sample.rate for sample in fast if sample.pairs == most] or [self.usual])
        attempts = {name: 0 for name in self.samples if name in names}
        while max(attempts.values(), default=0) < ATTEMPTS:
            choices = {}
            for name, count in attempts.items():
                partners = self._list_partners(name, self.slow | self.failed)
                partners = partners[count:] + partners[:count]
                choices[name] = sorted(partners, key=lambda other: attempts.get(other) != 0)
            samples = self._match(choices)[:most]
            if not samples:
                return
            yield samples
            for sample in samples:
                for name in attempts.keys() & {sample.sender, sample.server}:
                    attempts[name] += 1
                    is_slower = name in suspects and self._is_slower(name, sample, expected)
                    if is_slower and sample.is_busy:
                        self.doubtful.add(name)
                        del attempts[name]
                    elif self._is_faster(name, sample):
                        # The job's pushes count toward the rate, and a heap of them flatters it.
                        is_clear = FAR_BELOW * sample.rate > self.rates.get(name, 0.0)
                        attempts[name] += ATTEMPTS if is_clear or name in self.failed else 1
                        self.failed.discard(name)
                    elif not is_slower:
                        del attempts[name]
                        if self.usual >= SIMILAR * self._peak:
                            self.doubtful.discard(name)
        self.restart()

    def _is_slower(self, name: str, sample: Sample, expected: float) -> bool:
        if name in self.slow:
            expected = self.rates[name]
        return 0 < sample.rate < SIMILAR * expected

    def _is_faster(self, name: str, sample: Sample) -> bool:
        if name in self.failed:
            return sample.rate > 0
        if name in self.slow:
            return SIMILAR * sample.rate > self.rates[name]
        return name in self.doubtful and not sample.is_busy and SIMILAR * sample.rate > self.usual

    def _list_untried(self) -> dict[str, list[str]]:
        """Return the partners that each place has yet to try, beside other pairs."""
        top = max([self.usual, *(sample.rate for sample in self._list_samples())])
        untried = {}
        for name, samples in self.samples.items():
            if name not in self.due or name in self.failed:
                continue
            if any(sample.rate >= FAR_BELOW * top for sample in samples):
                self.rates.setdefault(name, top)  # it may sum even if the survey is interrupted
            partners = self._list_partners(name, self.failed)
            if self._is_fast(name, top):
                is_top_unknown = name in self.homes and not self.usual
                partners = partners[: ATTEMPTS - 1] if is_top_unknown else []
            tried = {sample.get_partner(name) for sample in samples}
            untried[name] = [partner for partner in partners if partner not in tried]
        return untried

    def _judge(self, name: str) -> Rounds:
        """Probe a place alone with its best partner, until it has proved to be fast or slow."""
        samples = self.samples[name]
        self.doubtful.discard(name)
        while not self._is_fast(name, self.usual):
            rate = self._estimate_rate(samples)
            if name in self.slow and SIMILAR < rate / self.rates[name] < 1 / SIMILAR:
                return
            fast = {other for other in self.samples if self._is_fast(other, self.usual)}
            valid = [sample for sample in samples if sample.get_partner(name) in fast]
            alone = [sample for sample in valid if sample.pairs == 1]
            busy = sum(sample.is_busy for sample in alone)
            if len(alone) - busy >= (2 if rate < FAR_BELOW * self.usual else ATTEMPTS):
                self.rates[name] = rate
                self.slow.add(name)
                return
            partners = [s.get_partner(name) for s in sorted(valid, key=lambda s: -s.rate)]
            partners += self._list_partners(name, self.samples.keys() - fast)
            probe = self._match({name: [other for other in partners if other not in self.failed]})
            if busy >= ATTEMPTS or not probe or name in self.failed:
                self.doubtful.add(name)
                return
            yield from self._run(probe)
        self.rates[name] = max(sample.rate for sample in samples)
        self.slow.discard(name)
        if all(sample.is_busy for sample in samples):
            self.doubtful.add(name)

    def _is_fast(self, name: str, usual: float) -> bool:
        """Return whether a probe has come as near to the usual rate as its processors allowed."""
        for sample in self.samples[name]:
            is_excused = sample.is_busy and name not in self.slow
            if sample.rate >= (FAR_BELOW if is_excused else SIMILAR) * usual:
                return True
        return False

    def _run(self, samples: list[Sample]) -> Rounds:
        yield samples
        rates = [sample.rate for sample in samples if sample.rate]
        earlier = self._list_samples()
        is_large = len(rates) >= MANY_PAIRS or any(s.pairs >= MANY_PAIRS for s in earlier)
        if is_large and len(rates) > 1:  # one burst would put all other places in doubt
            most = max(median_high(rates), self.usual, *(sample.rate for sample in earlier))
            for sample in samples:
                sample.rate = min(sample.rate, most)
        for sample in samples:
            sample.pairs = len(samples)
            if sample.rate:
                self.samples[sample.sender].append(sample)
                self.samples[sample.server].append(sample)
            else:
                self.failed.add(sample.server)

    def _list_samples(self) -> list[Sample]:
        return [s for name, samples in self.samples.items() for s in samples if s.sender == name]

    def _list_partners(self, name: str, excluded: Container[str]) -> list[str]:
        """Return a training place's neighbors by rank, which may share its rack, and then spares.

        A spare may be near any of the training places, so its partners are far apart.
        """
        homes, count = list(self.homes), ATTEMPTS
        others: Iterable[str]
        if name in self.homes:
            spares = [host for host in self.hosts if host not in self.homes]
            others = chain(_walk(homes, self.homes[name]), _walk(spares, self.homes[name]))
        else:
            ring, count = list(_walk(homes, self.hosts[name])), ATTEMPTS - 1
            others = dict.fromkeys([ring[0], ring[-1], ring[len(ring) // 2], *ring])
        usable = (other for other in others if other not in excluded and self._pair(name, other))
        return list(islice(usable, count))

    def _pair(self, name: str, partner: str) -> Sample | None:
        """Return a probe of ``name``, or else one from it, if either is possible."""
        for sender, server in (partner, name), (name, partner):
            if sender != server and sender in self.homes and server in self.hosts:
                return Sample(sender, server)
        return None

    def _match(self, choices: Mapping[str, list[str]]) -> list[Sample]:
        """Give each place in turn the first of its partners that is still free."""
        taken: set[str] = set()
        samples = []
        for name, partners in choices.items():
            for partner in partners:
                if taken.isdisjoint((name, partner)) and (sample := self._pair(name, partner)):
                    samples.append(sample)
                    taken |= {name, partner}
        return samples

    @staticmethod
    def _estimate_rate(samples: list[Sample]) -> float:
        """Return the rate of the best probes. A shaped link's burst can flatter any one of them."""
        rates = sorted(sample.rate for sample in samples)
        rates = rates[:-1] or rates
        return median(rate for rate in rates if rate >= SIMILAR * rates[-1])


def _walk(names: list[str], start: int) -> Iterator[str]:
    """Yield the names of a circle by their distance from a position."""
    for step in range(len(names)):
        offset = (step + 1) // 2 if step % 2 else -(step // 2)
        yield names[(start + offset) % len(names)]
