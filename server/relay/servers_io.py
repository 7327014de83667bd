"""ServersIO: a relay's connections to the servers, used by the shard's thread.

Sums that arrive are copied once into memory that the workers of this machine can map.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Any

import numpy as np

from gradsum.proto.control import Welcome
from gradsum.proto.limits import MAX_RANKS
from gradsum.proto.shm.shared_memory import SharedMemory
from gradsum.proto.transport.keys import Keys
from gradsum.proto.transport.name_lookup import NameLookup
from gradsum.proto.transport.poller import Poller
from gradsum.proto.transport.sockets import Context
from gradsum.scheduler.transfer.credit import Bounds
from gradsum.scheduler.transfer.queue_presets import SCHEDULES
from gradsum.server.protocol.engine import Engine
from gradsum.server.protocol.events import Action, Event, FetchPlan, Reset, SendSum
from gradsum.server.relay.core import RelayCore
from gradsum.server.relay.relay import Relay
from gradsum.server.relay.timeline import LinkTimeline
from gradsum.settings_table import Settings
from gradsum.trace import Trace
from gradsum.worker.network.core_sockets import CoreSockets
from gradsum.worker.network.server_connections import ServerConnections
from gradsum.worker.protocol.events import FetchPlan as FetchTable
from gradsum.worker.protocol.events import SumFrame, Tick

FIRST = 1 << 20
"""Generations of connections between two relays of a machine: those of a successor are higher."""


class ServersIO:
    """welcome: what the coordinator has said to this relay; carry_out: for the engine's actions."""

    def __init__(
        self,
        settings: Settings,
        context: Context,
        poller: Poller,
        memory: SharedMemory,
        keys: Keys | None,
        engine: Engine,
        welcome: Callable[[], Welcome | None],
        carry_out: Callable[[list[Action], float], None],
        trace: Trace | None = None,
    ) -> None:
        self._settings = settings
        self._memory = memory
        self._engine = engine
        self._welcome = welcome
        self._carry_out = carry_out
        self._timeline = None if trace is None else LinkTimeline(trace, engine)
        self._names = NameLookup()
        self._servers = ServerConnections(context, poller, settings, memory, keys, self._names)
        self._begin()

    def _begin(self) -> None:
        self._relay: Relay | None = None
        self._sockets = CoreSockets(self._servers, self._feed, self._timeline)

    # -- events --------------------------------------------------------------------------------

    def step(self, event: Event, now: float) -> list[Action]:
        """Give an event to the engine; returns those of the actions that are the shard's."""
        if isinstance(event, Reset):
            self._servers.close()
            self._begin()
            return self._engine.step(event, now)
        welcome = self._welcome()
        if welcome is None:  # it waits for its place, and speaks for nobody
            return self._engine.step(event, now)
        if self._relay is None:
            self._relay = self._make_relay(welcome)
        known = self._sockets.plan
        actions = self._sort(self._relay.inside(event, now), now)
        plan = self._sockets.plan
        if plan is not None and plan is not known:  # it may have waited for the table
            self._sockets.connect(plan, now)
        return actions

    def _make_relay(self, welcome: Welcome) -> Relay:
        settings = self._settings
        self._servers.last = max(self._servers.last, welcome.incarnation * FIRST)
        home, probe = self._memory.offer()
        self._sockets.core = core = RelayCore(
            MAX_RANKS + welcome.rank,
            welcome.incarnation,
            welcome.token,
            bounds=Bounds(settings.credit_bytes),
            heartbeat=settings.heartbeat,
            home=home,
            probe=probe,
            schedule=SCHEDULES[settings.schedule],
        )
        return Relay(self._engine, core)

    def _feed(self, event: Any, now: float) -> None:
        """An event of the servers."""
        if self._relay is None:
            return
        if isinstance(event, SumFrame) and event.payload is not None:
            event = replace(event, payload=self._shared(event.payload))
        self._carry_out(self._sort(self._relay.above(event, now), now), now)

    def _shared(self, payload: memoryview) -> memoryview:
        block = self._memory.take(payload.nbytes) if payload.nbytes else None
        if block is None:
            return payload
        np.copyto(block, np.frombuffer(payload, np.uint8))
        return block.data

    def _sort(self, actions: list[Any], now: float) -> list[Action]:
        """Carry out what concerns the servers; returns the rest."""
        mine: list[Action] = []
        for action in actions:
            if isinstance(action, SendSum | FetchPlan):
                mine.append(action)
            elif isinstance(action, FetchTable):
                mine.append(FetchPlan(action.start))
            else:
                self._sockets.carry_out(action, now)
        return mine

    # -- for the shard's loop ------------------------------------------------------------------

    def turn(self, events: Collection[Any], now: float) -> None:
        """Process messages and timers."""
        self._sockets.turn(events, now)
        core = self._sockets.core
        if core is not None and now >= core.next_deadline():
            self._feed(Tick(), now)
        self._sockets.flush(now)

    def next_deadline(self, now: float) -> float:
        """When ``turn`` is due."""
        core = self._sockets.core
        if self._sockets.outgoing:
            return now
        return float("inf") if core is None else core.next_deadline()

    def describe(self, now: float) -> dict[str, Any]:
        """For the heartbeat, at which host names of silent servers are looked up again."""
        core = self._sockets.core
        self._servers.follow({} if core is None else core.links.silent(now, self._settings.suspect))
        above = self._sockets.describe(now, self._settings.suspect)
        return above | self._engine.counters  # of the workers' pushes, as servers count them

    def close(self) -> None:
        """Close all sockets."""
        self._servers.close()
        self._names.close()
