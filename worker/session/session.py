"""Session: one process's membership of one job, as the training threads see it.

Any thread may call any method. The I/O thread has the sockets. Every wait has a deadline.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any, Final, Self

from gradsum.errors import GradsumError, StallTimeout, UsageError
from gradsum.proto import control
from gradsum.proto.codec import pack, unpack
from gradsum.proto.limits import MAX_GATHER
from gradsum.scheduler.plan import slicing
from gradsum.scheduler.plan.policy import SUM
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.settings.table import Settings
from gradsum.worker.interfaces import Era
from gradsum.worker.network.timeline import handle_of
from gradsum.worker.protocol.events import Join
from gradsum.worker.protocol.handle import Handle
from gradsum.worker.protocol.packed_op import PackedOp
from gradsum.worker.protocol.rounds import Op, Ready, Sink
from gradsum.worker.session.member import Member
from gradsum.worker.session.push_speed import PushSpeed
from gradsum.worker.session.spec_checks import require_valid

log = logging.getLogger("gradsum.worker")

REGISTER_AT_ONCE: Final = 2_000  # tensors in a request, which has to fit a control message


class Session:
    """Open with ``Session.open``. What has no description here is described in interfaces.py."""

    alone = False

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.local_rank = settings.local_rank
        self.local_size = settings.local_size
        self.joined = False
        self.turns: dict[str, int] = {}
        self.member = Member(settings)
        self.notes, self.trace = self.member.job.notes, self.member.trace
        self.memory = self.member.memory
        self._job = self.member.job
        self._lock = threading.Lock()
        self._specs: dict[int, tuple[TensorSpec, tuple[int, int]]] = {}  # with sizes of a push
        self._groups = 0
        self._speed = PushSpeed()

    @classmethod
    def open(cls, settings: Settings) -> Self:
        """Join the job: blocks until all members are there. Raises what ``Member.join`` does."""
        session = cls(settings)
        session.member.join()
        return session

    # -- the membership -----------------------------------------------------------------------

    @property
    def closed(self) -> bool:
        return self.member.closed

    def check(self) -> None:
        self.member.check()

    def abort(self, message: str) -> None:
        self.member.abort(message)

    def fail(self, error: GradsumError) -> None:
        self.member.fail(error)

    def close(self) -> None:
        self.member.close()

    @property
    def rank(self) -> int:
        return self._job.rank

    @property
    def ranks(self) -> tuple[int, ...]:
        return self._job.ranks

    @property
    def size(self) -> int:
        return self._job.size

    @property
    def era(self) -> Era:
        return self._job.era

    @property
    def pack_bytes(self) -> int:
        return self._job.pack_bytes

    @property
    def elastic(self) -> bool:
        return self._job.elastic

    @property
    def outside(self) -> bool:
        return self._job.outside

    # -- tensors ------------------------------------------------------------------------------

    def register(
        self, specs: Sequence[TensorSpec], group: str = "", pool: tuple[str, int] = ("", 0)
    ) -> list[int]:
        """The keys of tensors by name; blocking, one round trip.

        Raises MismatchError with both sides when ranks disagree, NotBuilt for a policy of later.
        """
        self.check()
        core = self.member.io_thread.core
        for spec in specs:
            require_valid(spec, None if core is None else core.plan)
        keys: list[int] = []
        for start in range(0, max(len(specs), 1), REGISTER_AT_ONCE):
            part = tuple(specs[start : start + REGISTER_AT_ONCE])
            last = start + REGISTER_AT_ONCE >= len(specs)
            message = control.Register(0, group, part, last, pool)
            keys += self.member.ask(message, f"registering {len(part)} tensors")
        with self._lock:
            for key, spec in zip(keys, specs, strict=True):
                self._specs[key] = spec, (spec.nbytes, spec.held)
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
        """Push and pull one version of a tensor; returns at once.

        source: flat bytes that stay valid and unchanged until the handle is done; None is ABSENT,
        or for a broadcast a reader. priority: smaller is more urgent. ready: when the bytes are
        there, if they are still on their way from a device.
        """
        spec, sizes = self._specs[key]
        if source is not None and source.nbytes not in sizes:
            raise UsageError(
                f"tensor {spec.name!r}: {source.nbytes} bytes given, {spec.nbytes} registered",
                tensor=spec.name,
            )
        return self._start(Op(key, spec.name, version, source, sink, priority, None, ready), spec)

    @property
    def layout(self) -> slicing.Layout | None:
        core = self.member.io_thread.core
        return None if core is None else core.operations.layout

    def submit_packed(
        self,
        tensors: tuple[slicing.UnitMember, ...],
        pushed: int,
        version: int,
        source: memoryview | None,
        sink: Sink | None,
        priority: int = 0,
        ready: Ready | None = None,
    ) -> Handle:
        if self._job.refusals:  # the I/O thread checks only the first name
            for tensor in tensors:
                if error := self._job.refused(self._specs[tensor.key][0].name):
                    raise error.renew()
        spec, _ = self._specs[tensors[0].key]
        op = PackedOp(tensors, pushed, spec.name, version, source, sink, priority, ready)
        return self._start(op, spec)

    def _start(self, op: Op, spec: TensorSpec) -> Handle:
        """Pass an operation to the I/O thread, if this rank may push."""
        self.member.check()
        if self._job.outside:
            self._require_inside(f"tensor {spec.name!r}")
        if self.joined and spec.policy.kind == SUM:
            raise UsageError(
                f"tensor {spec.name!r}: this rank has joined and pushes no more", tensor=spec.name
            )
        job, timeout = self._job, self.settings.stall_timeout
        handle = op.handle = handle_of(op, timeout, self.member.timeline, job.waited)
        job.called = time.monotonic()
        self.member.io_thread.submit(op)
        if job.failure is not None:  # it came meanwhile: nobody will settle this one
            handle.finish(job.failure)
        return handle

    # -- all ranks together -------------------------------------------------------------------

    def gather(self, tag: str, value: Any) -> dict[int, Any]:
        """Every rank's value by rank (msgpack types, at most 64 KiB); blocking."""
        return self.ask_all(tag, value)(self.settings.stall_timeout)

    def ask_all(self, tag: str, value: Any) -> Callable[[float], dict[int, Any]]:
        """``gather`` without the wait: that is what it returns."""
        self.check()
        self._require_inside(f"gather {tag!r}")
        packed = pack(value)
        if len(packed) > MAX_GATHER:
            raise UsageError(f"gather {tag!r}: {len(packed)} bytes, limit {MAX_GATHER}")
        with self._lock:
            turn = self.turns[tag] = self.turns.get(tag, 0) + 1
        ticket = self.member.request(control.Gather(0, tag, turn, packed), f"gather {tag!r}")

        def answer(limit: float) -> dict[int, Any]:
            return {rank: unpack(raw) for rank, raw in self.member.answer(ticket, limit).items()}

        return answer

    def barrier(self) -> None:
        """Wait until every rank is here. Who comes late passes those before the loop alone."""
        self.check()
        if not self.outside:
            self.gather("barrier", None)

    def report_window(self, group: str, counts: dict[int, int], order: list[int]) -> None:
        """Tell the coordinator what window 1 of an optimizer showed (V4, E8)."""
        self.check()
        message = control.WindowReport(group, counts, tuple(order))
        self.member.io_thread.post(lambda now: self.member.protocol.report(message, now))

    def firings(self, group: str) -> dict[int, int] | None:
        """Hook firings a window, merged over the ranks; None until all have reported."""
        self.check()
        return self._job.firings.get(group)

    def mark_step(self, *, call: bool = False) -> None:
        """A fence point, if steps or blocking calls are. Elastic jobs have theirs in the loop."""
        if self._job.step_gate.counts(call) and not (call and self._job.least):
            self.pass_point()
        else:
            self.member.check()

    def loop(self) -> None:
        """From now on only ``pass_point`` is a fence point: there others may come."""
        self.check()
        self._job.step_gate.loops = True

    def enter(self) -> None:
        """Take part in the running job from its next fence on; blocks until then. SystemExit when
        the job ends before."""
        self.loop()
        self.member.io_thread.post(self.member.protocol.enter)
        limit = self.settings.start_timeout
        if not self._job.entered.wait(limit):
            hint = "gradsum status shows what the others wait for"
            raise StallTimeout(f"the running job did not come to a fence in {limit:g} s", hint=hint)
        self.check()

    def begun(self, key: int) -> int:
        """Versions of a tensor that were over when this rank began."""
        return self._job.clocks.get(key, 0)

    def pass_point(self) -> None:
        """A fence point; blocks while a planned epoch begins here (E1). SystemExit if this process
        was asked to leave: all of its sums are in, and it begins no more (E6)."""
        self.member.check()
        step_gate, now = self._job.step_gate, time.monotonic()
        self._job.called, told, before = now, step_gate.told, self._job.era.fence
        release = step_gate.arrive(now)
        if release is not None:
            self._stand(release)
        # After an abandoned fence the others go on with a share for this rank.
        if (told and self._job.era.fence != before) or step_gate.leaves(now):
            log.info("leaving the job as asked")
            raise SystemExit(0)

    def _stand(self, release: threading.Event) -> None:
        """Wait at a fence until the planned epoch begins."""
        self.check()  # a failure that came before has set an older event
        self.member.io_thread.post(lambda now: None)
        limit = self.settings.stall_timeout
        if not release.wait(limit):
            raise StallTimeout(
                f"fence at step {self._job.step_gate.step}: not all ranks came in {limit:g} s",
                hint="all ranks must take the same number of steps; see gradsum status",
            )
        self.check()

    def join(self) -> int:
        """This rank has no more data (E7); blocks until all ranks have joined.

        The others go on meanwhile, dividing by the world size. Returns the last rank to join.
        """
        self.check()
        limit = self.settings.stall_timeout
        self.member.wait_until(lambda core: core.operations.idle(), limit, "open rounds")
        self.joined = True
        # before any round continues without this rank
        ticket = self.member.request(control.Joined(0), "join")
        self.member.io_thread.post(lambda now: self.member.io_thread.server_io.feed(Join(), now))
        found = self.member.answer(ticket, self.settings.stall_timeout)
        return int(next(iter(found)))

    def next_group(self, kind: str = "opt") -> str:
        with self._lock:
            self._groups += 1
            return f"{kind}{self._groups - 1}"

    def speed(self) -> tuple[int, float]:
        """Wall time in ms and MB/s of pushed bytes since the last call."""
        core = self.member.io_thread.core
        return self._speed.since(0 if core is None else core.counters["pushed"])

    @property
    def sharing(self) -> bool:
        return self.memory.active

    @property
    def relayed(self) -> bool:
        return self.member.io_thread.relayed

    def buffer(self, nbytes: int) -> memoryview:
        return self.memory.allocate(nbytes)

    def transports(self) -> dict[int, str]:
        return self.member.io_thread.transports()

    def _require_inside(self, what: str) -> None:
        if self._job.outside:
            raise UsageError(
                f"{what}: this rank has come to a running job and takes no part in it yet",
                hint="run the training loop by gradsum.State: its first step lets this rank in",
            )
