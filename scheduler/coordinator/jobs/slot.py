"""One job of a multi-job service: its core, journal and connections.

An exception in one core is logged and its event skipped, without affecting other jobs.

With ``--journal FILE``, each job has its own file next to FILE, named by a hash of the job's name
and deleted when the job ends. FILE itself holds the service's ID and is locked while the
coordinator runs.
"""

from __future__ import annotations

import math
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final

from gradsum.proto.control import Dump
from gradsum.scheduler.coordinator.core import CoordinatorCore
from gradsum.scheduler.coordinator.job_phases import Phase
from gradsum.scheduler.members.events import Action, Event, Log, Received
from gradsum.scheduler.members.member import WORKER

Step = Callable[[Event, float], list[Action]]

REST: Final = 1.0  # seconds until a core that raised gets its next Tick


def _nothing() -> None:
    """Do nothing. This is the cleanup callback of a job without a journal."""


@dataclass(slots=True, eq=False)
class Slot:
    """A job in a multi-job service.

    ``step`` passes an event to its core, through the journal if there is one. ``close`` releases
    the journal and ``drop`` deletes it.
    """

    job: str
    core: CoordinatorCore
    step: Step
    close: Callable[[], None] = _nothing
    drop: Callable[[], None] = _nothing
    peers: dict[bytes, str] = field(default_factory=dict)  # roles, by routing id
    pulses: set[bytes] = field(default_factory=set)  # routing ids of pulse connections
    over: bool = False  # finished: the core only replies to remaining workers
    rest: float = 0.0  # no Tick before this time, so that a faulty core cannot starve others
    run: str = ""  # the job's run ID

    def take(self, event: Event, now: float) -> list[Action]:
        """Pass an event to the job's core. If it raises, log the error and skip the event."""
        try:
            return self.step(event, now)
        except Exception:
            self.rest = now + REST
            what = type(event.message if isinstance(event, Received) else event).__name__
            text = f"job {self.job!r}: {what} was skipped; this is a bug in gradsum, please report"
            return [
                Log("error", f"{text} it:\n{traceback.format_exc()}", f"bug {self.job}"),
                Dump(f"a bug: {what} of job {self.job!r} was skipped"),
            ]

    @property
    def deadline(self) -> float:
        """The time of the job's next Tick, or infinity if none is scheduled."""
        due = None if self.over else self.core.next_deadline()
        return math.inf if due is None else max(due, self.rest)

    @property
    def lacking(self) -> int:
        """How many servers the job still needs."""
        if self.over or self.core.phase in (Phase.IDLE, Phase.FAILED):
            return 0
        return max(0, self.core.config.servers - len(self.core.members.servers))

    @property
    def agents(self) -> set[str]:
        """The IDs of the agents (``gradsum server --jobs``) that started this job's servers."""
        return {server.hello.launcher for server in self.core.members.servers.values()} - {""}

    def others(self) -> Iterator[bytes]:
        """Yield the routing IDs of the job's servers and relays."""
        yield from [peer for peer, role in self.peers.items() if role != WORKER]
