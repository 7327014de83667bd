"""BytePS's DistributedDataParallel: gradients are already averaged when backward() returns.

Rules:

- A window is one backward pass outside of ``no_sync``. It ends with the pass that reached the
  module's outputs, not with a pass nested inside it (activation checkpointing).
- A loss may consist of gradients (a gradient penalty). Its backward pass reaches parameters without
  reaching an output, and counts as well.
- Parameters that no pass reached are ABSENT.
- Weights are broadcast from rank 0 at the start, buffers such as running means before each forward
  pass in training mode outside of ``no_sync``. Nodes that may be lost each take the buffers of
  their own first rank.
- Copies and pickles are detached from the job: they become torch's DataParallel without devices,
  which only calls its module.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

import torch

from gradsum.errors import UsageError
from gradsum.worker.calls import broadcast
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.autograd import call_after_backward, is_in_backward
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.tensors import foreach_copy_
from gradsum.worker.data_parallel.compression_state import CompressionState
from gradsum.worker.data_parallel.optimizer.gradients import Gradients
from gradsum.worker.data_parallel.optimizer.parameter_usage import ForwardOrder
from gradsum.worker.features.conflicts import DDP, require_compatible
from gradsum.worker.features.nodes import Node
from gradsum.worker.steps.parallel_models import ParallelModels
from gradsum.worker.tensors.compression import Compressor
from gradsum.worker.tensors.holders import Named
from gradsum.worker.tensors.parameter_names import ParameterNames
from gradsum.worker.tensors.shared_gpus import check_model_gpu


class _ModuleGradients(Gradients):
    """A gradient reducer that notifies the module wrapper when autograd accumulates a gradient."""

    module: Callable[[], Parallel | None]

    def after_accumulation(self, index: int) -> None:
        module = self.module()
        if module is not None:
            module.reached()
        super().after_accumulation(index)


class Parallel(torch.nn.Module):
    """A module wrapper that averages gradients during backward. Construction is collective."""

    _by_machine = True

    def __init__(
        self,
        client: Client,
        module: torch.nn.Module,
        broadcast_buffers: bool,
        compressor: Compressor,
    ) -> None:
        super().__init__()
        client.session.check()
        require_compatible(DDP, client.features, module.parameters())
        check_model_gpu(client.session, module.parameters())
        if not any(p.requires_grad for p in module.parameters()):
            raise UsageError(
                "the module has no parameter that needs a gradient",
                hint="use it without DistributedDataParallel",
            )
        self.module = module
        self._client = client
        self._buffered = broadcast_buffers
        naming = ParameterNames(self._groups(), None, module)
        state = CompressionState.for_module(client, module, compressor)
        self._gradients = _ModuleGradients(
            client,
            naming,
            compressor,
            1,
            ForwardOrder(module),
            self._groups(),
            state,
            by_machine=self._by_machine,
        )
        self._gradients.module = weakref.ref(self)
        self._gradients.drift.follow_optimizers()
        self._prefix = f"{self._gradients.group}/"
        self._closing = False
        self._expecting = False
        self._holding = 0
        held = self._select([*module.named_parameters(), *module.named_buffers()])
        broadcast.parameters(client, held, 0, self._prefix)
        self._gradients.track_parameters(self._groups())
        client.features.get(ParallelModels).models.add(self)

    def __reduce_ex__(self, protocol: Any) -> Any:
        state = {
            name: value for name, value in self.__dict__.items() if name not in _WRAPPER_ATTRIBUTES
        }
        alone = {"device_ids": [], "no_sync": contextlib.nullcontext}
        return object.__new__, (torch.nn.DataParallel,), state | alone

    def __copy__(self) -> Parallel:
        """Return a shallow copy that shares the module and its gradients."""
        twin = object.__new__(type(self))
        twin.__dict__.update(self.__dict__)
        return twin

    def _groups(self) -> list[dict[str, Any]]:
        return [{"params": [p for _, p in self._select(self.module.named_parameters())]}]

    def _select(self, named: Iterable[tuple[str, torch.Tensor]]) -> Named:
        """Return those of the module's tensors that this wrapper synchronizes."""
        return list(named)

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """Run the wrapped module. In training mode, first broadcast the buffers of rank 0."""
        self._begin_forward()
        return self._watch_outputs(self.module(*args, **kwargs))

    @untraced
    def _begin_forward(self) -> None:
        if not is_in_backward():
            self._closing = False  # a backward pass that failed has not reset it
        if torch.is_grad_enabled():
            self._expecting = True
            self._gradients.module = weakref.ref(self)
            self._gradients.drift.begin_step(accumulates=bool(self._holding))
        if self._buffered and self.training and torch.is_grad_enabled() and not self._holding:
            buffers = [
                (f"{self._prefix}{name}", b)
                for name, b in self._select(self.module.named_buffers())
            ]
            if self._client.session.elastic and self._client.features.find(Node) is not None:
                _broadcast_in_node([buffer for _, buffer in buffers])
            else:
                broadcast.among_holders(self._client, buffers, 0)

    @untraced
    def _watch_outputs(self, out: Any) -> Any:
        for tensor in _tensors(out):
            if tensor.requires_grad:
                tensor.register_hook(self._queue_synchronize)
        return out

    def reached(self) -> None:
        """Schedule gradient averaging if a forward pass of this wrapper awaits its backward.

        Gradients may also come from code that uses the parameters directly.
        """
        if self._expecting:
            self._queue_synchronize()

    @untraced
    def _queue_synchronize(self, _: torch.Tensor | None = None) -> None:
        """Schedule gradient averaging for the end of this backward pass, except in ``no_sync``."""
        if not self._holding and not self._closing:
            self._closing = True
            call_after_backward(self._end_backward)

    @untraced
    def _end_backward(self) -> None:
        self._closing = False
        self._expecting = not self._gradients.touched  # torch.autograd.grad() touches none
        self.synchronize()

    def synchronize(self) -> None:
        """Wait until all gradients are averaged across ranks."""
        self._gradients.close(self._groups())
        self._gradients.drift.end_step(self._gradients.windows, self._gradients.windows)
        self._gradients.mark_step()

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        """Return a context manager in which gradients accumulate locally without being sent."""
        self._holding += 1
        try:
            with self._gradients.no_sync():
                yield
        finally:
            self._holding -= 1


