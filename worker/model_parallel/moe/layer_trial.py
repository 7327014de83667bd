"""Compares each kind of experts module with its shards, before the model is changed.

The trial runs on the CPU, on a copy without hooks or adapters and with random float32 weights. So
it needs none of the model's weights, and equal initial values hide nothing. The experts of a
random stack overlap in memory, which makes it about as small as one expert.
"""

from __future__ import annotations

import contextlib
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
from gradsum.worker.model_parallel.moe.families import is_usual
from gradsum.worker.model_parallel.moe.placement import NORM, STACKED_NORMS, assign_experts
from gradsum.worker.model_parallel.moe.trials import isolate_trial

_TOKENS: Final = 4  # each with two experts
_SHIFT: Final = 16  # elements between the experts of a stack, which keeps them aligned
_TOLERANCE: Final = 0.01  # of the output's norm, since a module may compute in bfloat16
_INTERNALS: Final = frozenset(vars(nn.Module()))


class _Token(NamedTuple):
    """The arguments of an experts module for one token."""

    hidden: Tensor
    choices: Tensor
    weights: Tensor


def compare_layers(layers: dict[str, Any], size: int) -> None:
    """Record which tensors of each layer's norm have a row for each expert.

    Raises:
        UsageError: If a layer would compute something else on ``size`` ranks.
    """
    found: dict[Any, tuple[str, ...]] = {}
    for name, experts in layers.items():
        if isinstance(experts, ExpertList) or type(experts) is FeedForwardExperts:
            continue
        if not is_usual(experts):
            continue
        kind = type(experts), *((path, t.shape) for path, t in list_named_tensors(experts))
        if kind not in found:
            found[kind] = _find_stacked_norms(name, experts, size)
        if found[kind]:
            setattr(experts, STACKED_NORMS, found[kind])


def _find_stacked_norms(name: str, experts: Any, size: int) -> tuple[str, ...]:
    """Return the tensors of the norm that must be split for the outputs to stay the same."""
    norms = {path: t for path, t in list_named_tensors(experts) if path.startswith(NORM)}
    possible = tuple(path for path, t in norms.items() if t.shape[:1] == (experts.num_experts,))
    likely = tuple(path for path in possible if norms[path].dim() > 1)
    if size == 1:
        return likely
    with isolate_trial() as generator, torch.no_grad():
        trial = _Trial(experts, size, generator)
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
    """A few tokens, and what a whole module makes of them.

    Attributes:
        expected: The tokens with their outputs. It is empty if the module is random, or does not
            run on the CPU with random weights.
    """

    def __init__(self, experts: Any, size: int, generator: torch.Generator) -> None:
        self._experts = experts
        self._count: int = experts.num_experts
        self._size = size
        self._generator = generator
        self._tensors = {path: self._imitate(t) for path, t in list_named_tensors(experts)}
        self.expected: list[tuple[_Token, Tensor]] = []
        # Only the module knows which of its dimensions is the width of a token.
        for width in sorted({n for tensor in self._tensors.values() for n in tensor.shape[1:]}):
            with contextlib.suppress(Exception):
                self.expected = self._run_whole(width)
            if self.expected:
                break

    def agrees(self, stacked_norms: tuple[str, ...]) -> bool:
        """Return whether the shards have the expected outputs if these tensors are split too."""
        for token, output in self.expected:
            try:
                parts = [self._run_shard(token, slot, stacked_norms) for slot in range(2)]
                if not _is_close(parts[0] + parts[1], output):
                    return False
            except Exception:  # the whole module has accepted this token
                return False
        return True

    def _draw(self, *shape: int) -> Tensor:
        return torch.randn(shape, generator=self._generator, dtype=torch.float32, device="cpu")

    def _imitate(self, tensor: Tensor) -> Tensor:
        if not tensor.is_floating_point() or not tensor.dim():
            return _copy_to_cpu(tensor)
        row = torch.empty(tensor.shape[1:], device="meta")
        values = self._draw(row.numel() + _SHIFT * len(tensor))
        if tensor.dim() > 2:
            values /= math.sqrt(tensor.shape[-1])
        return values.as_strided(tensor.shape, (_SHIFT, *row.stride()))

    def _run_whole(self, width: int) -> list[tuple[_Token, Tensor]]:
        whole = _copy_module(self._experts, self._tensors)
        chosen = torch.arange(2 * _TOKENS, device="cpu") * (self._count - 1) // (2 * _TOKENS - 1)
        results = []
        for choices in chosen.view(2, _TOKENS).T:
            weights = torch.tensor([[0.5, 0.75]], dtype=torch.float32, device="cpu")
            token = _Token(self._draw(1, width), choices[None], weights)
            first, second = (whole.forward(*map(torch.clone, token)) for _ in range(2))
            if first.shape != token.hidden.shape or not _is_close(second, first):
                return []
            results.append((token, first))
        return results

    def _run_shard(self, token: _Token, slot: int, stacked_norms: tuple[str, ...]) -> Tensor:
        """Return the output of one of the token's experts, as its rank would compute it."""
        expert = int(token.choices[0, slot])
        local = assign_experts(self._count, self._size, expert * self._size // self._count)
        tensors = dict(self._tensors)
        for path, tensor in self._tensors.items():
            if path in stacked_norms or not path.startswith(NORM):
                tensors[path] = tensor[local.start : local.stop]
        shard = _copy_module(self._experts, tensors)
        shard.num_experts = len(local)
        loads = [0] * len(local)
        loads[local.index(expert)] = 1
        weight = token.weights[:, slot, None].clone()
        return run_local_experts(shard, type(shard).forward, token.hidden.clone(), loads, weight)


def _is_close(found: Tensor, expected: Tensor) -> bool:
    return bool((found - expected).norm() <= _TOLERANCE * expected.norm())


def _copy_to_cpu(tensor: Tensor) -> Tensor:
    return tensor if tensor.is_meta else tensor.detach().to("cpu", copy=True)


def _copy_module(module: nn.Module, tensors: dict[str, Tensor], prefix: str = "") -> Any:
    """Return a copy in eval mode that has these parameters and buffers, and no hooks."""
    copy = object.__new__(type(module))
    nn.Module.__init__(copy)
    copy.training = False
    for name in vars(module).keys() - _INTERNALS:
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
