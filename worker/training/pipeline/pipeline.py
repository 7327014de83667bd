"""Trains a model whose blocks are spread over several ranks; see ``gradsum.Pipeline``."""

from __future__ import annotations

import contextlib
import functools
import itertools
import logging
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from gradsum.errors import MismatchError, UsageError
from gradsum.integers import require_int
from gradsum.worker.calls import broadcast
from gradsum.worker.calls.client import Client
from gradsum.worker.exchange import open_exchange
from gradsum.worker.tensors.compression import Compressor
from gradsum.worker.tensors.holders import Holders, refuse_split, set_holders
from gradsum.worker.training.optimizer.distributed import wrap
from gradsum.worker.training.pipeline.analysis import analyze
from gradsum.worker.training.pipeline.microbatches import (
    Microbatch,
    check_splittable,
    count_samples,
    describe_batch,
    join_outputs,
    list_tensors,
    map_tensors,
    select_samples,
    split_batch,
)
from gradsum.worker.training.pipeline.planner import PipelinePlan, plan_pipelines
from gradsum.worker.training.pipeline.schedule import StageLoop
from gradsum.worker.training.pipeline.stage import Batch, Stage
from gradsum.worker.training.pipeline.synchronous import GlobalLoss, SynchronousPolicy, promote
from gradsum.worker.training.pipeline.wave_averaging import require_cast
from gradsum.worker.training.pipeline.waves import WavePolicy
from gradsum.worker.training.pipeline.weighting import PROBE_SAMPLES, Weighting, probe_weighting
from gradsum.worker.training.sharded.guards import guard_state_dicts
from gradsum.worker.training.sharded.patches import mark_split
from gradsum.worker.training.sharded.pretrained import load_pretrained
from gradsum.worker.training.sharded.state_dict import unwrap_model

_log = logging.getLogger("gradsum.worker")


class Evaluation(NamedTuple):
    """The result of ``Pipeline.evaluate``.

    Attributes:
        loss: The loss over the batches of all pipelines, on every rank. None without labels.
        output: The model's output for this pipeline's batch, on the CPU. Only the last stage has
            it; it is None on other ranks and for an empty batch.
    """

    loss: Tensor | None
    output: Any


