"""Slot: the core of one job in a service, and the connections that belong to the job.

A bug in one core is logged and its event skipped; the cores of other jobs notice nothing.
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

REST: Final = 1.0  # s until a core that has failed gets its next Tick


def _nothing() -> None:
    """A job without a journal leaves nothing behind."""


@dataclass(slots=True, eq=False)
class Slot:
    """``step`` steps the core, with its journal if there is one. ``close`` releases the journal,
    ``drop`` deletes it."""

    job: str
    core: CoordinatorCore
    step: Step
    close: Callable[[], None] = _nothing
    drop: Callable[[], None] = _nothing
    peers: dict[bytes, str] = field(default_factory=dict)  # roles, by routing id
    pulses: set[bytes] = field(default_factory=set)  # routing ids of pulse connections
    over: bool = False  # the core only answers its last workers
    rest: float = 0.0  # no Tick before this time, so that a bug in one core leaves time to others
    run: str = ""  # the job's run ID

    def take(self, event: Event, now: float) -> list[Action]:
        """Step the core."""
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
        """When a Tick is due; inf for never."""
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
        """The agents that have started its servers."""
        return {server.hello.launcher for server in self.core.members.servers.values()} - {""}

    def others(self) -> Iterator[bytes]:
        """Routing ids of its servers and relays."""
        yield from [peer for peer, role in self.peers.items() if role != WORKER]
