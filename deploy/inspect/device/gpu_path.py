"""Checks the path that ``local=auto`` chooses with NCCL, in bfloat16, against known gradients.

The two halves of this machine's GPUs can act as two machines. Only wrong values fail a check. Too
much pinned memory, a lack of overlap or another path are warnings.
"""

from __future__ import annotations

import functools
import importlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, Final, cast

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

import gradsum
from gradsum.ranges import format_bytes
from gradsum.worker.compat.c10d import PrefixStore, get_default_store
from gradsum.worker.data_parallel.backend import model_calls, sharded_calls
from gradsum.worker.data_parallel.hierarchical import choice
from gradsum.worker.data_parallel.hierarchical.gpu_sums import GpuSums
from gradsum.worker.public.api import load_settings
from gradsum.worker.tensors.lanes import lanes_of

TOLERANCE: Final = 2e-2  # a few roundings to 8 bits
_LAYERS: Final = 12
_LENGTH: Final = (1 << 20) + 3  # no number of GPUs divides it
_STEPS: Final = 3  # DDP rebuilds its buckets in the second
_PATIENCE: Final = timedelta(seconds=15)
"""For how long the late machine waits for the other to launch its backward pass."""


class _Layer(nn.Module):
    """Adds a product to ``total``, so that the weight's gradient is ``values``."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(_LENGTH, dtype=torch.bfloat16))

    def forward(self, total: Tensor, values: Tensor) -> Tensor:
        return total + (self.weight * values).sum()


class _Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.ModuleList(_Layer() for _ in range(_LAYERS))

    def forward(self, total: Tensor, values: Tensor) -> Tensor:
        for index, layer in enumerate(self.layers):
            total = layer(total, values[index : index + _LENGTH])
        return total


def _make_values(rank: int) -> Tensor:
    """Return a rank's integers. Each layer and step uses them from another offset."""
    places = torch.arange(_LENGTH + _LAYERS + _STEPS, dtype=torch.int32)
    return (places * (rank + 1) % 61).float()


@contextmanager
def replace_attribute(owner: Any, name: str, value: Any) -> Iterator[None]:
    """Give an attribute another value within the context."""
    original = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, original)


