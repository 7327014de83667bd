"""Lets the ranks of a machine launch an NCCL call only while all of them are there to launch it.

A kernel that waits for a rank blocks everything that synchronizes with its GPU. That is a deadlock
if the missing rank waits for this one in another call, or has called ``join()``. So the ranks meet
first. A rank that cannot come, or has waited too long, cancels the remaining meetings of the step.

The meetings are a record in shared memory, under a lock. A meeting therefore takes place for all
ranks or for none, even if one gives up just as the last one arrives. And it takes microseconds,
where a sum would wait behind the gradients on the link.
"""

from __future__ import annotations

import fcntl
import os
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import astuple, dataclass
from typing import Final

from gradsum.errors import StallTimeout
from gradsum.worker.polling import poll

LONGEST_WAIT: Final = 1.0
"""Seconds after which a rank assumes that a late one will not come."""

_RECOVERY: Final = 0.001
"""Seconds that each step adds to a rank's patience, which is halved whenever it has run out.

Ranks that never meet thus lose two milliseconds in a step, once they have learned that.
"""

_PAUSE: Final = 0.0002
_FORMAT: Final = struct.Struct("5q")


@dataclass
class _Record:
    step: int
    held: int = 0  # the meetings of this step that have taken place
    waiting: int = 0  # the ranks in the next one
    token: int = 0  # of the first of those
    is_canceled: int = 0


class Meetings:
    """One sequence of meetings.

    Args:
        file: The descriptor of a file that the ranks of this machine share.
        slot: The index of the sequence's record in that file.
        size: The number of those ranks.
        timeout: Seconds to wait for the lock, which only a stopped process holds for long.
    """

    def __init__(self, file: int, slot: int, size: int, timeout: float) -> None:
        self._file = file
        self._offset = slot * _FORMAT.size
        self._size = size
        self._timeout = timeout
        self._patience = LONGEST_WAIT
        self._step = 0

    def attend(self, step: int, token: int) -> bool:
        """Wait for the other ranks, and return whether all have come, with the same ``token``."""
        if step != self._step:
            self._step = step
            self._patience = min(self._patience + _RECOVERY, LONGEST_WAIT)
        with self._edit(step) as record:
            number = record.held
            self._arrive(record, token)
        try:
            for _ in poll(self._patience, _PAUSE):
                with self._edit(step) as record:
                    if record.held > number or record.is_canceled:
                        return record.held > number
        except BaseException:
            self.cancel(step)
            raise
        self._patience /= 2
        return self.cancel(step) > number

    def _arrive(self, record: _Record, token: int) -> None:
        if record.waiting and record.token != token:
            record.is_canceled = True
        if record.is_canceled:
            return
        record.token = token
        record.waiting += 1
        if record.waiting == self._size:
            record.waiting = 0
            record.held += 1

    def is_canceled(self, step: int) -> bool:
        """Return whether no further meeting of a step will take place."""
        with self._edit(step) as record:
            return bool(record.is_canceled)

    def cancel(self, step: int) -> int:
        """Cancel the remaining meetings of a step, and return how many have taken place."""
        with self._edit(step) as record:
            record.is_canceled = True
        return record.held

    @contextmanager
    def _edit(self, step: int) -> Iterator[_Record]:
        self._lock()
        try:
            stored = os.pread(self._file, _FORMAT.size, self._offset)
            record = _Record(*_FORMAT.unpack(stored.ljust(_FORMAT.size, b"\0")))
            if record.step > step:  # another rank has begun the next step
                yield _Record(step, is_canceled=True)
                return
            if record.step < step:
                record = _Record(step)
            yield record
            os.pwrite(self._file, _FORMAT.pack(*astuple(record)), self._offset)
        finally:
            fcntl.lockf(self._file, fcntl.LOCK_UN, _FORMAT.size, self._offset)

    def _lock(self) -> None:
        for _ in poll(self._timeout, _PAUSE):
            try:
                fcntl.lockf(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB, _FORMAT.size, self._offset)
            except BlockingIOError, PermissionError:  # POSIX allows both for a lock that is taken
                continue
            return
        raise StallTimeout(
            f"the gradients are not summed after {self._timeout:g} s: waiting for a worker of this "
            "machine",
            hint="look for a process that is stopped, as by a debugger",
        )
