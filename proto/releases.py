"""How a process tells the coordinator its release, for which protocol 6 has no field.

A member appends it to the name of its liveness connection, which is in its Hello: an idle server
sends nothing else. A table server adds a counter whose name contains it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from gradsum import __version__

RELEASE: Final[str] = __version__
UNKNOWN: Final = "unknown"
"""The release of a process that does not state a valid one."""

PULSE_BYTES: Final = 21  # of the name of a liveness connection, before the release
_COUNTER_PREFIX: Final = "release "
RELEASE_COUNTER: Final = _COUNTER_PREFIX + RELEASE

_VERSION: Final = re.compile(r"\d+\.[\w.+!-]{1,30}", re.ASCII)


def read_member_release(pulse: bytes) -> str:
    """Return the release in the field ``pulse`` of a Hello, or ``UNKNOWN``."""
    return _validate(pulse[PULSE_BYTES:].decode("ascii", "replace"))


def read_table_server_release(counters: Iterable[str]) -> str:
    """Return the release among the names of a table server's counters, or ``UNKNOWN``."""
    for name in counters:
        if name.startswith(_COUNTER_PREFIX):
            return _validate(name.removeprefix(_COUNTER_PREFIX))
    return UNKNOWN


def _validate(text: str) -> str:
    return text if _VERSION.fullmatch(text) else UNKNOWN
