"""HetPipe's wave synchronous parallel: an update policy that does not flush the pipeline.

A batch is a *wave* of N minibatches, each with its own optimizer step. The clock ticks once per
minibatch. At tick t, a stage

1. runs the forward pass of minibatch t, with a copy of the weights if they will change meanwhile,
2. runs the backward pass of minibatch t - depth, where depth falls from N - 1 to 0 along the
   pipeline, and
3. applies the gradients of minibatch t - (N - 1).

All stages thus use the same version of the weights for a minibatch, and the result depends neither
on the cut nor on timing. After a wave's last update, the stage pushes the wave's delta and applies
the average from ``slack`` waves earlier.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.linalg import vector_norm
from torch.optim import Optimizer

from gradsum.errors import UsageError
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.autograd import share_gradient_hooks
from gradsum.worker.compat.optimizers import GROWTH_TRACKER, STEP_CALLED
from gradsum.worker.compat.tensors import foreach_div_
from gradsum.worker.data_parallel.local_sgd.replicas import widen
from gradsum.worker.data_parallel.local_sgd.schedule import StalenessHistogram
from gradsum.worker.exchange import open_exchange
from gradsum.worker.features.components import Component
from gradsum.worker.features.conflicts import WAVES
from gradsum.worker.model_parallel.pipeline.current_device import CurrentDevice
from gradsum.worker.model_parallel.pipeline.microbatches import Microbatch
from gradsum.worker.model_parallel.pipeline.normalization import (
    LossReport,
    Term,
    check_weights,
)
from gradsum.worker.model_parallel.pipeline.optimizers import list_optimizers
from gradsum.worker.model_parallel.pipeline.partition import compute_depth
from gradsum.worker.model_parallel.pipeline.schedule import StageLoop
from gradsum.worker.model_parallel.pipeline.synchronous import promote
from gradsum.worker.model_parallel.pipeline.wave_averaging import DeltaBucket, make_buckets
from gradsum.worker.model_parallel.pipeline.wave_state import WaveState
from gradsum.worker.model_parallel.pipeline.weighting import Weighting
from gradsum.worker.steps.clip_grad import clip_by_norm, scale_gradients
from gradsum.worker.steps.drift import DriftCheck
from gradsum.worker.steps.tracker import parameters_of
from gradsum.worker.tensors.accelerators import has_streams
from gradsum.worker.tensors.compression import Compressor
from gradsum.worker.tensors.holders import find_holders
from gradsum.worker.tensors.layouts import is_fused, match_layout
from gradsum.worker.tensors.stream_copies import OverlappedDownload, upload_overlapped

_SCHEDULED: Final = ("lr", "momentum", "betas", "weight_decay")


@dataclass
class _Minibatch:
    """A minibatch between its forward pass and its update."""

    tick: int
    count: float
    options: list[dict[str, Any]]  # the optimizer's hyperparameters when its wave started
    scale: float
    weights: dict[str, Tensor]
    grads: dict[str, Tensor] = field(default_factory=dict)
    report: dict[str, Tensor] = field(default_factory=dict)  # "loss" and "norm", for all stages
    norm: OverlappedDownload | None = None  # this stage's, if the host must know of an overflow


class WavePolicy(Component):
    """Keeps ``in_flight`` minibatches in the pipeline, and averages the pipelines once per wave.

    Attributes:
        staleness: How many earlier minibatches of each pipeline were missing from the weights.
    """

    def __init__(
        self,
        client: Client,
        loop: StageLoop,
        model: nn.Module,
        optimizer: Optimizer,
        *,
        in_flight: int,
        slack: int,
        current: CurrentDevice,
        weighting: Weighting,
        max_grad_norm: float | None,
        scaler: GradScaler | None,
        compressor: Compressor,
    ) -> None:
        self._current = current
        self.optimizer = optimizer
        self._grad_norm: Tensor | None = None
        self.staleness = StalenessHistogram()
        self._client, self._loop, self._modules = client, loop, list(model.modules())
        self._in_flight, self._slack, self._weighting = in_flight, slack, weighting
        self._max_grad_norm, self._compressor = max_grad_norm, compressor
        self._scaler = scaler or GradScaler("cpu", enabled=False)
        self._needs_norm = max_grad_norm is not None or self._scaler.is_enabled()
        self._rank, self._ranks = client.session.rank, loop.group.ranks
        self._depth = compute_depth(loop.group.index, loop.group.size, in_flight)
        self._name = f"waves{client.turn('waves')}"
        self._exchange = exchange = open_exchange(client)
        self._reports = exchange.group(self._ranks, f"{self._name} reports")
        self._ties = exchange.group(self._ranks, f"{self._name} tied weights")
        self._tick = 0  # since the last flush
        self._minibatches: dict[int, _Minibatch] = {}  # by the loop's index
        self._buckets: list[DeltaBucket] = []
        client.session.notes["missing_steps"] = self.staleness.counts
        client.session.notes["missing_sum"] = self.staleness.sum
        self._drift = DriftCheck(client, self._name, model)
        client.features.announce(WAVES)
        self._flushes = self._waves = 0
        self._state = WaveState(client.session, model, optimizer)

    @property
    def grad_norm(self) -> Tensor | None:
        """The norm of the last applied gradients before clipping, on the CPU."""
        return None if self._grad_norm is None else self._grad_norm.cpu()

    @grad_norm.setter
    def grad_norm(self, norm: Tensor | None) -> None:
        self._grad_norm = norm

    def step(self, parts: Iterable[Microbatch]) -> Tensor:
        """Start a wave, and return the loss of this pipeline's minibatches that end meanwhile."""
        microbatches = list(parts)
        if not self._tick:
            self._start(sum(part.count for part in microbatches))
        elif self._find_trainable().keys() != self._parameters.keys():
            raise UsageError(
                "parameters were frozen or unfrozen while minibatches were in flight",
                hint="call pipe.flush() on all ranks first",
            )
        options = copy.deepcopy(_get_options(self.optimizer))
        self._modes = [module.training for module in self._modules]
        self._losses: list[tuple[Tensor, float]] = []
        self._terms: list[tuple[float, list[Term]]] = []
        for optimizer in (self.optimizer, *list_optimizers(self.optimizer)):
            vars(optimizer)[STEP_CALLED] = True  # schedulers warn if no update was due yet
        try:
            for position in range(self._in_flight):
                if position < len(microbatches):  # a short batch leaves ticks unused
                    self._forward(microbatches[position], options)
                self._advance()
            sums = [loss * count for loss, count in self._losses]
            report = LossReport([torch.stack(sums).sum()] if sums else [], self._terms)
            totals, evaluated = report.read()
            check_weights([evaluated])
        except BaseException:
            self._reset()
            raise
        self._waves += 1
        self._client.session.mark_step()  # all ranks have pushed the same waves
        if not self._losses:
            return torch.tensor(torch.nan, device="cpu")
        (total,) = totals
        return total if self._weighting.is_sum else total / sum(count for _, count in self._losses)

    def apply_delayed_steps(self) -> None:
        self.flush()

    def flush(self) -> None:
        """Apply all pending updates and averages, so that all pipelines have equal weights."""
        if not self._tick:
            return
        modes = [module.training for module in self._modules]
        try:
            with (
                self._exchange.report_errors(),
                self._current.select(),
                torch.inference_mode(False),
            ):
                self._exchange.group().check_in("Pipeline.flush()")
                self._set_modes(self._modes)  # activation checkpointing repeats forward passes
                for _ in range(self._in_flight - 1):
                    self._advance()
                for bucket in self._buckets:
                    bucket.pull(pending=0)
                self._flushes += 1
                self._drift.compare_now(self._flushes, self._waves, always=True)
        finally:
            self._set_modes(modes)
            self._reset()

    def _start(self, count: float) -> None:
        """Prepare the first wave after a flush. The script may have changed the weights since."""
        self.optimizer.zero_grad()
        self._parameters = parameters = self._find_trainable()
        tied = sorted(
            (holders.name, name, [rank for rank in self._ranks if rank in holders.ranks])
            for name, holders in zip(parameters, find_holders(parameters.values()), strict=True)
            if holders
        )
        self._tied = {name: ranks for _, name, ranks in tied if len(ranks) > 1}
        counts = self._exchange.group().all_gather_object(count, "Pipeline.step()")
        self._unit = 2.0 ** math.frexp(max(counts))[1]  # keeps weighted deltas in float16's range
        self._wave_count = 0.0
        self._included = 0  # the ticks whose updates from all pipelines are in the weights
        self._buckets = make_buckets(
            self._client, self._name, parameters, self._ranks, self._slack, self._compressor
        )
        self._client.features.add(self, keep_alive=True)
        self._state.lock()

    def _reset(self) -> None:
        self._tick, self._minibatches, self._buckets = 0, {}, []
        self._loop.pending.clear()
        self._client.features.remove(self)
        self._state.unlock()
        torch.clear_autocast_cache()

    def _find_trainable(self) -> dict[str, Tensor]:
        names = {id(parameter): name for name, parameter in self._loop.stage.named_parameters()}
        trainable = (p for p in parameters_of(self.optimizer) if p.requires_grad)
        return {names[id(p)]: p for p in trainable if id(p) in names}

    def _set_modes(self, modes: list[bool]) -> None:
        for module, training in zip(self._modules, modes, strict=True):
            module.training = training

    # -- one tick -----------------------------------------------------------------------------

    def _forward(self, microbatch: Microbatch, options: list[dict[str, Any]]) -> None:
        weights = self._parameters
        if self._depth:
            weights = {name: _stash(parameter) for name, parameter in weights.items()}
        self._minibatches[self._loop.started] = _Minibatch(
            self._tick, microbatch.count, options, self._scaler.get_scale(), weights
        )
        self.staleness.add(self._tick - self._included)
        self._loop.forward(microbatch.batch, self)

    def _advance(self) -> None:
        """Run the backward pass, update and average that are due, and advance the clock."""
        loop, due = self._loop, self._tick - (self._in_flight - 1)
        if any(m.tick == self._tick - self._depth for m in self._minibatches.values()):
            loop.backward(self)
        with loop.disable_autocast():
            for index, minibatch in list(self._minibatches.items()):
                if minibatch.tick == due:
                    self._update(index, self._minibatches.pop(index))
            wave, position = divmod(due, self._in_flight)
            if not self._buckets:
                self._included = max(0, due + 1)
            elif wave >= 0 and position == self._in_flight - 1:
                self._average(wave)
        torch.clear_autocast_cache()  # it holds casts of the previous weights
        self._tick += 1

    def weights_for(self, index: int) -> dict[str, Tensor] | None:
        """Return the minibatch's stashed weights, or None if its backward pass follows at once."""
        return self._minibatches[index].weights if self._depth else None

    def scale_loss(self, index: int, loss: Tensor) -> tuple[Tensor, None]:
        """Record a minibatch's loss, and multiply it by the loss scale."""
        minibatch, loss = self._minibatches[index], promote(loss)
        minibatch.report["loss"] = loss.detach()
        if self._weighting.count_fn is None:
            self._terms.append((minibatch.count, self._loop.list_terms(loss)))
        return loss * minibatch.scale, None

    def after_backward(self, index: int) -> None:
        """Keep the gradients until their update is due, and send what other stages need for it."""
        minibatch, what = self._minibatches[index], f"the update of minibatch {index}"
        grads, report = minibatch.grads, minibatch.report
        for name, weight in minibatch.weights.items():
            if (grad := weight.grad) is not None:
                # Autograd may give the same values to two tables, which are scaled in place.
                grads[name], weight.grad = grad.clone() if grad.is_sparse else grad, None
        minibatch.weights = {}
        if grads and minibatch.scale != 1:
            foreach_div_(list(grads.values()), minibatch.scale)
        # The first stage with a tied weight is the last to finish, so it adds up the gradients.
        for name, (first, *others) in self._tied.items():
            parts = [grads.pop(name).to_dense()] if name in grads else []
            if self._rank != first:
                self._ties.send(parts, first, what)
                continue
            for rank in others:
                parts += self._ties.recv(rank, self._loop.device, what)[0]
            if parts:
                grads[name] = sum(parts[1:], parts[0])
            for rank in others:
                self._ties.send([grads[name]] if parts else [], rank, what)
        if self._needs_norm:
            report["norm"] = _compute_norm(list(grads.values()))
        if self._scaler.is_enabled():
            minibatch.norm = OverlappedDownload([report["norm"]])
        for rank in self._ranks:
            if report and rank != self._rank:
                self._reports.send(list(report.values()), rank, what, list(report))

    def _update(self, index: int, minibatch: _Minibatch) -> None:
        """Step the optimizer with a minibatch's gradients, unless they have overflowed."""
        grads, reports, what = minibatch.grads, [], f"the update of minibatch {index}"
        for name, (first, *_) in self._tied.items():
            if self._rank != first:
                for grad in self._ties.recv(first, self._loop.device, what)[0]:
                    grads[name] = grad
        for rank in self._ranks if self._needs_norm else self._ranks[-1:]:
            if rank == self._rank:
                own = {"norm": minibatch.norm.wait()[0]} if minibatch.norm else {}
                reports.append(minibatch.report | own)
            else:
                values, keys = self._reports.recv(rank, "cpu", what)
                reports.append(dict(zip(keys, values, strict=True)))
        self._losses.append((reports[-1]["loss"], minibatch.count))
        self._wave_count += minibatch.count
        norms = [report["norm"] for report in reports] if self._needs_norm else []
        if self._scaler.is_enabled() or not has_streams(self._loop.device):
            norm = math.hypot(*map(float, norms))
            if self._max_grad_norm is not None:
                self._grad_norm = torch.tensor(norm, device="cpu")
                if (factor := self._max_grad_norm / (norm + 1e-6)) < 1:
                    scale_gradients(grads.values(), factor)
            if self._scaler.is_enabled():
                _update_scale(self._scaler, minibatch.scale, overflowed=not math.isfinite(norm))
                if not math.isfinite(norm):
                    return
        elif self._max_grad_norm is not None:
            on_device = [upload_overlapped(part, self._loop.device).double() for part in norms]
            total = vector_norm(torch.stack(on_device))
            known = torch.where(total.isnan(), 0.0, total)  # NaN does not clip, as on the host
            clip_by_norm(grads.values(), known, self._max_grad_norm)
            self._grad_norm = total.to(torch.get_default_dtype())
        is_matched = any(map(is_fused, self.optimizer.param_groups))
        for name, grad in grads.items():
            parameter = self._parameters[name]
            parameter.grad = match_layout(grad, parameter) if is_matched else grad
        current = _get_options(self.optimizer)
        _set_options(self.optimizer, minibatch.options)
        with self._loop.record("update", index):
            self.optimizer.step()
        _set_options(self.optimizer, current)
        self.optimizer.zero_grad(set_to_none=True)

    def _average(self, wave: int) -> None:
        for bucket in self._buckets:
            bucket.push(wave, self._wave_count / self._unit)
        for bucket in self._buckets:
            bucket.pull(pending=self._slack)
        self._wave_count = 0.0
        self._included = max(0, wave + 1 - self._slack) * self._in_flight


