"""What the coordinator knows about the machines' links, for the status and for monitoring."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

LINK: Final = "link"
PROCESSOR: Final = "processor"

SHOWN: Final = 256  # machines, and pairs, in a status; the slowest come first
CROWDING: Final = 4  # factor by which other probes and busy processors may lower a pair's rate


class MachineShare(NamedTuple):
    """A machine's measured rate, and the fraction of all bytes that its servers sum.

    Attributes:
        machine: Its ID, since several may have one ``host`` name.
        site: The name of its site, or "".
        is_spare: Whether it runs no worker.
        rate: The bytes/s that it carries in each direction, or 0 if that was not measured.
        limit: ``LINK`` or ``PROCESSOR`` if that makes it slower than the others, else "".
        reason: Why it has this share, or "" if that is the usual share for equal links.
        site_rate: The bytes/s between its named site and the others, or 0 if not measured.
    """

    machine: str
    host: str
    site: str
    is_spare: bool
    rate: float
    limit: str
    share: float
    reason: str
    site_rate: float = 0.0


class PairRate(NamedTuple):
    """The bytes/s in each direction between a worker's and a server's machine, given by ID.

    ``is_slow`` says that other pairs are clearly faster.
    """

    sender: str
    server: str
    rate: float
    is_slow: bool


class LinkReport(NamedTuple):
    """All machines, and the pairs that were probed, each with the slowest first.

    ``usual_rate`` is that of the fast machines in bytes/s, or 0 if nothing was measured.
    """

    machines: tuple[MachineShare, ...] = ()
    pairs: tuple[PairRate, ...] = ()
    usual_rate: float = 0.0

    def find_slowest_rate(self) -> float:
        """Return the bytes/s of the slowest link in use, or 0 if one of them is not measured."""
        used = [machine for machine in self.machines if machine.share or not machine.is_spare]
        names = {machine.machine for machine in used}
        rates = [machine.rate for machine in used]
        rates += [machine.site_rate for machine in used if machine.site_rate]
        crowded = min(rates, default=0.0) / CROWDING
        for pair in self.pairs:  # a slow link between two racks shows only here
            if pair.rate < crowded and {pair.sender, pair.server} <= names:
                rates.append(pair.rate)
        return min(rates, default=0.0)

    def describe(self) -> dict[str, Any]:
        """Return the report as the status has it."""
        return {
            "usual_rate": self.usual_rate,
            "machines": [machine._asdict() for machine in self.machines[:SHOWN]],
            "pairs": [pair._asdict() for pair in self.pairs[:SHOWN]],
        }
