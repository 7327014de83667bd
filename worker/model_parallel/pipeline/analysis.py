"""Checks that a model can be cut between any two blocks, and describes its parts."""

from __future__ import annotations

import contextlib
import functools
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Any, cast

import torch
from torch import Tensor
from torch.nn import Module

from gradsum.errors import UsageError
from gradsum.worker.model_parallel.pipeline.chain import (
    Batch,
    Chain,
    LossFn,
    StageOutput,
    allow_foreign_blocks,
)
from gradsum.worker.model_parallel.pipeline.dataflow import (
    Dataflow,
    copy_tensors,
    isolate_model,
    materialize,
    run_prefix,
)
from gradsum.worker.model_parallel.pipeline.placeholders import CHAIN_HINT, iter_tensors
from gradsum.worker.model_parallel.pipeline.segment import list_positions

_rng_lock = threading.Lock()  # an analysis rewinds generators that all threads share


def analyze(
    model: Module,
    example: Batch,
    loss_fn: LossFn | None = None,
    blocks: str | None = None,
    device: torch.device | str | None = None,
) -> ModelInfo:
    """Trace one forward pass, and raise UsageError if the model cannot be cut correctly.

    The model may be on the meta device or already cut. Its weights, its buffers and the random
    generators are left unchanged.

    Args:
        example: one microbatch.
        blocks: the path of the blocks; see ``find_blocks``.
        device: where to run the pass. The weights are not copied there.
    """
    chain = Chain(model, blocks, loss_fn)
    for name, slot in chain.slots.items():
        if torch.nn.parameter.is_lazy(slot.tensor):
            raise UsageError(f"{name!r} is uninitialized", tensor=name, hint="run the model once")
    if isinstance(loss_fn, Module) and any(p.requires_grad for p in loss_fn.parameters()):
        raise UsageError("loss_fn has trainable parameters", hint="compute the loss in the model")
    device = resolve_device(model, device)
    with _rng_lock:
        info = ModelInfo(chain, example, device)
        if info.num_blocks > 1:
            _compare_last_stage(chain, info, example, device)
    return info


def resolve_device(model: Module, device: torch.device | str | None) -> torch.device:
    """Return ``device`` with its index. The default is the model's device, or the CPU."""
    if device is None:
        device = next((p.device for p in model.parameters() if not p.is_meta), "cpu")
    return torch.empty(0, device=device).device


class ModelInfo:
    """The parts of a model, by position: -1 before the blocks, ``num_blocks`` after them.

    Attributes:
        example: the micro-batch that was traced.
        path: the path of the blocks.
        tensors: the positions that need each parameter and buffer, including non-persistent
            buffers. All names of a tied tensor have the same positions.
        output_bytes: the size of each position's output for the example.
        activation_bytes: what each position saves for the backward pass of the example.
        dataflows: the traces so far, by ``Chain.read_options``.
    """

    def __init__(self, chain: Chain, example: Batch, device: torch.device) -> None:
        self._chain, self.example = chain, example
        flow = Dataflow(chain, example, device)
        self.path, self.num_blocks = chain.path, len(chain.blocks)
        self.tensors = _assign_positions(chain, flow.positions)
        self.output_bytes, self.activation_bytes = flow.output_bytes, flow.activation_bytes
        self.dataflows = {chain.read_options(example, device): flow}

    def names_of(self, start: int, stop: int) -> list[str]:
        """Return the names of the tensors that the stage with blocks ``[start, stop)`` holds."""
        own = list_positions(start, stop, self.num_blocks)
        return [name for name, positions in self.tensors.items() if not positions.isdisjoint(own)]

    def isolate(self, device: torch.device) -> contextlib.AbstractContextManager[None]:
        """Return a context in which passes change neither the model nor the random generators."""
        return isolate_model(self._chain, device)

    def runners(self, device: torch.device | str) -> Iterator[tuple[int, Callable[[], None]]]:
        """Yield each position with a function that runs its forward and backward pass.

        A function allocates its weights on the first call, and is valid until the next one is
        yielded. The model is restored when the iterator ends or is closed.
        """
        chain, target = self._chain, resolve_device(self._chain.model, device)
        flow = Dataflow(chain, self.example, target, record=True)
        with isolate_model(chain, target):
            for position in range(-1, self.num_blocks + 1):
                with contextlib.ExitStack() as stack:
                    prepare = functools.cache(
                        functools.partial(self._prepare, flow, position, target, stack)
                    )
                    stack.callback(prepare.cache_clear)
                    yield position, functools.partial(_run_position, prepare)

    def _prepare(
        self, flow: Dataflow, position: int, device: torch.device, stack: contextlib.ExitStack
    ) -> Callable[[], Any]:
        """Give a position dense weights until ``stack`` closes, and return its forward pass."""
        chain, count = self._chain, self.num_blocks
        slots = [slot for name, slot in chain.slots.items() if position in self.tensors[name]]
        stack.enter_context(materialize(slots))
        batch = copy_tensors(self.example, device)
        if position < 0:
            return lambda: run_prefix(chain, batch)
        if position == count:
            segment = flow.make_segment(chain, count, count, device, self.tensors)
            inputs = copy_tensors(flow.last_outputs[count - 1], device)
            return lambda: segment.run(batch, lambda: copy_tensors(inputs, device))[0]
        call = copy_tensors(flow.calls[position], device)

        def run_block() -> Any:
            args, kwargs = copy_tensors(call, device)
            return chain.blocks[position](*args, **kwargs)

        return run_block


