"""Counts the payloads that a process sends, and estimates how far they shrink. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from typing import Any, Final

from gradsum.proto.condensing import NOTHING, Body, condense
from gradsum.proto.data import Frame
from gradsum.scheduler.transfer.float32_rule import Float32Rule, Times

SPARSE: Final = 0.25
"""A payload that shrinks below this fraction has rows of zeros, and says nothing about the next."""
MEMORY: Final = 8  # slices over which the ratio is averaged
KEPT_SUMS: Final = 16  # condensed sums that wait for readers without credit


def name_counters(name: str) -> tuple[str, str, str]:
    """Return the names of a heartbeat's three counters of payloads in one direction.

    They count the bytes as they were transferred, the same payloads before condensing, and the part
    of both that stayed within the machine.
    """
    return name, f"{name}_plain", f"{name}_shared"


def read_ratio(info: dict[str, Any]) -> float:
    """Return the ``ratio`` in the counters of a heartbeat, or 1 if it is missing or invalid."""
    ratio = info.get("ratio")
    return ratio if isinstance(ratio, float) and SPARSE <= ratio <= 1 else 1.0


class Savings:
    """Follows what condensing saves a sender, and adds its bytes to ``counters`` under ``name``.

    Attributes:
        ratio: The recent bytes on the link, divided by those of their payloads.
        condense: Returns the body for a payload. The tests' simulator replaces it.
        rule: Decides when plain float32 is not condensed.
        slice_bytes: The slice size of the plan.
        sums: A server's latest payloads and their bodies, by id and level. The level
            ``NOTHING`` has the answer of ``skips_sum``.
        defers: Whether payload threads condense those bodies, when they are sent.
    """

    def __init__(self, counters: dict[str, int], name: str) -> None:
        self.ratio = 1.0
        self.condense: Callable[..., Body | None] = condense
        self.rule = Float32Rule()
        self.slice_bytes = 0
        self.defers = False
        self.sums: dict[tuple[int, int], tuple[Any, Any]] = {}
        self._counters, self._names = counters, name_counters(name)
        for each in self._names:
            counters.setdefault(each, 0)

    @property
    def totals(self) -> list[int]:
        """The values of the three counters."""
        return [self._counters[name] for name in self._names]

    def observe(self, read_times: Callable[[], Times]) -> None:
        """Let the rule see the bytes that have been sent over TCP. Call it for each heartbeat."""
        sent, plain, shared = self.totals
        self.rule.observe(plain - shared, sent - shared, read_times)

    def skips_sum(self, frame: Frame) -> bool:
        """Return whether a pause applies to a sum, which is sampled once for all its readers."""
        key = id(frame.payload), NOTHING
        if key not in self.sums:
            if len(self.sums) == KEPT_SUMS:
                del self.sums[next(iter(self.sums))]
            is_skipped = self.rule.shrinks_little(frame.payload, frame.header.encoding, 1)
            self.sums[key] = frame.payload, is_skipped
        return bool(self.sums[key][1])

    def condense_sum(self, frame: Frame, level: int) -> tuple[Any, Any]:
        """Condense a sum once, for all readers of this level. Return its entry in ``sums``."""
        if len(self.sums) == KEPT_SUMS:
            del self.sums[next(iter(self.sums))]
        body: Any = self.condense(frame.payload, frame.header.encoding, 1, level, is_shared=True)
        if body is not None and not self.defers and len(body) == frame.header.length:
            body = None
        entry = self.sums[id(frame.payload), level] = frame.payload, body
        return entry

    def count_frames(self, frames: Iterable[Frame], local: Container[int]) -> bool:
        """Count sent frames and set their ``saved``. Return whether they were mostly zeros.

        ``local`` has the peers that share memory with this process.
        """
        plain = saved = shared = 0
        for frame in frames:
            length = frame.header.length
            plain += length
            if frame.peer in local:
                shared += length
                continue
            size = length if frame.condensed is None else frame.condensed.size or length
            frame.saved = length - size
            saved += frame.saved
            if size >= SPARSE * length > 0:
                self.ratio += (size - self.ratio * length) / (length + MEMORY * self.slice_bytes)
        for name, nbytes in zip(self._names, (plain - saved, plain, shared), strict=True):
            self._counters[name] += nbytes
        return plain - saved < SPARSE * plain
