"""The fast path of a blocking push_pull that repeats an earlier one, for a single CPU tensor.

The first call has checked and registered the name. A later one checks only that its tensor has the
same dtype and shape and is dense. Every other call takes the general path, which reports errors.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import torch

from gradsum.errors import ProtocolError
from gradsum.scheduler.plan.policy import STATE
from gradsum.worker.calls.aliasing import OpenMemory
from gradsum.worker.calls.entry import Entry
from gradsum.worker.compat.tensors import get_version
from gradsum.worker.interfaces import Session
from gradsum.worker.tensors import lanes as devices
from gradsum.worker.tensors.sinks import ARRAY_DTYPES, ArraySink
from gradsum.worker.tensors.wire_bytes import changed_error


def is_repeatable(entry: Entry, tensor: torch.Tensor) -> bool:
    """Return whether a push_pull can use the cached fast path.

    It must be an uncompressed sum of a CPU tensor over all ranks.
    """
    spec = entry.spec
    return (
        tensor.is_cpu
        and tensor.dtype in ARRAY_DTYPES
        and tensor.numel() > 0
        and spec.wire == spec.dtype
        and not spec.policy.ranks
        and spec.policy.op != STATE
        and devices.lanes_of(tensor.device) is None
    )


class RepeatedSum:
    """Cached state for repeated push_pull calls with one name.

    ``listed`` is True if the tensor is passed as a one-element list.
    """

    def __init__(self, session: Session, memory: OpenMemory, entry: Entry, listed: bool) -> None:
        self._session = session
        self._memory = memory
        self._entry = entry
        self._listed = listed
        self._dtype = np.dtype(entry.spec.dtype)
        self._shape = entry.spec.shape

    def run(self, tensor: Any, average: bool, priority: int, inplace: bool) -> Any:
        """Sum the tensor and return the result, or return None if it needs the general path."""
        if self._listed:
            if type(tensor) not in (list, tuple) or len(tensor) != 1:
                return None
            tensor = tensor[0]
        if type(tensor) is not torch.Tensor:
            return None
        try:
            version = get_version(tensor)
            array = (tensor.data if tensor.requires_grad else tensor).numpy()
        except RuntimeError, TypeError:  # an inference tensor, or no plain array on the host
            return None
        source = array.data
        if array.dtype != self._dtype or array.shape != self._shape or not source.c_contiguous:
            return None
        session, memory, name = self._session, self._memory, self._entry.spec.name
        session.mark_step(call=True)
        if memory.in_use():
            memory.require_free([(name, tensor)], inplace)
        result = tensor
        if not inplace:
            result = torch.empty_like(tensor, memory_format=torch.contiguous_format)
            array = result.numpy()
        sink = ArraySink(array.ravel(), average)
        handle = self._entry.submit(session, source.cast("B"), sink, priority)
        memory.blocking[handle] = (tensor, inplace)
        outcome = handle.wait()
        memory.blocking.pop(handle, None)  # not after a timeout: the round is still open then
        if not outcome.present:
            raise ProtocolError(f"round of {name!r} completed without returning a sum", tensor=name)
        if get_version(tensor) != version:
            raise changed_error(name)
        return [result] if self._listed else result
