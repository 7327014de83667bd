"""Compares each kind of experts module with its shards, before the model is changed.

The trial runs on the CPU, on a copy without hooks or adapters and with random float32 weights. So
it needs none of the model's weights, and equal initial values hide nothing. The experts of a
random stack overlap in memory, which makes it about as small as one expert. The shards run through
their family's adaptation, as in training, and only the exchange between the ranks is left out.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn

from gradsum.errors import UsageError
from gradsum.worker.compat.modules import get_buffer_dict, get_child_dict, get_parameter_dict
from gradsum.worker.model_parallel.blocks import list_named_tensors
from gradsum.worker.model_parallel.moe.dispatch import run_local_experts
from gradsum.worker.model_parallel.moe.experts import ExpertList, FeedForwardExperts
from gradsum.worker.model_parallel.moe.families import Forward, get_family, is_usual
from gradsum.worker.model_parallel.moe.placement import NORM, STACKED_NORMS, assign_experts
from gradsum.worker.model_parallel.moe.trials import isolate_trial

_TOKENS: Final = 4  # each with two experts
_SHIFT: Final = 16  # elements between the experts of a stack, which keeps them aligned
_TOLERANCE: Final = 0.01  # of the output's norm, since a module may compute in bfloat16
# An instance's own forward() is bound to the original.
_NOT_COPIED: Final = frozenset((*vars(nn.Module()), "forward"))


class _Tokens(NamedTuple):
    """The arguments of one call of an experts module."""

    hidden: Tensor
    choices: Tensor
    weights: Tensor


def compare_layers(layers: dict[str, Any], blocks: dict[str, nn.Module], size: int) -> None:
    """Record which tensors of each layer's norm have a row for each expert.

    Args:
        layers: The experts modules by name.
        blocks: The modules that call them, by the same names.

    Raises:
        UsageError: If a layer would compute something else on ``size`` ranks.
    """
    found: dict[Any, tuple[str, ...]] = {}
    for name, experts in layers.items():
        if isinstance(experts, ExpertList) or type(experts) is FeedForwardExperts:
            continue
        block = blocks[name] if get_family(experts).changes_block else None
        shapes = [(path, t.shape) for path, t in list_named_tensors(experts)]
        kind = type(block), type(experts), *shapes
        if kind not in found:
            found[kind] = _find_stacked_norms(name, experts, block, size)
        if found[kind]:
            setattr(experts, STACKED_NORMS, found[kind])


def _find_stacked_norms(
    name: str, experts: Any, block: nn.Module | None, size: int
) -> tuple[str, ...]:
    """Return the tensors of the norm that must be split for the outputs to stay the same."""
    count = get_family(experts).count_experts(experts)
    norms = {path: t for path, t in list_named_tensors(experts) if path.startswith(NORM)}
    possible = tuple(path for path, t in norms.items() if t.shape[:1] == (count,))
    likely = tuple(path for path in possible if norms[path].dim() > 1)
    if size == 1 and is_usual(experts):
        return likely
    with isolate_trial() as generator, torch.no_grad():
        trial = _Trial(experts, block, size, generator)
        if trial.expected:
            subsets = (itertools.combinations(possible, n) for n in range(len(possible) + 1))
            for stacked in itertools.chain([likely], *subsets):
                if trial.agrees(stacked):
                    return stacked
            problem = "the outputs of its shards differ from its own on a small input"
        elif possible == likely:
            return likely
        else:
            problem = f"no trial on the CPU shows whether its experts share {list(possible)}"
    raise UsageError(
        f"cannot shard {name!r} ({type(experts).__name__}): {problem}",
        hint="keep all that differs between experts in parameters or buffers of shape "
        "[experts, ...], and compute each of a token's experts independently of the others. "
        "Or train the model without shard()",
    )


class _Trial:
    """A few tokens, and what a whole layer makes of them.

    The layer is the experts module, or ``block`` if that is given.

    Attributes:
        expected: The tokens with their outputs. It is empty if the layer is random, or does not
            run on the CPU with random weights.
    """

    def __init__(
        self, experts: Any, block: nn.Module | None, size: int, generator: torch.Generator
    ) -> None:
        self._experts = experts
        self._block = block
        self._family = get_family(experts)
        self._count = self._family.count_experts(experts)
        self._rows = self._family.count_rows(experts)
        self._size = size
        self._generator = generator
        self._tensors = {
            path: self._imitate(tensor, is_projection=tensor.dim() > 2 or self._rows > 1)
            for path, tensor in list_named_tensors(experts)
        }
        self._block_tensors = {
            path: self._imitate(tensor, is_projection=tensor.dim() > 1)
            for path, tensor in (() if block is None else list_named_tensors(block))
            if not path.startswith("experts.")
        }
        self.expected: list[tuple[_Tokens, Tensor]] = []
        # Only the module knows which of its dimensions is the width of a token.
        for width in sorted({n for tensor in self._tensors.values() for n in tensor.shape[1:]}):
            with contextlib.suppress(Exception):
                self.expected = self._run_whole(width)
            if self.expected:
                break

    def agrees(self, stacked_norms: tuple[str, ...]) -> bool:
        """Return whether the shards have the expected outputs if these tensors are split too."""
        experts = _copy_module(self._experts, self._tensors)
        self._family.adapt_experts(experts, self._count)
        dispatch = functools.partial(self._dispatch, stacked_norms)
        forward = type(experts).forward
        experts.forward = functools.partial(self._family.run, experts, dispatch, forward)
        layer = self._build_layer(experts)
        self._family.adapt_block(layer)
        try:
            return all(_is_close(self._call(layer, one), output) for one, output in self.expected)
        except Exception:  # the whole layer has accepted these tokens
            return False
        finally:
            del experts.forward  # a cycle, which would keep the weights

    def _draw(self, *shape: int) -> Tensor:
        return torch.randn(shape, generator=self._generator, dtype=torch.float32, device="cpu")

    def _imitate(self, tensor: Tensor, *, is_projection: bool) -> Tensor:
        if not tensor.is_floating_point() or not tensor.dim():
            return _copy_to_cpu(tensor)
        row = torch.empty(tensor.shape[1:], device="meta")
        values = self._draw(row.numel() + _SHIFT * len(tensor))
        if is_projection:
            values /= math.sqrt(tensor.shape[-1])
        return values.as_strided(tensor.shape, (_SHIFT, *row.stride()))

    def _build_layer(self, experts: nn.Module) -> Any:
        if self._block is None:
            return experts
        block = _copy_module(self._block, self._block_tensors)
        block.experts = experts
        return block

    def _call(self, layer: Any, tokens: _Tokens) -> Tensor:
        return self._family.call_layer(layer, *map(torch.clone, tokens))

    def _run_whole(self, width: int) -> list[tuple[_Tokens, Tensor]]:
        whole = self._build_layer(_copy_module(self._experts, self._tensors))
        last = self._family.count_choices(self._experts) - 1
        chosen = torch.arange(2 * _TOKENS, device="cpu") * last // (2 * _TOKENS - 1)
        # A kernel may copy the experts of each token, whereas a block reads all in each call.
        tokens_per_call = 1 if self._block is None else _TOKENS
        results = []
        for choices in chosen.view(2, _TOKENS).T.split(tokens_per_call):
            weights = torch.tensor([[0.5, 0.75]] * len(choices), dtype=torch.float32, device="cpu")
            tokens = _Tokens(self._draw(len(choices), width), choices, weights)
            output = self._call(whole, tokens)
            if output.shape != tokens.hidden.shape:
                return []
            if not _is_close(self._call(whole, tokens), output):
                return []
            results.append((tokens, output))
        return results

    def _dispatch(
        self,
        stacked_norms: tuple[str, ...],
        forward: Forward,
        hidden: Tensor,
        index: Tensor,
        weights: Tensor,
        *,
        takes_sorted: bool = False,
    ) -> Tensor:
        """Return the weighted sum of each token's experts, as their ranks would compute it."""
        output = torch.zeros_like(hidden)
        for token, slot in (index < self._count).nonzero().tolist():
            expert = int(index[token, slot])
            local = assign_experts(self._count, self._size, expert * self._size // self._count)
            loads = [0] * len(local)
            loads[local.index(expert)] = 1
            shard = self._build_shard(local, stacked_norms)
            row = hidden[token, None].clone()
            weight = weights[token, slot].reshape(1, 1).clone()
            output[token, None] += run_local_experts(
                shard, forward, row, loads, weight, takes_sorted=takes_sorted
            )
        return output

    def _build_shard(self, local: range, stacked_norms: tuple[str, ...]) -> Any:
        tensors = dict(self._tensors)
        for path, tensor in self._tensors.items():
            if path in stacked_norms or not path.startswith(NORM):
                tensors[path] = tensor[local.start * self._rows : local.stop * self._rows]
        shard = _copy_module(self._experts, tensors)
        self._family.adapt_experts(shard, len(local))
        return shard


def _is_close(found: Tensor, expected: Tensor) -> bool:
    return bool((found - expected).norm() <= _TOLERANCE * expected.norm())


def _copy_to_cpu(tensor: Tensor) -> Tensor:
    return tensor if tensor.is_meta else tensor.detach().to("cpu", copy=True)


def _copy_module(module: nn.Module, tensors: dict[str, Tensor], prefix: str = "") -> Any:
    """Return a copy in eval mode that has these parameters and buffers, and no hooks."""
    copy = object.__new__(type(module))
    nn.Module.__init__(copy)
    copy.training = False
    for name in vars(module).keys() - _NOT_COPIED:
        value = vars(module)[name]
        vars(copy)[name] = _copy_to_cpu(value) if isinstance(value, Tensor) else value
    for name in get_parameter_dict(module):
        tensor = tensors.get(prefix + name)
        get_parameter_dict(copy)[name] = None if tensor is None else nn.Parameter(tensor, False)
    for name in get_buffer_dict(module):
        get_buffer_dict(copy)[name] = tensors.get(prefix + name)
    for name, child in get_child_dict(module).items():
        if child is not None:
            child = _copy_module(child, tensors, f"{prefix}{name}.")
        get_child_dict(copy)[name] = child
    return copy
