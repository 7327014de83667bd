"""What status, top, doctor and the metrics show of a service, with real cores on virtual time."""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Any

import pytest

from gradsum.config import load
from gradsum.deploy.inspect import doctor, jobs, status
from gradsum.deploy.inspect.top import run
from gradsum.deploy.inspect.top.render import Viewport, render
from gradsum.proto.control import Abort, Leave, StopJob
from gradsum.proto.plans import PlanAck, PlanMessage
from gradsum.scheduler.coordinator.members.events import Action, Event, JobOver, Log
from gradsum.scheduler.coordinator.members.member import ROLES
from gradsum.scheduler.coordinator.monitoring import CoordinatorMonitoring, JobView, ServiceView
from gradsum.scheduler.coordinator.table_directory import TableDirectory
from tests.scheduler.driver import CoreDriver, hello, relay
from tests.scheduler.metrics import scrape
from tests.scheduler.service_driver import ServiceDriver

SETTINGS = load({"coordinator": "127.0.0.1:1"}, {})


class Service(ServiceDriver):
    """A service whose actions reach its monitoring, as they do in the daemon."""

    def __init__(self) -> None:
        super().__init__()
        self.maker = self.maker._replace(evicted=dict.fromkeys(ROLES, 0))
        self.open()
        self.monitoring = CoordinatorMonitoring(None, ServiceView(self.core), TableDirectory(9.0))

    def step(self, event: Event) -> list[Action]:
        actions = super().step(event)
        for action in actions:
            if isinstance(action, Log):
                self.monitoring.note(action.level, action.text, action.job)
            elif isinstance(action, JobOver):
                self.monitoring.finish(action.outcome)
        return actions

    def start_two_jobs(self) -> None:
        for number, job in enumerate("ab"):
            self.server(number, "agent")
            self.run(job)

    def status(self, job: str = "") -> dict[str, Any]:
        (core,) = [each.core for each in self.core.active if each.job == job] or [self.core]
        return self.monitoring.extend(core.status())

    def metrics(self) -> dict[tuple[str, ...], float]:
        return scrape(*self.monitoring._snapshots())

    def top(self, height: int = 50) -> list[str]:
        lines = render(run.StatusPoller(SETTINGS, 1.0, overview=True)(), Viewport(99, height))
        return [" ".join("".join(span.text for span in line).split()) for line in lines]

    def doctor(self) -> dict[str, doctor.Finding]:
        return {each.name: each for each in doctor._service(doctor.CheckContext(SETTINGS, 1.0))}


@pytest.fixture
def service(monkeypatch: pytest.MonkeyPatch) -> Service:
    found = Service()
    monkeypatch.setattr(time, "monotonic", lambda: found.now)
    monkeypatch.setattr(doctor, "reachable", lambda *_: None)
    for command in (doctor, jobs, run):
        monkeypatch.setattr(command, "ask", lambda *words: found.status(*words[3:]))
    return found


def texts(events: Iterable[Any]) -> str:
    return "\n".join(event.text for event in events)


def test_idle_servers_are_counted_until_they_are_silent(service: Service) -> None:
    assert service.doctor()["server pool"].level == "warn"
    service.server(0, "one")
    service.server(1, "two")
    found = service.metrics()
    assert found["gradsum_pool_servers", "state=idle"] == found["gradsum_servers", "job_name="] == 2
    assert service.top()[0] == "no job 2 servers: 2 idle"
    assert "pool     2 servers: 2 idle" in status.describe(service.status())
    assert {finding.level for finding in service.doctor().values()} == {"ok"}
    service.now += 10
    service.server(1, "two")
    assert service.top()[0] == "no job 2 servers: 1 idle, 1 silent"
    assert service.doctor()["server 127.0.0.1:5200"].level == "fail"


def test_the_processes_of_one_agent_are_one_server(service: Service) -> None:
    service.start_two_jobs()
    (server,) = service.status()["service"]["pool"]
    assert (server["state"], server["jobs"], server["available"]) == ("serving", 2, False)
    assert service.metrics()["gradsum_jobs", "state=running"] == 2
    lines = service.top()
    assert lines[0] == "2 jobs 1 server: 1 serving"
    assert {"a 2 0 - running", "b 2 0 - running"} <= set(lines)
    assert all(len(service.top(height)) <= height for height in range(1, 10))
    found = service.doctor()
    assert "(2 jobs)" in found["coordinator"].text
    assert found["job a"].level == found["job b"].level == "ok"


