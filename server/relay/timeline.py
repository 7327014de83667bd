"""LinkTimeline: adds the spans of a relay's pushes to the servers to its trace. The servers call a
relay by its own number, which is above those of all ranks."""

from __future__ import annotations

from gradsum.scheduler.plan.policy import SUM
from gradsum.server.protocol.engine import Engine
from gradsum.trace import Trace
from gradsum.worker.network.timeline import Timeline
from gradsum.worker.protocol.events import SendPush


class LinkTimeline(Timeline):
    """What passes between machines. A relay has no queue that begins with a call, so there are the
    spans ``push`` and ``sum`` only."""

    def __init__(self, trace: Trace, engine: Engine) -> None:
        super().__init__(trace)
        self._engine = engine

    def leaves(self, push: SendPush, run: str) -> None:
        """A push is about to be sent."""
        unit = push.flight.round.stream.unit
        self.sent(push, run, self._engine.table.name(unit.key), reads=unit.policy.kind == SUM)
