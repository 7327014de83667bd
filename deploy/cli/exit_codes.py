"""The exit codes of all ``gradsum`` commands. Job scripts rely on them: no meaning may change."""

from __future__ import annotations

import signal
from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from gradsum.errors import ConfigError, GradsumError, NotBuilt, PeerLost, Unreachable, UsageError
from gradsum.proto.address import AddressUnavailable
from gradsum.settings.save_notes import UNSAVED as UNSAVED

BROKEN_PIPE: Final = 128 + signal.SIGPIPE
INTERRUPTED: Final = 128 + signal.SIGINT

MEANINGS: Final[Mapping[int, str]] = MappingProxyType(
    {
        0: "success",
        1: "the job or a check has failed",
        2: "invalid usage or configuration",
        3: "the coordinator cannot be reached",
        4: "a member of the job was lost",
        5: "an address to listen on is not available",
        UNSAVED: "the job was ended before it could save its last steps",
        INTERRUPTED: "interrupted by SIGINT",
        BROKEN_PIPE: "the output pipe was closed",
        128 + signal.SIGTERM: "terminated by SIGTERM",
    }
)

_KINDS: Final[tuple[tuple[type[GradsumError], int], ...]] = (
    (AddressUnavailable, 5),
    (ConfigError, 2),
    (UsageError, 2),
    (NotBuilt, 2),
    (Unreachable, 3),
    (PeerLost, 4),
)


def exit_code_for(error: GradsumError) -> int:
    """Return the exit code for a command that raised ``error``."""
    return next((code for kind, code in _KINDS if isinstance(error, kind)), 1)
