"""Parses the numbers of ``gradsum plan`` with the units that people type."""

from __future__ import annotations

import argparse
import math
import re
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from gradsum.deploy.plan.estimator.collective_times import STRATEGIES
from gradsum.deploy.plan.estimator.link_bytes import PRECISIONS
from gradsum.settings.values import size, split_list

MIN_PARAMETERS: Final = 10**5
MAX_PARAMETERS: Final = 10**14

MAX_MACHINES: Final = 10_000
"""The most training machines or CPU machines to plan for."""

_MAX_ROUND_TRIP_MS: Final = 60_000.0


_COUNTS: Final = {"k": 1e3, "m": 1e6, "b": 1e9, "bn": 1e9, "g": 1e9, "t": 1e12}
_COUNTS_IN_WORDS: Final = {"million": 1e6, "billion": 1e9, "trillion": 1e12}
_MILLISECONDS: Final = {"ms": 1.0, "s": 1e3, "sec": 1e3, "min": 60e3}
_GIGABITS: Final = {
    prefix + suffix: factor
    for prefix, factor in (("m", 1e-3), ("g", 1.0), ("t", 1e3))
    for suffix in ("", "b", "bit", "bits", "bps", "b/s", "bit/s", "bits/s", "be")
}
_BYTES_PER_SECOND: Final = re.compile(r"B(/s|ps)?\s*$")
_BITS_PER_SECOND: Final = re.compile(r"Gb(/s|ps)?\s*$")
_THOUSANDS: Final = re.compile(r"[0-9]{1,3}(,[0-9]{3}){2,}")


class Adapters(NamedTuple):
    """The size of LoRA's adapters: a number of parameters, or else a share of the model's."""

    parameters: int = 0
    share: float = 0.0


def parse_count(text: str, most: int = MAX_MACHINES) -> int:
    """Parse an integer from 1 to ``most``."""
    if not text.isascii() or not text.isdigit() or not 1 <= float(text) <= most:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number from 1 to {most}")
    return int(text)


def parse_counts(text: str) -> tuple[int, ...]:
    """Parse a list of integers, such as ``3,3`` or ``2x3``."""
    return _parse_list(text, parse_count)


def parse_rates(text: str) -> tuple[float, ...]:
    """Parse a list of link rates, such as ``10,10,10,1`` or ``3x10,1``, into Gbit/s."""
    return _parse_list(text, parse_gbps)


def _parse_list[T](text: str, parse: Callable[[str], T]) -> tuple[T, ...]:
    """Parse values that are separated by commas, where ``3x10`` stands for ``10,10,10``."""
    values: list[T] = []
    for part in text.split(","):
        count, times, value = part.rpartition("x")
        repeats = parse_count(count) if times else 1
        values += [parse(value)] * repeats
        if len(values) > MAX_MACHINES:
            raise argparse.ArgumentTypeError(f"the list has more than {MAX_MACHINES} values")
    return tuple(values)


def parse_ranges(text: str) -> tuple[int, ...]:
    """Parse numbers of CPU machines written as ``4``, ``0..64`` or ``0,8,16``."""
    found: set[int] = set()
    for part in split_list(text):
        low, dots, high = part.partition("..")
        ends = (low, high if dots else low)
        if not all(end.isascii() and end.isdigit() and int(end) <= MAX_MACHINES for end in ends):
            expected = "numbers or ranges, such as 4, 0..64 or 0,8,16"
            raise argparse.ArgumentTypeError(f"{text!r}: expected {expected}")
        found.update(range(int(ends[0]), int(ends[1]) + 1))
    if not found:
        raise argparse.ArgumentTypeError(f"{text!r} is an empty range")
    return tuple(sorted(found))


def parse_round_trip(text: str) -> float:
    """Parse a round trip, such as ``20`` or ``20ms``, into milliseconds."""
    value = _read_number(text, _MILLISECONDS)
    if not 0 <= value <= _MAX_ROUND_TRIP_MS:
        raise _refuse(text, f"a number of milliseconds from 0 to {_MAX_ROUND_TRIP_MS:g}")
    return value


def parse_parameters(text: str) -> int:
    """Parse a model's size, such as ``8B``, ``350M``, ``8e9`` or ``8_000_000_000``."""
    count = _read_count(text)
    if not MIN_PARAMETERS <= count <= MAX_PARAMETERS:
        raise _refuse(text, "a number of parameters from 100K to 100T, such as 8B, 350M or 8e9")
    return round(count)


def parse_adapters(text: str) -> Adapters:
    """Parse the size of the adapters, such as ``42M`` or ``0.5%``."""
    if text.strip().endswith("%"):
        share = _read_number(text, {"%": 0.01})
        if 1e-6 <= share < 1:
            return Adapters(share=share)
    elif 2000 <= (count := _read_count(text)) <= MAX_PARAMETERS:  # a smaller number is a rank
        return Adapters(parameters=round(count))
    raise _refuse(text, "the number of trained parameters or their share, such as 42M or 0.5%")