class Pipeline:
    """One rank's stage of a pipeline. See ``gradsum.Pipeline`` for arguments and attributes."""

    def __init__(
        self,
        client: Client,
        model: nn.Module,
        make_optimizer: Callable[[list[Any]], Optimizer],
        *,
        example: Mapping[str, Any] | Sequence[Any] | Tensor,
        stages: int | Sequence[Any] | None = None,
        microbatches: int = 4,
        loss_fn: Callable[..., Tensor] | None = None,
        count_fn: Callable[..., Any] | None = None,
        cut: Sequence[Any] | None = None,
        grouping: str = "node",
        device: torch.device | str | None = None,
        memory: int | str | None = None,
        blocks: str | None = None,
        pretrained: str | os.PathLike[str] | None = None,
        max_grad_norm: float | None = None,
        scaler: GradScaler | None = None,
        compression: Compressor | str | None = None,
        in_flight: int | None = None,
        slack: int = 0,
    ) -> None:
        self._client = client
        _check_model(model, pretrained)
        if not callable(make_optimizer):
            raise TypeError("make_optimizer must be a function, such as lambda p: AdamW(p)")
        if max_grad_norm is not None and not max_grad_norm > 0:
            raise ValueError(f"max_grad_norm must be positive, got {max_grad_norm}")
        self._slack = slack = require_int(slack, "slack", 0)
        if in_flight is not None:
            microbatches = in_flight = require_int(in_flight, "in_flight", 1)
        elif slack:
            raise UsageError("slack requires in_flight", hint="pass in_flight=<number of stages>")
        self._has_waves = (in_flight or 1) > 1 or slack > 0
        if self._has_waves:
            compression = require_cast(client, compression)
        self.model, self.device = model, _choose_device(client, model, device)
        self._microbatches = require_int(microbatches, "microbatches", 1)
        self._make_optimizer, self._loss_fn = make_optimizer, loss_fn
        self._max_grad_norm, self._scaler, self._compression = max_grad_norm, scaler, compression
        self._weighting = Weighting(count_fn=count_fn)
        first_names: dict[int, str] = {}  # tied tensors go by the first of their names
        self._names = {n: first_names.setdefault(id(t), n) for n, t in _named_tensors(model)}
        batch = _parse_example(example)
        if loss_fn is not None and len(batch.args) > 1:
            self._loss_fn = functools.partial(_compute_loss, loss_fn)
        self._takes_keywords = not batch.args

        mark_split(client)
        self._exchange = open_exchange(client)
        self._check_same_options()
        with self._exchange.report_errors():
            largest = split_batch(batch, self._microbatches)[-1]
            self._info = analyze(model, largest, loss_fn, blocks, self.device)
        plan = plan_pipelines(
            client,
            model,
            self._info,
            make_optimizer,
            device=self.device,
            stages=stages,
            microbatches=self._microbatches,
            in_flight=in_flight,
            slack=slack,
            cut=cut,
            grouping=grouping,
            memory=memory,
        )
        if client.session.rank == 0:
            sys.stderr.write(f"{plan}\n")

        def initialize() -> None:
            if pretrained is not None:
                load_pretrained(client.session.rank, model, os.fspath(pretrained), self.device)
            broadcast.among_holders(client, list(_named_tensors(model)), 0)
            if count_fn is None:
                self._weighting = self._find_weighting(batch)

        with self._exchange.report_errors():
            self._apply_plan(plan, initialize=initialize)

    def step(self, /, *args: Any, **kwargs: Any) -> Tensor:
        """Train on this pipeline's batch, and step the optimizer.

        A pipeline that has run out of data passes an empty batch, or no arguments.

        Returns:
            The loss of the global batch as a CPU scalar, on every rank. If no pipeline has samples
            or unmasked labels, it is NaN and the weights do not change. With waves, it is the loss
            of those minibatches of this pipeline whose updates were applied during the call.
        """
        with self._run_batch("step", Batch(args, kwargs)) as parts, torch.enable_grad():
            counted = (Microbatch(part, self._weighting.count_terms(part)) for part in parts)
            return self._policy.step([each for each in counted if each.count])

    def evaluate(self, /, *args: Any, **kwargs: Any) -> Evaluation:
        """Run this pipeline's batch in eval mode and without gradients. Labels are optional."""
        self.flush()
        what, outputs, losses, counts = "Pipeline.evaluate()", [], [], []
        with self._run_batch("evaluate", Batch(args, kwargs)) as parts, _eval_mode(self.model):
            for (loss, output), part in zip(self._loop.infer(parts), parts, strict=False):
                outputs.append(map_tensors(lambda _, tensor: tensor.cpu(), output))
                losses.append(loss)
                counts.append(0 if loss is None else self._weighting.count_terms(part))
            weighted = zip(losses, self._global_loss.compute_weights(counts, what), strict=True)
            terms = [promote(loss) * w for loss, w in weighted if loss is not None and w]
            shares = counts if any(counts) else [count_samples(part) for part in parts]
            total = 1 if self._weighting.is_sum and any(counts) else sum(shares)
            output = join_outputs(outputs, [share / total for share in shares])
            return Evaluation(self._global_loss.gather(terms, what), output)

    def flush(self) -> None:
        """Finish all minibatches in flight. Without ``in_flight``, there are none."""
        with self._exchange.report_errors():
            self._policy.flush()

    @property
    def grad_norm(self) -> Tensor | None:
        """The gradient norm of the last step before clipping, if ``max_grad_norm`` is set."""
        return self._policy.grad_norm

    @property
    def staleness(self) -> int:
        """The most updates of any one pipeline that this stage's forward passes have missed."""
        return self._policy.staleness.maximum if isinstance(self._policy, WavePolicy) else 0

    @contextlib.contextmanager
    def _run_batch(self, call: str, batch: Batch) -> Iterator[list[Batch]]:
        """Yield the micro-batches of a call, and report its errors to all ranks."""
        if self._takes_keywords and len(batch.args) == 1 and isinstance(batch.args[0], Mapping):
            batch = Batch((), {**batch.args[0], **batch.kwargs})  # passed like the example
        self._exchange.labels.update(self._labels)  # a job may have several models
        with self._exchange.report_errors():
            if self.stages > 1:
                self._loop.check_call(f"{call}({describe_batch(batch)})")
            try:
                yield split_batch(batch, self._microbatches)
            finally:
                torch.clear_autocast_cache()  # the caller's autocast may span several calls

    # -- set-up -------------------------------------------------------------------------------

    def _apply_plan(
        self,
        plan: PipelinePlan,
        tensors: Mapping[str, Tensor] | None = None,
        initialize: Callable[[], None] = lambda: None,
    ) -> None:
        """Create this rank's stage, holders, groups and optimizer. All ranks must call this.

        Args:
            plan: The ranks and blocks of all stages.
            tensors: When the model is cut again, the values that this rank has not held so far.
            initialize: Called after the cut, before the optimizer is created.
        """
        client, session, exchange = self._client, self._client.session, self._exchange
        places = {
            rank: (stage, replica)
            for replica, (ranks, _) in enumerate(plan.pipelines)
            for stage, rank in enumerate(ranks)
        }
        self._labels = {rank: f"stage {s} of pipeline {r}" for rank, (s, r) in places.items()}
        exchange.labels.update(self._labels)
        self.stage, self.replica = places[session.rank]
        ranks, boundaries = plan.pipelines[self.replica]
        self.plan, self.stages, self.replicas = plan, len(ranks), len(plan.pipelines)

        start, stop = boundaries[self.stage : self.stage + 2]
        stage = Stage(self.model, self._info, start, stop, self._loss_fn, self.device, tensors)
        group = exchange.group(ranks, f"pipeline {client.turn('pipeline')}")
        self._loop = StageLoop(stage, group, self.replica, self.device, session.trace)
        self._assign_holders(stage)
        initialize()

        last_ranks = [ranks[-1] for ranks, _ in plan.pipelines]
        self._global_loss = GlobalLoss(exchange, last_ranks, self._weighting)
        self.optimizer = self._create_optimizer(stage)
        self._policy = self._create_policy()

    def _create_policy(self) -> SynchronousPolicy | WavePolicy:
        client = self._client
        if self._has_waves:
            return WavePolicy(
                client,
                self._loop,
                self.model,
                self.optimizer,
                in_flight=self._microbatches,
                slack=self._slack,
                weighting=self._weighting,
                max_grad_norm=self._max_grad_norm,
                scaler=self._scaler,
                compressor=require_cast(client, self._compression),
            )
        return SynchronousPolicy(
            client,
            self._loop,
            wrap(client, self.optimizer, self.model.named_parameters(), self._compression),
            self._global_loss,
            self.replicas,
            self._max_grad_norm,
            self._scaler,
        )

    def _assign_holders(self, stage: Stage) -> None:
        world = self._exchange.group()
        own = itertools.chain(stage.named_parameters(), stage.named_buffers())
        held = world.all_gather_object({self._names[n]: True for n, _ in own}, "cutting the model")
        for path, _ in list(_named_tensors(self.model)):
            name, (parent, _, attribute) = self._names[path], path.rpartition(".")
            ranks = tuple(r for r, names in zip(world.ranks, held, strict=True) if name in names)
            holders = Holders(name, ranks, 1 / self.replicas) if ranks and world.size > 1 else None
            set_holders(self.model.get_submodule(parent), attribute, holders)
        if world.size > 1:
            guard_state_dicts(self.model, self._client.session.rank)

    def _create_optimizer(self, stage: Stage) -> Optimizer:
        parameters = [parameter for _, parameter in stage.named_parameters()]
        # Optimizers refuse an empty list, but every stage needs one for the script's scheduler.
        filler = nn.Parameter(torch.zeros(1, 1, device=self.device))
        is_trainable = any(parameter.requires_grad for parameter in parameters)
        optimizer = self._make_optimizer(parameters if is_trainable else [*parameters, filler])
        if not isinstance(optimizer, Optimizer):
            raise TypeError(f"make_optimizer returned a {type(optimizer).__name__}")
        for group in optimizer.param_groups:
            group["params"] = [each for each in group["params"] if each is not filler]
        optimizer.state.pop(filler, None)
        return optimizer

    def _check_same_options(self) -> None:
        """Raise MismatchError if ranks differ in an option that affects the update."""
        world, scaler = self._exchange.group(), self._scaler
        mine = [
            f"max_grad_norm={self._max_grad_norm}",
            f"scaler={scaler and scaler.state_dict()}",
            "a count_fn" if self._weighting.count_fn else "no count_fn",
        ]
        options = world.all_gather_object(mine, "gradsum.Pipeline()")
        for rank, theirs in zip(world.ranks, options, strict=True):
            for first, other in zip(options[0], theirs, strict=True):
                if first != other:
                    raise MismatchError(
                        f"Pipeline got {first} on rank 0, but {other} on rank {rank}",
                        hint="pass the same arguments on all ranks, except for device and memory",
                    )
        norms = (m for m in self.model.modules() if isinstance(m, nn.modules.batchnorm._BatchNorm))
        if world.index == 0 and self._microbatches > 1 and any(each.training for each in norms):
            _log.warning("BatchNorm computes its statistics over each micro-batch, not the batch")

    def _find_weighting(self, example: Batch) -> Weighting:
        """Probe the loss in the first pipeline, with rank 0's example since examples may differ."""
        world, what, size = self._exchange.group(), "probing the loss", count_samples(example)
        batch = select_samples(example, [row % size for row in range(PROBE_SAMPLES)], size)
        tensors = world.all_gather_object(None if world.index else list_tensors(batch), what)[0]
        batch = map_tensors(lambda path, _: tensors[path], batch)
        with _eval_mode(self.model):
            rule = None if self.replica else probe_weighting(self._loop, batch)
        torch.clear_autocast_cache()
        return Weighting(*max(world.all_gather_object(tuple(rule or ()), what), key=len))


