"""Survey: chooses pairs of places to probe, and concludes which places are slow. No I/O.

A place is a machine, or a named site. A probe gives the lower rate of its two ends, and noise
mostly lowers it. So one fast probe clears both ends, and a place is slow only if it has repeatedly
been slow with partners that are fast. A slow link between two groups therefore blames no place.
"""

from __future__ import annotations

import heapq
from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Iterator, Sequence
from itertools import chain
from statistics import median, median_low
from typing import Final, NamedTuple

SIMILAR: Final = 0.82  # a rate of at least this fraction of another counts as equal to it
NEAR_TOP: Final = 0.75  # the usual rate is the median of those above this fraction of the highest
FAR_BELOW: Final = 0.4  # fraction of the usual rate below which noise is no explanation
ATTEMPTS: Final = 3  # that must be slow, or two if they are far below
MAX_ATTEMPTS: Final = 6
MAX_RETRIES: Final = 3  # pauses for a place that answers only outside of them
OUTLIER: Final = 2.0  # factor by which a probe can overstate a rate
RECOVERED: Final = 1.5  # factor by which a recheck must be faster, unless it nears the usual rate
PARTNERS: Final = 3  # of each training place, while the highest rate may not have been found
NEIGHBORS: Final = 4  # by rank, that a training place must try, since they may be in its rack


class Place(NamedTuple):
    """A machine or site. Workers send probes, and servers echo them."""

    name: str
    has_workers: bool
    has_servers: bool

    def can_probe(self, other: Place) -> bool:
        """Return whether this place can send a probe to ``other``."""
        return self.has_workers and other.has_servers and self.name != other.name

    def can_pair(self, other: Place) -> bool:
        """Return whether either place can send a probe to the other."""
        return self.can_probe(other) or other.can_probe(self)


class Sample(NamedTuple):
    """The result of a probe for one of its ends. ``is_busy`` says that end's processor was."""

    partner: str
    rate: float
    is_busy: bool
    is_partner_busy: bool


