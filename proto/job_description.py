"""What a worker says about its job when it registers: the script, the user and the job's settings.

The description is a JSON object in the field ``data`` of a Hello, for which a worker has no other
use. So it cannot be separated from its Hello, a journal keeps it, and a coordinator that predates
it still admits the worker.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from types import MappingProxyType
from typing import Final, NamedTuple

from gradsum.errors import ProtocolError
from gradsum.proto.codec import reader_of
from gradsum.proto.control import Hello

CHOICES: Final = (
    "deterministic",
    "slice_bytes",
    "pack_bytes",
    "tune",
    "probe_links",
    "evict_after",
    "min_workers_wait",
)
"""The settings that a job chooses for itself, whatever the operator's values are."""

SIZES: Final = ("min_workers", "max_workers")
"""Those that make it elastic."""

TIMEOUTS: Final = ("start_timeout", "stall_warning", "stall_timeout", "lease")
"""Those that it may lengthen, unless the operator has set them."""

Value = bool | int | float | str | None

_read_settings: Final = reader_of(dict[str, Value])
_read_text: Final = reader_of(str)


class JobDescription(NamedTuple):
    """A job's description of itself. ``script`` and ``user`` are text for people, and may be "".

    Attributes:
        settings: Those that the job's user has given and that the coordinator applies, by name.
    """

    script: str = ""
    user: str = ""
    settings: Mapping[str, Value] = MappingProxyType({})

    def encode(self) -> str:
        """Return the value for ``Hello.data``."""
        fields = {"script": self.script, "user": self.user, "settings": dict(self.settings)}
        return json.dumps(fields, ensure_ascii=False, separators=(",", ":"))


def read_description(hello: Hello) -> JobDescription:
    """Return the description in a worker's Hello, which is empty if it has none.

    Raises:
        ProtocolError: If it is invalid. No member's is, since admission checks it.
    """
    if hello.role != "worker" or not hello.data:
        return JobDescription()
    try:
        fields = json.loads(hello.data)
        script = _read_text(fields["script"])
        return JobDescription(
            script, _read_text(fields["user"]), _read_settings(fields["settings"])
        )
    except ValueError, TypeError, KeyError, RecursionError:
        raise ProtocolError("the worker's description of its job is invalid") from None
