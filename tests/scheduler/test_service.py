"""Several jobs on one coordinator: each has a core, servers and limits of its own."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from gradsum.errors import ProtocolError
from gradsum.proto.control import (
    Abort,
    Failed,
    Gather,
    Gathered,
    Heartbeat,
    HeartbeatReply,
    JobEnd,
    Leave,
    Left,
    Pulse,
    Refusal,
    StatusQuery,
    StatusReply,
    StopJob,
    Stopped,
    Waiting,
    Welcome,
)
from gradsum.proto.plans import PlanMessage, Replan
from gradsum.scheduler.coordinator.core import CoordinatorCore
from gradsum.scheduler.coordinator.job_phases import JobPhase
from gradsum.scheduler.coordinator.jobs.rate_limits import BURST, RATE, ConnectionLimits
from gradsum.scheduler.coordinator.members.admission import require_role
from gradsum.scheduler.coordinator.members.events import Stop

from .driver import CoreDriver, hello, spec
from .service_driver import ServiceDriver, pulse


def busy(**options: Any) -> ServiceDriver:
    """Jobs a and b run, each on a server of its own."""
    service = ServiceDriver(**options)
    service.server(0)
    service.run("a")
    service.server(1)
    service.run("b")
    return service


def refused(service: ServiceDriver, peer: bytes) -> Refusal:
    """The refusal of a process that repeats its Hello."""
    assert not service.got(peer, Refusal), "a job may be about to end"
    assert service.got(peer, Waiting)
    return service.last(peer, Refusal)


def test_each_job_has_servers_ranks_and_keys_of_its_own() -> None:
    service = busy()
    assert (service.served("a"), service.served("b")) == ([b"s0"], [b"s1"])
    keys = [service.register(peer, 1, spec("x", 4)) for peer in (b"a0", b"b0", b"a1", b"b1")]
    assert keys == [(0,)] * 4
    service.clear()
    for peer in (b"a0", b"a1"):
        service.send(peer, Gather(2, "who", 1, peer))
    service.send(b"b0", Gather(2, "who", 1, b"b0"))
    assert service.last(b"a0", Gathered).values == {0: b"a0", 1: b"a1"}
    assert not service.got(b"b0", Gathered)


def test_a_lost_worker_ends_its_job_only() -> None:
    service = busy()
    service.clear()
    service.close(b"a1")
    service.wait(2.0, beat=(b"a0", b"b0", b"b1", b"s0", b"s1"))
    assert service.last(b"a0", Failed).kind == "PeerLost"
    assert not service.got(b"b0", Failed)
    service.close(b"a0")
    assert [end.job for end in service.got(b"s0", JobEnd)] == ["a"]
    assert not service.got(b"s1", JobEnd)
    assert [slot.job for slot in service.core.active] == ["b"]


def test_a_server_that_is_free_again_takes_the_next_job() -> None:
    service = busy()
    for peer in (b"a0", b"a1"):
        service.send(peer, Leave("done"))
    assert service.last(b"s0", Refusal).coordinator == "c0ffee", "it is to say hello again"
    service.clear()
    service.worker("c", 0, 1)
    assert "1 of 1 servers" in service.last(b"c0", Waiting).text
    service.server(0)
    assert service.got(b"s0", Welcome)
    assert service.got(b"s0", PlanMessage)[-1].job == "c"


def test_a_server_learns_that_it_waits_before_it_is_taken() -> None:
    service = ServiceDriver()
    service.worker("a", 0, 1)
    service.server(0)
    assert [type(message) for message in service.inbox[b"s0"][:2]] == [Waiting, Welcome]


def test_no_job_gets_two_servers_of_one_agent() -> None:
    service = ServiceDriver(servers=2)
    for number in (0, 1):
        service.server(number, agent="north")
    service.worker("a", 0, 1)
    assert [bool(service.got(peer, Welcome)) for peer in (b"s0", b"s1")] == [True, False]
    service.server(2, agent="south")
    assert service.got(b"s2", Welcome)
    assert not service.got(b"s1", Welcome)


def test_a_lost_server_is_replaced_by_one_that_waits() -> None:
    service = ServiceDriver(servers=2)
    for number in range(3):
        service.server(number)
    service.run("a", 1)
    service.clear()
    service.close(b"s0")
    for _ in range(3):
        service.server(2)
        service.wait(1.0, beat=(b"a0", b"s1"))
    assert service.got(b"s2", Welcome)


def test_a_server_that_hangs_is_given_to_no_job() -> None:
    service = ServiceDriver()
    service.server(0)
    service.wait(10.0)
    service.worker("a", 0, 1)
    assert not service.got(b"s0", Welcome)


def test_a_lone_job_may_fill_the_whole_memory() -> None:
    service = ServiceDriver(jobs=4)
    service.server(0, memory=4000)
    service.run("a", 1)
    assert [s.hello.memory for s in service.core.active[0].core.members.servers.values()] == [4000]


@pytest.mark.parametrize(
    ("job", "world", "text"),
    [
        ("c", 2, "limit of 2 concurrent jobs"),
        ("a", 3, "job 'a' is running with 2 workers"),
        ("c", 9, "asks for 9 workers, this service admits 4"),
    ],
)
def test_a_job_that_asks_for_too_much_is_refused_when_no_job_ends(
    job: str, world: int, text: str
) -> None:
    service = busy(workers=4)
    service.clear()
    service.worker(job, 2, world)
    peer = b"%s2" % job.encode()
    assert text in service.last(peer, Waiting).text
    assert not service.got(peer, Refusal)
    service.now += 1.0
    service.worker(job, 2, world)
    assert text in service.last(peer, Refusal).message
    assert len(service.core.active) == 2


def test_two_jobs_with_one_name_are_told_to_take_two() -> None:
    service = busy()
    service.send(b"x", hello("worker", 0, job="a", world=2, pid=7))
    service.wait(2.0, beat=(b"a0", b"a1", b"b0", b"b1", b"s0", b"s1"))
    refusal = service.last(b"x", Refusal)
    assert "rank 0 is taken by pid" in refusal.message
    assert "give each job its own name (--job, GRADSUM_JOB)" in refusal.hint
    assert not service.got(b"a0", Failed)


@pytest.mark.parametrize("name", ["", "a\nb", "\x1b[2J", "x" * 10_000])
def test_a_name_that_is_no_name_is_refused(name: str) -> None:
    service = ServiceDriver()
    service.send(b"x", hello("worker", 0, job=name, world=1))
    assert service.last(b"x", Refusal).hint
    assert not service.core.active


def test_markup_is_a_name_like_others() -> None:
    service = ServiceDriver()
    service.server(0)
    service.send(b"x", hello("worker", 0, job="<b>&amp;</b>", world=1))
    assert service.core.status()["jobs"][0]["job"] == "<b>&amp;</b>"


def test_a_worker_has_to_say_how_many_there_are() -> None:
    service = ServiceDriver()
    service.worker("a", 0, None)
    service.now += 1.0
    service.worker("a", 0, None)
    assert "the world size of job 'a' is not set" in service.last(b"a0", Refusal).message
    service = ServiceDriver(workers=1)
    service.server(0)
    service.worker("a", 0, None)
    assert service.got(b"a0", Welcome)


def test_stop_ends_one_job_with_an_error_that_says_so() -> None:
    service = busy()
    service.send(b"admin", StopJob(1, "a"))
    assert service.last(b"admin", Stopped) == Stopped(1, "a")
    assert "job 'a' was stopped by the command gradsum stop" in service.last(b"a1", Failed).message
    assert not service.got(b"b0", Failed)
    service.send(b"admin", StopJob(2, "a"))
    assert service.last(b"admin", Stopped).req == 2, "while its workers exit"
    for peer in (b"a0", b"a1"):
        service.close(peer)
    service.send(b"admin", StopJob(3, "a"), StopJob(4, "n" * 9999))
    errors = service.got(b"admin", Failed)
    assert [(e.req, e.kind) for e in errors] == [(3, "UsageError"), (4, "UsageError")]
    assert "no job 'a' is running" in errors[0].message
    assert len(errors[1].message) < 200


def test_the_status_is_that_of_a_job_or_of_all() -> None:
    service = busy()
    service.send(b"x", StatusQuery(1), StatusQuery(2, "b"), StatusQuery(3, "c"))
    every, one = service.got(b"x", StatusReply)
    assert [(job["job"], job["workers"]) for job in every.status["jobs"]] == [("a", 2), ("b", 2)]
    assert (one.status["job"], len(one.status["members"])) == ("b", 2)
    assert service.last(b"x", Failed).req == 3


def test_a_plan_is_changed_only_if_it_is_clear_whose() -> None:
    service = busy()
    service.send(b"x", Replan(1, 4096, 0))
    assert "2 jobs are running" in service.last(b"x", Failed).message


def test_a_member_that_reconnects_comes_back_to_its_own_job() -> None:
    service = busy()
    token = service.tokens[b"b1"]
    service.close(b"b1")
    service.send(b"again", Heartbeat(token, 0, 1, 0, b"", 0.0, {}))
    assert service.got(b"again", HeartbeatReply)
    assert service.core.who(b"again") == "b: worker 1"
    service.send(b"guess", Heartbeat(b"?" * 16, 0, 1, 0, b"", 0.0, {}))
    assert service.last(b"guess", Refusal).coordinator == "c0ffee"


def test_a_server_that_has_dropped_its_job_returns_to_it_as_a_new_member() -> None:
    service = busy()
    service.send(b"again", hello("server", 1, pulse=pulse(b"s1"), restart=1))
    assert service.last(b"again", Welcome).token != service.tokens[b"s1"]
    plan = service.last(b"again", PlanMessage)
    assert (plan.job, [number for number, *_ in plan.lost]) == ("b", [0])


def test_a_routing_id_stays_with_its_job() -> None:
    service = busy()
    service.clear()
    service.send(b"a0", hello("worker", 1, job="b", world=2), Abort("for b"))
    assert service.core.who(b"b1") == "b: worker 1"
    assert not service.got(b"b0", Failed)
    assert "for b" in service.last(b"a1", Failed).message


@pytest.mark.parametrize("name", [b"b0", pulse(b"b0")])
def test_no_job_can_ask_for_the_pulse_of_another(name: bytes) -> None:
    service = ServiceDriver()
    service.server(0)
    service.server(1)
    service.run("b")
    service.worker("a", 0, 1, pulse=name)
    service.clear()
    service.wait(4.0, beat=(b"b0", b"b1", b"s0"))
    assert not service.got(name, Pulse)


def test_a_bug_in_one_core_is_skipped_and_named(monkeypatch: pytest.MonkeyPatch) -> None:
    service = busy()
    step = CoordinatorCore.step

    def fail(core: CoordinatorCore, event: Any, now: float) -> Any:
        if core.members.job == "a":
            raise ZeroDivisionError
        return step(core, event, now)

    for slot in service.core.active:
        monkeypatch.setattr(slot, "step", lambda e, n, core=slot.core: fail(core, e, n))
    service.clear()
    service.wait(3.0, beat=(b"a0", b"b0", b"b1", b"s1"))
    assert "job 'a': Heartbeat was skipped" in service.logs("error")[0]
    assert len(service.got(b"b0", HeartbeatReply)) >= 6
    assert not service.got(b"b0", Failed)


def test_a_leave_may_be_repeated_and_the_job_name_reused() -> None:
    service = busy()
    for peer in (b"a0", b"a1"):
        service.send(peer, Leave("done"))
    service.clear()
    service.send(b"a0", Leave("done"))
    assert service.got(b"a0", Left)
    service.server(2)
    service.send(b"new", hello("worker", 0, job="a", world=1, pid=9))
    assert service.last(b"new", Welcome).world == 1


def test_a_worker_that_begins_the_next_job_of_this_name_waits_for_the_end() -> None:
    service = busy()
    service.send(b"a0", Leave("done"))
    next_one = hello("worker", 0, job="a", world=2, pid=100 * ord("a"))
    service.send(b"n0", next_one)
    assert not service.got(b"n0", Welcome)
    service.send(b"a1", Leave("done"))
    assert service.got(b"n0", Welcome)
    assert [slot.core.phase for slot in service.core.active] == [JobPhase.RUNNING, JobPhase.WAITING]


def test_a_relay_waits_for_its_job() -> None:
    service = ServiceDriver()
    service.server(0)
    relay = hello("relay", 0, job="a", host="host", data="tcp://127.0.0.1:1", control="tcp://h:2")
    service.send(b"r", relay)
    assert "this relay waits for it" in service.last(b"r", Waiting).text
    service.worker("a", 0, 1, local="relay")
    assert service.got(b"r", Welcome)


def test_a_signal_ends_all_jobs() -> None:
    service = busy()
    service.step(Stop("SIGINT"))
    assert [bool(service.got(peer, Failed)) for peer in (b"a0", b"b0")] == [True, True]
    assert service.core.phase is JobPhase.IDLE


def test_every_job_has_a_journal_and_is_resumed(tmp_path: Path) -> None:
    service = busy(journal=tmp_path / "journal")
    assert len(list(tmp_path.iterdir())) == 2
    assert service.register(b"b0", 1, spec("x", 4)) == (0,)
    for slot in service.core.active:
        slot.close()
    damaged = tmp_path / f"journal.{'0' * 32}"
    damaged.write_text("no journal")
    service.clear()
    service.open()
    assert {slot.job for slot in service.core.active} == {"a", "b"}
    for peer in (b"b0", b"b1", b"s1"):
        service.send(b"new " + peer, Heartbeat(service.tokens[peer], 0, 1, 0, b"", 0.0, {}))
        assert service.got(b"new " + peer, HeartbeatReply)
    assert service.register(b"new b1", 1, spec("x", 4)) == (0,)
    for peer in (b"new b0", b"new b1"):
        service.send(peer, Leave("done"))
    assert len(list(tmp_path.iterdir())) == 2, "that of a, and the damaged one"


def test_a_flood_of_one_connection_is_dropped_and_no_other() -> None:
    limits = ConnectionLimits()
    size = 1 << 20
    admitted = sum(limits.admits(b"a", size, 5.0) for _ in range(1000))
    assert admitted == BURST // (size + 2048)
    assert limits.admits(b"b", size, 5.0)
    assert limits.admits(b"a", size, 5.1 + size / RATE)


def test_an_elastic_service_continues_each_job_and_admits_workers_to_the_one_they_name() -> None:
    service = ServiceDriver(min_workers=1)
    service.server(0)
    service.worker("a", None, None)
    assert "this worker waits for it" in service.last(b"a0", Waiting).text
    service.close(b"a0")
    service.run("a")
    service.close(b"a1")
    service.wait(2.0, beat=(b"a0", b"s0"))
    assert not service.got(b"a0", Failed)
    service.send(b"new", hello("worker", None, job="a", pid=9))
    welcome = service.last(b"new", Welcome)
    assert (welcome.rank, welcome.late) == (1, True)


def test_a_coordinator_of_one_job_can_be_told_to_stop_it() -> None:
    driver = CoreDriver()
    driver.start()
    driver.send(b"admin", StopJob(1, "other"), StopJob(2, "job"))
    assert driver.last(b"admin", Failed).req == 1
    assert driver.last(b"admin", Stopped) == Stopped(2, "job")
    assert "was stopped by the command gradsum stop" in driver.last(b"w1", Failed).message


def test_only_an_administrator_sees_or_stops_jobs() -> None:
    for message in (StatusQuery(1), StatusQuery(1, "a"), StopJob(1, "a"), Replan(1, 0, 0)):
        require_role("admin", message, several=True)
        with pytest.raises(
            ProtocolError, match="requires the admin key, but was sent with the worker key"
        ):
            require_role("worker", message, several=True)
    require_role("worker", StatusQuery(1))


@pytest.mark.parametrize("share", [("b*", 3.0), ("a", 3.0)])
def test_the_servers_of_a_job_are_told_its_weight(share: tuple[str, float]) -> None:
    service = ServiceDriver()
    service.maker = service.maker._replace(shares=(share, ("*", 2.0)))
    service.open()
    service.server(0, agent="north")
    service.server(1)
    for job in ("a", "b"):
        service.worker(job, 0, 1)
    assert service.last(b"s0", Welcome).share == (3.0 if share[0] == "a" else 2.0)
    assert service.last(b"s1", Welcome).share == 1.0, "one without an agent has no weight"
