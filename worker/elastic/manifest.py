"""Separates nested state into a small manifest and its tensors, and joins them on another rank.

A DTensor travels as its local shard, and is rebuilt on a mesh of the receiver's parameters.
"""

from __future__ import annotations

import enum
import sys
from collections import OrderedDict
from collections.abc import Sequence
from typing import Any, Final

import torch
from torch.nn.parameter import is_lazy

from gradsum.worker.compat.fsdp import shard_like
from gradsum.worker.steps.weights import to_local
from gradsum.worker.tensors.wire_bytes import dtype_name, is_expanded, require_dense

UNCHANGED: Final = object()
"""Stands for a tensor that the receiver has already."""


class Loading(enum.IntEnum):
    """What a receiver does with the tensors of some state, which decides where they arrive."""

    WEIGHTS = 0
    """They arrive in place, and tied ones are sent once."""
    KEPT = 1
    """They arrive in place, or else on the device, since the receiver keeps them."""
    COPIED = 2
    """They arrive in host memory and are only read, so any that were sent already are reused."""
    OTHER = 3
    """They arrive in host memory of their own."""


def is_dtensor(value: object) -> bool:
    """Return whether ``value`` is a DTensor."""
    return isinstance(value, torch.Tensor) and hasattr(value, "placements")


def is_shard(value: Any) -> bool:
    """Return whether ``value`` is a DTensor of which the ranks hold different parts."""
    return is_dtensor(value) and not all(place.is_replicate() for place in value.placements)


class Packer:
    """Collects the tensors of nested state, without copying them.

    Args:
        templates: The parameters that are DTensors, in the same order on all ranks.
    """

    def __init__(self, templates: Sequence[Any]) -> None:
        self.tensors: list[torch.Tensor] = []
        self._positions: dict[Any, int] = {}
        self._templates = templates
        self._layouts = {_get_layout(template): index for index, template in enumerate(templates)}

    def pack(self, state: Any, loading: Loading, path: str) -> Any:
        """Return the manifest of ``state``, and add its tensors. ``path`` names it in errors."""
        if isinstance(state, torch.Tensor) and not state.is_sparse:
            local = require_dense(to_local(state), path)
            key = _identify_memory(local)
            if key not in self._positions or loading not in (Loading.WEIGHTS, Loading.COPIED):
                self._positions[key] = len(self.tensors)
                self.tensors.append(local)
            layout = self._describe_layout(state, path) if is_dtensor(state) else None
            shape, dtype = tuple(local.shape), dtype_name(local.dtype)
            return "tensor", self._positions[key], dtype, shape, local.is_cpu, layout
        if type(state) in (dict, OrderedDict):
            return "dict", {k: self.pack(v, loading, f"{path}.{k}") for k, v in state.items()}
        if type(state) in (list, tuple):
            children = (self.pack(v, loading, f"{path}.{i}") for i, v in enumerate(state))
            return "sequence", type(state)(children)
        return ("unchanged", None) if state is UNCHANGED else ("value", state)

    def _describe_layout(self, tensor: Any, path: str) -> tuple[Any, ...]:
        """Return a template with a DTensor's layout, or one with its mesh and the differences."""
        if (index := self._layouts.get(_get_layout(tensor))) is not None:
            return (index,)
        for index, template in enumerate(self._templates):
            pairs = zip(tensor.placements, template.placements, strict=False)
            if template.device_mesh == tensor.device_mesh and all(
                own == other or own.is_replicate() for own, other in pairs
            ):
                replicated = [place.is_replicate() for place in tensor.placements]
                return index, replicated, tuple(tensor.shape), tensor.stride()
        raise TypeError(
            f"State cannot send {path!r:.300}, "
            "a DTensor that is not placed like any parameter: store "
            "its full_tensor()"
        )


class Unpacker:
    """Builds nested state from manifests. The caller then fills ``tensors``, in that order."""

    def __init__(self, templates: Sequence[Any], device: torch.device) -> None:
        self.tensors: list[torch.Tensor] = []
        self._templates, self._device = templates, device
        self._used: set[Any] = set()

    def unpack(self, manifest: Any, loading: Loading, own: Any = None) -> Any:
        """Return the state of a manifest, with the tensors of ``own`` wherever they fit."""
        tag, content = manifest[:2]
        if tag == "tensor":
            return self._unpack_tensor(manifest, loading, own)
        if tag == "dict":
            own = own if isinstance(own, dict) else {}
            return {key: self.unpack(v, loading, own.get(key)) for key, v in content.items()}
        if tag == "sequence":
            own = dict(enumerate(own)) if isinstance(own, list | tuple) else {}
            return type(content)(self.unpack(v, loading, own.get(i)) for i, v in enumerate(content))
        return own if tag == "unchanged" else content

    def _unpack_tensor(self, manifest: Any, loading: Loading, own: Any) -> Any:
        _, position, name, shape, is_cpu, layout = manifest
        if position == len(self.tensors):
            dtype = getattr(torch, name)
            if (local := self._claim_memory(own, dtype, shape)) is None:
                on_host = is_cpu or (loading is not Loading.KEPT and layout is None)
                local = torch.empty(shape, dtype=dtype, device="cpu" if on_host else self._device)
            self.tensors.append(local)
        local = self.tensors[position]
        if layout is None:
            return local
        template = self._templates[layout[0]]
        if len(layout) == 1:
            return shard_like(local, template)
        _, replicated, size, stride = layout
        replicate = sys.modules[type(template).__module__].Replicate  # its package has moved
        pairs = zip(replicated, template.placements, strict=True)
        placements = [replicate() if is_whole else place for is_whole, place in pairs]
        options = {"run_check": False, "shape": torch.Size(size), "stride": stride}
        empty = local.new_empty([0] * local.dim())  # from_local() copies to the mesh's device
        like = type(template).from_local(empty, template.device_mesh, placements, **options)
        return shard_like(local, like)

    def _claim_memory(self, own: Any, dtype: torch.dtype, shape: Any) -> torch.Tensor | None:
        """Return the local tensor of ``own`` if it fits and receives nothing else."""
        if not isinstance(own, torch.Tensor) or is_lazy(own) or own.layout != torch.strided:
            return None
        local = to_local(own)
        if (local.dtype, local.shape) != (dtype, shape) or local.is_meta or is_expanded(local):
            return None
        if (key := _identify_memory(local)) in self._used:
            return None
        self._used.add(key)
        return local


def _identify_memory(tensor: torch.Tensor) -> tuple[Any, ...]:
    return tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()


def _get_layout(tensor: Any) -> tuple[Any, ...]:
    return tensor.device_mesh, tuple(tensor.placements), tensor.shape, tensor.dtype
