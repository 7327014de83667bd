"""Reads the machines of a job from ``--hosts``, or from a file of Horovod, DeepSpeed or BytePS.

``gpu1:8`` means eight ranks in a list, as for horovodrun. In a file it means ssh's port 8, as for
BytePS, since Horovod and DeepSpeed write ``gpu1 slots=8`` there.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from gradsum.errors import ConfigError
from gradsum.settings.values import split_list
from gradsum.system import textfile

MAX_HOSTS: Final = 1024
MAX_SLOTS: Final = 1024

_MAX_FILE_BYTES: Final = 1 << 20
_MAX_PORT: Final = 65_535
_NAME: Final = re.compile(
    r"(?P<user>[^@]+@)?(?:\[(?P<inner>.+)\]|(?P<plain>:?:?[^:]+))(?::(?P<n>.*))?"
)
_SLOTS: Final = re.compile(r"(?P<key>slots|max[-_]slots)=(?P<n>.*)")


class Host(NamedTuple):
    """A machine. ``destination`` is what ssh gets, and 0 stands for a number that was not given."""

    destination: str
    slots: int = 0
    port: int = 0

    @property
    def name(self) -> str:
        """The machine's name in messages, which has no user."""
        name = self.destination.rpartition("@")[2]
        return f"{name}:{self.port}" if self.port else name


def parse_list(text: str, flag: str) -> list[Host]:
    """Parse ``[USER@]HOST[:SLOTS],...``. Raise ConfigError if it is malformed."""
    hosts = []
    for entry in split_list(text)[: MAX_HOSTS + 1]:
        destination, number = _split_entry(entry, flag)
        hosts.append(Host(destination, slots=_parse_number(number, MAX_SLOTS, "slots", flag)))
    return hosts


def read_file(path: Path) -> list[Host]:
    """Read lines of ``[USER@]HOST[:PORT] [slots=N]``. Raise ConfigError if that fails."""
    try:
        if path.stat().st_size > _MAX_FILE_BYTES:
            raise ValueError(f"it has more than {_MAX_FILE_BYTES} bytes")
        text = textfile.read(path)
    except (OSError, ValueError) as error:
        cause = error.strerror if isinstance(error, OSError) else error
        raise ConfigError(f"cannot read --hostfile {path}: {cause}") from None
    hosts = []
    for number, line in enumerate(text.split("\n"), 1):
        if words := line.partition("#")[0].replace("=", " = ").split():
            hosts.append(_parse_line(words, f"line {number} of {path}"))
    if not hosts:
        raise ConfigError(f"--hostfile {path} lists no host", hint="write one on each line")
    return hosts


def _parse_line(words: Sequence[str], where: str) -> Host:
    destination, port = _split_entry(words[0], where)
    slots = 0
    for option in " ".join(words[1:]).replace(" = ", "=").split():
        found = _SLOTS.fullmatch(option)
        if found is None:
            hint = "write one host on each line, as in: gpu1 slots=8"
            raise ConfigError(f"{where} has {option[:80]!r} after its host", hint=hint)
        if found["key"] == "slots":  # max_slots only limits what mpirun may add
            slots = _parse_number(found["n"], MAX_SLOTS, "slots", where)
    return Host(destination, slots, _parse_number(port, _MAX_PORT, "a port", where))


def _split_entry(entry: str, where: str) -> tuple[str, str | None]:
    """Return ssh's destination, and the text after its colon, if any."""
    found = _NAME.fullmatch(entry)
    if found is None or not entry.isprintable():
        raise ConfigError(f"{where} has {entry[:80]!r} instead of a host")
    if entry.count(":") > 1 and "[" not in entry:  # an IPv6 address
        return entry, None
    return (found["user"] or "") + (found["inner"] or found["plain"]), found["n"]


def _parse_number(text: str | None, limit: int, what: str, where: str) -> int:
    if text is None:
        return 0
    if not re.fullmatch(r"[0-9]{1,9}", text) or not 1 <= int(text) <= limit:
        raise ConfigError(f"{where} has {text[:80]!r} for {what}", hint=f"use 1 to {limit}")
    return int(text)


def require_distinct(hosts: Sequence[Host]) -> None:
    """Raise ConfigError if there are too many hosts, or one is listed twice."""
    if len(hosts) > MAX_HOSTS:
        raise ConfigError(f"more than {MAX_HOSTS} hosts are listed", hint="use a cluster manager")
    for name, count in Counter(host.name for host in hosts).items():
        if count > 1:
            hint = (
                "list it once; its slots give its ranks, and a training machine has servers anyway"
            )
            raise ConfigError(f"host {name!r} is listed {count} times", hint=hint)
