"""The default update policy: 1F1B with a flush, which equals one process on the global batch."""

from __future__ import annotations

import functools
from collections.abc import Iterator, Sequence
from typing import cast

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler

from gradsum.proto.codec import pack, unpack
from gradsum.worker.calls.client import Client
from gradsum.worker.data_parallel.optimizer.distributed import Distributed
from gradsum.worker.exchange import Exchange
from gradsum.worker.model_parallel.pipeline.microbatches import Microbatch
from gradsum.worker.model_parallel.pipeline.normalization import (
    LossReport,
    Term,
    check_weights,
)
from gradsum.worker.model_parallel.pipeline.schedule import StageLoop
from gradsum.worker.model_parallel.pipeline.update import Update
from gradsum.worker.model_parallel.pipeline.weighting import Weighting
from gradsum.worker.steps.optimizer_wrappers import unwrap_optimizer


class GlobalLoss:
    """Combines the losses of all pipelines, which their last stages compute.

    Attributes:
        total: On a last stage, the number of samples or labels in the batches of all pipelines.
        is_inferred: Whether the weights must be checked, since no ``count_fn`` declares them.
    """

    def __init__(self, exchange: Exchange, last_ranks: Sequence[int], weighting: Weighting) -> None:
        self._world = exchange.group(name="pipeline loss")
        self._rank = self._world.ranks[self._world.index]
        self._last_ranks, self._is_sum = last_ranks, weighting.is_sum
        self.is_inferred = weighting.count_fn is None
        self._observed: list[tuple[float, list[Term]]] = []
        self.total = 0.0
        self._last_stages = None
        if self._rank in last_ranks:
            self._last_stages = exchange.group(last_ranks, "last stages")

    def compute_weights(self, counts: list[float], what: str) -> list[float]:
        """Return each micro-batch's share of the global loss, on a last stage.

        The last stages are idle at the start of a batch, so this delays no computation.
        """
        self._observed.clear()
        if self._last_stages is None:
            return []
        self.total = total = sum(self._last_stages.all_gather_object(sum(counts), what))
        return counts if self._is_sum or not total else [count / total for count in counts]

    def record_terms(self, terms: list[Term], weight: float) -> None:
        """Record a micro-batch's denominators, against which ``gather`` checks its weight."""
        self._observed.append((weight, terms))

    def start_report(self, terms: list[Tensor]) -> LossReport:
        """Start copying the sum of this rank's terms, and their denominators, to the host."""
        return LossReport([torch.stack(terms).sum()] if terms else [], self._observed)

    def gather(self, report: LossReport, what: str) -> Tensor | None:
        """Return the sum of all last stages' terms on the CPU, or None if they have none."""
        mine, evaluated = report.read()
        observed = pack(evaluated)
        if self._last_stages is not None:
            for rank in self._world.ranks:
                if rank != self._rank:
                    self._world.send(mine, rank, what, observed)
        reports = [
            (mine, observed) if rank == self._rank else self._world.recv(rank, "cpu", what)
            for rank in self._last_ranks
        ]
        check_weights([unpack(packed, len(packed), tuple_keys=True) for _, packed in reports])
        parts = [loss for losses, _ in reports for loss in losses]
        return torch.stack(parts).sum() if len(parts) > 1 else parts[0] if parts else None


def promote(loss: Tensor) -> Tensor:
    """Return a loss in at least single precision."""
    return loss.float() if loss.element_size() < 4 else loss


class SynchronousPolicy:
    """Accumulates the gradients of all micro-batches, and then steps the optimizer once.

    Attributes:
        grad_norm: The norm of the last step's gradients before clipping, with ``max_grad_norm``.
    """

    def __init__(
        self,
        client: Client,
        loop: StageLoop,
        optimizer: Distributed,
        global_loss: GlobalLoss,
        replicas: int,
        max_grad_norm: float | None,
        scaler: GradScaler | None,
    ) -> None:
        self.optimizer = optimizer
        cast(Distributed, unwrap_optimizer(optimizer)).unhook_local()
        self.grad_norm: Tensor | None = None
        self._client, self._loop, self._global_loss = client, loop, global_loss
        self._replicas, self._max_grad_norm = replicas, max_grad_norm
        self._scaler = scaler or GradScaler("cpu", enabled=False)
        self._scaler.scale(torch.zeros((), device=loop.device))  # creates the scale on all stages
        self._weights: list[float] = []
        self._losses: list[Tensor] = []

    def step(self, parts: Iterator[Microbatch]) -> Tensor:
        """Train on this pipeline's micro-batches, and return the loss of the global batch."""
        loop, what, started = self._loop, "Pipeline.step()", self._loop.started
        loop.pending.clear()  # a single process may continue after an exception
        if loop.group.index == 0 and not loop.is_last and (first := next(parts, None)):
            loop.forward(first.batch, self)  # all stages wait for this, so prepare the rest later
        microbatches, self._losses = list(parts), []
        self._weights = self._global_loss.compute_weights([m.count for m in microbatches], what)
        if self._scaler.is_enabled():
            # Error feedback learns the loss scale from this call, also on stages without a loss.
            self._scaler.scale(torch.zeros((), device=loop.device))
        self.optimizer.zero_grad()
        with self.optimizer.no_sync():
            for microbatch in microbatches:
                loop.drain(self, keep=loop.warmup)
                loop.forward(microbatch.batch, self)
            loop.drain(self, keep=1)
        terms = [term * weight for term, weight in zip(self._losses, self._weights, strict=True)]
        report = self._global_loss.start_report(terms)
        loop.drain(self)  # the last backward pass pushes each gradient as soon as it is complete
        gather = functools.cache(lambda: self._global_loss.gather(report, what))
        # An update that waits for the device gathers the loss then, which saves a wait.
        waits = self._max_grad_norm is not None or self._scaler.is_enabled()
        if self._has_samples(started, what) if waits else gather() is not None:
            with loop.disable_autocast(), loop.record("update"):
                if waits:
                    limit, scaler = self._max_grad_norm, self._scaler
                    self.grad_norm = Update(
                        self._client, self.optimizer, limit, scaler, gather
                    ).run()
                    scaler.update()
                else:
                    self.optimizer.step()
                self.optimizer.zero_grad()
        return torch.tensor(torch.nan, device="cpu") if (loss := gather()) is None else loss

    def _has_samples(self, started: int, what: str) -> bool:
        """Return whether any pipeline has samples. An empty one asks its last stage."""
        loop, total = self._loop, self._global_loss.total
        return bool(loop.started > started or loop.group.all_gather_object(total, what)[-1])

    def flush(self) -> None:
        """Do nothing, since a step leaves no work pending."""

    def weights_for(self, index: int) -> None:
        """Use the stage's parameters for all micro-batches."""

    def scale_loss(self, index: int, loss: Tensor) -> tuple[Tensor, Tensor]:
        """Weight a micro-batch's loss, given that gradients are averaged over the pipelines."""
        weight = self._weights[len(self._losses)]
        if self._global_loss.is_inferred:
            self._global_loss.record_terms(self._loop.list_terms(loss), weight)
        loss = promote(loss)
        self._losses.append(loss.detach())
        return loss, self._scaler.scale(torch.full_like(loss, weight * self._replicas))

    def after_backward(self, index: int) -> None:
        """Leave the gradients to accumulate."""
