"""A session of one rank without any process, socket or thread: ``init()`` on a laptop.

It checks what a real session checks, names, shapes and versions, so that a script which runs alone
runs in a job too. A round is over when ``submit`` returns. That of a device's tensor is over when
somebody waits for it, so that the device does not stand still before.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from gradsum.errors import GradsumError, MismatchError, ProtocolError, UsageError
from gradsum.proto.codec import pack
from gradsum.proto.limits import MAX_GATHER
from gradsum.scheduler.plan.policy import BROADCAST, STATE
from gradsum.scheduler.plan.running_values import validate_running_value
from gradsum.scheduler.plan.slicing import UnitMember
from gradsum.scheduler.plan.table import Table, TensorSpec, parse_spec
from gradsum.settings.table import Settings
from gradsum.tracing.trace import Trace
from gradsum.worker.interfaces import Era, Handle, PackedHandle
from gradsum.worker.protocol.rounds import Outcome, Ready, Sink


class _LocalHandle:
    """A round that nobody else takes part in.

    write: passes the sum to its sink. ready: tells when the bytes of the sum are there, if they are
    still being copied from a device.
    """

    def __init__(
        self, name: str, outcome: Outcome, write: Callable[[], None], ready: Ready | None
    ) -> None:
        self.name = name
        self._outcome = outcome
        self._write = write
        self._ready = ready
        if ready is None:
            write()

    def done(self) -> bool:
        """Whether ``wait`` would return at once."""
        return self._ready is None or self._ready.done()

    def wait(self, timeout: float | None = None) -> Outcome:
        """What came of it."""
        ready, self._ready = self._ready, None
        if ready is not None:
            ready.wait()
            self._write()
        return self._outcome

    def tell(self, call: Callable[[], None]) -> None:
        """At once."""
        self.wait()
        call()


class LocalSession:
    """Rank 0 of 1."""

    rank = 0
    size = 1
    local_rank = 0
    local_size = 1

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.closed = False
        self.turns: dict[str, int] = {}
        self.notes: dict[str, Any] = {}
        self.trace: Trace | None = None
        self._table = Table()
        self._versions: dict[int, int] = {}
        self._values: dict[int, np.ndarray[Any, Any]] = {}  # running values
        self._firings: dict[str, dict[int, int]] = {}
        self._groups = 0
        self._bytes = 0
        self._since = time.monotonic()
        self._process = os.getpid()

    alone = True
    pack_bytes = 0
    layout = None
    sharing = relayed = False
    elastic = False
    ranks = (0,)

    def buffer(self, nbytes: int) -> memoryview:
        """Plain memory."""
        return memoryview(bytearray(nbytes))

    def transports(self) -> dict[int, str]:
        """There is no server."""
        return {}

    def register(
        self, specs: Sequence[TensorSpec], group: str = "", pool: tuple[str, int] = ("", 0)
    ) -> list[int]:
        """Keys of the names; MismatchError for a name with another spec."""
        self.check()
        keys = []
        for spec in specs:
            key = self._table.key(parse_spec(spec).name)
            validate_running_value(spec, None, 1)
            if key is None:
                key = self._table.append(spec)
                self._versions[key] = spec.first - 1
            elif self._table[key] != spec:
                old = self._table[key].describe()
                raise MismatchError(
                    f"name {spec.name!r} is {old}, not {spec.describe()}", tensor=spec.name
                )
            keys.append(key)
        return keys

    def submit(
        self,
        key: int,
        version: int,
        source: memoryview | None,
        sink: Sink | None,
        priority: int = 0,
        ready: Ready | None = None,
    ) -> Handle:
        """The sum of one rank is what it gives."""
        self.check()
        spec = self._table[key]
        if version != self._versions[key] + 1:
            raise ProtocolError(
                f"version {version} of {spec.name!r} after {self._versions[key]}", tensor=spec.name
            )
        self._versions[key] = version
        if spec.policy.op == STATE and source is not None:
            if ready is not None:  # additions keep their order
                ready.wait()
            source, ready = self._add(key, spec.wire, source), None

        def write() -> None:
            if source is not None and sink is not None and spec.policy.kind != BROADCAST:
                sink.write(0, source, 1, 0)
                sink.whole()

        self._bytes += 0 if source is None else spec.nbytes
        return _LocalHandle(spec.name, Outcome(source is not None, 1), write, ready)

    def submit_packed(
        self,
        tensors: tuple[UnitMember, ...],
        pushed: int,
        version: int,
        source: memoryview | None,
        sink: Sink | None,
        priority: int = 0,
        ready: Ready | None = None,
    ) -> PackedHandle:
        """Raise ProtocolError: without a layout nothing is packed."""
        raise ProtocolError("a process that trains alone has no packed units")

    def _add(self, key: int, wire: str, source: memoryview) -> memoryview:
        """A running value after this push."""
        pushed = np.frombuffer(source, wire) if source.nbytes else np.empty(0, wire)
        with np.errstate(all="ignore"):
            self._values[key] = pushed + self._values.get(key, 0)
        return self._values[key].view(np.uint8).data

    def gather(self, tag: str, value: Any) -> dict[int, Any]:
        """This rank's value."""
        self.check()
        if len(pack(value)) > MAX_GATHER:
            raise UsageError(f"gather of {tag!r}: more than {MAX_GATHER} bytes")
        return {0: value}

    def gather_async(self, tag: str, value: Any) -> Callable[[float], dict[int, Any]]:
        """The same."""
        found = self.gather(tag, value)
        return lambda limit: found

    def barrier(self) -> None:
        """Nobody to wait for."""
        self.check()

    def report_window(self, group: str, counts: dict[int, int], order: list[int]) -> None:
        """Kept for ``firings``."""
        self._firings[group] = dict(counts)

    def firings(self, group: str) -> dict[int, int] | None:
        """What was reported."""
        return self._firings.get(group)

    def mark_step(self, *, call: bool = False) -> None:
        """No fence is ever up."""
        self.check()

    def loop(self) -> None:
        """Nobody can come."""
        self.check()

    pass_point = enter = loop
    outside = False

    @property
    def era(self) -> Era:
        """The same for ever."""
        return Era(0, self.ranks, ())

    def begun(self, key: int) -> int:
        """None."""
        return 0

    def join(self) -> int:
        """This rank is the last."""
        self.check()
        return 0

    def next_group(self, kind: str = "opt") -> str:
        """ "opt0", "opt1", ..."""
        self._groups += 1
        return f"{kind}{self._groups - 1}"

    def speed(self) -> tuple[int, float]:
        """(time in ms, MB/s since the last call)."""
        now = time.monotonic()
        rate = self._bytes / 1e6 / max(now - self._since, 1e-9)
        self._bytes, self._since = 0, now
        return time.time_ns() // 1_000_000, rate

    def abort(self, message: str) -> None:
        """Nobody to tell."""

    def fail(self, error: GradsumError) -> None:
        """One rank agrees with itself."""

    def close(self) -> None:
        """Calls raise from now on."""
        self.closed = True

    def check(self) -> None:
        """UsageError when closed or in a forked child."""
        if self.closed:
            raise UsageError("the session is closed", hint="call gradsum.init() again")
        if os.getpid() != self._process:
            raise UsageError(
                "this process was forked after gradsum.init()",
                hint="call init() in the child, or start it by spawn",
            )
