"""Splits recorded block calls into samples, to hash, test, serialize and recompute each one."""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import msgpack
import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gradsum.worker.freezing.deferred import Recording, Slot
from gradsum.worker.freezing.fingerprint import copy_to_host
from gradsum.worker.tensors.accelerators import has_streams
from gradsum.worker.tensors.stream_copies import Download, upload


class Encoding(NamedTuple):
    """A batch of features on its way to the host, and the parts of it that will be stored."""

    download: Download
    parts: list[tuple[slice, ...]]

    def finish(self) -> list[bytes]:
        """Return the serialized parts. This waits for the device only if the copy is incomplete."""
        self.download.done()
        (output,) = self.download.wait()
        array, dtype = copy_to_host([output])[0], str(output.dtype).removeprefix("torch.")
        parts = (array[index] for index in self.parts)
        return [msgpack.packb((dtype, part.shape[1:], part.tobytes())) for part in parts]


class Samples:
    """The samples of a recording.

    The batch and sequence dimensions of each argument are inferred from their sizes.
    ``are_independent`` tests that inference, once for each ``kind``.

    Args:
        mask: nonzero at real tokens, or None to treat padding as part of the samples.

    Attributes:
        spans: the positions of each sample without its padding.
    """

    def __init__(self, recording: Recording, mask: NDArray[Any] | None) -> None:
        self.recording, self._tensors = recording, recording.tensors
        self.size, self._length = size, length = self._tensors[0].shape[:2]
        self.spans = [slice(0, length)] * size
        if mask is not None:
            starts, stops = (mask != 0).argmax(1), length - (mask != 0)[:, ::-1].argmax(1)
            self.spans = list(map(slice, starts.tolist(), stops.tolist(), strict=True))
        sides = any(s.start for s in self.spans), any(s.stop < length for s in self.spans)
        self.is_padded = any(sides)
        self._axes = ["bs" if self.is_padded else "b", *map(self._infer_axes, self._tensors[1:])]
        self.kind = recording.kind, recording.numerics, *self._axes, sides, size > 1

    def compute_keys(
        self, arrays: Sequence[NDArray[Any]], digests: Sequence[bytes], causal: list[bool | None]
    ) -> list[list[bytes]]:
        """Return each sample's key after each block.

        Args:
            arrays: the recorded tensors on the host.
            digests: the hash of each block.
            causal: what the absence of an attention mask means to each block.
        """

        @functools.cache
        def hash_column(position: int, is_causal: bool | None) -> list[bytes]:
            dtype, column = self._tensors[position].dtype, []
            for row in range(self.size):
                part = np.ascontiguousarray(arrays[position][self._index(position, row)])
                if is_causal is not None and _is_default_mask(part, dtype, is_causal):
                    column.append(b"None")  # transformers omits the mask of an unpadded batch
                else:
                    digest = hashlib.sha256(repr((dtype, part.shape)).encode())
                    digest.update(part.data)
                    column.append(digest.digest())
            return column

        def list_columns(value: Any, is_causal: bool | None = None) -> Iterator[list[bytes]]:
            stack = [value]
            while stack:
                value = stack.pop()
                if isinstance(value, Slot):
                    yield hash_column(value.position, is_causal)
                elif type(value) is tuple:
                    yield [b"(%d" % len(value)] * self.size
                    stack += value
                else:
                    yield [repr(value).encode()] * self.size

        keys = [hash_column(0, None)]
        for call, digest, is_causal in zip(self.recording.calls, digests, causal, strict=True):
            names = sorted(call.arguments)
            common = repr((digest, self.recording.numerics, self._tensors[0].shape[2:], names))
            columns = [keys[-1], [common.encode()] * self.size]
            for name in names:
                default = is_causal if name == "attention_mask" else None
                columns += list_columns(call.arguments[name], default)
            keys.append([hashlib.sha256(b",".join(p)).digest() for p in zip(*columns, strict=True)])
        return keys[1:]

    def are_independent(self, output: Tensor) -> bool:
        """Test that a sample's output depends on neither chance, other samples nor padding."""
        hidden, dims = self._tensors[0], len(self._axes[0])
        if output.shape[:dims] != hidden.shape[:dims] or not output.numel():
            return False
        shortest = min(range(self.size), key=lambda i: self.spans[i].stop - self.spans[i].start)
        try:
            for row in {shortest, self.size - 1}:
                alone = [t[self._index(i, row)] for i, t in enumerate(self._tensors)]
                if not self.is_close(self.recording.run(alone), output[self._index(0, row)]):
                    return False
            # Equal shapes round equally, so this finds weak dependence in half precision too.
            own = slice(0, 1), *self._index(0, shortest)[1:]
            pair = self._select([shortest, (shortest + 1) % self.size][: self.size])
            changed = 1 - 3 * pair[0] if hidden.is_floating_point() else pair[0].flip(0, 1)
            changed[own] = pair[0][own]
            first, second = (self.recording.run([x, *pair[1:]]) for x in (pair[0], changed))
            return self.is_close(first[own], second[own], 1e-5)
        except RuntimeError, ValueError, IndexError, AssertionError:  # wrongly inferred axes
            return False

    def copy_last(self, output: Tensor) -> tuple[Recording, Tensor]:
        """Return a recording of only the last sample, and its part of ``output``."""
        row, alone = self.size - 1, Recording({})
        alone.calls = list(self.recording.calls)
        alone.tensors = [t[self._index(i, row)].clone() for i, t in enumerate(self._tensors)]
        return alone, output[self._index(0, row)].clone()

    def is_close(self, actual: Tensor, expected: Tensor, tolerance: float | None = None) -> bool:
        """Return whether two outputs differ only by rounding, relative to each token's norm."""
        if actual.shape != expected.shape or actual.dtype != expected.dtype:
            return False
        if tolerance is None:
            dtypes = {self.recording.numerics[1], actual.dtype, self._tensors[0].dtype}
            has_ten_bits = torch.float16 in dtypes or not actual.is_cpu  # TF32 or the like
            tolerance = 5e-2 if torch.bfloat16 in dtypes else 1e-2 if has_ten_bits else 1e-4
        expected = expected.float()
        error, norm = (actual.to(expected) - expected).norm(dim=-1), expected.norm(dim=-1)
        return bool((error <= tolerance * (norm + norm.mean())).all())

    def matches(self, rows: list[int], actual: Tensor, output: Tensor) -> bool:
        """Return whether ``actual`` equals these rows of ``output``, apart from padding."""
        expected = output[rows]
        if self.is_padded and actual.shape == expected.shape:
            real = ~self.make_padding_mask()[rows].to(actual.device)
            actual, expected = actual[real], expected[real]
        return self.is_close(actual, expected)

    def make_padding_mask(self) -> Tensor:
        """Return a CPU mask that is true outside the spans."""
        mask = np.ones((self.size, self._length), bool)
        for row, span in enumerate(self.spans):
            mask[row, span] = False
        return torch.from_numpy(mask)

    def compute(self, rows: list[int], depth: int, values: list[bytes]) -> Tensor:
        """Return the final output of some rows, given their values after ``depth`` blocks."""
        if depth == len(self.recording.calls):
            return self._decode(rows, values)
        hidden, *others = self._select(rows)
        return self.recording.run([self._decode(rows, values) if depth else hidden, *others], depth)

    def start_encoding(self, rows: list[int], output: Tensor) -> Encoding:
        """Start to copy ``output`` to the host, to serialize these rows without their padding."""
        return Encoding(Download([output]), [self._index(0, row) for row in rows])

    def _decode(self, rows: list[int], values: list[bytes]) -> Tensor:
        """Invert ``Encoding``. Padding repeats a real token, since zeros could lead to NaNs."""
        name, shape, _ = msgpack.unpackb(values[0])
        like = self._tensors[0]
        shape = (len(rows), self._length, *shape[1:]) if self.is_padded else (len(rows), *shape)
        is_pinned = has_streams(like.device)
        batch = torch.empty(shape, dtype=vars(torch)[name], device="cpu", pin_memory=is_pinned)
        array = copy_to_host([batch])[0]
        for index, (row, value) in enumerate(zip(rows, values, strict=True)):
            _, shape, data = msgpack.unpackb(value)
            part, span = np.frombuffer(data, array.dtype).reshape(shape), self.spans[row]
            if self.is_padded:
                array[index, span] = part
                array[index, : span.start] = array[index, span.stop :] = part[-1]
            else:
                array[index] = part
        return batch.to(like.device, non_blocking=is_pinned)

    def _infer_axes(self, tensor: Tensor) -> str:
        """Label each dimension as batch ("b"), sequence ("s") or other (".")."""
        axes = ["s" if self.is_padded and size == self._length else "." for size in tensor.shape]
        if axes and len(tensor) == self.size and axes != ["s"]:
            axes[0] = "b"
        if len(axes) == 3 and axes[1] == "s" and tensor.is_floating_point():
            axes[2] = "."  # features, such as rotary embeddings
        return "".join(axes)

    def _index(self, position: int, row: int) -> tuple[slice, ...]:
        slices = {"b": slice(row, row + 1), "s": self.spans[row], ".": slice(None)}
        return tuple(slices[axis] for axis in self._axes[position])

    def _select(self, rows: list[int]) -> list[Tensor]:
        if rows == list(range(self.size)):
            return self._tensors
        pairs = zip(self._tensors, self._axes, strict=True)
        index = torch.tensor(rows, device="cpu")
        return [t[upload(index, t.device)] if axes.startswith("b") else t for t, axes in pairs]


