"""A coordinator that hears nobody (E17), and jobs that nobody hears (E18)."""

import pytest

from gradsum.proto.control import (
    Failed,
    Heartbeat,
    Pulse,
    Refusal,
    StatusQuery,
    Waiting,
    Welcome,
)
from gradsum.proto.member_protocol import WORKER_SILENCE
from gradsum.proto.plans import PlanAck, PlanMessage

from .driver import CoreDriver, hello
from .service_driver import pulse
from .silent_service import ALL, SERVER, Service, services


@services
@pytest.mark.parametrize("closes_after", [0, 10, 90, None])
@pytest.mark.parametrize("config", [{}, {"min_workers": 1}, {"lease": 3.0}])
def test_members_return_one_by_one_after_the_coordinator_was_cut_off(jobs, closes_after, config):
    service = Service(jobs, **config)
    service.wait(closes_after or 0)
    for peer in () if closes_after is None else ALL:
        service.close(peer)
    service.send(b"operator", StatusQuery(1))
    service.wait(90 - (closes_after or 0))
    back = []
    for peer in ALL:
        back.append(service.reconnect(peer))
        service.wait(4, beat=tuple(back))
    service.wait(15, beat=tuple(back))
    assert not service.lost and not service.over()
    assert len([text for text in service.logs("warning") if "may be cut off" in text]) == 1


@services
def test_a_member_that_does_not_return_is_lost(jobs):
    service = Service(jobs)
    service.wait(30)
    service.wait(10, beat=(b"a0", b"s0"))
    assert not service.lost
    service.wait(1, beat=(b"a0", b"s0"))
    assert "worker rank 1" in service.last(b"a0", Failed).message


@services
def test_a_worker_that_exits_after_its_return_is_lost_at_once(jobs):
    service = Service(jobs)
    service.wait(30)
    service.wait(3, beat=ALL)
    service.close(b"a1")
    service.wait(1, beat=(b"a0", b"s0"))
    assert "its connection closed" in service.last(b"a0", Failed).message


@services
def test_a_plan_that_was_sent_into_the_outage_evicts_no_server(jobs):
    service = Service(jobs, min_workers=1)
    service.close(b"a1")
    service.wait(90)
    service.wait(3, beat=(b"a0", b"s0"))
    service.send(b"s0", PlanAck(service.last(b"s0", PlanMessage).epoch))
    service.wait(30, beat=(b"a0", b"s0"))
    (text,) = service.lost
    assert "worker rank 1" in text


@pytest.mark.parametrize("config", [{}, {"lease": 1.0, "heartbeat": 0.1, "suspect": 0.3}])
def test_an_idle_server_shows_that_the_coordinator_is_not_cut_off(config):
    service = Service(1, **config)
    for _ in range(int(service.config.lease) + (4 if config else 1)):
        service.server(1)
        service.wait(1)
    assert service.lost


@services
def test_the_doubt_ends_after_stall_timeout(jobs):
    service = Service(jobs, stall_timeout=60.0)
    service.wait(59)
    assert not service.lost
    service.wait(10)
    assert service.over() == [True]


@services
def test_a_new_job_waits_while_the_members_of_a_vanished_one_could_return(jobs):
    service = Service(jobs)
    service.wait(100)
    assert "ends unless it is back" in service.ask(5, beat=()).text
    assert isinstance(service.ask(15, beat=()), Welcome)


@services
def test_an_elastic_job_that_is_submitted_again_does_not_join_its_vanished_self(jobs):
    service = Service(jobs, min_workers=1)
    service.close(b"a0")
    service.wait(100)
    welcome = service.ask(15, beat=(), name="a")
    assert not welcome.late and service.over() == [True]


@services
@pytest.mark.parametrize("name", ["a", "b"])
def test_without_the_setting_the_refusal_names_it(jobs, name):
    service = Service(jobs, is_patient=True)
    service.wait(100, beat=SERVER)
    refusal = service.ask(3, name=name)
    assert "has been silent for 10" in refusal.message and "up to 1800 s" in refusal.message
    assert "reclaim_after is not set" in refusal.message and "--reclaim-after" in refusal.hint
    assert not service.over()
    if jobs and name == "b":
        assert "'a'" not in refusal.message + refusal.hint


