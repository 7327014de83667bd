"""The training thread of one rank: windows of submissions, fences, a join, the final weights."""

from __future__ import annotations

import random
from collections.abc import Callable, Generator

from gradsum.errors import PeerLost
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.protocol import events as working
from gradsum.worker.protocol.transfers import Op
from tests.sim.coordinator import Coordinator
from tests.sim.network import Clock
from tests.sim.oracle import Box, Oracle, Violation, encoded, payload
from tests.sim.ports import WorkerPort
from tests.sim.workload import Job

Program = Generator[float | Callable[[], bool]]


class Rank:
    """The training thread of one rank, as a generator that sleeps or waits for a condition."""

    def __init__(
        self,
        job: Job,
        clock: Clock,
        rng: random.Random,
        coordinator: Coordinator,
        oracle: Oracle,
        port: WorkerPort,
    ) -> None:
        self.job = job
        self.clock = clock
        self.rng = rng
        self.coordinator = coordinator
        self.oracle = oracle
        self.port = port
        self.rank = port.core.rank
        self.ended = False
        self.killed = False
        self.where = "start"
        self._open: dict[int, int] = {}  # window -> ops that are not done
        self._program = self._run()
        self._waits: Callable[[], bool] | None = None
        port.done = self._done

    def start(self) -> None:
        """Begin the program."""
        self._advance()

    def _advance(self) -> None:
        self._waits = None
        if self.killed:
            return
        wanted = next(self._program, None)
        if wanted is None:
            self.ended = True
        elif callable(wanted):
            self._waits = wanted
            self._look()
        else:
            self.clock.after(wanted, self._advance)

    def _look(self) -> None:
        """Conditions are looked at every few milliseconds; the core owes nobody a call."""
        if self._waits is None or self.killed:
            return
        if self._waits():
            self._advance()
        else:
            self.clock.after(0.01, self._look)

    def kill(self) -> None:
        """The process is gone, without a word."""
        self.killed = self.ended = True
        self.port.kill()

    def _run(self) -> Program:
        job, core, coordinator = self.job, self.port.core, self.coordinator
        first = 1
        if self.rank in job.newcomers:
            self.where = "outside"
            yield lambda: core.plan is not None or coordinator.table.key("weights") is not None
            if core.plan is None:
                return
            first = core.plan.message.step
        for window in range(first, job.last[self.rank] + 1):
            self.where = f"window {window}"
            coordinator.register(window)
            keys = self._keys(window)
            came = coordinator.came.get(self.rank)
            if came is not None and window == first:
                keys = [key for key in keys if came.get(key, 0) < window]
            elif window in job.fences:
                begun = self._early(keys)
                for key in begun:
                    self._hand_over(key, window, window)
                yield from self._fence(window)
                keys = [key for key in keys if key not in begun]
            yield lambda: len(self._open) <= job.ahead
            yield from self._submit(window, keys)
        self.where = "join"
        yield lambda: not self._open and core.plan is not None and core.operations.idle()
        self.port.step(working.Join())
        yield core.joined_everywhere
        coordinator.join(self.rank)
        yield lambda: coordinator.table.key("weights") is not None
        self.where = "weights"
        yield self.rng.random() * 0.2
        root = coordinator.table[len(coordinator.table) - 1].policy.root
        if root != self.rank and job.seed % 2:  # a root does not wait for its readers
            yield lambda: root in coordinator.published | coordinator.gone
        self._hand_over(len(coordinator.table) - 1, 1, 99)
        yield lambda: not self._open
        coordinator.published.add(self.rank)
        yield core.is_drained

    def _fence(self, window: int) -> Program:
        core, coordinator = self.port.core, self.coordinator
        self.where = f"fence at {window}"
        yield lambda: core.plan is not None and self._broadcasts_done()
        fence = core.plan.message.fence if core.plan else 0
        self.port.step(working.Pause())
        if self.rng.random() < 0.2:
            self.port.step(working.Resume())
            self.port.step(working.Pause())
        yield core.operations.broadcasts_delivered
        over = coordinator.aborted
        if window not in over:
            coordinator.fence = window
            coordinator.arrive(self.rank, core.operations.submitted())
        yield lambda: coordinator.target is not None or window in over
        target = coordinator.target or {}
        yield lambda: core.operations.consumed(target) or window in over
        if window not in over:
            coordinator.consumed(self.rank)
        yield lambda: window in over or (core.plan is not None and core.plan.message.fence > fence)
        if window in over:
            self.port.step(working.Resume())

    def _broadcasts_done(self) -> bool:
        """Broadcasts block their callers, so none waits at a fence."""
        table = self.coordinator.table
        return all(table[op.key].policy.kind == "sum" for op in self.port.core.operations.waiting())

    def _early(self, keys: list[int]) -> list[int]:
        """Tensors of this window that this rank begins before the fence: of another optimizer."""
        table = self.coordinator.table
        sums = [key for key in keys if table[key].policy.kind == "sum"]
        return sums[: self.rng.randint(0, len(sums))] if self.rng.random() < 0.6 else []

    def _keys(self, window: int) -> list[int]:
        """What this rank submits in a window, in its own order."""
        rng, table = self.rng, self.coordinator.table
        known = [
            key
            for key in range(len(table))
            if table[key].first <= window and table[key].policy.concerns(self.rank)
        ]
        if rng.random() < 0.5:
            rng.shuffle(known)
        limit = min(self.job.last)
        return [key for key in known if table[key].policy.kind == "sum" or window <= limit]

    def _submit(self, window: int, keys: list[int]) -> Program:
        pace = self.rng.choice((0.0, 0.0, 0.01, 0.3))
        for key in keys:
            self._hand_over(key, window, window)
            if self.coordinator.table[key].name == self.job.pivot:
                yield lambda key=key: self.port.core.operations.base(key) >= window
            if pace:
                yield self.rng.random() * pace

    def _hand_over(self, key: int, version: int, window: int) -> None:
        spec = self.coordinator.table[key]
        source = None
        if spec.name == "weights":
            pushes = spec.policy.root == self.rank
        else:
            pushes = self.job.pushes(spec, self.rank, version)
        if pushes:
            source = memoryview(encoded(spec, payload(spec, key, self.rank, version)))
        sink = Box(spec) if spec.policy.reads(self.rank) else None
        self._open[window] = self._open.get(window, 0) + 1
        priority = 0 if self.job.level else key + self.rng.randint(0, 3)
        op = Op(key, spec.name, version, source, sink, priority, window)
        self.port.step(working.Submit(op))

    def _done(self, op: Op, error: Exception | None) -> None:
        spec = self.coordinator.table[op.key]
        orphaned = spec.policy.kind != "sum" and spec.policy.root in self.coordinator.gone
        if error is not None and not (orphaned and isinstance(error, PeerLost)):
            raise Violation(f"rank {self.rank}: {op.name} version {op.version} failed: {error}")
        if error is None and spec.policy.reads(self.rank):
            there = [r for r in range(self.job.workers) if self._was_there(op, r)]
            pushed = [r for r in there if self._pushed(spec, r, op.version)]
            self.oracle.judge(self.rank, op, spec, pushed, there)
        self._over(op)

    def _over(self, op: Op) -> None:
        if op.source is not None and op.source.nbytes:  # the caller may write there again
            op.source[:] = b"\x77" * op.source.nbytes
        self._open[op.handle] -= 1
        if not self._open[op.handle]:
            del self._open[op.handle]

    def _was_there(self, op: Op, rank: int) -> bool:
        """Whether a rank took part in the round of an operation."""
        came = self.coordinator.came.get(rank)
        if rank not in self.job.newcomers:
            return True
        return came is not None and op.version > came.get(op.key, 0)

    def _pushed(self, spec: TensorSpec, rank: int, version: int) -> bool:
        if spec.name == "weights":
            return rank == spec.policy.root
        return self.job.pushes(spec, rank, version)
