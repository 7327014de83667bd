"""Exceptions with the base classes that Horovod programs catch."""

from __future__ import annotations

from gradsum.errors import UsageError

HorovodInternalError = RuntimeError
"""Catches mismatches between ranks, and calls that are not supported."""


class Unsupported(UsageError, RuntimeError):
    """A collective cannot run with these arguments, or at this time."""


class InvalidArgument(UsageError, ValueError):
    """An argument has an invalid value."""


class HostsUpdatedInterrupt(RuntimeError):
    """Raised by ``commit()`` after ranks have joined or left. ``hvd.elastic.run`` catches it."""

    def __init__(self, skip_sync: bool = True) -> None:
        super().__init__("the job's ranks have changed: decorate the loop with hvd.elastic.run")
        self.skip_sync = skip_sync
