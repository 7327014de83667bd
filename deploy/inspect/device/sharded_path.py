"""Checks all-gathers and reduce-scatters against results that the CPU computes exactly.

The two halves of this machine's GPUs act as two machines, and a single GPU acts as both. Streams
are kept busy, so that a missing wait gives wrong values. A check also fails unless the exchange
has carried its bytes. An unused cache and a lack of overlap are warnings.
"""

from __future__ import annotations

import importlib
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, Final, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn

from gradsum.deploy.inspect.device.gpu_path import PathTrial, replace_attribute
from gradsum.deploy.inspect.device.shard_data import ShardData, count_carried, draw_rows
from gradsum.errors import GradsumError
from gradsum.ranges import format_bytes
from gradsum.scheduler.coordinator.status.network_traffic import SHARDS_SENT
from gradsum.worker.compat.streams import delay_stream
from gradsum.worker.data_parallel.backend import creation, sharded_calls
from gradsum.worker.data_parallel.sharded.levels import TwoLevels
from gradsum.worker.tensors.lanes import lanes_of

_SHARD: Final = 300_007  # elements: several windows, of which the last is short and not aligned
_GATHERS: Final = 6  # the cache serves a piece from its third use
_CHANGED_SHARE: Final = 0.05  # of the weights, in each step
_WARM_SHARE: Final = 0.5  # of a shard's bytes; without the cache, random weights take more
_INPUT_SECONDS: Final = 0.05
_COPY_SECONDS: Final = 0.005
_SUM_TYPES: Final = (torch.bfloat16, torch.float32, torch.bfloat16)  # of FSDP2's layers
_STEPS: Final = 3
_MICRO_BATCHES: Final = 2


def _create_group(trial: PathTrial) -> Any:
    """Return a group of all ranks, which takes them for two machines with NCCL."""
    create = sharded_calls.create_sharded_calls

    def create_for_gpus(*args: Any, **options: Any) -> Any:
        # NCCL refuses ranks that share a GPU, which would select plain host copies. But the calls
        # of a rank that is alone on its machine never use NCCL, so they can take their usual path.
        options["has_nccl"] = True
        return create(*args, **options)

    with ExitStack() as stack:
        stack.enter_context(trial.divide_gpus(2))
        if torch.cuda.device_count() == 1:
            stack.enter_context(
                replace_attribute(creation, "create_sharded_calls", create_for_gpus)
            )
        return dist.new_group(backend="gradsum")


@contextmanager
def _require_carried(calls: str, nbytes: int) -> Iterator[None]:
    """Raise unless the block gives the exchange at least ``nbytes`` for the other machine."""
    before = count_carried()
    yield
    carried = count_carried() - before
    if carried < nbytes:
        raise GradsumError(
            f"{calls} stayed with NCCL or Gloo: gradsum carried {carried} of {nbytes} bytes",
            hint="please report this, with the output of this command",
        )


@contextmanager
def _delay_copies(device: torch.device) -> Iterator[None]:
    """Delay each copy that a gather makes on its own streams."""

    def run_late(run: Callable[..., Any], work: Callable[[], None], *args: Any) -> Any:
        def work_late() -> None:
            delay_stream(_COPY_SECONDS)
            work()

        return run(work_late, *args)

    lanes: Any = lanes_of(device)
    with (
        replace_attribute(lanes, "run_download", partial(run_late, lanes.run_download)),
        replace_attribute(lanes, "run_upload", partial(run_late, lanes.run_upload)),
    ):
        yield


def _call_on_late_input(call: Callable[..., Any], source: Tensor, result: Tensor) -> Tensor:
    """Start a call while its stream still computes ``source``. Read ``result`` on another."""
    source.neg_()
    side = torch.cuda.Stream()
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        delay_stream(_INPUT_SECONDS)
        source.neg_()
        work = call(async_op=True)
    work.wait()
    return result.cpu()


def _change_weights(weights: Tensor, step: int) -> Tensor:
    """Return the weights with some signs changed, alike on all ranks."""
    chances = torch.rand(weights.shape, generator=torch.Generator().manual_seed(step))
    return torch.where(chances < _CHANGED_SHARE, -weights, weights)


def _check_gathers(trial: PathTrial) -> None:
    group = _create_group(trial)
    generator = torch.Generator().manual_seed(0)
    weights = torch.randn(trial.size, _SHARD, generator=generator).bfloat16()
    nbytes = weights[0].nbytes
    shares = []
    for step in range(1, _GATHERS + 1):
        weights = _change_weights(weights, step)
        data = ShardData(weights, trial.rank)
        before = count_carried(SHARDS_SENT)
        with _require_carried("an all-gather", nbytes), _delay_copies(trial.device):
            gather = partial(data.gather, group=group)
            trial.found.append(_call_on_late_input(gather, data.shard, data.gathered))
        trial.expected.append(weights.flatten())
        shares.append((count_carried(SHARDS_SENT) - before) / nbytes)
    trial.notes.append(f"gradsum carried {_GATHERS} calls of {format_bytes(nbytes)} for each rank")
    if shares[-1] > _WARM_SHARE:
        trial.warnings.append("changed weights are sent whole, so the cache was not checked")
    elif trial.rank == 0:
        trial.notes.append(f"it sent {shares[0]:.0%} at first, and {shares[-1]:.0%} with its cache")


