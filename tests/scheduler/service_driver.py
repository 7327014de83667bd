"""A driver for a service of several jobs: real cores, events in, actions out."""

from __future__ import annotations

import itertools
from pathlib import Path
from typing import Any

from gradsum.proto.control import Hello
from gradsum.proto.plans import PlanAck, PlanMessage
from gradsum.scheduler.coordinator.jobs.hosted_job import JobFactory
from gradsum.scheduler.coordinator.jobs.service_core import ServiceCore
from gradsum.scheduler.coordinator.jobs.service_limits import ServiceLimits
from gradsum.scheduler.coordinator.members.job_settings import Config

from .driver import CoreDriver, hello

TOKENS = itertools.count()


def pulse(peer: bytes) -> bytes:
    return b"pulse " + peer


class ServiceDriver(CoreDriver):
    """Jobs have names of one letter. Peers: b"a0", b"a1" are workers of job a, b"s0" a server."""

    core: ServiceCore  # type: ignore[assignment]

    def __init__(
        self,
        jobs: int = 2,
        servers: int = 1,
        workers: int = 0,
        journal: Path | None = None,
        **config: Any,
    ) -> None:
        super().__init__(2, servers, **config)
        self.terms = ServiceLimits(jobs, servers, workers, bool(config.get("min_workers")))
        self.maker = JobFactory(
            "c0ffee",
            "the test",
            lambda size: Config(workers=size, servers=servers, **config),
            lambda: b"token%011d" % next(TOKENS),
            journal,
        )
        self.open()

    def open(self) -> None:
        """Start the coordinator, with the jobs in its journals."""
        slots = self.maker.resume(self.now)
        self.core = ServiceCore(self.terms, "c0ffee", self.maker.begin, slots)

    def server(self, number: int, agent: str = "", **changes: Any) -> bytes:
        """A server says hello."""
        peer = b"s%d" % number
        changes.setdefault("pulse", pulse(peer))
        self.send(peer, hello("server", number, launcher=agent, **changes))
        return peer

    def worker(self, job: str, rank: int | None, world: int | None = 2, **changes: Any) -> bytes:
        """A worker says hello."""
        peer = b"%s%d" % (job[:1].encode(), rank or 0)
        pid = 100 * ord(job[:1] or "-") + (rank or 0)
        said: Hello = hello("worker", rank, job=job, world=world, pid=pid, pulse=pulse(peer))
        self.send(peer, said._replace(**changes))
        return peer

    def run(self, job: str, size: int = 2) -> None:
        """Bring a job to run on the servers that wait."""
        for rank in range(size):
            self.worker(job, rank, size)
        for peer in [peer for peer in self.inbox if peer.startswith(b"s")]:
            if plans := self.got(peer, PlanMessage):
                self.send(peer, PlanAck(plans[-1].epoch))
        assert self.last(b"%s0" % job.encode(), PlanMessage).job == job

    def served(self, job: str) -> list[bytes]:
        """The servers that a job has."""
        plans = {peer: self.got(peer, PlanMessage) for peer in sorted(self.inbox)}
        return [
            peer
            for peer, got in plans.items()
            if peer.startswith(b"s") and got and got[-1].job == job
        ]