def _run_position(prepare: Callable[[], Callable[[], Any]]) -> None:
    with torch.enable_grad(), allow_foreign_blocks():
        forward = prepare()
        if outputs := [tensor for tensor in iter_tensors(forward()) if tensor.requires_grad]:
            # Recomputation must run on this thread, where foreign blocks are allowed.
            with torch.autograd.set_multithreading_enabled(False):
                torch.autograd.backward(outputs, [torch.ones_like(t) for t in outputs])


def _assign_positions(chain: Chain, used: dict[str, set[int]]) -> dict[str, set[int]]:
    """Extend the traced positions to the tensors that the example did not use."""
    count = len(chain.blocks)
    positions: dict[Tensor, set[int]] = defaultdict(set)
    for index, block in enumerate(chain.blocks):
        for tensor in (*block.parameters(), *block.buffers()):
            positions[tensor].add(index)
    outer = {name: slot for name, slot in chain.slots.items() if slot.tensor not in positions}
    for name, slot in chain.slots.items():
        positions[slot.tensor] |= used[name]
    for name, slot in outer.items():
        assigned, prefix = positions[slot.tensor], name
        if not assigned and not slot.is_parameter:
            assigned.update(*(used[n] for n, s in outer.items() if s.tensors is slot.tensors))
            assigned.update(() if assigned else range(-1, count + 1))
        while not assigned and (prefix := prefix.rpartition(".")[0]):
            near = [n for n, s in outer.items() if s.is_parameter and n.startswith(f"{prefix}.")]
            assigned.update(min(used[n]) for n in near if used[n])
        assigned.update(() if assigned else (-1, count))
    return {name: positions[slot.tensor] for name, slot in chain.slots.items()}


def _compare_last_stage(
    chain: Chain, info: ModelInfo, example: Batch, device: torch.device
) -> None:
    """Check that the last block, run as a stage, reproduces the traced loss.

    This finds what tracing tensors cannot, such as Python numbers that bypass the blocks.
    """
    (flow,), count = info.dataflows.values(), info.num_blocks

    def receive() -> Any:
        flow.restore_rng()
        return copy_tensors(flow.last_outputs[count - 2], device)

    with torch.enable_grad(), isolate_model(chain, device), materialize(chain.list_slots(-1)):
        flow.restore_rng()  # as on another rank, the prefix draws different random numbers
        segment = flow.make_segment(chain, count - 1, count, device, info.tensors)
        unused = torch.empty(0, device="cpu")
        with torch.autograd.graph.saved_tensors_hooks(lambda _: None, lambda _: unused):
            result = cast(StageOutput, segment.run(copy_tensors(example, device), receive))
        if not torch.equal(torch.get_rng_state(), flow.final_rng):
            return  # another thread has drawn random numbers, so dropout masks may differ
    if flow.loss is not None and result.loss is not None:
        whole, cut = flow.loss.float(), result.loss.detach().float()
        tolerance = 1e-5 if device.type == "cpu" else 1e-2  # kernels may be nondeterministic
        if not torch.allclose(cut, whole, rtol=tolerance, atol=1e-6, equal_nan=True):
            raise UsageError(
                f"the model cannot be cut into stages: its loss is {whole.mean():.7g}, but "
                f"{cut.mean():.7g} when cut before {chain.describe(count - 1)}; a Python value or "
                "a random number bypasses the chain of blocks",
                hint=CHAIN_HINT,
            )
