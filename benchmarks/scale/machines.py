"""All rates of the scale model. The type of each says where it comes from."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Any, Final

from gradsum.deploy.plan.estimator import rates


class Measured(float):
    """A rate from a published row of these benchmarks."""


class Reported(float):
    """A rate from a vendor's specification, or from a public report on real machines."""


class Assumed(float):
    """A rate for which there is neither a measurement nor a report."""


THREADED_SHARE: Final = Assumed(rates.THREADED_SHARE)


@dataclass(frozen=True, slots=True)
class Machine:
    """One of two equal machines that train a model of 8B weights.

    Attributes:
        link: Gbit/s to the other machine.
        bus: GB/s between each GPU and the host in each direction, while all GPUs copy.
        local: GB/s, NCCL's bus bandwidth within the machine, if it has several GPUs.
        compute: Seconds for which a step computes on the GPUs.
        nccl: Gbit/s, NCCL's bus bandwidth between the machines, if it does not fill the link.
        threads: Payload threads for a rank's gathers, scatters and sums in one hop. None leaves
            them to gradsum.
        threaded: The share of the host's work that payload threads divide, in all kinds of calls.
            With 0, they gain nothing.
    """

    gpus: int
    vcpus: int
    link: float
    bus: float
    local: float | None = None
    compute: float = Assumed(5)
    nccl: float | None = None
    threads: int | None = None
    threaded: float = THREADED_SHARE


MACHINES: Final = {
    "1x2.5": Machine(1, 4, Reported(2.5), Assumed(12)),
    "1x10": Machine(1, 16, Assumed(10), Assumed(12), threads=3),
    "4x40": Machine(4, 48, Reported(40), Assumed(10), Assumed(7), threads=3),
    "8x25": Machine(8, 96, Assumed(25), Assumed(10), Assumed(200), threads=3),
    "8x100": Machine(8, 96, Reported(100), Assumed(10), Assumed(200), threads=3),
    "8x25pcie": Machine(8, 96, Assumed(25), Assumed(10), Assumed(12), threads=3),
    "8x100pcie": Machine(8, 96, Assumed(100), Assumed(10), Assumed(12), threads=3),
    "azure": Machine(
        8, 96, Reported(40), Assumed(20), Assumed(300), Reported(0.53), Reported(25.5), threads=3
    ),
}

CORE_SECONDS: Final = {work: Measured(seconds) for work, seconds in rates.CORE_SECONDS.items()}
"""The seconds of one core for each GB of a call's whole tensor, on all machines."""

LAUNCH_SHARE: Final = Assumed(rates.LAUNCH_SHARE)

# Beyond these limits, a step would miss its deadline, or only the emulation would be measured.
_FIELDS: Final[dict[str, tuple[type, float, float, str]]] = {
    "gpus": (int, 1, 64, "a whole number"),
    "vcpus": (int, 1, 1024, "a whole number"),
    "link": (float, 1, 800, "a number of Gbit/s"),
    "bus": (float, 1, 1000, "a number of GB/s"),
    "local": (float, 1, 2000, "a number of GB/s"),
    "compute": (float, 0.1, 100, "a number of seconds"),
    "nccl": (float, 1, 800, "a number of Gbit/s"),
    "threads": (int, 0, 16, "a whole number"),
    "threaded": (float, 0, 1, "a share"),
}
_REQUIRED: Final = ("gpus", "vcpus", "link", "bus")


def parse_machine(text: str) -> Machine:
    """Return the machine of ``4x40,link=100`` or ``gpus=1,vcpus=8,link=16,bus=12``.

    Raises ValueError if a field is unknown, repeated, missing or out of range.
    """
    words = [word.strip() for word in text.split(",")]
    base = None
    if "=" not in words[0]:
        name = words.pop(0)
        if name not in MACHINES:
            raise ValueError(f"no machine {name!r}; choose from {', '.join(MACHINES)}")
        base = MACHINES[name]
    values: dict[str, Any] = {}
    for word in words:
        field, _, value = word.partition("=")
        if field in values:
            raise ValueError(f"{field} is given twice")
        values[field] = _parse_value(field, value)
    if "gpus" in values or "vcpus" in values:  # the table's threads are for the table's cores
        values.setdefault("threads", None)
    if base is not None:
        machine = replace(base, **values)
    elif missing := [field for field in _REQUIRED if field not in values]:
        raise ValueError(f"add {', '.join(missing)}, or begin with a machine, as in 4x40,link=100")
    else:
        machine = Machine(**values)
    if machine.gpus > 1 and machine.local is None:
        raise ValueError("several GPUs need local, the GB/s of NCCL within the machine")
    if machine.vcpus < machine.gpus:
        raise ValueError(f"vcpus is {machine.vcpus}, but each of {machine.gpus} GPUs needs one")
    return machine


def _parse_value(field: str, text: str) -> float:
    if field not in _FIELDS:
        raise ValueError(f"no field {field!r}; choose from {', '.join(_FIELDS)}")
    convert, least, most, unit = _FIELDS[field]
    try:
        value: float = convert(text)
    except ValueError:
        value = math.nan
    if not least <= value <= most:
        raise ValueError(f"{field} must be {unit} from {least} to {most}, not {text!r}")
    return value
