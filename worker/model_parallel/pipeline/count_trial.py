"""Finds the counts that are denominators of a loss, by falsifying each of them on the example."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

import torch
from torch import Tensor

from gradsum.worker.model_parallel.pipeline.counts import Denominator, Site
from gradsum.worker.model_parallel.pipeline.probe import Observation

_FACTORS: Final = 0.7, 0.4  # below 1, so that a count which serves as an index stays in range


class Found(NamedTuple):
    """A denominator, and whether the loss's autograd graph shows it to ``check_weights``."""

    denominator: Denominator
    is_in_graph: bool


def find_denominators(samples: Sequence[Observation], whole: Observation) -> list[Found]:
    """Return the counts that add up over the samples, and by which the loss divides a term.

    The micro-batches' weights must be in proportion to such a count.
    """
    if any(each.failure or each.loss is None for each in (*samples, whole)):
        return []
    sites = [site for site in whole.watcher.counts if _adds_up(site, samples, whole)]
    found = []
    for site in sites:
        if trial := _try_counts(whole, site, [site]):
            # The loss may compute the same count again, and multiply by it.
            equals = [each for each in sites if _read(whole, each).equal(_read(whole, site))]
            if len(equals) == 1 or _try_counts(whole, site, equals):
                calls = whole.watcher.calls[site[0]]
                found.append(Found((site, calls), _has_other_factors(trial, whole)))
    return found


def _read(observed: Observation, site: Site) -> Tensor:
    count, terms = observed.watcher.counts[site]
    return count.cpu().double() * terms


def _adds_up(site: Site, samples: Sequence[Observation], whole: Observation) -> bool:
    """Return whether a count is of the whole batch, unlike one of each sample or of a weight."""
    total = _read(whole, site)
    for sample in samples:
        if sample.watcher.calls != whole.watcher.calls or site not in sample.watcher.counts:
            return False
        if _read(sample, site).shape != total.shape:
            return False
    parts = torch.stack([_read(sample, site) for sample in samples])
    return bool(total.any()) and torch.allclose(parts.sum(0), total, rtol=2e-2)


def _try_counts(whole: Observation, site: Site, changed: Iterable[Site]) -> Observation | None:
    """Return a pass with smaller counts, if a part of the outcome is inversely proportional."""
    parts = []
    for factor in _FACTORS:
        trial = whole.repeat(dict.fromkeys(changed, factor))
        if trial.loss is None or site not in trial.watcher.counts:
            return None
        before, after = _list_outcomes(whole), _list_outcomes(trial)
        if before.shape != after.shape:
            return None
        growth = _read(whole, site).sum() / _read(trial, site).sum() - 1
        parts.append((after - before) / growth)
    size = parts[0].norm()
    is_inverse = size > 1e-4 * before.norm() and parts[0].dist(parts[1]) < 0.1 * size
    return trial if is_inverse else None


def _list_outcomes(observed: Observation) -> Tensor:
    """Return the loss with its gradient, since some losses start at 0."""
    loss = torch.tensor([observed.loss], dtype=torch.float64, device="cpu")
    return loss if observed.gradient is None else torch.cat([loss, observed.gradient.double()])


def _has_other_factors(trial: Observation, whole: Observation) -> bool:
    """Return whether the factor of a term has changed that is compared among all pipelines."""
    pairs = zip(trial.terms, whole.terms, strict=False)
    return any(new.kind != "elements" and new.evaluate() != old.evaluate() for new, old in pairs)