def parse_milliseconds(text: str) -> float:
    """Parse a time, such as ``500``, ``500ms`` or ``0.5s``."""
    value = _read_number(text, _MILLISECONDS)
    if not 0 < value < math.inf:
        raise _refuse(text, "a number above 0, such as 500, 500ms or 0.5s")
    return value


def parse_gbps(text: str) -> float:
    """Parse a link's rate, such as ``25``, ``25Gbit`` or ``500Mbps``, into Gbit/s."""
    value = _read_number(text, _GIGABITS)
    if _BYTES_PER_SECOND.search(text) or not 0 < value < math.inf:
        raise _refuse(text, "a number above 0 in Gbit/s, such as 25, 25Gbit or 500Mbit")
    return value


def parse_bandwidth(text: str) -> float:
    """Parse a rate within a machine, such as ``12`` or ``12GB/s``, into GB/s."""
    value = _read_number(text, dict.fromkeys(("g", "gb", "gb/s", "gbps"), 1.0))
    if _BITS_PER_SECOND.search(text) or not 0.1 <= value <= 10_000:
        raise _refuse(text, "a number of GB/s from 0.1 to 10000, such as 12 or 12GB/s")
    return value


def parse_interconnect(text: str) -> str | float:
    """Parse ``nvlink``, ``pcie`` or a rate in GB/s."""
    if (name := text.strip().lower()) in ("nvlink", "pcie"):
        return name
    try:
        return parse_bandwidth(text)
    except argparse.ArgumentTypeError:
        raise _refuse(text, "nvlink, pcie or a number of GB/s from 0.1 to 10000") from None


def parse_memory(text: str) -> int:
    """Parse a machine's memory, such as ``192GiB`` or ``192G``, into bytes."""
    nbytes = _read_size(text)
    if not 1 << 30 <= nbytes <= 1 << 50:
        raise _refuse(text, "a size with a unit from 1GiB to 1024TiB, such as 192GiB")
    return nbytes


def parse_cache_bytes(text: str) -> int | None:
    """Parse the setting ``gather_cache_bytes``, where ``auto`` is None."""
    if text.lower() == "auto":
        return None
    nbytes = _read_size(text)
    if nbytes < 0:
        raise _refuse(text, "auto or a size, such as 20GiB")
    return nbytes


def _read_size(text: str) -> int:
    """Return the bytes of a size as settings read it, or -1."""
    try:
        return int(size(0).read(text))
    except ValueError, OverflowError:
        return -1


def _read_count(text: str) -> float:
    if _THOUSANDS.fullmatch(text):
        text = text.replace(",", "")
    return _read_number(text, _COUNTS | _COUNTS_IN_WORDS)


def _read_number(text: str, units: Mapping[str, float]) -> float:
    """Return a number times its unit, which is optional and may have any case, or NaN."""
    text = text.strip().lower()
    unit = max(filter(text.endswith, units), key=len, default="")
    try:
        return float(text.removesuffix(unit)) * units.get(unit, 1.0)
    except ValueError:
        return math.nan


def _refuse(text: str, expected: str) -> argparse.ArgumentTypeError:
    return argparse.ArgumentTypeError(f"{text!r} is not {expected}")


def parse_strategy(text: str) -> str:
    """Return the name of a strategy, such as "zero3" for "ZeRO-3". Ask if two could be meant."""
    name = re.sub(r"[-_ ]", "", text.lower())
    if name == "fsdp":
        raise argparse.ArgumentTypeError(
            f"{text!r} may mean 'fsdp2', for fully_shard(), or 'fsdp1', for "
            "FullyShardedDataParallel; give one of them"
        )
    if name in ("zero", "deepspeed"):
        raise argparse.ArgumentTypeError(f"{text!r} may mean 'zero2' or 'zero3'; give one of them")
    if name == "zero1":
        raise argparse.ArgumentTypeError(
            f"{text!r} has no formula; give 'zero2', which sends the same bytes for one micro-batch"
        )
    return name if name in STRATEGIES else text


def parse_precision(text: str) -> str:
    """Return the name of a precision, such as "bf16" for "BF16". Ask if two could be meant."""
    name = text.lower().replace("_", "-").removeprefix("torch.")
    name = name.replace("bfloat", "bf").replace("float", "fp")
    if name in ("fp16", "half"):
        raise argparse.ArgumentTypeError(
            f"{text!r} may mean 'amp-fp16', for autocast as with the Trainer's fp16=True, or "
            "'bf16', for gradients that are summed in 16 bits as by DeepSpeed; give one of them"
        )
    if name in ("amp-bf16", "autocast"):
        return "amp"
    return name if name in PRECISIONS else text