def test_finished_jobs_keep_their_outcome(
    service: Service, capsys: pytest.CaptureFixture[str]
) -> None:
    service.start_two_jobs()
    service.send(b"a0", Abort(*["bad \x1b[2J"] * len(Abort._fields)))
    service.send(b"admin", StopJob(1, "b"))
    for peer in (b"a1", b"b0", b"b1"):
        service.close(peer)
    finished = service.status()["service"]["finished"]
    assert [(job["job"], job["state"]) for job in finished] == [("b", "stopped"), ("a", "failed")]
    found = service.metrics()
    assert found["gradsum_finished_jobs_total", "outcome=failed"] == 1
    assert found["gradsum_evictions_total", "role=worker"] == 1, "also while no job runs"
    assert service.doctor()["finished jobs"].text.startswith("1 failed, 1 stopped")
    jobs.show(SETTINGS, 1.0, as_json=False)
    for shown in (capsys.readouterr().out, "\n".join(service.top())):
        assert "stopped" in shown and "failed" in shown and "\x1b" not in shown


def test_each_run_of_a_job_has_its_own_events(service: Service) -> None:
    service.start_two_jobs()
    for peer in (b"a0", b"a1"):
        service.send(peer, Leave("first run"))
    service.clear()
    service.worker("a", 0, pid=7)
    live = service.monitoring._live()
    events = {job["status"]["job"]: texts(job["events"]) for job in live["jobs"]}
    assert "job 'b'" in events["b"] and "job 'a'" not in events["b"]
    assert "first run" not in events["a"]
    (done,) = live["service"]["finished"]
    assert done["state"] == "done"
    assert "first run" in texts(done["events"]) and "job 'b'" not in texts(done["events"])


def test_a_lost_server_is_down_until_its_job_ends(service: Service) -> None:
    service.server(0)
    service.run("a")
    service.send(b"s0", Leave("shutdown"))
    assert service.metrics()["gradsum_member_up", "job_name=a", "role=server", "number=0"] == 0
    assert service.doctor()["job a"].level == "warn"


def test_a_job_without_a_server_says_what_it_waits_for(service: Service) -> None:
    service.start_two_jobs()
    service.send(b"s0", Leave("shutdown"))
    assert service.doctor()["job a"].text == "waiting for a replacement server"
    assert "a 2 0 - running: a replacement server" in service.top()


def test_doctor_checks_the_servers_and_relays_of_every_job(service: Service) -> None:
    service.server(0, "agent")
    service.run("a")
    assert service.doctor()["server 0"].level == "ok"
    service.server(1, "agent")
    service.send(b"r", relay(1, job="b"))
    service.worker("b", 0, 1, machine="one", local="relay")
    for peer in (b"s1", b"r"):
        service.send(peer, PlanAck(service.last(peer, PlanMessage).epoch))
    assert {finding.level for finding in service.doctor().values()} == {"ok"}
    service.close(b"r")
    service.close(b"s1")
    failed = {name for name, finding in service.doctor().items() if finding.level == "fail"}
    assert failed == {"server 0 of job b", "relay 0 of job b"}


def test_doctor_reports_the_job_of_a_coordinator_without_jobs(
    service: Service, monkeypatch: pytest.MonkeyPatch
) -> None:
    driver = CoreDriver(2, 1)
    monitoring = CoordinatorMonitoring(None, JobView(driver.core), TableDirectory(9.0))
    monkeypatch.setattr(doctor, "ask", lambda *_: monitoring.extend(driver.core.status()))
    assert service.doctor()["members"].level == "warn"
    driver.send(b"s0", hello("server", 0))
    assert {finding.level for finding in service.doctor().values()} == {"ok"}
    driver.start()
    assert service.doctor()["job job"].level == "ok"
    driver.send(b"s0", Leave("shutdown"))
    assert service.doctor()["job job"].level == "warn"
