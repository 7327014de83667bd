"""Tells a reduce-scatter of gradients from one of activations, by who calls it in a backward pass.

FSDP and ZeRO call it from the hook of a parameter or a module, from a callback at the end of the
pass, or from the backward function of the parameters' all-gather. Sequence parallelism calls it
from a function whose result flows on through earlier layers.
"""

from __future__ import annotations

from typing import Any, Final

import torch

from gradsum.worker.compat.autograd import DTENSOR_NODES, get_running_node

_COPIES: Final = (
    "Alias", "Cat", "Clone", "ConstantPadNd", "Permute", "ReshapeAlias", "Select", "Slice", "Split",
    "Squeeze", "TBackward", "ToCopy", "Transpose", "UnsafeView", "Unsqueeze", "View",
    *DTENSOR_NODES,
)  # fmt: skip
"""The prefixes of autograd's nodes that only move or cast elements."""

_MODULE_HOOKS: Final = ("BackwardHookFunction", "RegisterPostBackwardFunction")
"""The nodes that run torch's and FSDP2's hooks after the backward pass of a module."""

_MAX_COPIES: Final = 8  # between a parameter and its all-gather


def is_reducing_parameter_gradients() -> bool:
    """Return whether a reduction that autograd's running node starts is of weight gradients."""
    node: Any = get_running_node()
    if node is None or _is_leaf(node):  # a callback, or the hook of a leaf
        return True
    if _name_node(node).startswith(_MODULE_HOOKS):
        return True
    return _feeds_parameters(node, _MAX_COPIES)


def _feeds_parameters(node: Any, depth: int) -> bool:
    inputs = [each for each, _ in node.next_functions if each is not None]
    return bool(inputs) and all(_is_parameter(each, depth) for each in inputs)


def _is_parameter(node: Any, depth: int) -> bool:
    """Return whether a node receives the gradient of parameters, or of a copy of them."""
    if _is_leaf(node):
        return isinstance(node.variable, torch.nn.Parameter)
    is_copy = _name_node(node).startswith(_COPIES)
    return depth > 0 and is_copy and _feeds_parameters(node, depth - 1)


def _name_node(node: Any) -> str:
    """Return the kind of a node. That of a Python function is its ``ctx``, with any attributes."""
    return type(node).__name__


def _is_leaf(node: Any) -> bool:
    return _name_node(node) == "AccumulateGrad"
