"""An all-reduce that runs as several sums of common lengths (lengths.py).

The names of its parts do not prove that all ranks have passed the same length. So one more small
sum compares the lengths, and a difference fails the job: later parts would be paired wrongly too.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import torch

from gradsum.errors import GradsumError, MismatchError
from gradsum.worker.calls.chunks import Chunks, HandleGroup
from gradsum.worker.calls.entry import Sum
from gradsum.worker.calls.negotiation import are_alike, count_description
from gradsum.worker.interfaces import Session
from gradsum.worker.protocol.handle import Handle
from gradsum.worker.tensors.wire_bytes import dtype_name


class _PartHandles(HandleGroup):
    """The parts' handles. A sum within a machine has its own timeout and cannot fail alone."""

    def __init__(self, session: Session, name: str, handles: Sequence[Any]) -> None:
        super().__init__(name, handles)
        self._session = session
        self._served = [each for each in handles if isinstance(each, Handle | HandleGroup)]

    def set_timeout(self, seconds: float) -> None:
        for handle in self._served:
            handle.set_timeout(seconds)

    def finish(self, error: GradsumError | None) -> None:
        for handle in self._served:
            handle.finish(error)
        if error is not None and len(self._served) < len(self.handles):
            self._session.fail(error)


class SplitSum:
    """The result of an all-reduce in parts.

    Attributes:
        header: The tensor whose sum compares the lengths.
    """

    def __init__(self, session: Session, group: str, tensor: torch.Tensor) -> None:
        self._session = session
        self._group = group
        self._tensor = tensor
        self._kind = f"{tensor.numel()} x {dtype_name(tensor.dtype)}"
        self._parts: Chunks | None = None
        with torch.inference_mode(False):
            values = count_description(self._kind)
            self.header = torch.tensor(values, dtype=torch.int64, device="cpu")

    def combine(self, compared: Sum, flat: torch.Tensor, parts: Sequence[Sum]) -> Sum:
        """Return one sum for that of ``header`` and those of the parts of ``flat``."""
        self._parts = Chunks(self._tensor, flat, parts)
        # The callback must not refer to this object, or a cycle would keep the tensor alive.
        session, group, kind, header = self._session, self._group, self._kind, self.header

        def compare_lengths() -> None:  # parts of different lengths would only stall
            with suppress(GradsumError):
                compared.handle.wait(0.0)
                _require_same_length(session, group, kind, header)

        compared.handle.add_done_callback(compare_lengths)
        handles = [compared.handle, *(part.handle for part in parts)]
        return Sum(self._tensor, self, _PartHandles(session, f"{group}/{kind}", handles))

    def finish(self) -> torch.Tensor:
        _require_same_length(self._session, self._group, self._kind, self.header)
        return self._tensor if self._parts is None else self._parts.finish()


def _require_same_length(session: Session, group: str, kind: str, header: torch.Tensor) -> None:
    if are_alike(header.tolist()):
        return
    error = MismatchError(
        f"ranks disagree on an all_reduce of the process group {group!r}: rank {session.rank} "
        f"passes {kind}, but not all others do",
        peer=f"rank {session.rank}",
        tensor=f"{group}/{kind}",
        hint="all ranks must make the same calls in the same order, with equal sizes and dtypes",
    )
    session.fail(error.renew())
    raise error
