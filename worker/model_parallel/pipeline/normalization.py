"""Checks in every step that micro-batches are weighted by the denominators of their losses.

The weighting rule is inferred from the example, which may not show that a loss masks some terms.
The last few nodes of a loss's autograd graph hold the denominators that it has actually used.
counts.py reads those that lie deeper.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

from torch import Tensor

from gradsum.errors import UsageError
from gradsum.worker.compat.loss_graph import Factors, iter_summands
from gradsum.worker.tensors.stream_copies import OverlappedDownload

COUNT_HINT: Final = (
    "pass count_fn=, which takes the arguments of step() and returns the number of terms that the "
    "loss averages"
)


class Term(NamedTuple):
    """A summand of a loss: a sum over the micro-batch, multiplied by some factors.

    ``kind`` is "labels" for a mean cross entropy, "elements" for another mean, or "other". It is
    "count" for a denominator alone, which may have an element for each output of the model.
    """

    kind: str
    factors: Factors

    def read_denominator(self) -> float:
        """Return the denominator of a mean."""
        return float(self.factors[-1][0])

    def split(self) -> list[Term]:
        """Return terms whose factors are scalars."""
        if self.kind != "count":
            return [self]
        (count, exponent), *others = self.factors
        return [Term(self.kind, ((each, exponent), *others)) for each in count.flatten()]

    def evaluate(self) -> tuple[str, float, float]:
        """Return the kind, the magnitude of the factors' product, and its relative tolerance."""
        product, tolerance = 1.0, 1e-3
        for factor, exponent in self.factors:
            value = abs(float(factor))
            product *= value**exponent if value or exponent > 0 else math.inf
            if isinstance(factor, Tensor) and factor.element_size() < 4:
                tolerance = 5e-2
        return self.kind, product, tolerance


class LossReport:
    """Losses and the terms of their micro-batches, on their way to the host.

    Args:
        observed: The weight and the terms of each micro-batch.
    """

    def __init__(self, losses: list[Tensor], observed: list[tuple[float, list[Term]]]) -> None:
        self._count, self._observed = len(losses), observed
        factors = (f for _, terms in observed for term in terms for f, _ in term.factors)
        self._download = OverlappedDownload(
            [*losses, *(f for f in factors if isinstance(f, Tensor))]
        )

    def read(self) -> tuple[list[Tensor], list[Any]]:
        """Wait for the device, and return the losses and one pipeline of ``check_weights``."""
        copies = self._download.wait()
        values = iter(copies[self._count :])

        def evaluate(terms: list[Term]) -> Iterator[tuple[str, float, float]]:
            for kind, factors in terms:
                on_host = ((next(values) if isinstance(f, Tensor) else f, e) for f, e in factors)
                yield from map(Term.evaluate, Term(kind, tuple(on_host)).split())

        return copies[: self._count], [(w, list(evaluate(terms))) for w, terms in self._observed]


def find_terms(loss: Tensor) -> Iterator[Term]:
    """Yield the summands of a scalar loss. Call this before its backward pass."""
    return itertools.starmap(Term, iter_summands(loss))


def check_weights(pipelines: Sequence[Sequence[Any]]) -> None:
    """Raise UsageError unless every element of a term counts equally in all micro-batches.

    Args:
        pipelines: For each micro-batch of each pipeline, its weight and its evaluated terms.
    """
    groups: dict[Any, list[tuple[float, float, float]]] = {}
    for replica, microbatches in enumerate(pipelines):
        for weight, terms in microbatches:
            for index, (kind, factor, tolerance) in enumerate(terms):
                scope = replica if kind == "elements" else None  # pipelines may differ in shapes
                key = kind, scope, index, len(terms)
                groups.setdefault(key, []).append((factor, factor * weight, tolerance))
    for (kind, *_), rows in groups.items():
        factors, weighted, tolerances = zip(*rows, strict=True)
        limit = 1 + max(tolerances)
        if kind not in ("labels", "count") and max(factors) <= limit * min(factors):
            continue  # the term may not depend on the batch, like a weight penalty
        if max(weighted) > limit * min(weighted):
            denominators = ", ".join(f"{1 / f if f else math.inf:g}" for f in factors)
            raise UsageError(
                f"cannot weight the micro-batches: their losses are divided by {denominators}, "
                "which is not in proportion to the samples or labels counted for them",
                hint=f"{COUNT_HINT}, such as the sum of its mask; leave out num_items_in_batch",
            )