class PathTrial:
    """One rank's part in a check.

    Attributes:
        found, expected: The tensors to compare.
        notes: What the check has seen.
        warnings: What it had not expected to see.
    """

    def __init__(self, name: str, device: torch.device) -> None:
        self.device = device
        self.rank, self.size = gradsum.rank(), gradsum.size()
        self.found: list[Tensor] = []
        self.expected: list[Tensor] = []
        self.notes: list[str] = []
        self.warnings: list[str] = []
        self._store = PrefixStore(f"doctor {name}", get_default_store())

    @contextmanager
    def divide_gpus(self, machines: int) -> Iterator[None]:
        """Make the process groups of a block take the GPUs for that many machines."""
        name = f"machine {self.rank * machines // self.size}"
        with (
            replace_attribute(choice, "machine", lambda: name),
            replace_attribute(sharded_calls, "identify_place", name.encode),
        ):
            yield

    def train(self, model: nn.Module, machines: int, *, is_sharded: bool = False) -> None:
        """Run backward passes as one of ``machines``. In the last, the second machine is late."""
        gpus = self.size // machines
        values = _make_values(self.rank).to(self.device, torch.bfloat16)
        mean = torch.stack([_make_values(rank) for rank in range(self.size)]).mean(0)
        with self._observe(gpus, is_sharded):
            for step in range(_STEPS):
                model.zero_grad()
                first = torch.zeros((), dtype=values.dtype, device=self.device, requires_grad=True)
                loss = model(first, values[step:])
                if machines > 1 and step == _STEPS - 1:
                    self._delay_second_machine(first, gpus)
                loss.backward()
        parameters: Any = model.parameters()
        for offset, parameter in enumerate(parameters, _STEPS - 1):
            found, expected = parameter.grad, mean[offset : offset + _LENGTH]
            if is_sharded:
                found, expected = found.to_local(), expected.chunk(gpus)[self.rank % gpus]
            self.found.append(found.cpu())
            self.expected.append(expected)

    def _delay_second_machine(self, first: Tensor, gpus: int) -> None:
        """Hold it until the first has computed its last gradient, that of ``first``."""
        if self.rank < gpus:
            hooked: Any = first
            hooked.register_hook(lambda gradient: self._store.set(str(self.rank), ""))
            return
        try:
            self._store.wait([str(rank) for rank in range(gpus)], _PATIENCE)
        except RuntimeError:
            self.warnings.append("a late machine holds up the other's backward pass")
        else:
            self.notes.append("the backward pass does not wait for a late machine")

    @contextmanager
    def _observe(self, gpus: int, is_sharded: bool) -> Iterator[None]:
        """Record the chosen path and its pinned memory."""
        lanes: Any = lanes_of(self.device)
        allocate, pinned, chosen = lanes.allocate_pinned, [], []

        def allocate_pinned(nbytes: int) -> Any:
            pinned.append(nbytes)
            return allocate(nbytes)

        def choose_series(*args: Any, **kwargs: Any) -> Any:
            chosen.append(choice.choose_series(*args, **kwargs))
            return chosen[-1]

        with (
            replace_attribute(model_calls, "choose_series", choose_series),
            replace_attribute(lanes, "allocate_pinned", allocate_pinned),
        ):
            yield
        self._describe_path(chosen, gpus, is_sharded)
        bound = load_settings().staging_bytes
        if sum(pinned) > bound:
            self.warnings.append(f"pinned memory exceeds its bound of {format_bytes(bound)}")
        if pinned:
            self.notes.append(f"pinned {format_bytes(sum(pinned))} of {format_bytes(bound)}")

    def _describe_path(self, chosen: list[Any], gpus: int, is_sharded: bool) -> None:
        if not chosen:
            self.warnings.append("the model's sums were not recognized, and take the plain path")
        elif isinstance(chosen[0], GpuSums):
            between = "" if gpus == self.size else ", shards through the servers"
            self.notes.insert(0, f"reduce-scatter on {gpus} GPUs{between}, all-gather")
        elif gpus == 1 or is_sharded:
            self.notes.insert(0, "chunks through the servers")
        else:
            self.warnings.append("the GPUs of a machine do not sum first")


def _check_ddp(trial: PathTrial, machines: int) -> None:
    with trial.divide_gpus(machines):
        group = dist.new_group(backend="gradsum")
    model = DistributedDataParallel(_Model().to(trial.device), process_group=group, bucket_cap_mb=4)
    trial.train(model, machines)


def _check_hsdp(trial: PathTrial) -> None:
    fsdp = importlib.import_module("torch.distributed.fsdp")
    layout = torch.arange(trial.size).view(2, -1)
    with trial.divide_gpus(2):
        own = [
            dist.new_subgroups_by_enumeration(ranks.tolist(), backend=backend)[0]
            for ranks, backend in ((layout.t(), "gradsum"), (layout, "nccl"))
        ]
    groups = cast(list[dist.ProcessGroup], own)  # the layout has every rank
    names = ("replicate", "shard")
    mesh = dist.device_mesh.DeviceMesh.from_group(groups, "cuda", layout, mesh_dim_names=names)
    model = _Model().to(trial.device)
    for module in (*model.layers, model):
        fsdp.fully_shard(module, mesh=mesh)
    trial.train(model, 2, is_sharded=True)


def _check_capture(trial: PathTrial) -> None:
    group = cast(dist.ProcessGroup, dist.new_group(backend="gradsum"))  # it has every rank
    values = _make_values(trial.rank).to(trial.device)
    dist.broadcast(values.clone(), 0, group)  # NCCL cannot connect during a capture
    cuda: Any = torch.cuda
    graph = cuda.CUDAGraph()
    with cuda.graph(graph, capture_error_mode="thread_local"):  # NCCL's watchdog queries events
        total = values.clone()
        dist.all_reduce(total, group=group)
    graph.replay()
    trial.found.append(total.cpu())
    trial.expected.append(torch.stack([_make_values(rank) for rank in range(trial.size)]).sum(0))


PATH_CHECKS: Final[Mapping[str, Callable[[PathTrial], None]]] = {
    "two-machines": functools.partial(_check_ddp, machines=2),
    "one-machine": functools.partial(_check_ddp, machines=1),
    "hsdp": _check_hsdp,
    "capture": _check_capture,
}
