"""The state machine of a relay, which routes events between an Engine and a Core. No I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from gradsum.scheduler.plan.stripes import OuterLayout, SliceId
from gradsum.server.protocol.engine import Engine
from gradsum.server.protocol.events import Adopt, Event, Extend, FromUpstream, ToUpstream
from gradsum.server.relay.core import RelayCore
from gradsum.server.relay.events import PlanSynced
from gradsum.server.relay.level import UnrecoveredSlices
from gradsum.worker.protocol import events as worker_events


class Relay:
    """Connects ``engine``, which serves local workers, to ``core``, which talks to the servers."""

    def __init__(self, engine: Engine, core: RelayCore) -> None:
        self.engine = engine
        self.core = core
        core.operations.unsure = UnrecoveredSlices(engine, core)

    def step_local(self, event: Event, now: float) -> list[Any]:
        """Process an event from a local worker or the coordinator, and return the I/O actions.

        Plans and table entries go to the core first, so that the pushes that the engine has
        buffered for them can be forwarded immediately.
        """
        first: list[Any] = []
        if isinstance(event, Adopt) and event.above is not None:
            first = self.core.step(worker_events.Adopt(event.above), now)
        elif isinstance(event, Extend):
            first = self.core.step(worker_events.Extend(event.start, event.specs), now)
        last = [PlanSynced()] if isinstance(event, Adopt | Extend) else []
        return self._dispatch([*first, *self.engine.step(event, now), *last], now)

    def step_upstream(self, event: Any, now: float) -> list[Any]:
        """Process an event from the servers and return the I/O actions."""
        actions = self.core.step(event, now)
        self.engine.onward_trip = self.core.uplink.latency
        return self._dispatch(actions, now)

    def _dispatch(self, actions: list[Any], now: float) -> list[Any]:
        """Route actions between a relay's worker and server sides; return those that need I/O."""
        waiting, found = deque(actions), []
        layout = self.core.operations.layout
        striped = layout if isinstance(layout, OuterLayout) else None
        while waiting:
            action = waiting.popleft()
            if isinstance(action, ToUpstream):
                action = _renumber(action, striped.outer) if striped else action
                waiting.extend(self.core.step(action, now))
            elif isinstance(action, FromUpstream):
                action = _renumber(action, striped.inner) if striped else action
                waiting.extend(self.engine.step(action, now))
            else:
                found.append(action)
        return found


def _renumber(event: Any, ids: Mapping[SliceId, SliceId]) -> Any:
    """Translate an event's slice ID between the local and the upstream numbering (L5)."""
    if not hasattr(event, "slice"):
        return event
    key, number = ids[event.key, event.slice]
    if getattr(event, "header", None) is None:
        return replace(event, key=key, slice=number)
    return replace(
        event, key=key, slice=number, header=event.header._replace(key=key, slice=number)
    )