def _check_model(model: nn.Module, pretrained: object) -> None:
    if not isinstance(model, nn.Module):
        raise TypeError(f"model must be a torch.nn.Module, got {type(model).__name__}")
    if unwrap_model(model) is not model:
        raise UsageError(
            "Pipeline cannot cut a model inside DistributedDataParallel or torch.compile",
            hint="pass the plain model",
        )
    refuse_split(model.parameters(), "Pipeline", "pass a whole model, without sharded experts")
    if pretrained is None and any(parameter.is_meta for parameter in model.parameters()):
        raise UsageError("the model is on the meta device", hint="pass pretrained= to load weights")


def _choose_device(client: Client, model: nn.Module, device: Any) -> torch.device:
    if device is None:
        device = next((p.device for p in model.parameters() if not (p.is_cpu or p.is_meta)), None)
    if device is None and torch.cuda.is_available():
        device = f"cuda:{client.session.local_rank % torch.cuda.device_count()}"
    return torch.empty(0, device="cpu" if device is None else device).device


def _parse_example(example: Any) -> Batch:
    if isinstance(example, Mapping):
        batch = Batch((), dict(example))
    else:
        batch = Batch(tuple(example) if isinstance(example, list | tuple) else (example,), {})
    if not count_samples(batch):
        raise UsageError("the example is empty", hint="pass the arguments of a typical step()")
    check_splittable(example, count_samples(batch), "example")
    return batch


def _compute_loss(loss_fn: Callable[..., Tensor], output: Any, targets: Any = None) -> Any:
    return None if targets is None else loss_fn(output, targets)


def _named_tensors(model: nn.Module) -> Iterator[tuple[str, Tensor]]:
    yield from model.named_parameters(remove_duplicate=False)
    yield from model.named_buffers(remove_duplicate=False)


@contextlib.contextmanager
def _eval_mode(model: nn.Module) -> Iterator[None]:
    modes = [(module, module.training) for module in model.modules()]
    model.eval()
    try:
        yield
    finally:
        for module, training in modes:  # parents first, since train() also sets the children
            if module.training != training:
                module.train(training)
