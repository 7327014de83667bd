"""Immediate fences (E10) at random moments of a simulated job that passes no fence points.

Coordinator and workers use the real Fences, Gate and FenceProgress. No fence times out here, so one
that holds back an operation which it needs shows as a hang.
"""

from __future__ import annotations

import random
from collections import Counter
from functools import partial

from gradsum.proto.plans import IMMEDIATE, AtFence, Consume, Fence, FenceAck, ServerInfo
from gradsum.scheduler.coordinator.changes.fence import Change, Fences
from gradsum.worker.protocol import events as working
from gradsum.worker.protocol import fence as worker_fence
from tests.sim.cluster import Cluster
from tests.sim.program import Program, Rank
from tests.sim.workload import Job

POLL = 0.01


class AsynchronousRank(Rank):
    """A rank that computes between its calls. If it ``waits``, it finishes some operations before
    it submits the others of the window."""

    waits = False

    def _submit(self, window: int, keys: list[int]) -> Program:
        for key in keys:
            yield self.rng.choice((0.0, 0.05, 0.6)) * self.rng.random()
            self._hand_over(key, window, window)
            if self.waits and self.rng.random() < 0.5:
                yield lambda: not self._open


class Handler:
    """One worker's side of the fences (mirrors worker/network/coordinator_handler.py)."""

    def __init__(self, rank: Rank) -> None:
        self.rank = rank
        self.gate = worker_fence.Gate()
        self.progress = worker_fence.FenceProgress()

    def is_joining(self) -> bool:
        return self.rank.where in ("join", "weights")

    def acknowledge(self, fence: Fence) -> FenceAck:
        port = self.rank.port
        if fence.number > self.gate.number:
            self.progress.reset()
            port.step(working.Resume())
        ready = not self.is_joining() and worker_fence.can_pause(fence, port.core)
        ok, _ = self.gate.announce(fence, ready=ready)
        if self.gate.immediate_fence:
            port.step(working.Pause())
        return FenceAck(fence.number, ok, 0)

    def consume(self, message: Consume) -> None:
        if message.number == self.gate.number:
            self.progress.target = message

    def release(self, number: int) -> None:
        if number >= self.gate.number:
            self.progress.reset()
            self.rank.port.step(working.Resume())
            self.gate.open(number)


class SteplessCluster(Cluster):
    """A cluster whose slices and shares change again and again, only at immediate fences."""

    def __init__(self, job: Job) -> None:
        job.fences, job.newcomers = (), ()
        job.last = tuple(last + 2 for last in job.last)  # no fence opens after the first join()
        super().__init__(job)
        self.counts: Counter[str] = Counter()
        self._random = random.Random(job.seed ^ 0x1313)
        self._packs = self._random.random() < 0.4
        common = job, self.clock, self.rng, self.coordinator, self.oracle
        self.ranks = [AsynchronousRank(*common, worker) for worker in self.workers]
        self.ranks[0].waits = not self._packs  # a buffer's tensors cannot be waited for one by one
        self.handlers = [Handler(rank) for rank in self.ranks]
        self.fences = Fences()
        self.fences.stepless = True
        self._next_fence = 0.0
        self.clock.after(0.0, self._begin)

    def _begin(self) -> None:
        coordinator = self.coordinator
        if self._packs:
            keys = tuple(key for key, spec in enumerate(self.job.early) if spec.first == 1)
            coordinator.plan = coordinator.plan._replace(
                pack_bytes=100, packing=keys, packed=len(self.job.early)
            )
        self._poll()

    def _later(self, action) -> None:
        self.clock.after(self._random.choice((0.001, 0.02, 0.2)) * self._random.random(), action)

    def _deliver(self, handler: Handler, epoch: int, action) -> None:
        """Run an action once a worker has this epoch: Go carries it, and Fence waits for it."""
        if handler.rank.port.core.operations.epoch >= epoch:
            action()
        elif not handler.rank.killed:
            self.clock.after(POLL, partial(self._deliver, handler, epoch, action))

    def _send(self, rank: int, action) -> None:
        epoch = self.coordinator.plan.epoch
        self._later(partial(self._deliver, self.handlers[rank], epoch, action))

    def _poll(self) -> None:
        for handler in self.handlers:
            self._report(handler)
        self._advance()
        if not self.finished() or self.fences.current is not None:
            self.clock.after(POLL, self._poll)

    def _report(self, handler: Handler) -> None:
        core, number = handler.rank.port.core, handler.gate.immediate_fence
        if not number or handler.rank.killed:
            return
        if core.plan.message.fence >= number:
            handler.release(number)
        elif message := handler.progress.next_message(number, core, self.clock.now):
            receive = self.fences.arrive if isinstance(message, AtFence) else self.fences.consumed
            self._later(partial(receive, core.rank, message))

    def _announce(self, handler: Handler, fence: Fence) -> None:
        if not handler.rank.killed:
            self._later(partial(self.fences.ack, handler.rank.rank, handler.acknowledge(fence)))

    def _advance(self) -> None:
        coordinator, fences, fence = self.coordinator, self.fences, self.fences.current
        plan = coordinator.plan
        active = {rank for rank, _ in plan.members}
        is_required = bool(plan.direct)  # relays return whoever has joined or was lost (L6c)
        is_blocked = bool(coordinator.joined) and not is_required
        active -= set(coordinator.joined)
        if fence is None:
            if self.clock.now >= self._next_fence and not is_blocked and active:
                if not fences.busy:
                    fences.request(Change(self._random.choice((8, 16, 24, 40, 64))))
                fence = fences.open_immediate(plan.epoch, is_required)
                for rank in active:
                    self._send(rank, partial(self._announce, self.handlers[rank], fence))
            return
        if fences.refused or is_blocked or not active or plan.epoch != fence.epoch:
            self.counts["refused" if fences.refused else "abandoned"] += 1
            fences.defer()
            for rank in active:
                self._send(rank, partial(self.handlers[rank].release, fence.number))
        elif consume := fences.compute_target(active, coordinator.table, plan.versions):
            for rank in active:
                self._send(rank, partial(self.handlers[rank].consume, consume))
        elif fences.complete(active) and coordinator.alive:
            self._commit(fence, active)
        self._next_fence = self.clock.now + self._random.random() * 0.5

    def _commit(self, fence: Fence, active: set[int]) -> None:
        coordinator, plan, target = self.coordinator, self.coordinator.plan, self.fences.target
        for rank in active:
            submitted = self.workers[rank].core.operations.submitted()
            self.counts["repeated"] += any(v > target.get(key, v) for key, v in submitted.items())
        self.counts["completed"] += 1
        self.counts["with exhausted ranks"] += bool(coordinator.joined)
        coordinator.plan = plan._replace(
            epoch=plan.epoch + 1,
            fence=fence.number,
            step=IMMEDIATE,
            servers=tuple(
                info._replace(weight=self._random.choice((1.0, 0.4)))
                if info.number in coordinator.alive
                else ServerInfo(info.number, 0, "", "", 0.0)
                for info in (*plan.servers, *coordinator._newcomers(plan))
            ),
            lost=(),
            slice_bytes=self.fences.change.slice_bytes,
            versions=tuple(sorted(target.items())),
        )
        if self.machines is not None:
            coordinator.plan = self.machines.choose_route(coordinator.plan)
        self.fences.close()
        for port in coordinator.ports:
            coordinator._send(port, len(port.table), self._random.random() * 0.3)
