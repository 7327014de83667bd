"""Reads the denominators that a loss's autograd graph does not show.

A loss may divide its mask by the mask's sum before it adds the terms, or do so in a fused
function. So the code around the blocks is watched for *counts*: sums that need no gradient. A trial
on the example shows which of them are denominators, and only those are read in a step.
"""

from __future__ import annotations

import functools
import logging
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from gradsum.strict import warn_of_result
from gradsum.worker.compat.tensors import get_function_mode
from gradsum.worker.model_parallel.pipeline.normalization import COUNT_HINT, Term

type Site = tuple[str, int]
"""A kind of reduction, and the number of such calls that precede one in a forward pass."""

type Denominator = tuple[Site, int]
"""A site, and the number of calls of its kind in a whole pass, by which it is recognized."""

_MEANS: Final = frozenset((torch.mean, Tensor.mean))
_REDUCTIONS: Final = _MEANS.union(
    (torch.sum, torch.nansum, torch.count_nonzero, torch.norm),
    (Tensor.sum, Tensor.nansum, Tensor.count_nonzero, Tensor.norm),
    (torch.linalg.norm, torch.linalg.vector_norm),
)


class CountWatcher(TorchFunctionMode):
    """Records the counts of one forward pass.

    Args:
        wanted: The denominators to record. The default is every count.
        changes: For a trial, the factors by which some counts are falsified.

    Attributes:
        counts: Each count, and the number that turns it into a sum if it is a mean.
        calls: The number of calls of each kind.
    """

    def __init__(
        self,
        wanted: Collection[Denominator] | None = None,
        changes: Mapping[Site, float] | None = None,
    ) -> None:
        self._wanted = None if wanted is None else dict(wanted)
        self._changes = changes or {}
        self.counts: dict[Site, tuple[Tensor, int]] = {}
        self.calls: Counter[str] = Counter()

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if func not in _REDUCTIONS or not args:
            return result
        kind = f"{func.__name__} of {'floats' if args[0].is_floating_point() else 'integers'}"
        site = kind, self.calls[kind]
        self.calls[kind] += 1
        if type(result) is not Tensor or result.requires_grad or not result.numel():
            return result
        if site in self._changes:
            result = (result * self._changes[site]).to(result.dtype)
        if self._wanted is None or site in self._wanted:
            terms = args[0].numel() // result.numel() if func in _MEANS else 1
            self.counts[site] = result.clone(), terms
        return result

    def skip(self, function: Callable[..., Any], *args: Any) -> Any:
        """Call a block unwatched, since it may be compiled, and stages have different blocks."""
        if get_function_mode() is not self:
            return function(*args)
        self.__exit__(None, None, None)
        try:
            return function(*args)
        finally:
            self.__enter__()

    def list_terms(self) -> list[Term]:
        """Return a term for each wanted denominator, after a pass that has computed a loss."""
        found = []
        for site, calls in (self._wanted or {}).items():
            if self.calls[site[0]] == calls and site in self.counts:
                count, terms = self.counts[site]
                found.append(Term("count", ((count, -1), (terms, -1))))
            else:
                warn_of_own_mask("because it runs other code than for the example in eval mode")
        return found


@functools.cache
def warn_of_own_mask(reason: str) -> None:
    """Warn once of a denominator that no step can check."""
    warn_of_result(
        logging.getLogger("gradsum.worker"),
        "the loss seems to have its own mask, and Pipeline cannot check its denominator %s. If "
        "micro-batches differ in their masks, they are weighted wrongly: %s",
        reason,
        COUNT_HINT,
    )