class Survey:
    """The probes among some places, and what has followed from them.

    Attributes:
        usual: The bytes/s of the fast places, or 0 if unknown.
        rates: The rate of each place that was measured.
        slow: The places that are slower than usual.
        busy: Those among them whose processor was the limit.
        unmeasured: The places with servers whose probes have failed, or are not complete.
    """

    def __init__(self) -> None:
        self.usual = 0.0
        self.rates: dict[str, float] = {}
        self.slow: set[str] = set()
        self.busy: set[str] = set()
        self.unmeasured: set[str] = set()
        self._top = 0.0  # the usual rate of the last complete survey
        self._retries: Counter[str] = Counter()
        self._samples: defaultdict[str, list[Sample]] = defaultdict(list)
        self._settled: set[str] = set()
        self._unreachable: set[str] = set()
        self._favorites: dict[str, str] = {}  # the partner with which a place was fastest
        self._rechecks = 0

    def is_due(self, places: Sequence[Place]) -> bool:
        """Return whether a place that can be probed is not measured yet."""
        homes = [place for place in places if place.has_workers]
        hosts = [place for place in places if place.has_servers]
        some = homes[:2] + hosts[:2]  # of two, at least one is another place
        unsettled = (place for place in places if place.name not in self._settled)
        return any(place.can_pair(other) for place in unsettled for other in some)

    def restart(self) -> None:
        """Discard all probes. The conclusions remain until ``conclude``."""
        self._samples.clear()
        self._settled.clear()
        self._unreachable.clear()

    def follow(self, places: Sequence[Place]) -> None:
        """Note new places, and forget those that have left, which may return with another rate."""
        names = {place.name for place in places}
        self.unmeasured = {p.name for p in places if p.has_servers and p.name not in self.rates}
        for name in [name for name in {*self._settled, *self._samples} if name not in names]:
            for known in (self._samples, self.rates, self._favorites):
                known.pop(name, None)
            for marked in (self._settled, self._unreachable, self.slow, self.busy):
                marked.discard(name)

    def add(self, sender: str, server: str, rate: float, busy: tuple[bool, bool]) -> None:
        """Record a probe, which has failed if ``rate`` is 0. ``busy`` is that of its two ends."""
        if not rate:
            self._unreachable.add(server)
            return
        self._samples[sender].append(Sample(server, rate, *busy))
        self._samples[server].append(Sample(sender, rate, *reversed(busy)))
        if self._find_lone_top() == {sender, server}:
            rates = [sample.rate for sample in self._samples[sender] if sample.partner == server]
            # Earlier probes refute nothing: they may have shared a switch with other pairs.
            if len(rates) - rates.index(max(rates)) >= ATTEMPTS:  # the highest was an outlier
                for name in (sender, server):
                    self._samples[name].remove(max(self._samples[name], key=lambda s: s.rate))

    def choose_pairs(self, places: Sequence[Place]) -> list[tuple[Place, Place]]:
        """Return the next round of disjoint pairs, or none if the survey is complete.

        The training places among ``places`` are in the order of their ranks.
        """
        if not self.is_due(places):
            return []
        ring = _Ring([place for place in places if place.name not in self._unreachable])
        usual, fast = self._find_fast()
        if lone := sorted(self._find_lone_top()):
            ends = [place for name in lone for place in ring.find(name)]
            if len(ends) == 2 and ends[0].can_pair(ends[1]):
                return [(ends[0], ends[1])]
        wishes = []
        for place in ring.places:
            partners = self._list_partners(place, ring, usual, fast)
            wishes.append((place.name in fast, len(self._samples[place.name]), place, partners))
        wishes.sort(key=lambda wish: (wish[0], wish[1], wish[2].has_workers))
        return _match((place, partners) for _, _, place, partners in wishes)

    def conclude(self, places: Sequence[Place]) -> None:
        """Update the attributes. If probes are still missing, the survey remains due."""
        is_complete = not self.choose_pairs(places)
        ring = _Ring([place for place in places if place.name not in self._unreachable])
        usual, fast = self._find_fast()
        measured = [place for place in ring.places if self._samples[place.name]]
        slow = {place.name for place in measured if self._is_slow(place, ring, usual, fast)}
        decided = {place.name for place in measured} if is_complete else slow
        for name in decided:
            best = max(self._samples[name], key=lambda sample: sample.rate)
            self._favorites[name] = best.partner
            if name not in slow:
                self.rates[name] = best.rate
            elif not (name in self.slow and _is_similar(best.rate, self.rates[name])):
                # The burst of a shaped link can flatter one probe, and too large a share does harm.
                rates = (sample.rate for sample in self._samples[name])
                self.rates[name] = median_low(r for r in rates if r * OUTLIER >= best.rate)
        if usual and not _is_similar(usual, self.usual):
            self.usual = usual
        self.slow = slow | (self.slow - decided)
        self.busy = {name for name in slow if _is_mostly_busy(self._samples[name])}
        self.unmeasured -= decided
        if is_complete:
            self._top = self.usual
            self._settled |= {place.name for place in places}

    def retry(self, name: str) -> None:
        """Make the survey due for a place whose probe has failed, but which answers now."""
        self._retries[name] += 1
        self._unreachable.discard(name)
        self._settled.discard(name)

    def list_failed(self) -> set[str]:
        """Return the places that no probe has reached, and that are worth another try."""
        return {name for name in self._unreachable if self._retries[name] < MAX_RETRIES}

    def choose_rechecks(
        self, places: Sequence[Place], names: Container[str]
    ) -> list[tuple[Place, Place]]:
        """Return a probe of each of these places, from another fast partner each time."""
        self._rechecks += 1
        ring, wishes = _Ring(places), []
        for place in places:
            if place.name in names:
                others = ring.list_homes(place, self._rechecks)
                partners = [p for p in others if p.name not in names and p.can_probe(place)]
                wishes.append((place, partners))
        return [(partner, place) for place, partner in _match(wishes)]

    def has_recovered(self, name: str, partner: str, rate: float) -> bool:
        """Return whether a recheck, which competes with the job, shows that a place is faster."""
        if name not in self.rates:
            return False
        known = self.rates[name]
        if rate <= min(RECOVERED * known, max(self.usual * SIMILAR, known / SIMILAR)):
            return False
        self._favorites[name] = partner
        return True

    def _find_lone_top(self) -> set[str]:
        """Return the ends of the fastest probe, if no other one, nor an earlier survey, is near."""
        ends = [(s.rate, name) for name, found in self._samples.items() for s in found]
        ends = heapq.nlargest(3, ends)  # each probe has two
        if len(ends) < 3 or ends[2][0] >= NEAR_TOP * ends[0][0] or ends[0][0] * SIMILAR < self._top:
            return set()
        return {ends[0][1], ends[1][1]}

    def _find_fast(self) -> tuple[float, set[str]]:
        """Return the usual rate by the present probes, and the places that have reached it."""
        best = {name: max(s.rate for s in found) for name, found in self._samples.items() if found}
        if not best:
            return 0.0, set()
        least = NEAR_TOP * max(best.values())
        rates = (sample.rate for found in self._samples.values() for sample in found)
        usual = median(rate for rate in rates if rate >= least)
        return usual, {name for name, rate in best.items() if rate >= SIMILAR * usual}

    def _list_partners(
        self, place: Place, ring: _Ring, usual: float, fast: set[str]
    ) -> Iterable[Place]:
        """Return the partners for a place's next probe, the best first; none if it needs none."""
        samples = self._samples[place.name]
        tried = {sample.partner for sample in samples}
        favorite = ring.find(self._favorites.get(place.name, ""))
        nearest = chain(favorite, ring.list_homes(place, len(samples)), ring.spares)
        others = (other for other in nearest if place.can_pair(other))
        if not samples:
            if place.name in self._settled:
                return ()
            return (
                sorted(others, key=lambda other: other.name in self.slow) if self.slow else others
            )
        if place.name not in fast:
            attempts = sum(sample.partner in fast for sample in samples)
            if attempts >= MAX_ATTEMPTS or self._is_slow(place, ring, usual, fast):
                return ()
            untried = [p for p in ring.list_neighbors(place) if p.name not in tried]
            fit = (other for other in others if other.name in fast)
            if attempts >= ATTEMPTS:  # they disagree, so some paths may be slow
                best = max(samples, key=lambda sample: sample.rate).partner
                return untried or sorted(fit, key=lambda other: other.name != best)
            return untried or sorted(fit, key=lambda other: other.name in tried)
        has_found_top = self._top and usual >= SIMILAR * self._top
        if has_found_top or not place.has_workers or place.name in self._settled:
            return ()
        peers = ring.list_neighbors(place) or list(others)
        if sum(peer.name in tried for peer in peers) >= PARTNERS:
            return ()
        return [peer for peer in peers if peer.name not in tried]

    def _is_slow(self, place: Place, ring: _Ring, usual: float, fast: set[str]) -> bool:
        """Return whether the probes prove that a place is slower than usual."""
        samples = self._samples[place.name]
        attempts = [sample for sample in samples if sample.partner in fast]
        if place.name in fast or not attempts:
            return False
        best = max(sample.rate for sample in samples)
        if place.name in self.slow and _is_similar(best, self.rates[place.name]):
            return True
        tried = {sample.partner for sample in samples}
        if any(neighbor.name not in tried for neighbor in ring.list_neighbors(place)):
            return False
        if best < FAR_BELOW * usual:
            return len(attempts) >= 2
        # Probes that are far below the others have met another limit than this place's link.
        second = max(heapq.nlargest(2, (sample.rate for sample in samples))[-1], best / OUTLIER)
        calm = (sample for sample in attempts if not (sample.is_busy or sample.is_partner_busy))
        return sum(sample.rate >= NEAR_TOP * second for sample in calm) >= ATTEMPTS


