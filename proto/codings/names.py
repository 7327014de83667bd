"""Parses compression strings, and the wire types derived from them.

``topk:0.01+ef`` is a coding, its parameter and its options. The wire type in the tensor table adds
the block size, as in ``topk:0.01+ef/4096``, so ranks with different settings get a mismatch error.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final, NamedTuple

import numpy as np

from gradsum.errors import ConfigError
from gradsum.proto.codings.coding import Coding
from gradsum.proto.codings.dithering import Dithering
from gradsum.proto.codings.fp8 import Fp8
from gradsum.proto.codings.int8 import Int8
from gradsum.proto.codings.onebit import OneBit
from gradsum.proto.codings.randomk import RandomK
from gradsum.proto.codings.topk import TopK


class CodingType(NamedTuple):
    """An entry in the table of supported codings.

    Attributes:
        code: Its ID in frame headers.
        number: A description of its numeric parameter, or "" if it has none.
    """

    code: int
    number: str
    make: Callable[[float], Coding]


def _kept(make: Callable[[int], Coding], block: int) -> Callable[[float], Coding]:
    def of(fraction: float) -> Coding:
        if not 0 < fraction < 1:
            raise ValueError(fraction)
        return make(max(1, round(fraction * block)))

    return of


def _dithering(steps: float) -> Coding:
    if steps != int(steps) or not 1 <= steps <= 127:
        raise ValueError(steps)
    return Dithering(int(steps))


_FRACTION: Final = "the fraction of elements to send, a decimal between 0 and 1, such as 0.01"
CASTS: Final = ("none", "fp16", "bf16")
_PLAIN: Final = (*CASTS, "auto")  # compressions that are not codings
KINDS: Final[dict[str, CodingType]] = {
    "int8": CodingType(32, "", lambda _: Int8()),
    "fp8": CodingType(33, "", lambda _: Fp8()),
    "onebit": CodingType(34, "", lambda _: OneBit()),
    "topk": CodingType(35, _FRACTION, _kept(TopK, TopK.block)),
    "randomk": CodingType(36, _FRACTION, _kept(RandomK, RandomK.block)),
    "dithering": CodingType(37, "the number of steps, from 1 to 127", _dithering),
}


class CodingSpec(NamedTuple):
    """A parsed compression string.

    Attributes:
        feedback: Whether error feedback is enabled.
        momentum: The Nesterov momentum factor, or 0 for none.
    """

    kind: str
    coding: Coding
    feedback: bool
    momentum: float

    def valid(self, payload: Any) -> bool:
        """Return whether a compressed payload received from another process is well formed."""
        given = np.frombuffer(payload or b"", np.uint8)
        return self.coding.valid(given.reshape(-1, self.coding.block_bytes))

    def valid_sum(self, payload: Any, length: int) -> bool:
        """Return whether the payload is a well-formed sum of pushes of ``length`` bytes."""
        return self.coding.valid_sum(
            memoryview(payload).cast("B"), length // self.coding.block_bytes
        )

    @property
    def code(self) -> int:
        """The coding's ID in frame headers."""
        return KINDS[self.kind].code


def parse(text: str) -> CodingSpec:
    """Parse a string such as "topk:0.01+ef". Raise ConfigError with the position of any error."""
    first, *options = text.split("+")
    name, colon, number = first.partition(":")
    kind = KINDS.get(name)
    if first in _PLAIN and options:
        raise _syntax_error(text, len(first), text[len(first) :], f"{first} takes no options")
    if kind is None:
        raise _syntax_error(text, 0, name, f"valid compressions are {', '.join((*KINDS, *_PLAIN))}")
    if bool(kind.number) != bool(colon):
        hint = f"{name} takes {kind.number or 'no number'}"
        raise _syntax_error(text, len(name), colon + number, hint)
    try:
        coding = kind.make(_number(number) if colon else 0.0)
    except ValueError, OverflowError:
        raise _syntax_error(text, len(name) + 1, number, f"{name} takes {kind.number}") from None
    feedback, momentum, position = False, 0.0, len(first) + 1
    for option in options:
        if option == "ef" and not feedback:
            feedback = True
        elif option.startswith("nesterov:") and not momentum:
            momentum = _momentum(text, position + 9, option[9:])
        else:
            hint = "options are ef and nesterov:MU, each once, such as topk:0.01+ef+nesterov:0.9"
            raise _syntax_error(text, position, option, hint)
        position += len(option) + 1
    return CodingSpec(name, coding.adapt_to_feedback() if feedback else coding, feedback, momentum)


def _momentum(text: str, position: int, number: str) -> float:
    try:
        found = _number(number)
    except ValueError:
        found = 0.0
    if not 0 < found < 1:
        raise _syntax_error(
            text, position, number, "the momentum is between 0 and 1, such as nesterov:0.9"
        )
    return found


def _number(text: str) -> float:
    """Parse a plain decimal. Other notations are rejected to avoid aliases of the same coding."""
    if not text.replace(".", "", 1).isdecimal() or not text.isascii():
        raise ValueError(text)
    found = float(text)
    if not math.isfinite(found):
        raise ValueError(text)
    return found


def _syntax_error(text: str, position: int, part: str, hint: str) -> ConfigError:
    return ConfigError(
        f"compression {text[:80]!r}: {part[:40]!r} at character {position + 1} is invalid",
        hint=hint,
    )


def wire_of(text: str) -> str:
    """Return the format name that peers exchange: the compression string, "/" and block size."""
    return f"{text}/{parse(text).coding.block}"


@lru_cache(1024)
def form_of(wire: str) -> CodingSpec | None:
    """Parse a compressed format's name. Return None if this release does not support it."""
    text, slash, block = wire.rpartition("/")
    if not slash:
        return None
    try:
        form = parse(text)
    except ConfigError:
        return None
    return form if block == str(form.coding.block) else None
