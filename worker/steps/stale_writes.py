"""Reports writes through ``.data`` to parameters whose update ``cross_barrier`` has delayed.

No version counter shows them, so checksums are compared in steps 1, 2, 4, 8 and so on. They are
read in a later step, which never waits for the device.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable

from torch import Tensor

from gradsum.strict import warn_of_result
from gradsum.worker.tensors.anchors import find_tables
from gradsum.worker.tensors.checksums import Checksums, can_checksum

_log = logging.getLogger("gradsum.worker")


class StaleWrites:
    """Compares the parameters of one optimizer between ``step()`` and their updates."""

    def __init__(self) -> None:
        self._steps, self._has_warned = 0, False
        self._before: dict[int, Checksums] = {}
        self._pairs: list[tuple[str, Checksums, Checksums]] = []

    def begin_step(self, parameters: Iterable[Tensor]) -> None:
        """Report earlier writes, and record the parameters if this step is checked."""
        while self._pairs and self._pairs[-1][1].done() and self._pairs[-1][2].done():
            name, before, after = self._pairs.pop()
            if before.read() != after.read() and not self._has_warned:
                self._has_warned = True
                warn_of_result(
                    _log,
                    "%r was modified before its delayed step() was applied (cross_barrier=True), "
                    "so the two happened in the wrong order: call optimizer.flush() before you "
                    "write to parameters",
                    name,
                )
        self._steps += 1
        checked = parameters if self._steps.bit_count() == 1 and not self._has_warned else ()
        self._before = {
            id(p): Checksums([p.detach()])
            for p in checked
            if can_checksum(p.detach()) and not find_tables([p])  # a table rewrites its anchor
        }

    def compare(self, parameter: Tensor, name: str) -> None:
        """Start the comparison of a parameter that is about to be updated."""
        before = self._before.pop(id(parameter), None)
        if before is not None and can_checksum(parameter.detach()):
            self._pairs.append((name, before, Checksums([parameter.detach()])))
