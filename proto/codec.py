"""Codec: strict msgpack for typed tuples.

- Sizes are limited before anything is decoded.
- Unknown kinds, wrong field counts and wrong types are a ProtocolError. There are no extension
  types, no pickle and no implicit conversions.
- A message may omit its last fields if these have defaults: journals of older releases do.
- Errors quote only numbers and the beginning of a string from a message, since other values may be
  deep and long.
"""

from __future__ import annotations

import operator
import types
import typing
from collections.abc import Callable, Collection
from typing import Any, Final

import msgpack

from gradsum.errors import ProtocolError
from gradsum.proto.limits import MAX_CONTROL, PROTOCOL, UPGRADE

Reader = Callable[[Any], Any]

_SCALARS: Final = (int, str, bytes, bool, float, types.NoneType)
_get_key: Final = operator.itemgetter(0)


def pack(value: Any) -> bytes:
    """Serialize tuples, lists, dicts, str, bytes, int, float, bool and None with msgpack."""
    return typing.cast(bytes, msgpack.packb(value, use_bin_type=True))


def _build_map(pairs: list[tuple[Any, Any]]) -> dict[Any, Any]:
    if tuple in map(type, map(_get_key, pairs)):
        raise TypeError("an array as a key")
    return dict(pairs)


def unpack(data: bytes | memoryview, limit: int = MAX_CONTROL, *, tuple_keys: bool = False) -> Any:
    """Deserialize msgpack data. Raise ProtocolError if it is invalid or exceeds ``limit`` bytes.

    ``tuple_keys`` is for the values of a job's own ranks. Tuples with equal hashes are easy to
    find, and a map of them would occupy a daemon, and so all of its jobs, for minutes.
    """
    most = len(data)  # also limits element counts, for which msgpack preallocates
    if most > limit:
        raise ProtocolError(f"received an oversized message of {most} bytes, limit {limit}")
    try:
        return msgpack.unpackb(
            data,
            use_list=False,
            raw=False,
            strict_map_key=False,
            object_pairs_hook=None if tuple_keys else _build_map,
            max_ext_len=0,
            max_array_len=most,
            max_map_len=most,
            max_str_len=most,
            max_bin_len=most,
        )
    except (ValueError, TypeError, RecursionError, msgpack.exceptions.UnpackException) as error:
        raise ProtocolError(
            f"the received data is not a msgpack message: {type(error).__name__}"
        ) from None


def other_protocol(what: str, version: Any) -> ProtocolError:
    """Build the error for a protocol version mismatch, naming both versions."""
    named = f"protocol {version}" if type(version) is int else "no protocol version"
    return ProtocolError(
        f"received a {what} of {named}, but this process uses protocol {PROTOCOL}", hint=UPGRADE
    )


def reader_of(annotation: Any) -> Reader:
    """Return a function that validates a decoded value against a type annotation.

    The function rebuilds NamedTuples and raises TypeError on a mismatch. It supports int, str,
    bytes, bool, float, None, unions, tuple[...], dict[...], NamedTuples and Any.
    """
    if annotation is Any:
        return lambda value: value
    origin, args = typing.get_origin(annotation), typing.get_args(annotation)
    if origin in (types.UnionType, typing.Union):
        return _union(args)
    if origin is tuple and len(args) == 2 and args[1] is Ellipsis:
        return _sequence(args[0])
    if origin is tuple:
        return _record(tuple, args)
    if origin is dict:
        return _mapping(*args)
    fields = getattr(annotation, "_fields", None)
    if fields is not None:
        hints = typing.get_type_hints(annotation)
        defaults = len(annotation._field_defaults)
        kinds = tuple(hints[name] for name in fields)
        return _record(lambda values: annotation(*values), kinds, defaults)
    return _exactly((int, float) if annotation is float else (annotation,))


def _exactly(kinds: tuple[type, ...]) -> Reader:
    def read(value: Any) -> Any:
        if type(value) not in kinds:
            raise TypeError(type(value).__name__)
        return value

    return read


def _are_valid_as_is(kind: Any, values: Collection[Any]) -> bool:
    """Return whether values need no reader, which costs a call for each of them."""
    return kind is Any or (kind in _SCALARS and set(map(type, values)) <= {kind})


