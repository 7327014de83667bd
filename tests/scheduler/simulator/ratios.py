"""How the payloads of a simulated job shrink on its links."""

from __future__ import annotations

import math
from typing import Final

from gradsum.deploy.plan.estimator.link_bytes import Encoding, Ratios

PLAIN: Final = Ratios()
"""The ratios of payloads that are not condensed."""

UNCONDENSED: Final = Encoding(condense=False)
"""Float32 gradients that travel as they are."""


def compute_ratios(encoding: Encoding, ranks: int, pushed: int = 1) -> Ratios:
    """Return how payloads shrink over TCP, if a push is the sum of ``pushed`` of the ranks.

    DistributedDataParallel divides each summand by the number of ranks. Unless that is a power of
    two, the division fills the low bits, which only a single rank's push can leave out.
    """
    fills_bits = ranks.bit_count() > 1 and not encoding.divide_last

    def find_ratio(summands: float) -> float:
        if fills_bits and summands > 1:
            summands = math.inf
        return encoding.estimate_sent_bits(summands) / encoding.payload_bits

    return Ratios(find_ratio(pushed), find_ratio(ranks))


def average_ratios(ratios: Ratios) -> float:
    """Return the ratio of both directions together."""
    return (ratios.push + ratios.sum) / 2
