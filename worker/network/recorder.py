"""Recorder: a worker's flight recorder, which logs the core's events and lists open operations.

It observes the events and actions of the core, and changes nothing. Messages that repeat while
ranks wait for each other, such as requests for a sum, are not logged: they would displace the
events that led to the wait.
"""

from __future__ import annotations

from collections.abc import Sequence
from time import monotonic
from typing import Any, Final

from gradsum.proto import data, peer
from gradsum.proto.data import Frame
from gradsum.tracing.flight import AWAITED_CALL, Waiting
from gradsum.tracing.recorder import FlightRecorder
from gradsum.worker.protocol.core import Core
from gradsum.worker.protocol.events import (
    Action,
    Adopt,
    Complete,
    Connected,
    Departed,
    Disconnected,
    Extend,
    Fail,
    Reconnect,
    Records,
    Staged,
    Submit,
)
from gradsum.worker.protocol.transfers import Op

RECORDS: Final = {peer.Stored: "stored", peer.Nack: "nack", peer.Resend: "resend"}
PUSHES: Final = {kind: name.lower() for kind, name in data.KINDS.items()}
QUIET: Final = frozenset({Staged, Extend})

SHOWN: Final = 4096
"""Maximum number of pending operations in a flight record, oldest first."""


class Recorder(FlightRecorder):
    """Keeps a worker's recent protocol events for diagnosis. Used only by the I/O thread."""

    def record_event(self, event: Any, actions: Sequence[Action]) -> None:
        """Record a protocol event and the resulting actions, for diagnosing stalls.

        This runs several times per slice, so it compares types instead of using the slower
        ``match``.
        """
        kind = type(event)
        if kind is Frame:
            header = event.header
            # For speed, this appends what note() would, without a Python call for each slice.
            self._events.append(
                (monotonic(), "sum", header.key, header.slice, header.version, event.peer, "")
            )
        elif kind is Records:
            for record in event.records:
                name = RECORDS.get(type(record))
                if name is not None:
                    self.note(name, record.key, record.slice, record.version, event.server)
        elif kind is Submit:
            op = event.op
            nothing = "nothing" if op.source is None else ""
            self.note("submit", op.key, None, op.version, None, nothing)
        elif kind not in QUIET:
            self._record_rare_event(event)
        for action in actions:
            if isinstance(action, Reconnect):
                self.note("fault", peer=action.server, text=action.error.message)
            elif isinstance(action, Complete):
                self.note("done", action.op.key, None, action.op.version)
            elif isinstance(action, Fail):
                op = action.op
                self.note("failed", op.key, None, op.version, None, action.error.message)

    def record_frames(self, frames: Sequence[Frame]) -> None:
        """Add an event to the in-memory flight record for each data frame sent to a server."""
        for frame in frames:
            header = frame.header
            kind = PUSHES[header.kind]
            # For speed, this appends what note() would, without a Python call for each slice.
            self._events.append(
                (monotonic(), kind, header.key, header.slice, header.version, frame.peer, "")
            )

    def _record_rare_event(self, event: Any) -> None:
        match event:
            case Adopt(plan):
                self.note("plan", text=f"version {plan.epoch}, ranks {sorted(plan.members)}")
            case Connected():
                self.note("connect", peer=event.server)
            case Disconnected():
                self.note("disconnect", peer=event.server)
            case Departed(ranks):
                self.note("left", text=f"ranks {sorted(ranks)}")
            case _:  # Pause, Resume, Join, FailTensor, Abandon
                self.note(type(event).__name__.lower())

    def dump(
        self,
        reason: str,
        core: Core,
        idle: float,
        step: int,
        one_hop: Sequence[Op] = (),
        *,
        is_awaited: bool = False,
    ) -> None:
        """Write the flight record, a log of recent protocol events, to a file.

        ``idle`` is the seconds since a training thread last called gradsum. ``step`` counts the
        points passed at which the plan may change. ``one_hop`` has the pending sums of that kind.
        ``is_awaited`` says that other ranks wait for this one.
        """
        plan = core.plan
        if plan is None:  # not in a job yet, so there is nothing that a record could explain
            return

        def about() -> dict[str, Any]:
            waiting = sorted([*core.operations.waiting(), *one_hop], key=lambda op: op.since)
            return {
                "coordinator": plan.message.coordinator,
                "job": plan.job,
                "epoch": plan.epoch,
                "members": tuple(sorted(plan.members.items())),
                "idle": idle,
                "step": step,
                "waiting": tuple(_open(core, op) for op in waiting[:SHOWN]),
                "awaited": ((AWAITED_CALL, (core.rank,)),) if is_awaited else (),
            }

        self.write(reason, core.rank, about, core.table.name)


def _open(core: Core, op: Op) -> Waiting:
    return Waiting(op.name, op.version, op.since, op.missing, *core.operations.progress(op))
