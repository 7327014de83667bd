"""Coder: encodes one tensor in every step, and keeps its residual and momentum.

- With error feedback, what a push leaves out (the residual) is added to the next one. Momentum is
  Nesterov's, applied before encoding.
- With both, elements that ``topk`` has sent lose their momentum, as in Deep Gradient Compression:
  stale momentum would select them again in place of others.
- ``encode`` does not change the state. ``commit`` does, so a skipped step leaves no trace.
- The state does not include the loss scale, and never holds an infinity or a NaN.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
import torch

from gradsum.proto.codings.coding import AT_ONCE, Array
from gradsum.proto.codings.names import Form, form_of
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.tensors.wire_bytes import host_copy, reals


class CoderState(NamedTuple):
    """Flat float32 tensors that a coder carries from step to step. None stands for zeros."""

    residual: torch.Tensor | None = None
    momentum: torch.Tensor | None = None


class Coder:
    """The encoder of one tensor name on one rank."""

    def __init__(self, form: Form, name: str) -> None:
        self.state = CoderState()
        """May be assigned tensors on any device; those of another size count as zeros."""
        self.stateful = bool(form.feedback or form.momentum)
        self.deferred = False
        """Whether the owner calls ``commit``; otherwise ``encode`` does."""
        self.scale: torch.Tensor | None = None
        """The loss scale of the gradient, read by ``encode`` and by ``commit``; None for 1."""
        self.seed: int | None = None
        """Replaces name and version as the seed of random codings. Equal on all ranks."""
        self.gradient: torch.Tensor | None = None
        """A flat copy of the uncommitted gradient of a stateful coder."""
        self._form = form
        self._name = name
        self._coded = np.empty(0, np.uint8)

    def encode(self, tensor: torch.Tensor, version: int) -> memoryview:
        """Return the bytes to push as ``version``. Replaces an uncommitted push."""
        dense, coding = _numbers(tensor), self._form.coding
        seed = make_seed(self._name, version) if self.seed is None else self.seed
        self.state = CoderState(
            _fit(self.state.residual, dense.size) if self._form.feedback else None,
            _fit(self.state.momentum, dense.size) if self._form.momentum else None,
        )
        coded = np.empty((-(-dense.size // coding.block), coding.room), np.uint8)
        scale = self._read_scale()
        with np.errstate(all="ignore"):
            for rows, here in self._chunks(dense.size):
                numbers = dense[here]
                if self.stateful:
                    numbers = self._correct(numbers / scale, here)[0] * scale
                blocks = _whole(numbers, coding.block, wraps=coding.wraps)
                coded[rows] = coding.encode(blocks, (seed + rows.start) & 0xFFFFFFFF)
        if self.stateful:
            self.gradient, self._coded = torch.from_numpy(dense.copy()), coded
            if not self.deferred:
                self.commit()
        return coded.reshape(-1).data

    def plain(self, tensor: torch.Tensor) -> memoryview:
        """Return the values padded to whole blocks, for a relay that encodes the machine's sum."""
        coding = self._form.coding
        blocks = _whole(_numbers(tensor), coding.block, wraps=coding.wraps)
        return blocks.reshape(-1).view(np.uint8).data

    def commit(self, unused: Sequence[slice] = ()) -> None:
        """Update the state with the last push. unused: elements whose sum was not applied."""
        if self.gradient is None:
            return
        dense, coding, scale = self.gradient.numpy(), self._form.coding, self._read_scale()
        kept = [(t[s], t[s].clone()) for t in self.state if t is not None for s in unused]
        residual, momentum = self.state
        with np.errstate(all="ignore"):
            for rows, here in self._chunks(dense.size):
                numbers, velocity = self._correct(dense[here] / scale, here)
                if residual is not None:
                    sent = coding.decode(self._coded[rows]).reshape(-1)[: numbers.size]
                    _mend(np.subtract(numbers, sent / scale, out=residual.numpy()[here]))
                    if momentum is not None and coding.chooses:
                        velocity[sent != 0] = 0
                if momentum is not None:
                    _mend(velocity)
                    momentum.numpy()[here] = velocity
        for view, before in kept:
            view.copy_(before)
        self.roll_back()

    def roll_back(self) -> None:
        """Forget the last push, unless it is committed."""
        self.gradient, self._coded = None, np.empty(0, np.uint8)

    def _read_scale(self) -> np.float32:
        return np.float32(1 if self.scale is None else self.scale.item())

    def _chunks(self, size: int) -> Iterator[tuple[slice, slice]]:
        """Yield ranges of blocks that fit the cache, and their ranges of elements."""
        block = self._form.coding.block
        rows = max(AT_ONCE // block, 1)
        for first in range(0, -(-size // block), rows):
            yield slice(first, first + rows), slice(first * block, (first + rows) * block)

    def _correct(self, gradient: Array, here: slice) -> tuple[Array, Array]:
        """Return an unscaled gradient with momentum and residual added, and the new momentum."""
        residual, momentum = self.state
        numbers = velocity = gradient
        if momentum is not None:
            mu = np.float32(self._form.momentum)
            velocity = gradient + mu * momentum.numpy()[here]
            numbers = gradient + mu * velocity
        if residual is not None:
            numbers = numbers + residual.numpy()[here]
        return numbers, velocity


def make_seed(name: str, step: int) -> int:
    """Return the seed of random codings for a tensor in one step."""
    return zlib.crc32(name.encode(errors="replace")) + step * 0x5BD1E995


def _fit(kept: torch.Tensor | None, size: int) -> torch.Tensor:
    if kept is None or kept.numel() != size:
        return torch.from_numpy(np.zeros(size, "f4"))
    return kept.cpu()


def _numbers(tensor: torch.Tensor) -> Array:
    found: Array = reals(host_copy(tensor.detach())).to(torch.float32).numpy()
    return found


def _whole(numbers: Array, block: int, *, wraps: bool) -> Array:
    """Rows of whole blocks. The last one is filled up with zeros, or with its own numbers."""
    room = -(-numbers.size // block) * block
    if numbers.size < room:
        last = numbers[numbers.size // block * block :]
        filled = np.resize(last, block) if wraps else np.zeros(block, "f4")
        filled[: last.size] = last
        numbers = np.concatenate((numbers[: numbers.size - last.size], filled))
    return numbers.reshape(-1, block)


def _mend(kept: Array) -> None:
    """Infinities and NaNs of one step are not carried into the next."""
    if not np.isfinite(np.dot(kept, kept)):
        kept[~np.isfinite(kept)] = 0


def coder_of(spec: TensorSpec) -> Coder | None:
    """A new coder for a tensor; None if it is sent as it is."""
    form = form_of(spec.wire)
    return None if form is None else Coder(form, spec.name)
