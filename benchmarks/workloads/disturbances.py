"""Sums beside the faults of tests/chaos/: invalid messages, a stalled reader, broken connections.

Small effects are measured by alternating within one job, because two services can differ by more
than the effect. Rank 0 sends the invalid messages, and only to the daemons of its own job.
"""

from __future__ import annotations

import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass
from typing import Any, Final, cast

import numpy as np

from benchmarks.harness.spec import Traits
from benchmarks.harness.workload import Workload
from benchmarks.workloads.gradients import draw_gradient, sum_gradients
from gradsum.worker.session.global_session import default
from gradsum.worker.session.session import Session
from tests.chaos import proxied_job
from tests.chaos.faults import Fault, Rule
from tests.chaos.junk_streams import flood, prepare_drizzle
from tests.chaos.proxy import Proxy
from tests.chaos.slow_reader import deaf, push_large
from tests.e2e.plain_worker import Plain
from tests.support.daemons import Daemons

ELEMENTS: Final = 1 << 20  # of a timed sum


class _DisturbedSums(Workload):
    """Ranks 0 and 1 sum arrays, and count the wrong elements."""

    traits = Traits(warmup_rounds=1)

    def set_up(self) -> None:
        self._member = Plain(cast(Session, default.get().session))
        self._service = Daemons(self.folder)
        self._service.address = os.environ["GRADSUM_COORDINATOR"]
        self._values = draw_gradient(self.rank, ELEMENTS).numpy()
        self._expected = sum_gradients(2, ELEMENTS).numpy()
        self._wrong = 0
        self._details: dict[str, float] = {}

    def _time_sums(self, count: int, **policy: Any) -> float:
        start = time.perf_counter()
        for _ in range(count):
            total = self._member.push("timed", self._values, **policy).wait()
            self._wrong += int(np.count_nonzero(total != self._expected))
        return time.perf_counter() - start

    def check_round(self) -> int:
        return self._wrong

    def read_details(self) -> dict[str, float]:
        return self._details


class JunkDrizzle(_DisturbedSums):
    """Compares 30 sums beside 1,000 invalid messages a second with those before and after them."""

    def set_up(self) -> None:
        super().set_up()
        self._stack = ExitStack()

    def prepare_round(self) -> None:
        if self.round % 10 != 1:  # a drizzle lasts only a few seconds
            return
        self._stack.close()
        if self.rank == 0:
            self._junk = self._stack.enter_context(prepare_drizzle(self._service, [self._member]))
        self._time_sums(10)  # rank 0 has a new connection
        self._calm = self._time_sums(30)

    def time_round(self) -> float:
        if self.rank != 0:
            self._time_sums(60)
            return 0.0
        sent, before = self._junk.sent, self._calm
        self._junk.on.set()
        seconds = self._time_sums(30)
        self._junk.on.clear()
        self._calm = self._time_sums(30)
        slowdown = 2 * seconds / (before + self._calm)
        self._details = {"slowdown": slowdown, "messages": self._junk.sent - sent}
        return seconds


@dataclass
class JunkFlood(_DisturbedSums):
    """Counts small sums while invalid frames arrive as fast as the ports take them."""

    traits = Traits(warmup_rounds=0, deadline=450.0)

    frames: int = 2_000_000

    def time_round(self) -> float:
        start, sums, is_over = time.perf_counter(), 0, False
        with ThreadPoolExecutor(1) as pool:
            arguments = self._service, [self._member], self.frames
            sent = pool.submit(flood, *arguments) if self.rank == 0 else None
            while not is_over:
                own = [sent is not None and sent.done(), *[4**self.rank + sums] * 3]
                total = self._member.total("small", np.array(own, np.float32))
                self._wrong += int(np.count_nonzero(total[1:] != 5 + 2 * sums))
                sums, is_over = sums + 1, bool(total[0])
        self._details = {"sums": sums, "frames": sent.result() if sent else 0}
        return time.perf_counter() - start


class StalledReader(_DisturbedSums):
    """Compares 40 sums before and while rank 3, of another domain, does not read a large sum."""

    def time_round(self) -> float:
        calm = self._time_pair()
        with ExitStack() as stack:
            if self.rank == 3:
                late = push_large(self._member, "theirs", ranks=(2, 3))
                stack.enter_context(deaf(self._member))
            self._member.session.barrier()
            if self.rank == 2:
                late = push_large(self._member, "theirs", ranks=(2, 3))
                late.wait()
            seconds = self._time_pair()
            if self.rank == 3 and late.handle.done():
                raise RuntimeError("rank 3 has read its sum, so it did not stall")
        if self.rank < 2:
            self._details = {"slowdown": seconds / calm}
        else:
            self._wrong += int(np.count_nonzero(late.wait() != 80))
        return seconds

    def _time_pair(self) -> float:
        """Time the sums of ranks 0 and 1, while the other ranks wait."""
        self._member.session.barrier()
        seconds = self._time_sums(40, ranks=(0, 1)) if self.rank < 2 else 0.0
        self._member.session.barrier()
        return seconds


@dataclass
class BrokenConnections(Workload):
    """Times a job behind the tests' proxy. The only rank of this workload starts its processes."""

    traits = Traits(warmup_rounds=0, deadline=700.0)

    breaks: float = 0.0  # the probability that a message breaks its connection
    versions: int = proxied_job.VERSIONS  # of each tensor

    def time_round(self) -> float:
        with (
            closing(Proxy(3)) as proxy,
            # The job sums constants, which would shrink.
            closing(proxied_job.behind(proxy, self.folder, GRADSUM_CONDENSE="false")) as daemons,
        ):
            proxy.rules(Rule(Fault(breaks=self.breaks)))
            seconds = proxied_job.seconds(daemons, self.versions)
            self._broken = proxy.counts().get("broken", 0)
        return seconds

    def check_round(self) -> int:
        """Return 0: a worker fails at its first wrong sum."""
        return 0

    def read_details(self) -> dict[str, float]:
        return {"broken": self._broken}
