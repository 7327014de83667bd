"""A launcher's reports to the runner that has started it for ``--hosts``, if one has."""

from __future__ import annotations

import os
from contextlib import suppress
from functools import cache
from typing import Final, NamedTuple

from gradsum.deploy.service.host_messages import Failed, Leaderless, Meeting, Met, Signaled, encode

VARIABLE: Final = "_GRADSUM_REPORTS"
"""The descriptor of the runner's pipe, and 1 on the job's first host or else 0."""


class Reports(NamedTuple):
    """The pipe to the runner. Only a launcher that ``is_first`` prints what holds for the job."""

    descriptor: int | None = None
    is_first: bool = True

    @property
    def has_runner(self) -> bool:
        """Whether ``--hosts`` has started this launcher."""
        return self.descriptor is not None

    def send(self, report: Meeting | Met | Signaled | Failed | Leaderless) -> None:
        """Send a report, if there is a runner. A signal handler may call this."""
        if self.descriptor is not None:
            with suppress(OSError):  # the runner has been killed
                os.write(self.descriptor, encode(report))


@cache
def get_reports() -> Reports:
    """Return this process's reports. The first call hides their pipe from its children."""
    if VARIABLE not in os.environ:
        return Reports()
    descriptor, is_first = map(int, os.environ.pop(VARIABLE).split())
    os.set_inheritable(descriptor, False)
    return Reports(descriptor, bool(is_first))
