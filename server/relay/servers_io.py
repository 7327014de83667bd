"""ServersIO: a relay's connections to the servers, used by the relay's thread.

Sums that arrive are copied once into memory that the workers of this machine can map.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from typing import Any

from gradsum.proto import kernels
from gradsum.proto.condensing import EVERYTHING, NOTHING
from gradsum.proto.control import MemberReport, Welcome
from gradsum.proto.data import Frame
from gradsum.proto.handshake import Terms
from gradsum.proto.limits import MAX_RANKS
from gradsum.proto.shm.shared_memory import SharedMemory
from gradsum.proto.transport.dialer import Dialer
from gradsum.proto.transport.keys import Keys
from gradsum.proto.transport.name_lookup import NameLookup
from gradsum.proto.transport.poller import Poller
from gradsum.proto.transport.sockets import Context
from gradsum.scheduler.transfer.batching import NO_BATCH, Batch
from gradsum.scheduler.transfer.credit import Bounds
from gradsum.scheduler.transfer.queue_presets import SCHEDULES
from gradsum.server.protocol.engine import Engine
from gradsum.server.protocol.events import Action, Event, FetchPlan, Reset
from gradsum.server.relay.core import RelayCore
from gradsum.server.relay.relay import Relay
from gradsum.settings.table import Settings
from gradsum.system import machine_limits
from gradsum.tracing.trace import Trace
from gradsum.worker.network.server_connections import ServerConnections
from gradsum.worker.network.timeline import Timeline
from gradsum.worker.protocol.events import FetchPlan as FetchTable
from gradsum.worker.protocol.events import Reconnect


class ServersIO:
    """Manages a relay's connections to the servers.

    ``welcome`` returns the coordinator's registration reply, and ``carry_out`` executes the
    engine's actions.
    """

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
        self._timeline = None if trace is None else Timeline(trace)
        self._names = NameLookup()
        self._dialer = Dialer(context, poller, keys, self._names)
        self._relay: Relay | None = None
        self._servers: ServerConnections | None = None
        self._counters: dict[str, int] = {}  # of the job so far, from before it stood by

    # -- events --------------------------------------------------------------------------------

    def step(self, event: Event, now: float) -> list[Action]:
        """Process a worker or coordinator event; return the actions not directed at the servers."""
        if isinstance(event, Reset):
            self._end_job()
            return self._engine.step(event, now)
        welcome = self._welcome()
        if welcome is None:  # not registered yet, so it represents no ranks
            return self._engine.step(event, now)
        if self._relay is None:
            self._relay = self._make_relay(welcome)
        return self._run_upstream_actions(self._relay.step_local(event, now), now)

    def _make_relay(self, welcome: Welcome) -> Relay:
        settings = self._settings
        core = RelayCore(
            MAX_RANKS + welcome.rank,
            bounds=Bounds(settings.credit_bytes, memory=machine_limits.memory().total),
            heartbeat=settings.heartbeat,
            schedule=SCHEDULES[settings.schedule],
        )
        core.counters.update(self._counters)
        self._servers = ServerConnections(
            core, welcome, settings, self._dialer, self._memory, self._feed, self._timeline
        )
        return Relay(self._engine, core)

    def require_terms(self, terms: Terms, now: float) -> Terms | None:
        """Add a worker's terms to those toward the servers until the job ends, and return them.

        A worker is admitted by a plan, which has created the connections.
        """
        if terms.condensing != NOTHING:  # a worker without the C extension does not limit a relay
            terms = terms._replace(condensing=EVERYTHING)
        return None if self._servers is None else self._servers.require_terms(terms, now)

    def _end_job(self) -> None:
        if self._servers is not None:
            self._servers.close()
        self._relay = self._servers = None
        self._counters = {}

    def stand_by(self, now: float) -> None:
        """Drop the job's state and connections, but keep its counters (L6d)."""
        counters = self._counters if self._relay is None else self._relay.core.counters
        self.step(Reset(), now)
        self._counters = counters

    def _feed(self, event: Any, now: float) -> None:
        """Process an event from a server and execute the resulting actions."""
        if self._relay is None:
            return
        if isinstance(event, Frame) and event.payload is not None:
            event.payload = self._copy_to_shared(event.payload)
        self._carry_out(self._run_upstream_actions(self._relay.step_upstream(event, now), now), now)

    def _copy_to_shared(self, payload: memoryview) -> memoryview:
        block = self._memory.take(payload.nbytes) if payload.nbytes else None
        if block is None:
            return memoryview(payload)
        if kernels.native is None:
            block.data[:] = payload
        else:
            kernels.native.copy(block, 0, payload)  # it expands a condensed one on the way
        return block.data

    def _run_upstream_actions(self, actions: list[Any], now: float) -> list[Action]:
        """Execute the actions on server connections and return the remaining ones."""
        remaining: list[Action] = []
        for action in actions:
            if isinstance(action, Reconnect) and self._servers is not None:
                self._servers.reconnect(action, now)
            else:
                remaining.append(
                    FetchPlan(action.start) if isinstance(action, FetchTable) else action
                )
        return remaining

    # -- for the relay's loop ------------------------------------------------------------------

    def turn(self, events: Collection[Any], now: float) -> None:
        """Process messages from the servers on the sockets that ``events`` lists as readable."""
        if self._servers is not None:
            self._servers.turn(events, now)

    def flush(self, now: float) -> float:
        """Send pending messages to the servers and return the time of the next flush."""
        return math.inf if self._servers is None else self._servers.flush(now)

    @property
    def batch(self) -> Batch:
        """For how long the relay's next messages may wait. The servers' sums set its pace."""
        return NO_BATCH if self._servers is None else self._servers.batch

    def describe(self, now: float) -> dict[str, Any]:
        """Return the relay's link statistics and counters for a heartbeat.

        Also resolve the host names of unresponsive servers again, in case their addresses have
        changed.
        """
        above: dict[str, Any] = {"links": {}, **self._counters}
        if self._servers is not None:
            self._servers.follow_addresses(now)
            above = self._servers.describe()
        return above | self._engine.counters  # of the workers' pushes, as servers count them

    def report(self, now: float) -> MemberReport:
        """Return the report of the next heartbeat, which names the servers that are silent."""
        if (servers := self._servers) is None:
            return MemberReport()
        return MemberReport(
            silent=servers.find_silent(now),
            unreached=servers.find_unreached(now),
            servers=servers.list_used(),
        )

    def change_keys(self, keys: Keys) -> None:
        """Use other keys for later connections to servers."""
        self._dialer.change_keys(keys)

    def close(self) -> None:
        """Close all sockets."""
        self._end_job()
        self._dialer.close()
        self._names.close()
