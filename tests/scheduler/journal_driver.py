"""A driver whose coordinator keeps a journal, and may be killed."""

from __future__ import annotations

from gradsum.proto.control import (
    Heartbeat,
)
from gradsum.scheduler.coordinator.core import CoordinatorCore
from gradsum.scheduler.coordinator.job_phases import JobPhase
from gradsum.scheduler.coordinator.journal.encoding import HEAD, frame, read
from gradsum.scheduler.coordinator.members.durable_state import DurableState
from gradsum.scheduler.coordinator.members.events import Action, Event, WriteRecord

from .driver import CoreDriver


class JournalDriver(CoreDriver):
    """A driver whose core keeps a journal, in memory and as bytes."""

    def __init__(self, workers: int = 2, servers: int = 1, **config: object) -> None:
        super().__init__(workers, servers, **config)
        self.disk = HEAD
        self.durable = DurableState()
        self.core.resume(self.durable, self.now)

    def take(self, event: Event) -> list[Action]:
        named = self.core.preview_registration(event)
        if named is not None:
            self.disk += frame([named])
            self.durable.apply(named)
        actions = super().take(event)
        kept = [action.record for action in actions if isinstance(action, WriteRecord)]
        assert actions[: len(kept)] == [WriteRecord(record) for record in kept], (
            "before any message"
        )
        self.disk += frame(kept) if kept else b""
        if self.core.phase is not JobPhase.FAILED:
            members = self.core.members
            live = *members.workers.values(), *members.servers.values()
            assert {(s.role, s.rank, s.token, s.state) for s in self.durable.seats.values()} == {
                (m.hello.role, m.rank, m.token, m.state.value)
                for m in (*live, *members.relays.members.values())
            }
        return actions

    def restart(self, after: float = 1.0) -> None:
        """kill -9, and another process on the same journal. Nobody is connected to it yet."""
        self.clear()
        self.now += after
        self.durable = DurableState()
        for record in read(self.disk).records:
            self.durable.apply(record)
        self.core = CoordinatorCore(self.config, "c0ffee", lambda: b"new%013d" % int(self.now))
        self.core.resume(self.durable, self.now)

    def back(self, *peers: bytes, step: int = 0, epoch: int = 1) -> None:
        """These reconnect: their next heartbeat comes with another routing id."""
        for peer in peers:
            self.send(peer, Heartbeat(self.tokens[peer], step, epoch, 0, b"", 0.0, {}))

    @property
    def everybody(self) -> tuple[bytes, ...]:
        return (*self.server_peers, *self.worker_peers)


def running(workers: int = 2, servers: int = 1, **config: object) -> JournalDriver:
    driver = JournalDriver(workers, servers, **config)
    driver.start()
    return driver
