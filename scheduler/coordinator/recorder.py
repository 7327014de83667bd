"""The coordinator's flight recorder: what members sent, and what the coordinator decided.

- Heartbeats, probes and messages of unknown processes are not recorded, so that they cannot push
  out the rest.
- Only integer and string fields of a message are recorded, which leaves out tokens.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final, Protocol

from gradsum.proto import control, plans
from gradsum.scheduler.coordinator.members.events import (
    Action,
    Disconnected,
    Event,
    Log,
    Received,
    Send,
)
from gradsum.tracing.flight import Seen

if TYPE_CHECKING:
    from gradsum.tracing.recorder import FlightRecorder

RECORDED_INCOMING: Final = frozenset(
    {
        control.Hello,
        plans.PlanAck,
        control.Register,
        control.ChooseRoute,
        control.Gather,
        control.WindowReport,
        plans.FenceAck,
        plans.AtFence,
        plans.Consumed,
        control.Joined,
        control.Leave,
        control.Abort,
        control.Dump,
    }
)
RECORDED_OUTGOING: Final = frozenset(
    {
        plans.PlanMessage,
        plans.Fence,
        plans.Consume,
        plans.Go,
        control.Waiting,
        control.Failed,
        control.Left,
        control.JobEnd,
        control.Dump,
    }
)
MAX_ENTRY_LENGTH: Final = 300  # maximum characters per entry


class RecordedCore(Protocol):
    """The interface that the flight recorder needs from a single-job or multi-job core."""

    def who(self, peer: bytes) -> str: ...

    def status(self) -> dict[str, Any]: ...


def record_step(
    recorder: FlightRecorder, core: RecordedCore, event: Event, actions: Sequence[Action]
) -> None:
    """Add a processed event and its actions to the flight recorder."""
    if isinstance(event, Received):
        if type(event.message) in RECORDED_INCOMING and (who := core.who(event.peer)):
            recorder.note("heard", text=f"{who}: {_format_message(event.message)}")
    elif isinstance(event, Disconnected) and (who := core.who(event.peer)):
        recorder.note("disconnect", text=who)
    said: set[int] = set()  # one message may go to many members
    for action in actions:
        if isinstance(action, Log) and not action.key:
            recorder.note("log", text=action.text[:MAX_ENTRY_LENGTH])
        elif isinstance(action, Send) and type(action.message) in RECORDED_OUTGOING:
            if id(action.message) not in said:
                said.add(id(action.message))
                recorder.note("say", text=_format_message(action.message))


def _format_message(message: Any) -> str:
    fields = message._asdict().items()
    parts = [f"{name} {value}" for name, value in fields if isinstance(value, int | str) and value]
    return f"{type(message).__name__} {', '.join(parts)}"[:MAX_ENTRY_LENGTH]


def snapshot(core: RecordedCore) -> dict[str, Any]:
    """Return the members and pending operations, for the header of a flight record."""
    status = core.status()
    workers, servers, fence = status["members"], status["servers"], status.get("fence")
    awaited = {f"gather {tag!r}": ranks for tag, ranks in status.get("gathers", {}).items()}
    if fence is not None:
        awaited[f"fence {fence['number']}"] = fence["awaited"]
    return {
        "coordinator": status["coordinator"],
        "job": status["job"] or "",
        "epoch": status["epoch"],
        "failure": status["failure"],
        "members": tuple((worker["rank"], worker["incarnation"]) for worker in workers),
        "awaited": tuple((name, tuple(ranks)) for name, ranks in awaited.items()),
        "seen": (
            *(_seen("worker", worker["rank"], worker) for worker in workers),
            *(_seen("server", server["index"], server) for server in servers),
            *(_seen("relay", relay["index"], relay) for relay in status["relays"]),
        ),
    }


def _seen(role: str, number: int, member: dict[str, Any]) -> Seen:
    return Seen(role, number, *(member.get(name, 0.0) for name in Seen._fields[2:]))
