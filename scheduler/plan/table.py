"""The tensor table: maps names to keys, in the same order on all members (I1).

An entry never changes. Every member holds a prefix of the same table, so the length and the hash of
a prefix are enough to compare two tables.
"""

from __future__ import annotations

import hashlib
import math
import typing
from collections.abc import Iterable
from typing import Final, NamedTuple

from gradsum.errors import ProtocolError, UsageError
from gradsum.proto.codec import pack, reader_of
from gradsum.proto.dtypes import numbers_of, size_of
from gradsum.proto.limits import MAX_DIMS, MAX_INT, MAX_NAME
from gradsum.scheduler.plan.policy import STATE, Policy, validate_policy

KEY_STRIDE: Final = 1 << 24
"""Keys that differ by a multiple of this name stripes of the same tensor (L5)."""


class TensorSpec(NamedTuple):
    """The description of a tensor that a rank registers.

    Attributes:
        dtype: The caller's dtype, such as "complex64".
        wire: The element type that is sent, such as "float32".
        first: The first version that will be pushed.
    """

    name: str
    dtype: str
    wire: str
    shape: tuple[int, ...]
    policy: Policy
    first: int = 1

    @property
    def elements(self) -> int:
        """Number of elements on the wire; a complex number is two."""
        return math.prod(self.shape) * (2 if self.dtype.startswith("complex") else 1)

    @property
    def nbytes(self) -> int:
        """The size in bytes of one push of the tensor, after any compression."""
        return -(-self.elements // numbers_of(self.wire)) * size_of(self.wire)

    @property
    def held(self) -> int:
        """The bytes needed to sum the tensor on a server, or to push it to a relay.

        Compressed tensors are summed in float32, padded to full blocks.
        """
        block = numbers_of(self.wire)
        return self.nbytes if block == 1 else 4 * block * -(-self.elements // block)

    def describe(self) -> str:
        """Return the dtype, shape and policy as a short string for error messages."""
        text = f"{self.dtype}{list(self.shape)}"
        if self.wire != self.dtype:
            text += f" as {self.wire}"
        if self.policy.kind != "sum":
            text += f" {self.policy.kind} from rank {self.policy.root}"
        if self.policy.op == STATE:
            text += f" running value seeded by rank {self.policy.root}"
        if self.policy.ranks:
            text += f" of ranks {self.policy.ranks}"
        return text


class Table:
    """The append-only list of a job's registered tensors. A tensor's key is its index."""

    def __init__(self) -> None:
        self.nbytes = 0  # of all tensors together, as they are sent
        self._group_bytes = 0  # of those that only a group of ranks sums
        self._group_pushes = 0  # the same, counted for each rank of the group
        self.running = ""  # name of the first running value
        self._specs: list[TensorSpec] = []
        self._keys: dict[str, int] = {}
        self._digests = [b""]

    def __len__(self) -> int:
        return len(self._specs)

    def __getitem__(self, key: int) -> TensorSpec:
        return self._specs[key if key < KEY_STRIDE else self.tensor_key(key)]

    def count_bytes_per_rank(self, ranks: int) -> float:
        """Return the bytes that one of so many ranks pushes on average, if each tensor is summed.

        If the GPUs of a machine sum first, for example, each rank pushes only its own shards.
        """
        return self.nbytes - self._group_bytes + self._group_pushes / max(ranks, 1)

    def tensor_key(self, key: int) -> int:
        """Map the key of a stripe (a subset of a tensor's slices) to the key of its tensor.

        A tensor's own key is returned unchanged.
        """
        return key if key < len(self._specs) else key % KEY_STRIDE

    def get(self, key: int) -> TensorSpec | None:
        """Return the spec of the tensor with this key, or None if it is unknown."""
        return self._specs[key] if 0 <= key < len(self._specs) else None

    def name(self, key: int) -> str:
        """Return the name of the tensor with this key, or "" if it is unknown."""
        key = self.tensor_key(key)
        return self._specs[key].name if 0 <= key < len(self._specs) else ""

    def key(self, name: str) -> int | None:
        """Return the key of the named tensor, or None if it is unknown."""
        return self._keys.get(name)

    def append(self, spec: TensorSpec) -> int:
        """Add a tensor and return its key.

        Raise ProtocolError if its name is already registered.
        """
        if spec.name in self._keys:
            raise ProtocolError(
                f"cannot add a duplicate entry: tensor {spec.name!r} is in the table already",
                tensor=spec.name,
            )
        key = len(self._specs)
        self._specs.append(spec)
        nbytes = spec.nbytes
        self.nbytes += nbytes
        if spec.policy.ranks:
            self._group_bytes += nbytes
            self._group_pushes += nbytes * len(spec.policy.ranks)
        if spec.policy.op == STATE:
            self.running = self.running or spec.name
        self._keys[spec.name] = key
        self._digests.append(
            hashlib.blake2b(self._digests[-1] + pack(spec), digest_size=16).digest()
        )
        return key

    def extend(self, start: int, specs: Iterable[TensorSpec]) -> int:
        """Add specs starting at index ``start``, skipping known ones, and return the number added.

        Raises:
            ProtocolError: If entries before ``start`` are missing and must be fetched first.
        """
        if start > len(self):
            raise ProtocolError(
                f"received tensor table entries from {start} on, but only {len(self)} are known"
            )
        fresh = list(specs)[len(self) - start :]
        for spec in fresh:
            self.append(spec)
        return len(fresh)

    def since(self, start: int, count: int = MAX_INT) -> tuple[TensorSpec, ...]:
        """Return the entries from index ``start`` on, but at most ``count``."""
        return tuple(self._specs[start : start + count])

    @property
    def digest(self) -> bytes:
        """Hash of the whole table, 16 bytes, or b"" for an empty one."""
        return self._digests[-1]

    def digest_at(self, length: int) -> bytes | None:
        """Return the hash of the first ``length`` entries, or None if the table is shorter."""
        return self._digests[length] if 0 <= length < len(self._digests) else None


_READ_SPEC = reader_of(TensorSpec)
NAME_HINT: Final = f"names have 1 to {MAX_NAME} bytes of UTF-8"


def name_error(name: str) -> str:
    """Return why a tensor name is invalid, or "" if it is valid."""
    size = len(name.encode(errors="surrogatepass"))
    if not 1 <= size <= MAX_NAME:
        return f"tensor name {name[:40]!r} has {size} bytes"
    surrogate = any("\ud800" <= letter <= "\udfff" for letter in name)
    return f"tensor name {name[:40]!r} is not valid Unicode" if surrogate else ""


def require_name(name: str) -> None:
    """Raise UsageError if a caller's tensor name is invalid."""
    if wrong := name_error(name):
        raise UsageError(wrong, hint=NAME_HINT)


def require_own_spec(spec: TensorSpec) -> None:
    """Raise UsageError if the name or shape of a caller's tensor cannot be registered."""
    require_name(spec.name)
    if len(spec.shape) > MAX_DIMS:
        raise UsageError(
            f"tensor {spec.name!r} has {len(spec.shape)} dimensions, but the limit is {MAX_DIMS}",
            tensor=spec.name,
            hint="pass a view with fewer dimensions, such as tensor.flatten()",
        )


def parse_spec(raw: object) -> TensorSpec:
    """Decode a received TensorSpec and validate its name, shape, dtype and policy."""
    try:
        spec = _READ_SPEC(raw)
    except TypeError as error:
        raise ProtocolError(f"the received value is not a tensor spec: {error}") from None
    wrong = name_error(spec.name)
    if wrong:
        raise ProtocolError(wrong, hint=NAME_HINT)
    if len(spec.shape) > MAX_DIMS or any(not 0 <= d <= MAX_INT for d in spec.shape):
        raise ProtocolError(
            f"received an invalid shape {spec.shape} of tensor {spec.name!r}: expected at most "
            f"{MAX_DIMS} dimensions, each from 0 to {MAX_INT}",
            tensor=spec.name,
        )
    if not 0 <= spec.nbytes <= MAX_INT or spec.first < 1:
        raise ProtocolError(
            f"received an invalid size or first version of tensor {spec.name!r}: {spec.nbytes} "
            f"bytes (expected 0 to {MAX_INT}), version {spec.first} (expected at least 1)",
            tensor=spec.name,
        )
    validate_policy(spec.policy, spec.name)
    return typing.cast(TensorSpec, spec)
