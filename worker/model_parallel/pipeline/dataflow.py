"""Traces one forward pass to find where weights are used, and whether values bypass the blocks."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor
from torch.nn import Parameter
from torch.utils.weak import WeakIdKeyDictionary

from gradsum.errors import UsageError
from gradsum.worker.compat.modules import BUFFER_DICT, CHILD_DICT, PARAMETER_DICT, get_plain_call
from gradsum.worker.compat.tensors import TorchDispatchMode, tree_flatten, tree_map_only
from gradsum.worker.model_parallel.pipeline.chain import (
    Batch,
    Chain,
    Slot,
    StageOutput,
    StopForward,
    replace_items,
)
from gradsum.worker.model_parallel.pipeline.placeholders import (
    FACTORIES,
    AbsentTensor,
    TensorSpec,
    is_placeholder,
    iter_tensors,
    make_placeholder,
    refuse_bypass,
)
from gradsum.worker.model_parallel.pipeline.segment import OutputLayout, Segment, drop_outputs
from gradsum.worker.tensors.operators import iter_written
from gradsum.worker.tensors.random_state import RandomState


def copy_tensors(value: Any, device: torch.device) -> Any:
    """Return a nested value with detached copies of its tensors. The copies are not leaves."""
    return tree_map_only(
        Tensor, lambda t: t.detach().requires_grad_(t.requires_grad).to(device, copy=True), value
    )


@contextlib.contextmanager
def isolate_model(chain: Chain, device: torch.device) -> Iterator[None]:
    """Let the model run on ``device`` without changing its state or the random generators.

    Parameters that have no data on the device are replaced by constants that take no memory.
    """

    def substitute(slot: Slot) -> Tensor:
        tensor = slot.tensor.detach()
        is_elsewhere = slot.is_parameter and tensor.device != device
        if tensor.is_meta or is_elsewhere or is_placeholder(tensor):
            tensor = make_placeholder(tensor, device)
            tensor.as_strided((), ()).fill_(0.001)
        if slot.is_parameter:
            return Parameter(
                tensor if tensor.dim() > 1 else tensor.clone(), slot.tensor.requires_grad
            )
        return tensor.to(device, copy=True)

    substitutes = {id(slot.tensor): substitute(slot) for slot in chain.slots.values()}
    replacements = [(s.tensors, s.key, substitutes[id(s.tensor)]) for s in chain.slots.values()]
    attributes = [(vars(module), dict(vars(module))) for module in chain.model.modules()]
    containers = [
        (values, key, value.copy())
        for values, _ in attributes
        for key, value in values.items()
        if type(value) in (list, dict) and key not in (PARAMETER_DICT, BUFFER_DICT, CHILD_DICT)
    ]
    restore_rng, caches_casts = RandomState(device).restore, torch.is_autocast_cache_enabled()
    torch.set_autocast_cache_enabled(False)  # it would keep a copy of every weight
    try:
        with replace_items([*replacements, *containers]):
            yield
    finally:
        torch.set_autocast_cache_enabled(caches_casts)
        restore_rng()
        for current, saved in attributes:
            for key in current.keys() - saved.keys():
                if "hook" not in key:  # transformers notes which hooks it has installed
                    del current[key]
            current.update(saved)


def materialize(slots: Iterable[Slot]) -> contextlib.AbstractContextManager[None]:
    """Temporarily replace parameters with dense copies, since some kernels reject zero strides."""
    slots = [slot for slot in slots if slot.is_parameter]
    copies = {t: Parameter(t.detach().clone(), t.requires_grad) for t in {s.tensor for s in slots}}
    return replace_items([(slot.tensors, slot.key, copies[slot.tensor]) for slot in slots])


def run_prefix(chain: Chain, batch: Batch) -> list[Any]:
    """Run the code before the blocks, and return the arguments of the first block."""
    arguments = []

    def stop(index: int, call: Any, args: Any, kwargs: Any) -> None:
        arguments.append((args, kwargs))
        raise StopForward

    chain.run(batch, stop)
    return arguments


def measure_block_inputs(chain: Chain, batch: Batch, device: torch.device) -> list[int] | None:
    """Return the sizes of the activations that enter the first block, or None if the model fails.

    Nothing is computed from weights, so the result is the same on all stages.
    """
    with torch.inference_mode(False), torch.no_grad(), isolate_model(chain, device):
        absent = [
            (slot.tensors, slot.key, AbsentTensor(slot.tensor, device, repr(name)))
            for name, slot in chain.slots.items()
            if slot.is_parameter
        ]
        try:
            with replace_items(absent):
                tensors = list(iter_tensors(run_prefix(chain, batch.to(device))))
        except Exception:
            return None
    return [t.numel() for t in [t for t in tensors if t.is_floating_point()] or tensors[:1]]


class _Origin(NamedTuple):
    position: int
    description: str


class Dataflow:
    """What one forward pass has shown about a model. Raises UsageError if it cannot be cut.

    Attributes:
        positions: the positions that used each parameter and buffer, by name.
        layouts: the output layout of each block.
        output_bytes: the size of each position's output.
        activation_bytes: what each position saves for the backward pass.
        calls: with ``record``, the arguments of each block, on the CPU.
        last_outputs: the tensors returned by the last two blocks, by index, on the CPU.
        restore_rng: resets the random generators to their state before the last block.
        final_rng: the state of the CPU generator after the pass.
    """

    def __init__(
        self, chain: Chain, batch: Batch, device: torch.device, record: bool = False
    ) -> None:
        count = len(chain.blocks)
        self.layouts: list[OutputLayout] = []
        self.output_bytes = dict.fromkeys(range(-1, count + 1), 0)
        self.calls: list[Any] = []
        self.last_outputs: dict[int, list[Tensor]] = {}
        self.restore_rng = RandomState(device).restore
        self._chain, self._device, self._record = chain, device, record
        with torch.inference_mode(False), torch.enable_grad(), isolate_model(chain, device):
            batch, tracker = copy_tensors(batch, device), _Tracker(chain)
            with torch.autograd.graph.saved_tensors_hooks(tracker.count_saved, _refuse_backward):
                with tracker:
                    result = chain.run(batch, functools.partial(self._trace_block, tracker))
            result = cast(StageOutput, result)
            tracker.check(result.loss, "the loss")
            self._dropped = _find_early_outputs(result.output, tracker) if count > 1 else set()
            output = drop_outputs(result.output, self._dropped)
            for key, value in output.items() if isinstance(output, Mapping) else ():
                tracker.check(value, f"the output {key!r}")
            tracker.check(output, "the model's output")
            self._attributes = [
                (vars(module), key, TensorSpec(value.shape, value.dtype), origin.position)
                for module in chain.model.modules()
                for key, value in vars(module).items()
                if isinstance(value, Tensor) and (origin := tracker.origins.get(_identify(value)))
            ]
            _check_collections(chain, tracker)
            self.final_rng = torch.get_rng_state()
            self.positions = tracker.list_uses()
        self.loss = result.loss.detach() if isinstance(result.loss, Tensor) else None
        self.output_bytes[count] = _count_bytes(output)
        self.activation_bytes = tracker.saved_bytes
        for index in range(count):  # a checkpointed block keeps its input out of sight
            self.activation_bytes[index] = (
                self.activation_bytes[index] or self.output_bytes[index - 1]
            )

    def make_segment(
        self,
        chain: Chain,
        start: int,
        stop: int,
        device: torch.device,
        positions: Mapping[str, set[int]],
    ) -> Segment:
        """Return a segment for batches with the same options as the traced one."""
        # The chain may belong to a copy of the traced model.
        pairs = zip(self._chain.model.modules(), chain.model.modules(), strict=False)
        own = {id(vars(traced)): vars(module) for traced, module in pairs}
        attributes = [(own[id(attribute[0])], *attribute[1:]) for attribute in self._attributes]
        return Segment(
            chain, start, stop, device, self.layouts, positions, attributes, self._dropped
        )

    def _trace_block(self, tracker: _Tracker, index: int, _: Any, args: Any, kwargs: Any) -> Any:
        name, tracker.position = self._chain.describe(index), index
        for key, value in (*enumerate(args), *kwargs.items()):
            tracker.check(value, f"argument {key!r} of {name}")
        inputs = list(iter_tensors((args, kwargs)))
        if any(tensor.is_nested for tensor in inputs):
            raise UsageError(
                f"the model cannot be cut into stages: {name} takes nested tensors",
                hint="pass enable_nested_tensor=False to nn.TransformerEncoder",
            )
        if not index:
            self.output_bytes[-1] = _count_bytes(inputs[:1])
        if self._record:
            self.calls.append(_copy_to_host((args, kwargs)))
        tracker.is_in_block = True
        with materialize(self._chain.list_slots(index)):
            for parameter in self._chain.blocks[index].parameters():
                tracker.counted[_identify(parameter)] = index  # not an activation
            output = get_plain_call(self._chain.blocks[index])(*args, **kwargs)
        # Copying frees the block's graph, and separates its output from other references to it.
        leaves, tree = tree_flatten(copy_tensors(output, self._device))
        tracker.is_in_block = False
        tensors = [leaf for leaf in leaves if leaf is not None]
        for leaf in tensors:
            if not isinstance(leaf, Tensor):
                raise UsageError(
                    f"the model cannot be cut into stages: {name} returns a value of type "
                    f"{type(leaf).__name__}",
                    hint="return only tensors and None, in tuples, lists or dicts",
                )
        specs = [None if leaf is None else TensorSpec(leaf.shape, leaf.dtype) for leaf in leaves]
        keeps_shape = [t.shape for t in tensors] == [t.shape for t in inputs[: len(tensors)]]
        self.layouts.append(OutputLayout(tree, specs, keeps_shape))
        self.output_bytes[index] = _count_bytes(tensors)
        if index >= len(self._chain.blocks) - 2:
            self.last_outputs[index] = _copy_to_host(tensors)
        if index == len(self._chain.blocks) - 2:
            self.restore_rng = RandomState(self._device).restore
        tracker.position = index + 1
        for tensor in tensors:
            tracker.origins[_identify(tensor)] = _Origin(index + 1, f"the output of {name}")
        return self.layouts[index].pack(tensors)


class _Tracker(TorchDispatchMode):
    """Marks each value that only one stage can compute, and checks that no other stage needs it.

    These are values computed in a block, or from a parameter or a random number. Every stage can
    compute the rest, such as masks and rotary embeddings, from the batch and from buffers.
    """

    def __init__(self, chain: Chain) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.position, self.is_in_block = -1, False
        self.origins = WeakIdKeyDictionary()
        self.saved_bytes = dict.fromkeys(range(-1, len(chain.blocks) + 1), 0)
        self._chain = chain
        self.counted = WeakIdKeyDictionary()
        self._storages = {name: _identify(slot.tensor) for name, slot in chain.slots.items()}
        self._names = {id(storage): name for name, storage in reversed(self._storages.items())}
        self._uses: dict[str, set[int]] = {name: set() for name in self._names.values()}

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        inputs = [] if func in FACTORIES else list(iter_tensors((args, kwargs)))
        place = self._chain.describe(self.position)
        source = self.check(inputs, place)
        written = list(iter_written(func, args, kwargs))
        name = self._names.get(id(_identify(written[0]))) if written else None
        if name and self._chain.slots[name].is_parameter:
            return written[0]  # keep the real weight unchanged, e.g. by nn.Embedding(max_norm=)
        result = func(*args, **kwargs)
        if self.is_in_block:
            source = f"a value computed inside {place}"
        elif not source and torch.Tag.nondeterministic_seeded in func.tags:
            source = f"a random number ({func})"
        if source:
            known = {id(_identify(tensor)) for tensor in inputs}
            created = [t for t in iter_tensors(result) if id(_identify(t)) not in known]
            for tensor in written + created:
                self.origins[_identify(tensor)] = _Origin(self.position, source)
        return result

    def check(self, value: Any, user: str) -> str | None:
        """Record a use of the tensors in ``value``. Return what ties them to this position."""
        source, names, count = None, [], len(self._chain.blocks)
        for storage in map(_identify, iter_tensors(value)):
            if origin := self.origins.get(storage):
                # No cut lies before the first block or after the last.
                if max(origin.position, 0) < min(self.position, count - 1):
                    refuse_bypass(user, origin.description)
                source = source or origin.description
            if name := self._names.get(id(storage)):
                names.append(name)
                if self._chain.slots[name].is_parameter:
                    source = source or f"a value computed from {name!r}"
        is_local = source or self.is_in_block
        for name in names:
            self._uses[name].update(
                [self.position] if is_local else range(self.position, count + 1)
            )
        return source

    def count_saved(self, tensor: Tensor) -> None:
        """Count a tensor that autograd saves for the backward pass, and drop it."""
        storage = _identify(tensor)
        if id(storage) not in self._names and self.counted.get(storage) != self.position:
            self.counted[storage] = self.position
            self.saved_bytes[self.position] += 0 if storage is tensor else storage.nbytes()

    def list_uses(self) -> dict[str, set[int]]:
        """Return the positions that have used each parameter and buffer."""
        return {name: set(self._uses[self._names[id(s)]]) for name, s in self._storages.items()}


def _find_early_outputs(output: Any, tracker: _Tracker) -> set[Any]:
    """Return the keys of the outputs that only the first stage has, such as image features."""
    items = enumerate(output) if type(output) is tuple else ()
    keys = set()
    for key, value in output.items() if isinstance(output, dict) else items:
        origins = (tracker.origins.get(_identify(tensor)) for tensor in iter_tensors(value))
        if {origin.position for origin in origins if origin} == {-1}:
            keys.add(key)
    return keys


def _check_collections(chain: Chain, tracker: _Tracker) -> None:
    """Refuse collected activations, such as auxiliary losses, even if the loss ignores them now.

    On a stage, the entries of other stages would be missing without any error.
    """
    for module in chain.model.modules():
        for key, value in vars(module).items():
            if type(value) in (list, dict) and key not in (PARAMETER_DICT, BUFFER_DICT):
                collected = [t for t in iter_tensors(value) if t.grad_fn is not None]
                tracker.check(collected, f"{type(module).__name__}.{key}")


def _identify(tensor: Tensor) -> Any:
    """Return an object that a tensor shares with its views."""
    return tensor.untyped_storage() if tensor.layout == torch.strided else tensor


def _copy_to_host(value: Any) -> Any:
    return tree_map_only(
        Tensor, lambda t: t.detach().to("cpu", copy=True).requires_grad_(t.requires_grad), value
    )


def _count_bytes(value: Any) -> int:
    return sum(tensor.numel() * tensor.element_size() for tensor in iter_tensors(value))


def _refuse_backward(_: None) -> Tensor:
    raise UsageError(
        "the model cannot be cut into stages: it computes gradients in its forward pass or loss",
        hint="remove the gradient penalty, or train without a pipeline",
    )
