"""Which job a server serves (E15, E16), with the real coordinator and with planted bugs."""

import pytest

from gradsum.errors import GradsumError
from gradsum.proto.control import Hello
from gradsum.scheduler.coordinator.jobs import service_core
from gradsum.scheduler.coordinator.loans import Loans
from gradsum.scheduler.coordinator.members.owned_daemons import OwnedDaemons
from gradsum.scheduler.coordinator.members.rendezvous import Rendezvous
from tests.sim.cluster import Hang
from tests.sim.shared import Job, run_shared


def serve_two_jobs(seed):
    """The launchers of a exit while b ends, which is when the loss of a server would be fatal."""
    with run_shared(seed) as service:
        a = service.start_job("a", serves=True)
        a.train()
        assert {"a0", "a1"} <= a.list_summing()
        b = service.start_job("b")
        b.train()
        assert (a.list_summing(), b.list_summing()) == ({"a0", "a1"}, {"cpu0"})
        a.finish()
        service.sleep(5.0)
        b.lingers = True
        b.end_training()
        service.sleep(1.0)
        for server in a.servers:
            server.stop()
        service.sleep(2.0)
        b.finish()


def take_turns(seed):
    """One job at a time. The launchers of a stay during b, and then start a further job."""
    with run_shared(seed, jobs=0) as service:
        a = service.start_job("a", serves=True)
        a.train()
        assert a.list_summing() == {"a0", "a1", "cpu0"}
        a.finish()
        b = service.start_job("b", serves=seed % 2)
        b.train()
        assert b.list_summing() == {"cpu0", *(server.machine for server in b.servers)}
        b.finish()
        a.start_workers()
        a.train()
        assert a.list_summing() == {"a0", "a1", "cpu0"}
        a.finish()


def refuse_a_launcher(seed):
    with run_shared(seed, jobs=seed % 2) as service:
        a = service.start_job("a")
        a.train()
        version = a.core.job.plans.current.epoch
        b = service.start_job("b", serves=True)
        service.until(lambda: all(isinstance(worker.exit, GradsumError) for worker in b.workers))
        a.train()
        assert a.list_summing() == {"cpu0"}
        for server in b.servers:
            server.stop()
        a.train()
        assert a.core.job.plans.current.epoch == version
        a.finish()


def give_back(seed):
    """The lender trains, does nothing for a long time, or has only one rank left."""
    with run_shared(seed, machines=2) as service:
        a = service.start_job("a")
        service.until(lambda: a.list_summing() == {"cpu0", "cpu1"})
        a.train()
        a.is_idle = seed % 3 == 1
        if seed % 3 == 2:
            a.lingers = True
            a.end_training()
        b = service.start_job("b")
        b.train()
        assert len(b.list_summing()) == 1
        service.until(lambda: a.list_summing() == {"cpu0", "cpu1"} - b.list_summing())
        a.is_idle = False
        if not a.lingers:
            a.train()
        b.finish()
        if not a.lingers:
            service.until(lambda: a.list_summing() == {"cpu0", "cpu1"})
        a.finish()
        assert not any(service.coordinator.core.evicted.values())


def borrow(service):
    a = service.start_job("a")
    service.until(lambda: a.list_summing() == {"cpu0", "cpu1"})
    a.train()
    a.lingers = True
    return a


def keep_an_unread_broadcast(seed):
    with run_shared(seed, machines=2) as service:
        a = borrow(service)
        a.ends_with_broadcast = True
        a.end_training()
        service.until(lambda: a.core.members.left)
        b = service.start_job("b")
        service.sleep(20.0)
        a.finish()
        b.train()
        b.finish()


def lose_a_borrowed_server_at_the_end(seed):
    with run_shared(seed, machines=2) as service:
        a = borrow(service)
        a.end_training()
        service.until(lambda: a.core.members.left)
        (borrowed,) = a.core.members.list_borrowed()
        next(each for each in service.servers if each.machine == borrowed.machine).stop()
        service.sleep(15.0)
        a.finish()


def borrow_behind_a_firewall(seed):
    with run_shared(seed) as service:
        service.network.blocks = lambda one, other: (one.machine[0], other.machine) == ("a", "cpu1")
        a = service.start_job("a")
        a.train()
        service.start_server("cpu1")
        service.sleep(40.0)
        b = service.start_job("b")
        b.train()
        assert b.list_summing() == {"cpu1"}
        a.finish()
        b.finish()


def hide_the_launcher_from_the_workers(seed):
    with run_shared(seed, jobs=seed % 2 * 3, machines=0) as service:
        a = Job(service, "a", serves=True)
        a.start_servers()
        a.owners = [None, None]
        a.start_workers()
        service.until(lambda: a.list_summing() == {"a0", "a1"})
        a.finish()


def start_without_a_server(seed):
    with run_shared(seed, jobs=seed % 2 * 3, servers=2, min_servers=1) as service:
        a = Job(service, "a", serves=False)
        a.start_workers()
        a.train()
        assert a.list_summing() == {"cpu0"}
        assert service.said("starts with 1 of 2 servers")
        service.start_server("cpu1")
        service.until(lambda: a.list_summing() == {"cpu0", "cpu1"})
        a.finish()


CASES = [
    serve_two_jobs,
    take_turns,
    refuse_a_launcher,
    give_back,
    keep_an_unread_broadcast,
    lose_a_borrowed_server_at_the_end,
    borrow_behind_a_firewall,
    hide_the_launcher_from_the_workers,
    start_without_a_server,
]


@pytest.mark.parametrize("seeds", [range(3), pytest.param(range(3, 60), marks=pytest.mark.long)])
@pytest.mark.parametrize("case", CASES)
def test_each_job_has_its_servers(case, seeds):
    for seed in seeds:
        case(seed)


@pytest.mark.parametrize("seed", range(3))
def test_a_lender_that_takes_no_step_delays_another_job_by_at_most_five_seconds(seed):
    with run_shared(seed, machines=2) as service:
        a = service.start_job("a")
        service.until(lambda: a.list_summing() == {"cpu0", "cpu1"})
        a.train()
        a.is_idle = True
        b = service.start_job("b")
        began = service.clock.now
        service.until(b.list_summing)
        assert service.clock.now - began <= 5.0
        a.is_idle = False
        a.train()
        b.finish()
        a.finish()


def keep_waiting(rendezvous, now, original=Rendezvous.open):
    original(rendezvous, now)
    rendezvous._servers_due = float("inf")


@pytest.mark.parametrize(
    ("case", "owner", "name", "bug"),
    [
        (serve_two_jobs, Hello, "owner", ""),
        (take_turns, OwnedDaemons, "list_foreign", lambda self: []),
        (refuse_a_launcher, OwnedDaemons, "hold_back", lambda *_: False),
        (give_back, service_core, "find_lender", lambda *_: None),
        (give_back, Loans, "_must_force", lambda *_: False),
        (keep_an_unread_broadcast, Loans, "_may_have_only_copy", lambda *_: False),
        (start_without_a_server, Rendezvous, "open", keep_waiting),
    ],
    ids=[
        "no owner",
        "no dismissal",
        "no hold",
        "no recall",
        "no forced epoch",
        "forced too early",
        "no minimum",
    ],
)
def test_seeds_find_a_planted_bug(monkeypatch, case, owner, name, bug):
    monkeypatch.setattr(owner, name, bug)
    with pytest.raises((AssertionError, Hang)):
        for seed in range(3):
            case(seed)
