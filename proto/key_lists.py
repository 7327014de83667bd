"""Compresses the fields with an entry for each tensor, in a message that would be too long.

Such a field becomes bytes. Its numbers (of a map: the sorted keys, then their values) are replaced
by their differences, zigzag-coded as little-endian uint64. These are transposed, with all first
bytes first, and compressed with zlib. Even keys in random order then take under 3 bytes each.
"""

from __future__ import annotations

import operator
import struct
import zlib
from collections.abc import Callable
from itertools import accumulate
from typing import Any, Final

from gradsum.errors import ProtocolError
from gradsum.proto.codec import Codec, pack
from gradsum.proto.limits import MAX_CONTROL, MAX_INT

MAX_KEYS: Final = 1 << 18
"""Entries of a compressed field: about as many as a plain one can have."""

_FORMS: Final = {
    "WindowReport": {"counts": "map", "order": "keys"},
    "Firings": {"counts": "map"},
    "AtFence": {"versions": "map"},
    "Consume": {"versions": "map"},
    "PlanMessage": {"packing": "keys", "versions": "pairs"},
    "Go": {"plan": "PlanMessage"},
}


def scale_retry(keys: int) -> int:
    """Return the factor for a message's retry interval, so that it is read before the next one."""
    return 1 + keys // 20_000


class KeyListCodec(Codec):
    """A codec whose messages may list more tensor keys than fit in ``MAX_CONTROL`` bytes."""

    def encode(self, message: tuple[Any, ...]) -> bytes:
        plain, kind = super().encode(message), type(message).__name__
        if len(plain) <= MAX_CONTROL or kind not in _FORMS:
            return plain
        return pack((kind, *self._convert(kind, message, _compress)))

    def build(self, value: Any) -> Any:
        if isinstance(value, tuple) and value and isinstance(value[0], str) and value[0] in _FORMS:
            value = (value[0], *self._convert(value[0], value[1:], _expand))
        return super().build(value)

    def _convert(self, form: str, value: Any, convert: Callable[[str, Any], Any]) -> Any:
        """Apply ``convert`` to the lists of keys among a message's fields."""
        if form not in _FORMS:
            return convert(form, value)
        if not isinstance(value, tuple):
            return value
        fields = list(value)
        for name, inner in _FORMS[form].items():
            if (index := self._kinds[form]._fields.index(name)) < len(fields):
                fields[index] = self._convert(inner, fields[index], convert)
        return tuple(fields)


def _compress(form: str, numbers: Any) -> bytes:
    if form != "keys":
        values = dict(numbers)
        keys = sorted(values)
        numbers = [*keys, *map(values.get, keys)]
    steps = map(operator.sub, numbers, (0, *numbers), strict=False)
    raw = struct.pack(f"<{len(numbers)}Q", *[(step << 1) ^ (step >> 63) for step in steps])
    return zlib.compress(b"".join(raw[byte::8] for byte in range(8)))


def _expand(form: str, field: Any) -> Any:
    if type(field) is not bytes:
        return field
    width, stream = 8 if form == "keys" else 16, zlib.decompressobj()
    try:
        planes = stream.decompress(field, width * MAX_KEYS + 1)
    except zlib.error:
        planes = b""
    if not stream.eof or len(planes) % width:
        raise ProtocolError(f"received a list of tensors that is invalid or has over {MAX_KEYS}")
    raw, count = bytearray(len(planes)), len(planes) // 8
    for byte in range(8):
        raw[byte::8] = planes[byte * count : (byte + 1) * count]
    numbers = tuple(accumulate((n >> 1) ^ -(n & 1) for n in struct.unpack(f"<{count}Q", raw)))
    if numbers and not 0 <= min(numbers) <= max(numbers) <= MAX_INT:
        raise ProtocolError("received a list of tensors with a number that is out of range")
    if form == "keys":
        return numbers
    pairs = zip(numbers[: count // 2], numbers[count // 2 :], strict=True)
    return dict(pairs) if form == "map" else tuple(pairs)