@services
@pytest.mark.parametrize("changes", [{}, {"name": "a"}, {"name": "a", "run": "x", "local": "off"}])
def test_a_new_job_waits_for_a_silent_one_and_says_why(jobs, changes):
    service = Service(jobs, is_patient=True, reclaim_after=60.0)
    text = service.ask(59, **changes).text
    assert "has been silent for 5" in text and "after 60 s of silence (reclaim_after)" in text
    assert not service.over()
    assert isinstance(service.ask(3, **changes), Welcome)
    assert service.over() == [True]
    service.beat(again := service.reconnect(b"a1"))
    assert "was ended to make way" in service.last(again, Failed).message


def test_a_job_of_another_size_takes_over_a_name_but_not_a_service_of_one_size():
    for jobs, answer, over in ((1, Welcome, [True]), (0, Refusal, [])):
        service = Service(jobs, is_patient=True, reclaim_after=20.0)
        service.wait(30, beat=SERVER)
        assert isinstance(service.ask(2, name="a", world=3), answer)
        assert service.over() == over


@services
def test_a_job_that_trains_refuses_another_within_seconds(jobs):
    service = Service(jobs, is_patient=True, reclaim_after=20.0)
    assert "silent" not in service.ask(4, beat=ALL).message


@services
def test_a_busy_worker_is_not_silent(jobs):
    service = Service(jobs, is_patient=True, reclaim_after=20.0)

    def answer_probes():
        for probe in service.got(pulse(b"a0"), Pulse)[-1:]:
            service.send(pulse(b"a0"), probe)

    for _ in range(30):
        service.wait(1, beat=SERVER)
        answer_probes()
    assert isinstance(service.ask(5, each_second=answer_probes), Refusal)
    assert not service.over()


@services
def test_a_server_that_has_not_reported_keeps_the_job(jobs):
    service = Service(jobs, is_patient=True, reclaim_after=20.0)
    service.omits_report = True
    service.wait(30, beat=SERVER)
    assert "a server has not reported yet" in service.ask(3).message
    assert not service.over()


@services
def test_a_coordinator_that_was_suspended_listens_before_it_reclaims(jobs):
    service = Service(jobs, is_patient=True, reclaim_after=20.0)
    service.wait(5, beat=SERVER)
    service.now += 100
    service.ask(3)
    assert isinstance(service.ask(5, beat=ALL), Refusal)
    assert not service.over()


@pytest.mark.parametrize("limit", [0.0, 20.0])
def test_a_job_without_servers_is_told_of_the_silent_one_that_has_them(limit):
    service = Service(2, is_patient=True, reclaim_after=limit)
    new = (service.worker("b", 0), service.worker("b", 1))
    service.wait(15, beat=(*SERVER, *new))
    text = service.last(b"b0", Waiting).text
    assert "holds the servers is silent" in text and "reclaim_after" in text and "'a'" not in text
    service.wait(7, beat=(*SERVER, *new))
    assert service.over() == ([True] if limit else [])


def test_a_silent_job_stays_while_another_has_all_that_it_needs():
    service = Service(2, is_patient=True, reclaim_after=20.0)
    service.wait(30, beat=SERVER)
    service.server(1)
    service.run("b")
    service.wait(30, beat=(*SERVER, b"s1", b"b0", b"b1"))
    assert not service.over()


@services
def test_a_job_that_dies_with_its_own_server_is_no_outage(jobs):
    service = Service(jobs, serves_once=True)
    for peer in ALL:
        service.close(peer)
    service.wait(6)
    assert "its connection closed" in service.lost[0]


def _start_with_relay():
    """Return a job whose workers push to a relay, and a function that lets its daemons report."""
    driver = CoreDriver(reclaim_after=12.0, lease=600.0)
    driver.send(b"r0", hello("relay", data="tcp://127.0.0.1:1", control="tcp://127.0.0.1:2"))
    driver.gather_members()
    driver.acknowledge()
    driver.send(b"r0", PlanAck(1))
    assert driver.last(b"w0", PlanMessage).machines

    def report(relay_info):
        for peer, info in (b"s0", {WORKER_SILENCE: 0.1}), (b"r0", relay_info):
            driver.send(peer, Heartbeat(driver.tokens[peer], 0, 1, 0, b"", 0.0, info))

    return driver, report


@pytest.mark.parametrize("relay", ["hears nobody", "hears a worker", "of 0.9.0"])
def test_e18_a_relay_counts_only_while_it_hears_a_worker(relay):
    driver, report = _start_with_relay()
    for seconds in range(15):
        silence = float(seconds) if relay == "hears nobody" else 0.1
        report({} if relay == "of 0.9.0" else {WORKER_SILENCE: silence})
        driver.wait(1)
    driver.send(b"new", hello("worker", 0, pid=7))
    assert bool(driver.got(b"new", Welcome)) == (relay == "hears nobody")
