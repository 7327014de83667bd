"""The product of ways, compressions, practices and topologies, and what is refused in it."""

import itertools
from fnmatch import fnmatchcase
from typing import NamedTuple

from tests.combinations.practices import MIXES, SCRIPTS
from tests.combinations.problems import LinearLoss, Regression, SparseLinearLoss
from tests.combinations.ways import WAYS

RANDOM = "dithering:4"
COMPRESSIONS = (
    "none",
    "bf16",
    "int8",
    "topk:0.1+ef",
    "topk:0.1+ef+nesterov:0.5",
    "onebit+ef",
    RANDOM,
)


class Topology(NamedTuple):
    """per_machine: ranks that add their tensors first. service: see tests/e2e/services.py."""

    ranks: int
    per_machine: int
    service: str


TOPOLOGIES = {
    "direct": Topology(2, 1, "keys"),
    "group": Topology(4, 2, "keys group"),
    "relay": Topology(2, 2, "keys relay"),
    "site": Topology(2, 2, "keys site"),
}
SITE_PRACTICE = "scaler+accumulation+added"
"""A site is a relay to its ranks, so one practice is enough. tests/nodes has several machines."""

REFUSALS = {  # pattern of a case's id: part of the UsageError at set-up
    "attach-*-elastic*": "has fixed members",
    "backend-*-elastic*": "has fixed members",
    "optimizer-*-elastic*-group": "needs fixed members",
    "cross_barrier-*-elastic*-group": "needs fixed members",
    "gradsum_ddp-*-elastic*-group": "needs fixed members",
    "local_sgd-*-experts*": "split over the ranks",
    "diloco-*-experts*": "split over the ranks",
    "slack-*-experts*": "split over the ranks",
    "local_sgd-*auto_freeze-*": "AutoFreeze does not support local steps",
    "diloco-*auto_freeze-*": "AutoFreeze does not support local steps",
    "slack-*auto_freeze-*": "AutoFreeze does not support local steps",
    "*+ef*-relay": "relays sum the ranks of each machine first",
    "*+ef*-site": "but sites (this rank's is 'east') sum their ranks first",
}


class Case(NamedTuple):
    way: str
    compression: str
    practice: str
    topology: str = "direct"

    @property
    def id(self):
        return "-".join(self)

    @property
    def effective_compression(self):
        return self.compression if WAYS[self.way].compresses else "none"

    @property
    def refusals(self):
        """The messages that may refuse this case; none if it must work."""
        name = self._replace(compression=self.effective_compression).id
        return [text for pattern, text in REFUSALS.items() if fnmatchcase(name, pattern)]

    @property
    def problem(self):
        """LinearLoss if timing is free, or if random numbers depend on buckets and slices."""
        ungrouped = self.topology == "group" and self.way in ("local_sgd", "diloco")
        direct = self.topology == "direct" or ungrouped  # local steps do not sum by machine
        unknown_seed = self.effective_compression == RANDOM and not direct
        if WAYS[self.way].deterministic and not unknown_seed:
            return Regression
        return SparseLinearLoss if "+nesterov" in self.compression else LinearLoss

    @property
    def pairs(self):
        """The pairs that this case tests. A practice meets a compression only where it is lossy."""
        lossy = WAYS[self.way].compresses and WAYS[self.way].deterministic
        partners = (self.way, self.compression) if lossy else (self.way,)
        return {
            (self.way, self.compression),
            *itertools.product(partners, self.practice.split("+")),
        }


CASES = [
    Case(*rest, topology)
    for topology in TOPOLOGIES
    for rest in itertools.product(
        WAYS, COMPRESSIONS, [SITE_PRACTICE] if topology == "site" else SCRIPTS
    )
]


def find_diagonal(case):
    """Order the cases as a Latin square does, which keeps the greedy cover small."""
    order = sorted(SCRIPTS, key=lambda name: "+" in name or not any(name in m for m in MIXES))
    place = list(WAYS).index(case.way) + order.index(case.practice)
    return (COMPRESSIONS.index(case.compression) - place) % len(COMPRESSIONS)


def cover_pairs():
    """Choose few direct cases that have every pair, in a working case if there is one."""
    chosen, covered = set(), set()
    for refused in (False, True):
        cases = [c for c in CASES if c.topology == "direct" and bool(c.refusals) == refused]
        pairs = {case: case.pairs for case in sorted(cases, key=find_diagonal)}
        while new := {case: len(each - covered) for case, each in pairs.items() if each - covered}:
            best = max(new, key=new.get)
            chosen.add(best)
            covered |= pairs[best]
    return chosen