def hash_tokens(hidden: Tensor) -> Tensor:
    """Reduce each token to 48 bytes on its device, so that few bytes are copied and hashed.

    The token's 16-bit words are multiplied by a matrix of random 22-bit integers, which is exact
    in float64. Two different tokens collide with a probability of at most 2 ** -132.
    """
    if hidden.dim() < 3 or hidden.element_size() < 2 or not 64 <= hidden.shape[-1] <= 16384:
        return hidden
    words = hidden.contiguous().view(torch.int16).double()
    return (words @ _make_projection(words.shape[-1], words.device)).long()


@functools.lru_cache(maxsize=16)
def _make_projection(size: int, device: torch.device) -> Tensor:
    words = np.frombuffer(hashlib.shake_128(b"gradsum").digest(24 * size), "<u4") >> 10
    return torch.from_numpy(words.reshape(size, 6).astype(np.float64)).to(device)


def _is_default_mask(mask: NDArray[Any], dtype: torch.dtype, is_causal: bool) -> bool:
    """Return whether the bits of one sample's attention mask mean the same as no mask."""
    if mask.ndim == 2:
        return not dtype.is_floating_point and bool((mask == 1).all())
    if dtype == torch.bool and mask.ndim == 4:
        return bool((mask == (np.tri(mask.shape[-1], dtype=bool) if is_causal else 1)).all())
    if not dtype.is_floating_point or is_causal:
        return False
    return not (mask << 1).any()  # zeros of either sign
