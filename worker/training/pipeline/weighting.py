"""Finds the weights with which the losses of micro-batches add up to the loss of their batch.

A loss may be a sum, a mean over samples, or a mean over the labels that are not masked, which a
causal model shifts first. A probe observes the model's call of ``cross_entropy``, and tests each
rule on a few samples of the example.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode

from gradsum.errors import UsageError
from gradsum.worker.training.pipeline.microbatches import count_samples, list_tensors, split_batch
from gradsum.worker.training.pipeline.schedule import StageLoop
from gradsum.worker.training.pipeline.stage import Batch

PROBE_SAMPLES: Final = 3
_HINT: Final = (
    "pass count_fn=, which takes the arguments of step() and returns the number of terms that the "
    "loss averages; a loss that compares samples, such as a contrastive one, then sees only one "
    "micro-batch at a time"
)


class Weighting(NamedTuple):
    """The rule by which a loss reduces a batch.

    Attributes:
        is_sum: Whether the loss is a sum instead of a mean.
        labels: The path of the labels in a batch, or None if the loss averages samples.
        shift: The number of leading labels of each sequence that are not predicted.
        ignore_index: The value of a masked label.
        class_weights: The ``weight`` argument of ``cross_entropy``.
        allows_masks: Whether it is known how masked labels count.
        count_fn: The user's replacement for this rule.
    """

    is_sum: bool = False
    labels: str | None = None
    shift: int = 0
    ignore_index: int = -100
    class_weights: Tensor | None = None
    allows_masks: bool = True
    count_fn: Callable[..., Any] | None = None

    def count_terms(self, batch: Batch) -> float:
        """Return the denominator of the batch's mean loss, or 1 for a sum."""
        if self.count_fn is not None:
            count = float(self.count_fn(*batch.args, **batch.kwargs))
            if not 0 <= count < math.inf:
                raise UsageError(f"count_fn must return a non-negative number, got {count}")
            return count
        if self.is_sum:
            return 1
        tensors = list_tensors(batch)
        if not self.allows_masks:
            for path, tensor in tensors.items():
                is_labels = self.labels in (None, path) and tensor.dtype == torch.int64
                if is_labels and (tensor == self.ignore_index).any():
                    raise UsageError(
                        f"{path} has masked labels, but the example does not show whether the "
                        "loss counts them",
                        hint=_HINT,
                    )
        if self.labels is None:
            return count_samples(batch)
        if self.labels not in tensors:
            raise UsageError(f"the batch lacks {self.labels}, which holds the example's labels")
        labels = tensors[self.labels][..., self.shift :]
        counted = labels != self.ignore_index
        if self.class_weights is None:
            return int(counted.sum())
        return float(self.class_weights[labels[counted].long().cpu()].sum())


class _LossObserver(TorchFunctionMode):
    """Records the arguments of classification losses, and whether low precision is used."""

    def __init__(self) -> None:
        self.calls: list[tuple[Tensor, dict[str, Any]]] = []
        self.tolerance = 1e-5

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in (F.cross_entropy, F.nll_loss):
            self.calls.append((args[1], kwargs))
        result = func(*args, **(kwargs or {}))
        if isinstance(result, Tensor) and result.is_floating_point():
            if result.element_size() < 4:
                self.tolerance = 5e-2
            elif not result.is_cpu:  # TF32
                self.tolerance = max(self.tolerance, 5e-3)
        return result


def probe_weighting(loop: StageLoop, batch: Batch) -> Weighting | None:
    """Run a few samples through a pipeline in eval mode. Only the last stage returns the rule."""
    samples = split_batch(batch, PROBE_SAMPLES)
    losses = [result.loss for result in loop.infer(samples)]
    with _LossObserver() as observer:
        losses += [result.loss for result in loop.infer([batch])]
    if not loop.is_last:
        return None
    if losses[0] is None:
        return Weighting(allows_masks=False)
    *parts, whole = (float(loss) for loss in losses if loss is not None)

    def fits(rule: Weighting) -> bool:
        counts = [rule.count_terms(sample) for sample in samples]
        terms = [count * loss for count, loss in zip(counts, parts, strict=True) if count]
        error = sum(terms) - whole * (1 if rule.is_sum else sum(counts))
        return bool(abs(error) <= observer.tolerance * sum(map(abs, terms)) + 1e-6)

    by_sample, by_label = Weighting(), None
    matches = [next(_match_labels(batch, *call), None) for call in observer.calls]
    if len({rule and rule[:4] for rule in matches}) == 1:
        by_label = matches[0]
    if by_label is not None and fits(by_label):
        is_mean = observer.calls[0][1]["reduction"] == "mean"
        return by_label._replace(allows_masks=is_mean or not fits(by_sample))
    if fits(by_sample):
        return Weighting(allows_masks=by_label is not None)
    if fits(summed := Weighting(is_sum=True)):
        return summed
    raise UsageError(
        "cannot weight the micro-batches: the loss is neither a sum nor a mean over samples or "
        f"labels. Samples of the example give {', '.join(f'{loss:g}' for loss in parts)} "
        f"separately and {whole:g} together",
        hint=_HINT,
    )


def _match_labels(batch: Batch, target: Tensor, options: dict[str, Any]) -> Iterator[Weighting]:
    """Yield a rule for each tensor of the batch that ``target`` may have been taken from."""
    if target.is_floating_point():  # class probabilities are averaged over samples
        return
    ignored, weights = options["ignore_index"], options["weight"]
    weights = None if weights is None else weights.detach().cpu().double()
    tensors = list_tensors(batch)
    # The inputs may equal the labels, so prefer suggestive names and then later arguments.
    hints = ("shift_label", "label", "target")
    for path in sorted(tensors, key=lambda path: [each in path for each in hints])[::-1]:
        labels = tensors[path].cpu().long()
        forms = [(0, labels)]
        if labels.ndim > 1:
            forms += [(1, labels[..., 1:]), (1, F.pad(labels[..., 1:], (0, 1), value=ignored))]
        for shift, form in forms:
            if torch.equal(form.flatten(), target.cpu().long().flatten()):
                yield Weighting(False, path, shift, ignored, weights)
