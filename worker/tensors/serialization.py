"""Serializes Python values without pickle, for ``broadcast_object``.

- Supported types: None, bool, int, float, str, bytes, list, tuple, dict, Counter (used by some
  learning rate schedulers), tensors, numpy arrays and numpy scalars.
- Types are preserved: a tuple arrives as a tuple.
- The error for another type names it, and the path to the value.
- Containers are encoded as pairs with a tag, so no value can be mistaken for a tag.
"""

from __future__ import annotations

from collections import Counter
from typing import Any, Final

import numpy as np
import torch

from gradsum.errors import ProtocolError
from gradsum.proto.codec import pack, unpack
from gradsum.worker.compat.tensors import get_sparse_indices, get_sparse_values, mark_coalesced
from gradsum.worker.tensors.wire_bytes import dtype_name, host_copy, require_dense, wire_bytes

_PLAIN: Final = (type(None), bool, float, str, bytes)
_WIDE: Final = 1 << 63  # msgpack has only 64-bit integers; larger ones are sent as strings


def encode(value: Any, *, sparse: bool = False) -> bytes:
    """Serialize a value to bytes. Raise TypeError if it contains an unsupported type.

    With ``sparse``, COO tensors are supported, such as SGD's momentum of a sparse gradient.
    """
    return pack(_tag(value, "obj", sparse))


def decode(data: bytes | memoryview) -> Any:
    """Deserialize the result of ``encode``. Raise ProtocolError if the bytes are invalid."""
    try:
        return _untag(unpack(data, limit=max(len(data), 1), tuple_keys=True))
    except (TypeError, ValueError, KeyError, AttributeError, RuntimeError) as error:
        raise ProtocolError(
            f"the received bytes are not an encoded object: {type(error).__name__}"
        ) from None


def _tag(value: Any, path: str, sparse: bool = False) -> Any:
    kind = type(value)
    if kind in _PLAIN:
        return value
    if kind is int:
        return value if -_WIDE <= value < _WIDE else ("int", str(value))
    if kind is list or kind is tuple:
        return (kind.__name__, [_tag(v, f"{path}[{i}]", sparse) for i, v in enumerate(value)])
    if isinstance(value, dict) and kind.__name__ in ("dict", "OrderedDict", "Counter"):
        pairs, tag = value.items(), "counter" if kind is Counter else "dict"
        items = [(_tag(k, f"{path} key"), _tag(v, f"{path}[{k!r}]", sparse)) for k, v in pairs]
        return (tag, items)
    if sparse and isinstance(value, torch.Tensor) and value.is_sparse:
        # Coalescing would make the receiver round differently from the sender.
        parts = _tag(get_sparse_indices(value), path), _tag(get_sparse_values(value), path)
        return ("sparse", *parts, list(value.shape), value.is_coalesced())
    if isinstance(value, torch.Tensor):
        dense = host_copy(require_dense(value, path).detach())
        return ("tensor", dtype_name(dense.dtype), list(dense.shape), bytes(wire_bytes(dense)))
    if isinstance(value, np.ndarray | np.generic) and not value.dtype.hasobject:
        tag = "array" if isinstance(value, np.ndarray) else "number"
        return (tag, value.dtype.str, list(value.shape), value.tobytes())
    raise TypeError(
        f"broadcast_object cannot send {path:.300} of type {kind.__module__}.{kind.__qualname__}: "
        "use None, bool, int, float, str, bytes, list, tuple, dict, tensors or numpy arrays"
    )


def _untag(raw: Any) -> Any:
    if not isinstance(raw, tuple):
        return raw
    tag, *rest = raw
    if tag == "int":
        return int(rest[0])
    if tag in ("list", "tuple"):
        values = [_untag(v) for v in rest[0]]
        return values if tag == "list" else tuple(values)
    if tag in ("dict", "counter"):
        found = {_untag(k): _untag(v) for k, v in rest[0]}
        return found if tag == "dict" else Counter(found)
    if tag == "tensor":
        return _tensor(*rest)
    if tag == "sparse":
        indices, values, shape, coalesced = rest
        tensor = torch.sparse_coo_tensor(
            _untag(indices), _untag(values), shape, device="cpu", check_invariants=True
        )
        return mark_coalesced(tensor, coalesced)
    if tag not in ("array", "number"):
        raise ValueError(f"the encoded object has an unknown type tag {tag!r:.300}")
    dtype, shape, data = rest
    array = np.frombuffer(data, dtype=dtype).reshape(shape).copy()
    return array if tag == "array" else array[()]


def _tensor(name: str, shape: tuple[int, ...], data: bytes) -> torch.Tensor:
    dtype = getattr(torch, name)
    if not isinstance(dtype, torch.dtype):
        raise ValueError(f"the encoded tensor has an unknown dtype {name!r:.300}")
    tensor = torch.empty(shape, dtype=dtype, device="cpu")
    wire_bytes(tensor)[:] = data
    return tensor
