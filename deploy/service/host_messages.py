"""What the controller and each host's runner send each other, through ssh's input and output.

1. The controller writes one line of JSON with the directory and the variables, which ``LOADER``
   reads. So no variable appears in a command line.
2. The runner answers with ``GREETING`` and its release. A login shell may print anything before.
3. If the releases are equal, both sides then send the messages below.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import msgpack

from gradsum.proto.codec import Codec

LOADER: Final = (
    "import json,os,sys;"
    "folder,variables=json.loads(input());"
    "os.path.isdir(folder) and os.chdir(folder);"
    'words=[sys.executable,"-P","-m","gradsum.deploy.hosts.runner"];'
    "os.execve(sys.executable,words,{**os.environ,**variables})"
)
"""The program that ssh starts. It has no character that some shell reads within single quotes."""

GREETING: Final = b"gradsum's runner, release "

BEAT_INTERVAL: Final = 1.0
"""Seconds between two Beats."""

READ_BYTES: Final = 1 << 16


class Target(NamedTuple):
    """Something that the job runs or reads. ``kind`` is "script", "module", "program" or "file"."""

    kind: str
    name: str
    may_differ: bool = False  # between machines
    is_optional: bool = False  # all machines may lack it


class Inspect(NamedTuple):
    """Asks for Facts. ``patience`` is the seconds of silence after which the controller is lost."""

    folder: str  # "" on a machine that only runs servers
    targets: tuple[Target, ...]
    keys: str  # the user's directory, if any
    patience: float


class Facts(NamedTuple):
    """What a runner has found. Each of ``digests`` is "" if its target is missing."""

    address: str
    store_port: int
    coordinator_port: int
    digests: tuple[str, ...]
    problems: tuple[str, ...]


class CountGpus(NamedTuple):
    """Asks for Gpus, which takes an import of torch."""

    timeout: float


class Gpus(NamedTuple):
    """The number of a machine's accelerators, unless there is a ``problem``."""

    number: int
    problem: str


class Start(NamedTuple):
    """Starts ``gradsum`` with ``words``. ``keys`` are the files of keys that were made for it."""

    words: tuple[str, ...]
    keys: dict[str, bytes]
    is_first: bool


class Terminate(NamedTuple):
    """Signals the launcher. Unless it ``is_repeated``, one that has had a signal gets no other."""

    signal: int
    is_repeated: bool


class Output(NamedTuple):
    """Bytes of the launcher's stdout (1) or stderr (2)."""

    stream: int
    data: bytes


class Meeting(NamedTuple):
    """A launcher's report that it waits for the other machines."""


class Met(NamedTuple):
    """A launcher's report that its workers start, with this coordinator."""

    coordinator: str


class Signaled(NamedTuple):
    """A launcher's report that it has received a signal to end."""


class Failed(NamedTuple):
    """A launcher's report of its failure, which is no cause if it follows from another one."""

    text: str
    is_cause: bool


class Leaderless(NamedTuple):
    """A launcher's report that its command has joined no elastic job, so its success is its own."""


class Exited(NamedTuple):
    """The launcher's exit code, as a shell gives it. None of its processes is left."""

    code: int


class Beat(NamedTuple):
    """Shows that the connection works."""


_CODEC: Final = Codec(
    (
        *(Inspect, Facts, CountGpus, Gpus, Start, Terminate, Output),
        *(Meeting, Met, Signaled, Failed, Leaderless, Exited, Beat),
    )
)


def encode(message: tuple[Any, ...]) -> bytes:
    """Serialize a message. Arguments and paths need not be valid UTF-8."""
    fields = (type(message).__name__, *message)
    return bytes(msgpack.packb(fields, unicode_errors="surrogateescape"))


class Reader:
    """Divides a stream of bytes into messages."""

    def __init__(self) -> None:
        self._unpacker = msgpack.Unpacker(use_list=False, unicode_errors="surrogateescape")

    def feed(self, data: bytes) -> Iterator[Any]:
        """Yield the messages that ``data`` completes. Raise ValueError or ProtocolError on junk."""
        self._unpacker.feed(data)
        return map(_CODEC.build, self._unpacker)


class Writer:
    """Writes messages to a pipe without blocking, since its reader may be behind a dead link."""

    def __init__(self, descriptor: int) -> None:
        os.set_blocking(descriptor, False)
        self.descriptor = descriptor
        self.pending = bytearray()
        self._is_broken = False

    def send(self, message: tuple[Any, ...]) -> None:
        """Queue a message, and write what the pipe takes."""
        self.write(encode(message))

    def write(self, data: bytes = b"") -> None:
        """Queue bytes, and write what the pipe takes."""
        if self._is_broken:
            return
        self.pending += data
        try:
            while self.pending:
                del self.pending[: os.write(self.descriptor, self.pending[:READ_BYTES])]
        except BlockingIOError:
            return
        except OSError:
            self.discard()

    def discard(self) -> None:
        """Drop this and all further output, which nobody reads."""
        self._is_broken = True
        self.pending.clear()
