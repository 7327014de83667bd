"""The request to sum again after all ranks have called ``join()`` (E7).

It is a gather, so it is retried and journaled like any other. Each rank's value has its step, the
version of each tensor as runs of equal versions in key order, and the fence number of its plan. A
rank that cannot continue sends the reason instead.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from gradsum.errors import ProtocolError
from gradsum.proto.codec import unpack
from gradsum.proto.limits import MAX_INT

REOPEN: Final = "join: reopen"
"""The tag of the gather."""


class Reopening(NamedTuple):
    """The step and the tensor versions, by key, from which all ranks continue.

    The request has been granted once the job's plan has a higher ``fence``.
    """

    step: int
    versions: dict[int, int]
    fence: int


def describe(
    step: int, versions: Mapping[int, int], fence: int
) -> tuple[int, list[tuple[int, int]], int]:
    """Return a rank's value for the gather."""
    by_key = (versions.get(key, 0) for key in range(max(versions, default=-1) + 1))
    return step, [(version, len(list(run))) for version, run in itertools.groupby(by_key)], fence


def merge(values: Iterable[bytes], tensors: int) -> Reopening | None:
    """Return the highest numbers of all ranks, or None if any value is not a request."""
    step, fence, versions = 0, 0, dict.fromkeys(range(tensors), 0)
    for raw in set(values):
        try:
            own, runs, passed = unpack(raw)
            step, fence, start = max(step, _number(own)), max(fence, _number(passed)), 0
            for version, length in runs:
                end, reached = min(start + _number(length), tensors), _number(version)
                versions.update({key: max(versions[key], reached) for key in range(start, end)})
                start = end
        except ProtocolError, TypeError, ValueError:
            return None
    return Reopening(step, versions, fence)


def _number(value: Any) -> int:
    if type(value) is not int or not 0 <= value < MAX_INT // 2:
        raise ValueError(value)
    return value