class _Ring:
    """The training places in a circle by rank, and the spare ones."""

    def __init__(self, places: Sequence[Place]) -> None:
        self.places = places
        self.homes = [place for place in places if place.has_workers]
        self.spares = [place for place in places if not place.has_workers]
        self._by_name = {place.name: place for place in places}
        groups = self.homes, self.spares
        self._indices = {place.name: i for group in groups for i, place in enumerate(group)}

    def find(self, name: str) -> list[Place]:
        """Return the place with this name, if there is one."""
        return [self._by_name[name]] if name in self._by_name else []

    def list_homes(self, place: Place, attempt: int) -> Iterator[Place]:
        """Yield all training places by their distance from a start.

        The start of a spare moves far with each attempt, since it may be near only some of them.
        """
        count, start = len(self.homes), self._indices[place.name]
        if not place.has_workers:
            start += attempt * (count // 2) + attempt // 2
        for step in range(count):
            offset = (step + 1) // 2 if step % 2 else -(step // 2)
            yield self.homes[(start + offset) % count]

    def list_neighbors(self, place: Place) -> list[Place]:
        """Return the nearest training places with which a training place can pair."""
        found: list[Place] = []
        for other in self.list_homes(place, 0) if place.has_workers else ():
            if place.can_pair(other):
                found.append(other)
            if len(found) == NEIGHBORS:
                break
        return found


def _match(wishes: Iterable[tuple[Place, Iterable[Place]]]) -> list[tuple[Place, Place]]:
    """Give each place in turn the first of its partners that is still free."""
    taken: set[str] = set()
    pairs = []
    for place, partners in wishes:
        if place.name not in taken:
            partner = next((other for other in partners if other.name not in taken), None)
            if partner is not None:
                pairs.append((place, partner))
                taken |= {place.name, partner.name}
    return pairs


def _is_similar(one: float, other: float) -> bool:
    return min(one, other) >= SIMILAR * max(one, other)


def _is_mostly_busy(samples: Sequence[Sample]) -> bool:
    return 2 * sum(sample.is_busy for sample in samples) > len(samples)
