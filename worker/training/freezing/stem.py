"""Finds a model's stem: the embeddings and other modules that only feed its first block."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

import torch
from torch.nn import Module

from gradsum.worker.training.freezing.hook import Hook
from gradsum.worker.training.pipeline.placeholders import iter_tensors


class StemTrace:
    """Observes the next forward pass with gradients, and then removes its hooks.

    The order of attributes says nothing about the order of use, and a head may read the embedding's
    weight directly. So the stem is taken from the autograd graph.

    Args:
        needs_graph: If False, any forward pass is accepted, which may reveal only the modules.

    Attributes:
        names: The stem's modules and parameters, or None until a pass was observed.
        is_reentrant: Whether the pass used reentrant activation checkpointing.
    """

    def __init__(self, model: Module, blocks: Sequence[Module], needs_graph: bool = True) -> None:
        self.names: set[str] | None = None
        self.is_reentrant = False
        self._needs_graph = needs_graph
        self._reset()
        inside = {module for block in blocks for module in block.modules()}
        self._hooks = [
            module.register_forward_hook(Hook(partial(self._record_call, name)))
            for name, module in model.named_modules()
            if module not in inside and not isinstance(module, torch.jit.ScriptModule)
        ]
        self._hooks += [
            model.register_forward_pre_hook(Hook(self._reset)),
            blocks[0].register_forward_pre_hook(Hook(self._enter_blocks), with_kwargs=True),
            model.register_forward_hook(Hook(self._finish)),
        ]

    def close(self) -> None:
        """Stop observing the model."""
        for hook in self._hooks:
            hook.remove()
        self._reset()

    def _reset(self, *_: object) -> None:
        self._early: dict[str, set[Any]] = {}  # output nodes of the modules before the first block
        self._inputs: set[Any] | None = None  # the node of the first block's hidden state

    def _record_call(self, name: str, _module: Module, _args: Any, output: Any) -> None:
        if self._inputs is None:
            self._early[name] = _get_nodes(output)
        else:
            self._early.pop(name, None)

    def _enter_blocks(self, _block: Module, args: Any, kwargs: Any) -> None:
        if self._inputs is None:
            self._inputs = _get_nodes(list(iter_tensors((args, kwargs)))[:1])

    def _finish(self, model: Module, _args: Any, output: Any) -> None:
        outputs = _get_nodes(output)
        if self._inputs is None or (self._needs_graph and not outputs):
            return
        before, after = _walk(self._inputs, set()), _walk(outputs, self._inputs)
        self.is_reentrant = any("CheckpointFunction" in node.name() for node in after)
        leaves = {node.variable for node in before - after if hasattr(node, "variable")}
        self.names = {name for name, nodes in self._early.items() if nodes.isdisjoint(after)}
        self.names |= {name for name, parameter in model.named_parameters() if parameter in leaves}
        self.close()


def _get_nodes(value: Any) -> set[Any]:
    return {tensor.grad_fn for tensor in iter_tensors(value)} - {None}


def _walk(roots: Iterable[Any], stops: set[Any]) -> set[Any]:
    """Return the autograd nodes that are reachable from ``roots`` without passing ``stops``."""
    found, pending = set(), list(roots)
    while pending:
        node = pending.pop()
        if node is not None and node not in found and node not in stops:
            found.add(node)
            pending += [parent for parent, _ in node.next_functions]
    return found