_WRAPPER_ATTRIBUTES: Final = frozenset(
    ("_client", "_buffered", "_gradients", "_prefix", "_closing", "_expecting", "_holding")
)
"""Attributes that a Parallel adds to those of a module; copies and pickles leave them out."""


def _broadcast_in_node(buffers: list[torch.Tensor]) -> None:
    """Overwrite buffers with those of the node's first rank, in one call for each kind."""
    kinds: dict[tuple[torch.device, torch.dtype], list[torch.Tensor]] = {}
    for buffer in buffers:  # an earlier forward pass may have saved it for its backward pass
        kinds.setdefault((buffer.device, buffer.dtype), []).append(buffer.data)
    for tensors in kinds.values():
        flat = torch.cat([tensor.reshape(-1) for tensor in tensors])
        torch.distributed.broadcast(flat.view(torch.uint8), 0)
        pieces = flat.split([tensor.numel() for tensor in tensors])
        foreach_copy_(tensors, [p.view(t.shape) for p, t in zip(pieces, tensors, strict=True)])


def _tensors(value: Any) -> Iterator[torch.Tensor]:
    """Yield all tensors in ``value``, recursing into lists, tuples, dicts and dataclasses."""
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, dict):
        for item in value.values():
            yield from _tensors(item)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _tensors(item)
    elif hasattr(value, "__dataclass_fields__"):
        for name in value.__dataclass_fields__:
            yield from _tensors(getattr(value, name))
