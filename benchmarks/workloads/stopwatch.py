"""Measures the computation of a model's layers, for the simulator."""

from __future__ import annotations

import time
from statistics import median
from typing import Any

from torch import nn


class Stopwatch:
    """Times the forward and the backward pass of each module with parameters."""

    def __init__(self, model: nn.Module) -> None:
        owned: dict[str, list[nn.Parameter]] = {}
        for path, parameter in model.named_parameters():  # a tied weight belongs to its first use
            owned.setdefault(path.rpartition(".")[0], []).append(parameter)
        self.layers = [(name, model.get_submodule(name), own) for name, own in owned.items()]
        self._begun: dict[str, float] = {}
        self._ready: dict[str, float] = {}
        self._forward: dict[str, list[float]] = {}
        self._backward: dict[str, list[float]] = {}
        for name, module, parameters in self.layers:
            module.register_forward_pre_hook(self._begin(name))
            for parameter in parameters:
                parameter.register_post_accumulate_grad_hook(self._end(name))

    def _begin(self, name: str) -> Any:
        return lambda *_: self._begun.setdefault(name, time.perf_counter()) and None

    def _end(self, name: str) -> Any:
        return lambda *_: self._ready.__setitem__(name, time.perf_counter())

    def record_step(self, turned: float) -> None:
        """Record the layer times after a backward pass that started at time ``turned``.

        A layer's time lasts until the next layer starts.
        """
        order = sorted(self._begun, key=lambda name: self._begun[name])
        ends = [*(self._begun[name] for name in order[1:]), turned]
        for name, end in zip(order, ends, strict=True):
            self._forward.setdefault(name, []).append(end - self._begun[name])
        before = turned
        for name in sorted(self._ready, key=lambda name: self._ready[name]):
            self._backward.setdefault(name, []).append(self._ready[name] - before)
            before = self._ready[name]
        self._begun.clear()
        self._ready.clear()

    def list_layers(self) -> list[dict[str, Any]]:
        """Return the layers in forward order, in the format of ``gradsum plan --profile``."""
        sizes = {name: [p.numel() for p in parameters] for name, _, parameters in self.layers}
        return [
            {
                "name": name,
                "tensors": sizes[name],
                "forward": median(spans),
                "backward": median(self._backward[name]),
            }
            for name, spans in self._forward.items()
        ]
