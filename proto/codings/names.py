"""Names of codings, as users write them and as the tensor table has them.

``topk:0.01+ef`` is a coding with its parameter, then options. The table's wire type adds the size
of a block: ``topk:0.01+ef/4096``. So ranks with other settings disagree on the table, by name.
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
    """A coding that can be named. code: its number in headers. number: what its parameter may be,
    "" for none."""

    code: int
    number: str
    make: Callable[[float], Coding]


def _kept(make: Callable[[int], Coding], block: int) -> Callable[[float], Coding]:
    def of(share: float) -> Coding:
        if not 0 < share < 1:
            raise ValueError(share)
        return make(max(1, round(share * block)))

    return of


def _dithering(steps: float) -> Coding:
    if steps != int(steps) or not 1 <= steps <= 127:
        raise ValueError(steps)
    return Dithering(int(steps))


_SHARE: Final = "the share of numbers to send, a decimal between 0 and 1, such as 0.01"
CASTS: Final = ("none", "fp16", "bf16")
_PLAIN: Final = (*CASTS, "auto")  # names that are no codings
KINDS: Final[dict[str, CodingType]] = {
    "int8": CodingType(32, "", lambda _: Int8()),
    "fp8": CodingType(33, "", lambda _: Fp8()),
    "onebit": CodingType(34, "", lambda _: OneBit()),
    "topk": CodingType(35, _SHARE, _kept(TopK, TopK.block)),
    "randomk": CodingType(36, _SHARE, _kept(RandomK, RandomK.block)),
    "dithering": CodingType(37, "the number of steps, from 1 to 127", _dithering),
}


class CodingSpec(NamedTuple):
    """What a name says. feedback: what a step leaves out is added in the next one. momentum: of
    Nesterov's kind, 0 for none."""

    kind: str
    coding: Coding
    feedback: bool
    momentum: float

    def valid(self, payload: Any) -> bool:
        """Whether a push from another process can be decoded."""
        given = np.frombuffer(payload or b"", np.uint8)
        return self.coding.valid(given.reshape(-1, self.coding.block_bytes))

    def valid_sum(self, payload: Any, length: int) -> bool:
        """Whether a sum can be decoded, of a slice whose pushes have ``length`` bytes."""
        return self.coding.valid_sum(
            np.frombuffer(payload, np.uint8), length // self.coding.block_bytes
        )

    @property
    def code(self) -> int:
        """The coding's number in headers."""
        return KINDS[self.kind].code


def parse(text: str) -> CodingSpec:
    """What a user has written. ConfigError says at which character it makes no sense."""
    first, *options = text.split("+")
    name, colon, number = first.partition(":")
    kind = KINDS.get(name)
    if first in _PLAIN and options:
        raise _wrong(text, len(first), text[len(first) :], f"{first} takes no options")
    if kind is None:
        raise _wrong(text, 0, name, f"there are {', '.join((*KINDS, *_PLAIN))}")
    if bool(kind.number) != bool(colon):
        hint = f"{name} takes {kind.number or 'no number'}"
        raise _wrong(text, len(name), colon + number, hint)
    try:
        coding = kind.make(_number(number) if colon else 0.0)
    except (ValueError, OverflowError):
        raise _wrong(text, len(name) + 1, number, f"{name} takes {kind.number}") from None
    feedback, momentum, place = False, 0.0, len(first) + 1
    for option in options:
        if option == "ef" and not feedback:
            feedback = True
        elif option.startswith("nesterov:") and not momentum:
            momentum = _momentum(text, place + 9, option[9:])
        else:
            hint = "options are ef and nesterov:MU, each once, such as topk:0.01+ef+nesterov:0.9"
            raise _wrong(text, place, option, hint)
        place += len(option) + 1
    return CodingSpec(name, coding.adapt_to_feedback() if feedback else coding, feedback, momentum)


def _momentum(text: str, place: int, number: str) -> float:
    try:
        found = _number(number)
    except ValueError:
        found = 0.0
    if not 0 < found < 1:
        raise _wrong(text, place, number, "the momentum is between 0 and 1, such as nesterov:0.9")
    return found


def _number(text: str) -> float:
    """Digits and a point only: other forms would be other names for the same coding."""
    if not text.replace(".", "", 1).isdecimal() or not text.isascii():
        raise ValueError(text)
    found = float(text)
    if not math.isfinite(found):
        raise ValueError(text)
    return found


def _wrong(text: str, place: int, part: str, hint: str) -> ConfigError:
    return ConfigError(
        f"compression {text[:80]!r}: {part[:40]!r} at character {place + 1} makes no sense",
        hint=hint,
    )


def wire_of(text: str) -> str:
    """The wire type of a coding in the tensor table."""
    return f"{text}/{parse(text).coding.block}"


@lru_cache(1024)
def form_of(wire: str) -> CodingSpec | None:
    """The coding of a wire type; None for one that is not coded, or that this release lacks."""
    text, slash, block = wire.rpartition("/")
    if not slash:
        return None
    try:
        form = parse(text)
    except ConfigError:
        return None
    return form if block == str(form.coding.block) else None
