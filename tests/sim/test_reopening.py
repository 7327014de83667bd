"""Sums after ``join()`` (E7) in the simulator, with faults, relays, lost servers and planted bugs.

Each rank joins after its own number of windows. Once all have, they continue at the same window.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass, fields

import pytest

from gradsum.proto.codec import pack
from gradsum.scheduler.coordinator.members import reopening
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.server.protocol.server_state import ServerState
from gradsum.worker.protocol import events as working
from gradsum.worker.protocol.core import Core
from tests.sim import cluster
from tests.sim.coordinator import Coordinator
from tests.sim.machines import settle
from tests.sim.program import Program, Rank
from tests.sim.workload import Job, draw

pytestmark = pytest.mark.long

SEEDS = 60


@dataclass
class TwoEpochs(Job):
    """A job whose ranks also join after the windows in ``first_epoch``."""

    first_epoch: tuple[int, ...] = ()

    def skips(self, rank: int, window: int) -> bool:
        """Return whether a rank waits in the first ``join()`` during a window."""
        return self.first_epoch[rank] < window <= max(self.first_epoch)

    def pushes(self, spec: TensorSpec, rank: int, version: int) -> bool:
        return super().pushes(spec, rank, version) and not self.skips(rank, version)


class ReopeningCoordinator(Coordinator):
    """Starts a planned epoch from the real merge of all ranks' requests."""

    def __init__(self, *given) -> None:
        super().__init__(*given)
        self.requests: dict[int, bytes] = {}

    def ask_to_reopen(self, rank: int, request: bytes) -> None:
        self.requests[rank] = request
        self.joined.append(rank)
        if self.at:
            self._aim()
        if len(self.requests) == self.job.workers:
            self._reopen()

    def _reopen(self) -> None:
        if not self.alive:
            self.clock.after(0.05, self._reopen)
            return
        start = reopening.merge(self.requests.values(), len(self.table))
        before = dict(self.plan.versions)
        versions = {
            key: max(version, before.get(key, self.table[key].first - 1))
            for key, version in start.versions.items()
        }
        self.fence = start.step + 1
        self._go(versions)
        self.plan = self.plan._replace(joined=tuple(sorted(self.joined)))
        self.joined.clear()


class ReopeningRank(Rank):
    """Joins at the end of its first epoch, and skips the windows that others take meanwhile."""

    def _keys(self, window: int) -> list[int]:
        return [] if self.job.skips(self.rank, window) else super()._keys(window)

    def _fence(self, window: int) -> Program:
        if not self.job.skips(self.rank, window):
            yield from super()._fence(window)

    def _submit(self, window: int, keys: list[int]) -> Program:
        yield from super()._submit(window, keys)
        if window != self.job.first_epoch[self.rank]:
            return
        core, self.where = self.port.core, "first join"
        yield lambda: not self._open and core.plan is not None and core.operations.idle()
        self.port.step(working.Join())
        request = reopening.describe(window, core.operations.submitted(), core.plan.message.fence)
        self.coordinator.ask_to_reopen(self.rank, pack(request))
        yield lambda: core.plan.reopens


def job_of(seed: int) -> TwoEpochs:
    """Return a job with uneven epochs. It loses no worker, since elastic jobs cannot reopen."""
    drawn, rng = draw(seed, domains=False, losses=seed % 2 > 0), random.Random(seed ^ 0xE7)
    drawn.losses = ()
    drawn = settle(drawn, seed) if seed % 3 == 0 else drawn
    first = tuple(rng.randint(1, drawn.windows + 1) for _ in range(drawn.workers))
    job = TwoEpochs(*(getattr(drawn, field.name) for field in fields(Job)), first)
    job.last = tuple(max(first) + rng.randint(1, 2) for _ in first)
    job.fences = tuple(window for window in job.fences if window <= max(first))
    job.early = [spec for spec in job.early if spec.policy.kind == "sum"]
    job.late = [(window, spec) for window, spec in job.late if spec.policy.kind == "sum"]
    return job


@pytest.fixture(autouse=True)
def two_epochs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster, "Coordinator", ReopeningCoordinator)
    monkeypatch.setattr(cluster, "Rank", ReopeningRank)


def test_all_ranks_contribute_again_after_join() -> None:
    assert sum(cluster.run(job_of(seed)).oracle.checked for seed in range(SEEDS)) > 10 * SEEDS


def a_server_keeps_the_ranks_absent(patch: pytest.MonkeyPatch) -> None:
    real = ServerState._set_plan

    def set_plan(self: ServerState, plan: Plan) -> set[int]:
        return real(self, Plan.of(plan.message._replace(joined=())) if self.exhausted else plan)

    patch.setattr(ServerState, "_set_plan", set_plan)


def a_worker_repeats_its_absence(patch: pytest.MonkeyPatch) -> None:
    real = Core._adopt

    def adopt(self: Core, event: working.Adopt, now: float) -> None:
        standing = self._standing
        real(self, event, now)
        if standing is not None:
            self._declare_absent(standing.ranks)

    patch.setattr(Core, "_adopt", adopt)


def the_versions_are_those_of_one_rank(patch: pytest.MonkeyPatch) -> None:
    real = reopening.merge
    patch.setattr(reopening, "merge", lambda values, tensors: real([*values][:1], tensors))


def _errors(seeds: range) -> Iterator[Exception]:
    for seed in seeds:
        try:
            cluster.run(job_of(seed))
        except Exception as error:  # a wrong value, a hang, or whatever escaped
            yield error


@pytest.mark.parametrize(
    "plant",
    [
        a_server_keeps_the_ranks_absent,
        a_worker_repeats_its_absence,
        the_versions_are_those_of_one_rank,
    ],
)
def test_planted_bug_is_found(plant, monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch)
    error = next(_errors(range(SEEDS)), None)
    assert error is not None, f"{plant.__name__} lives through {SEEDS} seeds"
    print(f"{plant.__name__}: {type(error).__name__}: {str(error).splitlines()[0][:100]}")
    assert not isinstance(error.__cause__, TypeError | AttributeError), "it does not fit the code"