def _check_scatters(trial: PathTrial) -> None:
    group = _create_group(trial)
    for seed, dtype in enumerate((torch.bfloat16, torch.float32)):
        for op, divisor in (dist.ReduceOp.SUM, 1), (dist.ReduceOp.AVG, trial.size):
            data = ShardData(draw_rows(seed, trial.size, _SHARD, dtype), trial.rank)
            with _require_carried("a reduce-scatter", data.reduced.nbytes):
                scatter = partial(data.scatter, op=op, group=group)
                trial.found.append(_call_on_late_input(scatter, data.parts, data.reduced))
            trial.expected.append(data.sum / divisor)
    trial.notes.append("gradsum carried sums and averages in bfloat16 and float32")


class _Signs(nn.Module):
    """Multiplies by weights of 1 or -1, so that gradients are exact and need all other layers."""

    def __init__(self, signs: Tensor) -> None:
        super().__init__()
        self.weight = nn.Parameter(signs.clone())

    def forward(self, values: Tensor) -> Tensor:
        return values * self.weight


def _shard_model(trial: PathTrial, signs: Tensor) -> nn.Sequential:
    fsdp = importlib.import_module("torch.distributed.fsdp")
    mesh = dist.device_mesh.DeviceMesh.from_group(_create_group(trial), "cuda")
    model = nn.Sequential(*map(_Signs, signs)).to(trial.device)
    for layer, dtype in zip(model, _SUM_TYPES, strict=True):
        policy = fsdp.MixedPrecisionPolicy(torch.bfloat16, dtype)
        fsdp.fully_shard(layer, mesh=mesh, mp_policy=policy, reshard_after_forward=True)
    fsdp.fully_shard(model, mesh=mesh)
    return model


@contextmanager
def _count_calls(*names: str) -> Iterator[Counter[str]]:
    """Count the calls of these methods of ``TwoLevels``."""
    counts: Counter[str] = Counter()

    def wrap(name: str) -> Callable[..., Any]:
        method = getattr(TwoLevels, name)

        def count(*args: Any, **kwargs: Any) -> Any:
            counts[name] += 1
            return method(*args, **kwargs)

        return count

    with ExitStack() as stack:
        for name in names:
            stack.enter_context(replace_attribute(TwoLevels, name, wrap(name)))
        yield counts


def _run_pass(model: nn.Module, values: Tensor) -> tuple[int, int]:
    """Run a forward and a backward pass. Return its numbers of early gathers and late sums."""
    with _count_calls("start_gather", "start_scatter", "finish_scatter") as counts:

        def count_open_sums(gradient: Tensor) -> None:
            counts["late"] = counts["start_scatter"] - counts["finish_scatter"]

        hooked: Any = values.requires_grad_()
        hooked.register_hook(count_open_sums)  # this gradient is the last of the pass
        loss = model(values).sum()
        delay_stream(_INPUT_SECONDS)
        loss.backward()
    return counts["start_gather"], counts["late"]


def _check_fsdp(trial: PathTrial) -> None:
    length = trial.size * (_SHARD // 2) - 1  # so that FSDP2 pads the last shard
    signs = draw_rows(0, len(_SUM_TYPES), length, torch.float32) % 2 * 2 - 1
    model = _shard_model(trial, signs)
    parameters: list[Any] = list(model.parameters())
    # A pass gathers each layer twice in bfloat16, and scatters it once.
    nbytes = _SHARD // 2 * sum(2 * torch.bfloat16.itemsize + each.itemsize for each in _SUM_TYPES)
    early = late = 0
    for step in range(1, _STEPS + 1):
        signs = _change_weights(signs, step)
        own = signs.chunk(trial.size, dim=1)[trial.rank]
        with torch.no_grad():
            for parameter, row in zip(parameters, own, strict=True):
                parameter.to_local().copy_(row)
        model.zero_grad()
        total = torch.zeros(length)
        for row in draw_rows(step, _MICRO_BATCHES, length, torch.bfloat16):
            with _require_carried("some calls of FSDP2", nbytes), _delay_copies(trial.device):
                gathers, sums = _run_pass(model, (row + trial.rank).to(trial.device))
            early += gathers
            late += sums
            total += row.float() + (trial.size - 1) / 2  # the mean of all ranks' inputs
        gradients = total * signs.prod(0) / signs
        trial.expected += gradients.chunk(trial.size, dim=1)[trial.rank]
        for parameter in parameters:
            gradient = parameter.grad.to_local()
            gradient.record_stream(torch.cuda.current_stream())
            trial.found.append(gradient.cpu())
    _describe_overlap(trial, early, late)


def _describe_overlap(trial: PathTrial, early: int, late: int) -> None:
    trial.notes.append(f"gradsum carried {_STEPS} steps of {_MICRO_BATCHES} micro-batches")
    if early:
        trial.notes.append("gathers return early in the backward pass")
    else:
        trial.warnings.append("gathers block the backward pass, so early ones were not checked")
    if late:
        trial.notes.append("the backward pass does not wait for its sums")
    else:
        trial.warnings.append("sums block the backward pass, so late ones were not checked")


class ShardedCheck(NamedTuple):
    """A check, and the relative difference from the CPU that rounding explains."""

    run: Callable[[PathTrial], None]
    tolerance: float


SHARDED_CHECKS: Final[Mapping[str, ShardedCheck]] = {
    "all-gather": ShardedCheck(_check_gathers, 0.0),
    "reduce-scatter": ShardedCheck(_check_scatters, 1e-6),
    # Some releases of FSDP2 divide before they sum, which rounds on six GPUs.
    "fsdp2": ShardedCheck(_check_fsdp, 1e-2),
}
