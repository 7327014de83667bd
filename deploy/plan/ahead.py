"""What ``gradsum plan`` says of training that does not wait for the network in each step."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from gradsum.deploy.commands.status import columns
from gradsum.scheduler.estimator.cluster import Cluster
from gradsum.scheduler.estimator.profiles import Profile
from gradsum.scheduler.estimator.run import simulate

EVERY: Final = (10, 50, 500)
"""Steps between two sums that the report shows."""

_NOTHING: Final = 1e-6  # seconds of computation


@dataclass(frozen=True, slots=True)
class Ahead:
    """Seconds of a step on average. setting: what to pass. waiting: if ranks wait for each sum.
    overlapped: if they go on meanwhile; None where they never wait."""

    setting: str
    waiting: float | None
    overlapped: float


def ahead(shape: Profile, cluster: Cluster) -> tuple[Ahead, ...]:
    """Estimates from the computation of a step, and the simulated time of one sum alone."""
    compute = shape.seconds
    alone = simulate(shape.paced(_NOTHING), cluster, barrier=True).seconds
    return (
        Ahead("slack=1", None, max(compute, alone)),
        *(
            Ahead(f"sync_every={steps}", compute + alone / steps, max(compute, alone / steps))
            for steps in EVERY
        ),
    )


def describe(found: tuple[Ahead, ...], servers: int) -> Iterator[str]:
    """The lines of the report."""
    yield f"without a sum in each step, with {servers} CPU servers:"
    yield from columns(
        ("setting", "step ms", "with overlap ms"),
        [
            (
                row.setting,
                "-" if row.waiting is None else f"{row.waiting * 1e3:.1f}",
                f"{row.overlapped * 1e3:.1f}",
            )
            for row in found
        ],
    )
