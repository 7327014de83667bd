"""A coordinator of ``--failover`` waits for the machines that have survived, and for no other."""

import random
import secrets

import pytest

from gradsum.errors import ProtocolError
from gradsum.proto.control import (
    CONTROL,
    Hello,
    JobStage,
    LauncherReply,
    LauncherReport,
    Moved,
    Refusal,
    StatusQuery,
    Waiting,
)
from gradsum.proto.limits import PROTOCOL
from gradsum.scheduler.coordinator.core import CoordinatorCore
from gradsum.scheduler.coordinator.job_phases import JobPhase
from gradsum.scheduler.coordinator.members.events import Received, Send
from gradsum.scheduler.coordinator.members.job_settings import Config

LEASE = 4.0


class Host:
    """The coordinator of launcher "b", in a job of three nodes with room for four."""

    def __init__(self, least=2, owner="b"):
        config = Config(6, 1, min_workers=least, max_workers=8, lease=LEASE)
        self.core = CoordinatorCore(config, "id", lambda: secrets.token_bytes(16), owner)
        self.now, self.reports, self.replies = 100.0, {}, {}

    def send(self, peer, message):
        actions = self.core.step(Received(peer.encode(), message), self.now)
        return [a.message for a in actions if isinstance(a, Send) and a.peer == peer.encode()]

    def add(self, name, rank, **fields):
        report = LauncherReport(name, name, "job", "command", (), (6, 2, 8), 2, rank)
        self.reports[name] = report._replace(**{"hosts": name == "b"} | fields)
        self.run(0.5)

    def run(self, seconds):
        for _ in range(int(2 * seconds)):
            self.now += 0.5
            for name, report in self.reports.items():
                self.replies[name] = self.send(name, report)[-1]

    def start_workers(self, name):
        where = "tcp://127.0.0.1:1"
        self.send("server", Hello(PROTOCOL, "server", "", None, None, "b", 1, 0, where, where, b""))
        for local in range(2):
            rank = self.replies[name].rank + local
            place = (rank, 6) if rank < 6 else (None, None)
            hello = Hello(PROTOCOL, "worker", "job", *place, name, local, 1, "", "", b"")
            hello = hello._replace(launcher=name, node_rank=local, node_size=2)
            answers = self.send(f"{name}{local}", hello)
        return answers

    @property
    def has_started(self):
        return self.core.phase is JobPhase.PLANNING


def test_the_job_waits_for_a_survivor_that_saves_but_not_for_a_replacement():
    host = Host()
    host.add("b", 2, has_trained=True)
    host.add("d", 6, has_trained=True, is_behind=True)
    host.add("new", 0)
    host.start_workers("b")
    host.run(3 * LEASE)
    assert not host.has_started and host.replies["b"].awaits_save
    assert "on d (still saving)" in host.start_workers("b")[-1].text
    host.start_workers("d")
    assert host.has_started and sorted(host.core.members.workers) == [2, 3, 6, 7]


def test_a_new_coordinator_gives_all_survivors_the_lease_to_report():
    host = Host()
    host.add("b", 2, has_trained=True)
    host.start_workers("b")
    host.run(LEASE - 1)
    assert not host.has_started
    host.run(1)
    assert host.has_started


def test_a_survivor_that_is_lost_during_the_restart_is_awaited_for_the_lease():
    host = Host()
    host.add("b", 2, has_trained=True)
    host.add("c", 4, has_trained=True)
    host.start_workers("b")
    host.run(LEASE)
    del host.reports["c"]
    host.run(LEASE)
    assert not host.has_started
    host.run(1)
    assert host.has_started and host.replies["b"].losses == 1


def test_below_the_minimum_the_job_waits_for_replacements():
    host = Host(least=4)
    host.add("b", 2, has_trained=True)
    host.start_workers("b")
    host.run(2 * LEASE)
    host.add("new", None)
    assert not host.has_started
    host.start_workers("new")
    assert host.has_started


def test_without_a_survivor_the_job_waits_for_all_its_ranks():
    host = Host()
    host.add("b", 2)
    host.add("same", 2)
    host.add("joiner", None)
    host.start_workers("b")
    host.run(3 * LEASE)
    assert not host.has_started and [reply.rank for reply in host.replies.values()] == [
        2,
        None,
        None,
    ]


def test_replacements_for_all_ranks_leave_a_survivor_the_time_to_report():
    host = Host()
    for name, rank in ("b", 2), ("a", 0), ("c", 4):
        host.add(name, rank)
        host.start_workers(name)
    host.add("d", 6, has_trained=True)
    host.run(2 * LEASE)
    assert not host.has_started
    host.start_workers("d")
    assert host.has_started


@pytest.mark.parametrize("end", ["finished", "stopped"])
def test_a_job_that_has_ended_does_not_start_again(end):
    host = Host()
    host.add("b", 2, has_trained=True)
    host.add("c", 4, has_trained=True, state=end)
    host.add("next", 0, command="another")
    host.start_workers("b")
    del host.reports["c"]
    host.run(3 * LEASE)
    assert not host.has_started and (host.replies["b"].end, host.replies["next"].end) == (end, "")


