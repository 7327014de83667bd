"""A server's flight recorder, which dumps recent events and incomplete rounds for debugging.

It only observes the engine, whose counters show whether a frame was added and whether it completed
a sum.
"""

from __future__ import annotations

from collections.abc import Sequence
from time import monotonic
from typing import Any, Final

from gradsum.proto import data
from gradsum.proto.data import Frame
from gradsum.scheduler.plan.levels import speaks_for
from gradsum.scheduler.plan.plan import Plan
from gradsum.server.protocol.engine import Engine
from gradsum.server.protocol.events import Adopt, Attached, Detached, Event, Records, Reset
from gradsum.tracing.flight import Round
from gradsum.tracing.recorder import FlightRecorder

PUSHES: Final = {kind: name.lower() for kind, name in data.KINDS.items()}  # names in the record


def _ranks(plan: Plan | None, peers: Sequence[int]) -> tuple[int, ...]:
    """Return the ranks that these peers represent, expanding each relay to its workers."""
    if plan is None:
        return tuple(peers)
    return tuple(rank for peer in peers for rank in speaks_for(plan.message, peer))


class Recorder(FlightRecorder):
    """Keeps a server or relay process's recent protocol events for diagnosis. Not thread-safe."""

    def __init__(self, folder: str | None, engine: Engine, role: str = "server") -> None:
        super().__init__(role, folder)
        self._engine = engine
        self._pushes = 0
        self._sums = 0

    def saw(self, event: Event) -> None:
        """Add an event that the server has processed to the flight recorder."""
        counters = self._engine.counters
        pushes, sums = counters["pushes"], counters["sums"]
        if type(event) is Frame:
            header = event.header
            name = PUSHES[header.kind]
            if pushes <= self._pushes:
                name += " not counted"
            entry = monotonic(), name, header.key, header.slice, header.version, event.peer, ""
            self._events.append(entry)
            if sums > self._sums:
                self._events.append(
                    (monotonic(), "complete", header.key, header.slice, header.version, None, "")
                )
        elif type(event) is not Records:
            self._record_rare_event(event)
        self._pushes, self._sums = pushes, sums

    def record_frames(self, frames: Sequence[Frame]) -> None:
        """Add the summed slices that were sent to workers to the flight recorder."""
        for frame in frames:
            header = frame.header
            entry = monotonic(), "sum", header.key, header.slice, header.version, frame.peer, ""
            self._events.append(entry)

    def _record_rare_event(self, event: Event) -> None:
        match event:
            case Adopt(plan):
                self.note("plan", text=f"version {plan.epoch}, ranks {sorted(plan.members)}")
            case Attached():
                self.note("connect", peer=event.rank)
            case Detached():
                self.note("disconnect", peer=event.rank)
            case Reset():
                self.note("reset")

    def dump(self, reason: str, coordinator: str, number: int | None) -> None:
        """Write the flight record to disk.

        ``coordinator`` is the coordinator's ID, or "" if unknown.
        """
        engine = self._engine

        def about() -> dict[str, Any]:
            plan = engine.plan
            return {
                "coordinator": coordinator,
                "job": plan.job if plan else "",
                "epoch": plan.epoch if plan else 0,
                "members": tuple(sorted(plan.members.items())) if plan else (),
                "rounds": tuple(
                    Round(key, engine.table.name(key), version, _ranks(plan, missing), slices)
                    for (key, version, missing), slices in engine.state.count_incomplete().items()
                ),
                "speaks_for": tuple(plan.peers) if plan and self.role == "relay" else (),
            }

        self.write(reason, number, about, engine.table.name)
