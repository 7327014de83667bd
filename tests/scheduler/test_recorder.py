"""Flight records of the coordinator: who is asked for one, and what its own says."""

from __future__ import annotations

import json
from pathlib import Path

from gradsum.proto.control import Dump, Gather, Heartbeat, StatusQuery
from gradsum.scheduler.coordinator import recorder
from gradsum.scheduler.coordinator.core import DUMP_INTERVAL
from gradsum.scheduler.coordinator.members.events import Action, Event
from gradsum.tracing.recorder import FlightRecorder

from .driver import CoreDriver


def asked(driver: CoreDriver) -> dict[str, int]:
    """How often each was asked to write, the coordinator itself included, since the last call."""
    peers = (*driver.worker_peers, *driver.server_peers)
    found = {peer.decode(): len(driver.got(peer, Dump)) for peer in peers}
    found["coordinator"] = sum(isinstance(action, Dump) for action in driver.actions)
    driver.clear()
    return found


def test_a_stalled_member_makes_all_others_write_one_record() -> None:
    driver = CoreDriver(workers=3, servers=2)
    driver.start()
    driver.send(b"w0", Dump("tensor 'a' version 3"))
    assert driver.last(b"w1", Dump).reason == "worker 0: tensor 'a' version 3"
    driver.send(b"w1", Dump("tensor 'a' version 3"))
    assert asked(driver) == {"w0": 0, "w1": 1, "w2": 1, "s0": 1, "s1": 1, "coordinator": 1}
    driver.now += DUMP_INTERVAL
    driver.send(b"w2", Dump("tensor 'b' version 3"))
    assert asked(driver) == {"w0": 1, "w1": 1, "w2": 0, "s0": 1, "s1": 1, "coordinator": 1}
    driver.step(Dump("SIGUSR1"))
    assert set(asked(driver).values()) == {1}
    driver.send(b"stranger", Dump("nonsense"))
    assert set(asked(driver).values()) == {0}


def test_a_failed_job_is_recorded_before_it_is_forgotten() -> None:
    driver = CoreDriver(workers=2, servers=1)
    driver.start()
    driver.close(b"w1")
    driver.wait(1.0, beat=(b"w0", b"s0"))
    (own,) = [action for action in driver.actions if isinstance(action, Dump)]
    assert own.reason.startswith("the job failed: worker rank 1 (host:pid 101")
    assert [m.reason for m in driver.got(b"s0", Dump)] == [own.reason]
    assert driver.core.status()["failure"]


class Recorded(CoreDriver):
    """A core whose events are noted, as the coordinator's process does."""

    def __init__(self, folder: Path) -> None:
        self.flight = FlightRecorder("coordinator", str(folder))
        super().__init__(workers=2, servers=1)

    def step(self, event: Event) -> list[Action]:
        actions = super().step(event)
        recorder.record_step(self.flight, self.core, event, actions)
        return actions


def test_decisions_are_recorded_but_not_tokens_or_routine_messages(tmp_path: Path) -> None:
    driver = Recorded(tmp_path)
    driver.start()
    before = len(driver.flight._events)
    for _ in range(50):
        driver.beat(b"w0")
        driver.send(
            b"stranger",
            StatusQuery(1),
            Gather(1, "x", 1, b""),
            Heartbeat(b"", 0, 0, 0, b"", 0.0, {}),
        )
    assert len(driver.flight._events) == before
    driver.send(b"w0", Gather(7, "barrier", 1, b"secret value"))
    driver.flight.write("why", None, lambda: recorder.snapshot(driver.core), str)
    (path,) = tmp_path.iterdir()
    text = path.read_text()
    head, *events = map(json.loads, text.splitlines())
    assert (head["members"], head["failure"]) == ([[0, 2], [1, 3]], "")
    assert head["awaited"] == [["gather 'barrier'", [1]]]
    assert [(m["role"], m["number"], m["pid"], m["state"]) for m in head["seen"]] == [
        ("worker", 0, 100, "here"),
        ("worker", 1, 101, "here"),
        ("server", 0, 200, "here"),
    ]
    texts = [(event["kind"], event["text"]) for event in events]
    assert ("heard", "worker 0: Gather req 7, tag barrier, turn 1") in texts
    assert ("log", "job 'job': plan version 1 is active") in texts
    assert [kind for kind, said in texts if said.startswith("PlanMessage")] == ["say", "say"]
    assert "token0" not in text
    assert "secret" not in text