def test_new_launchers_for_all_ranks_run_a_finished_command_again():
    host = Host()
    host.add("b", 2)
    host.add("old", 0, has_trained=True, state="finished")
    host.start_workers("b")
    host.run(400)  # beyond start_timeout
    assert not host.has_started
    for name, rank in ("a", 0), ("c", 4):
        host.add(name, rank)
        host.start_workers(name)
    host.run(LEASE)
    assert host.has_started
    host.add("a", 0, has_trained=True)
    assert host.replies["a"].end == ""


def test_a_job_below_its_minimum_ends_for_a_machine_that_has_trained_elsewhere(monkeypatch):
    host = Host()
    host.add("b", 2, has_trained=True, trained_under="b")
    host.start_workers("b")
    monkeypatch.setattr(host.core, "_find_stage", lambda: JobStage.SHORT)
    host.add("new", 0)
    assert host.core.members.workers
    host.add("c", 4, has_trained=True, trained_under="a")
    assert not host.core.members.workers


def test_a_coordinator_that_yields_dismisses_its_workers_and_names_the_host():
    host = Host()
    host.add("b", 2)
    host.start_workers("b")
    host.add("b", 2, hosts=False, coordinator="a:7700")
    assert host.core.phase is JobPhase.IDLE
    assert host.send("admin", StatusQuery(1)) == [Moved("a:7700")]
    (answer,) = host.start_workers("b")
    assert type(answer) is Waiting and "a:7700" in answer.text and not host.core.members.workers


def test_ranks_never_overlap_and_survivors_come_first():
    rng, host = random.Random(0), Host()
    host.add("b", 2, has_trained=True)
    for number in range(300):
        host.add(f"m{number}", rng.choice((None, 0, 2, 4, 6, 8)), has_trained=rng.random() < 0.5)
        for name in rng.sample([*host.reports][1:], len(host.reports) // 6 * 3):
            host.add(name, None, state="left")
            del host.reports[name]
        host.run(0.5)
        replies = [(host.replies[name].rank, r.has_trained) for name, r in host.reports.items()]
        ranks = [rank for rank, _ in replies if rank is not None]
        assert len(set(ranks)) == len(ranks) == min(4, len(replies)) and set(ranks) <= {0, 2, 4, 6}
        assert (None, True) not in replies or all(old for rank, old in replies if rank is not None)


def test_an_ordinary_coordinator_refuses_reports_and_none_takes_a_malformed_one():
    ordinary, host = Host(owner=""), Host()
    for each in ordinary, host:
        each.add("b", 0)
    assert (type(ordinary.replies["b"]), type(host.replies["b"])) == (Refusal, LauncherReply)
    with pytest.raises(ProtocolError, match="out of range"):
        CONTROL.decode(CONTROL.encode(host.reports["b"]._replace(workers=0)))


def test_a_worker_key_cannot_make_a_host_yield():
    host = Host()
    host.add("b", 2, token="secret")
    host.start_workers("b")
    host.add("other", 0, hosts=True, lead=(0, 1000, 0))
    seen = host.replies["other"].owner
    assert seen == host.reports["b"]._replace(token="")
    answers = host.send("other", seen._replace(hosts=False))
    assert LauncherReply not in map(type, answers) and host.core.phase is JobPhase.WAITING


def test_a_launcher_of_another_run_gets_no_ranks_and_cannot_end_the_job():
    host = Host()
    host.add("b", 2, has_trained=True, run="ours")
    host.add("c", 4, has_trained=True, run="theirs", progress=(0, 900, 0))
    host.add("d", 0, has_trained=True, run="theirs", state="finished")
    host.start_workers("b")
    host.run(LEASE)
    assert host.has_started and host.replies["c"].rank is None
    assert (host.replies["b"].run, host.replies["b"].end) == ("ours", "")


def test_only_the_launchers_of_the_first_start_are_founders():
    host = Host()
    for name, rank in ("b", 2), ("a", 0), ("c", 4):
        host.add(name, rank)
        host.start_workers(name)
    host.run(LEASE)
    assert host.has_started and host.replies["b"].run == ""  # the start may yet fail
    host.core.members.sealed = True
    host.run(1)
    host.add("late", None)
    assert {reply.run for reply in host.replies.values()} == {host.reports["b"].first_run}
    assert [reply.is_founder for reply in host.replies.values()] == [True, True, True, False]


@pytest.mark.parametrize(("command", "run"), [("command", "command-a"), ("next", "")])
def test_a_replacement_keeps_the_run_of_lost_machines_unless_it_has_another_script(command, run):
    host = Host()
    host.add("b", 2, run="command-a", command=command)
    assert host.replies["b"].run == run


def test_a_standby_whose_host_is_silent_reports_the_failover_itself():
    host = Host()
    host.add("b", 2, hosts=False, has_trained=True, is_behind=True, failover="a:7700")
    host.add("a", 0, hosts=True)
    del host.reports["a"]
    host.run(LEASE / 2)
    (reply,) = host.send("admin", StatusQuery(1))
    assert reply.status["failover"] == (
        "job 'job' has lost its coordinator at a:7700, and restarts by itself; "
        "machines that are alive: b (saving)"
    )