def _union(kinds: tuple[Any, ...]) -> Reader:
    options, scalars = tuple(map(reader_of, kinds)), set(kinds).intersection(_SCALARS)

    def read(value: Any) -> Any:
        if type(value) in scalars:
            return value
        for option in options:
            try:
                return option(value)
            except TypeError:
                continue
        raise TypeError(type(value).__name__)

    return read


def _sequence(kind: Any) -> Reader:
    item = reader_of(kind)

    def read(value: Any) -> Any:
        if not isinstance(value, tuple):
            raise TypeError(type(value).__name__)
        return tuple(value if _are_valid_as_is(kind, value) else map(item, value))

    return read


def _record(make: Callable[[Any], Any], kinds: tuple[Any, ...], optional: int = 0) -> Reader:
    items = tuple(map(reader_of, kinds))
    least = max(len(items) - optional, 1)  # an empty tuple is not a record

    def read(value: Any) -> Any:
        if not isinstance(value, tuple) or not least <= len(value) <= len(items):
            raise TypeError(f"not a tuple of {len(items)}")
        return make(map(operator.call, items, value, strict=False))  # optional fields may be absent

    return read


def _mapping(key_kind: Any, kind: Any) -> Reader:
    key, item = reader_of(key_kind), reader_of(kind)

    def read(value: Any) -> Any:
        if type(value) is not dict:
            raise TypeError(type(value).__name__)
        if _are_valid_as_is(key_kind, value) and _are_valid_as_is(kind, value.values()):
            return dict(value)
        return {key(k): item(v) for k, v in value.items()}

    return read


class Codec:
    """Encodes NamedTuples of a fixed set as ``[kind, *fields]``; the kind is the class name."""

    def __init__(self, kinds: tuple[type[Any], ...]) -> None:
        self._kinds = {kind.__name__: kind for kind in kinds}
        self._readers: dict[str, list[tuple[str, Reader]]] = {}
        self._least = {k.__name__: len(k._fields) - len(k._field_defaults) for k in kinds}
        self._plain: dict[str, tuple[type, ...]] = {}
        self._maps: dict[str, list[tuple[int, str, Reader]]] = {}
        for kind in kinds:
            hints = typing.get_type_hints(kind)
            fields = tuple(hints[name] for name in kind._fields)
            self._readers[kind.__name__] = list(
                zip(kind._fields, map(reader_of, fields), strict=True)
            )
            origins = [typing.get_origin(field) or field for field in fields]
            if all(origin in (int, str, bytes, bool, float, dict) for origin in origins):
                self._plain[kind.__name__] = (str, *origins)
                self._maps[kind.__name__] = [
                    (place, *self._readers[kind.__name__][place])
                    for place, origin in enumerate(origins)
                    if origin is dict
                ]

    def encode(self, message: tuple[Any, ...]) -> bytes:
        """Serialize a message."""
        return pack((type(message).__name__, *message))

    def decode(self, data: bytes | memoryview, limit: int = MAX_CONTROL) -> Any:
        """Deserialize and validate a message. Raise ProtocolError naming any invalid field."""
        return self.build(unpack(data, limit))

    def build(self, value: Any) -> Any:
        """Validate a decoded ``(kind, *fields)`` tuple and return it as a message."""
        if not isinstance(value, tuple) or not value or not isinstance(value[0], str):
            raise ProtocolError(
                "the received data is not a message: it does not start with a message kind"
            )
        kind = self._kinds.get(value[0])
        if kind is None:
            raise ProtocolError(f"received an unknown message kind {value[0][:40]!r}")
        if self._plain.get(value[0]) == tuple(map(type, value)):
            maps = self._maps[value[0]]
            if not maps:
                return kind(*value[1:])  # fast path for the records of every round
            fields = list(value[1:])
            for place, name, reader in maps:
                fields[place] = self._read(value[0], name, reader, fields[place])
            return kind(*fields)
        readers = self._readers[value[0]]
        if not self._least[value[0]] < len(value) <= len(readers) + 1:
            raise ProtocolError(
                f"the received {value[0]} message has {len(value) - 1} fields, expected "
                f"{len(readers)}"
            )
        pairs = zip(readers, value[1:], strict=False)
        return kind(*(self._read(value[0], *r, v) for r, v in pairs))

    @staticmethod
    def _read(kind: str, name: str, reader: Reader, value: Any) -> Any:
        try:
            return reader(value)
        except TypeError as error:
            raise ProtocolError(
                f"received a message with an invalid field {kind}.{name}: wrong type, {error}"
            ) from None