def _stash(parameter: Tensor) -> Tensor:
    """Return a copy of a parameter, with its gradient hooks."""
    stashed = nn.Parameter(parameter.detach().clone())
    share_gradient_hooks(parameter, stashed)
    return stashed


def _compute_norm(grads: list[Tensor]) -> Tensor:
    dense = (grad.coalesce().values() if grad.is_sparse else grad for grad in grads)
    norms = [vector_norm(grad, dtype=widen(grad.dtype)) for grad in dense]
    return vector_norm(torch.stack(norms)) if norms else torch.zeros((), device="cpu")


def _update_scale(scaler: GradScaler, used: float, *, overflowed: bool) -> None:
    """Apply the rule of ``GradScaler.update`` to gradients that were scaled by ``used``.

    Minibatches that were in flight together with the same scale reduce it only once.
    """
    state = scaler.state_dict()
    scale, successes = state["scale"], state[GROWTH_TRACKER] + 1
    if overflowed:
        scale, successes = min(scale, used * state["backoff_factor"]), 0
    elif successes >= state["growth_interval"]:
        scale, successes = scale * state["growth_factor"], 0
    scaler.load_state_dict(state | {"scale": scale, GROWTH_TRACKER: successes})


def _get_options(optimizer: Optimizer) -> list[dict[str, Any]]:
    return [{key: g[key] for key in _SCHEDULED if key in g} for g in optimizer.param_groups]


def _set_options(optimizer: Optimizer, options: list[dict[str, Any]]) -> None:
    for group, values in zip(optimizer.param_groups, options, strict=False):
        group.update(values)
