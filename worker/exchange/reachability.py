"""Which workers can connect to which, from the tests of one rank on each machine. No I/O.

Each address is tested twice: on an ephemeral port, and on the port that a worker would get from
``port_range``. All ranks have all results, so they agree on the direction of each pair.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from gradsum.proto.address import Address, Advertised
from gradsum.proto.transport.reach import Failure, Target

_KINDS: Final = 2  # of ports: the targets of an address are an ephemeral port and one of the range
_EPHEMERAL: Final = 0
_RANGED: Final = 1


def list_targets(hosts: Sequence[str], outer: Advertised, ports: Sequence[int]) -> list[Target]:
    """Return what to test for a machine whose workers may take ``ports``."""
    kinds = (0,), (*ports, 0)
    return [Target(host, outer, kind) for host in hosts for kind in kinds]


def split_failures(failures: Sequence[Failure]) -> tuple[list[Failure], list[Failure]]:
    """Return the failures on ephemeral ports, and those within ``port_range``."""
    ephemeral = [each for each in failures if each.number % _KINDS == _EPHEMERAL]
    ranged = [each for each in failures if each.number % _KINDS == _RANGED]
    return ephemeral, ranged


class Listing(NamedTuple):
    """A rank's own address, the one that leads to it through NAT, and the number of its target."""

    inner: Address
    outer: Address
    target: int


class Reachability:
    """The results of the tests, as one rank uses them.

    Args:
        rank: This rank.
        local_rank: Spreads the ranks of a machine over its addresses.
        targets: This machine's, from ``list_targets``.
        failures: Those of all machines.
        testers: For each rank, the member of ``failures`` that stands for its machine.

    Attributes:
        host: The numeric address to listen on.
        ports: Those to prefer to an ephemeral one.
        listings: Those of all ranks, which the owner gathers once they listen.
    """

    def __init__(
        self,
        rank: int,
        local_rank: int,
        targets: Sequence[Target],
        failures: Iterable[Failure],
        testers: Mapping[int, int],
    ) -> None:
        self.listings: Mapping[int, Listing] = {}
        self._rank, self._testers = rank, testers
        self._refused: dict[tuple[int, int], set[int]] = defaultdict(set)  # by owner and target
        for failure in failures:
            self._refused[failure.owner, failure.number].add(failure.source)
        first = _KINDS * local_rank % len(targets)
        self._ephemeral, self._ranged = first + _EPHEMERAL, first + _RANGED
        self.host, self._outer, ports = targets[self._ranged]
        self.ports = [port for port in ports if port]
        own = testers[rank]
        if self._refused[own, self._ranged] - self._refused[own, self._ephemeral]:
            self.ports = []  # the range is open to fewer machines

    def describe_port(self, bound: Address) -> Listing:
        """Return what the other ranks need to know of the port that this rank has got."""
        target = self._ranged if bound.port in self.ports else self._ephemeral
        return Listing(bound, self._outer.translate(bound), target)

    def find_address(self, rank: int) -> Address:
        """Return the address at which this rank dials another."""
        own, other = self.listings[self._rank], self.listings[rank]
        is_neighbor = (own.inner.host, own.outer.host) == (other.inner.host, other.outer.host)
        return other.inner if is_neighbor else other.outer  # a neighbor needs no gateway

    def can_dial(self, source: int, owner: int) -> bool:
        """Return whether rank ``owner`` admits the connections of rank ``source``."""
        tester, own = self._testers[source], self._testers[owner]
        refused = self._refused.get((own, self.listings[owner].target), ())
        return tester == own or tester not in refused

    def find_separated_pair(self, ranks: Iterable[int]) -> tuple[int, int] | None:
        """Return two of ``ranks`` that can connect in neither direction, if there are any."""
        kinds: dict[tuple[int, int], int] = {}  # one rank of each machine and target
        for rank in ranks:
            kind = self._testers[rank], self.listings[rank].target
            if self._refused.get(kind):
                kinds.setdefault(kind, rank)
        for first in kinds.values():
            for second in kinds.values():
                if not self.can_dial(first, second) and not self.can_dial(second, first):
                    return first, second
        return None
