"""ServerIO: connects the protocol's core with the training threads and the servers.

It passes submitted tensors to the core, writes sums to them, and settles their handles. CoreSockets
does the rest. The core is created at the first event, which follows the coordinator's welcome. Used
by the I/O thread only.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from typing import Any

from gradsum.errors import ProtocolError
from gradsum.scheduler.members.waits import WAITS
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.transfer.credit import Bounds
from gradsum.scheduler.transfer.queue_presets import SCHEDULES
from gradsum.settings_table import Settings
from gradsum.worker.network.core_sockets import CoreSockets
from gradsum.worker.network.job_state import JobState
from gradsum.worker.network.recorder import Recorder
from gradsum.worker.network.server_connections import ServerConnections
from gradsum.worker.network.timeline import Timeline
from gradsum.worker.protocol import core as protocol
from gradsum.worker.protocol.coordinator_protocol import CoordinatorProtocol
from gradsum.worker.protocol.core import Core
from gradsum.worker.protocol.events import SendPush
from gradsum.worker.protocol.rounds import Op


class ServerIO:
    """staged: operations whose bytes are still being copied from a device."""

    def __init__(
        self,
        settings: Settings,
        servers: ServerConnections,
        coordinator_protocol: CoordinatorProtocol,
        job: JobState,
        recorder: Recorder,
        timeline: Timeline | None,
    ) -> None:
        self.staged: list[Op] = []
        self._settings = settings
        self._servers = servers
        self._sockets = CoreSockets(servers, self.feed, timeline)
        self._coordinator_protocol = coordinator_protocol
        self._job = job
        self._recorder = recorder
        self._timeline = timeline

    @property
    def core(self) -> Core | None:
        """The protocol's state, once there is a job."""
        return self._sockets.core

    @core.setter
    def core(self, core: Core) -> None:
        self._sockets.core = core

    @property
    def plan(self) -> Plan | None:
        """The plan that the core uses."""
        return self._sockets.plan

    @property
    def outgoing(self) -> deque[SendPush]:
        """Pushes that wait to be sent."""
        return self._sockets.outgoing

    def submit(self, op: Op, now: float) -> None:
        """A training thread has submitted a tensor."""
        error = self._job.refused(op.name)
        if error is None:
            self.feed(protocol.Submit(op), now)
            if op.ready is not None:
                self.staged.append(op)
        else:
            self._job.finish(op.handle, error)

    def turn(self, events: Collection[Any], now: float) -> None:
        """Process the messages on these sockets, then send pushes."""
        self._look_at_staged(now)
        self._sockets.turn(events, now)

    def flush(self, now: float) -> None:
        """Send the core's control messages to the servers."""
        self._sockets.flush(now)

    def adopt(self, plan: Plan, now: float) -> bool:
        """A plan takes effect: connect to its new servers. False if it was known already."""
        fresh = self.plan is None or plan.epoch > self.plan.epoch
        if fresh:
            self._sockets.outgoing.clear()  # open rounds are pushed again under the new plan
        self.feed(protocol.Adopt(plan), now)
        if fresh:
            self._sockets.connect(plan, now)
        return fresh

    def describe(self, now: float) -> dict[str, Any]:
        """For ``gradsum status``."""
        found = self._sockets.describe(now, self._settings.suspect)
        wait = None if self.core is None else self.core.operations.longest_wait(now)
        return found if wait is None else found | {WAITS: tuple(wait)}

    def _look_at_staged(self, now: float) -> None:
        waiting, self.staged = self.staged, []
        for op in waiting:
            if op.ready is not None and not op.ready.done():
                self.staged.append(op)
            else:
                self.feed(protocol.Staged(op), now)

    # -- the core -----------------------------------------------------------------------------

    def feed(self, event: Any, now: float) -> None:
        """Pass an event to the core, and carry out its actions."""
        core = self.core
        if core is None:
            core = self.core = self._begin()
        actions = core.step(event, now)
        self._recorder.saw(event, actions)
        for action in actions:
            self._carry_out(action, now)

    def _begin(self) -> Core:
        welcome, settings = self._coordinator_protocol.welcome, self._settings
        memory = self._servers.memory
        if welcome is None:
            raise ProtocolError("the coordinator has sent a plan before its welcome")
        if self._timeline is not None:
            self._timeline.trace.number = welcome.rank
        home, probe = memory.offer()
        return Core(
            welcome.rank,
            welcome.incarnation,
            welcome.token,
            bounds=Bounds(settings.credit_bytes),
            heartbeat=settings.heartbeat,
            home=home,
            probe=probe,
            allocate=memory.allocate,
            schedule=SCHEDULES[settings.schedule],
        )

    def _carry_out(self, action: protocol.Action, now: float) -> None:
        match action:
            case protocol.Deliver():
                action.sink.write(action.offset, action.payload, action.members, action.exponent)
            case protocol.Complete():
                op, handle = action.op, action.op.handle
                if op.sink is not None and op.present:
                    op.sink.whole()
                op.let_go()
                self._job.finish(handle)
            case protocol.Fail():
                self._job.finish(action.op.handle, action.error)
            case protocol.FetchPlan():
                self._coordinator_protocol.fetch(action.start, now)
            case _:
                self._sockets.carry_out(action, now)
