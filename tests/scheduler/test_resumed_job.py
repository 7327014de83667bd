"""Jobs whose members return late to a restarted coordinator, or never (E18b)."""

import pytest

from gradsum.proto.control import Failed, Heartbeat, JobEnd, Left, MemberReport, Refusal, Welcome
from gradsum.proto.plans import PlanAck, PlanMessage
from gradsum.scheduler.coordinator.core import CoordinatorCore
from gradsum.scheduler.coordinator.journal.file import JournalFile
from gradsum.scheduler.coordinator.journaled_core import JournaledCore

from .driver import hello
from .silent_service import ALL, SERVER, Service, services


class Restarted(Service):
    """Job a has run, and its coordinator has just been replaced."""

    def __init__(self, jobs, folder, **config):
        self._path = folder / "journal"
        self._file = None
        self._journaled = None
        self._jobs = jobs
        if jobs:
            config["journal"] = self._path
        super().__init__(jobs, **config)
        self.release()
        self.now += 1
        if jobs:
            self.open()
        else:
            self.core = CoordinatorCore(self.config, "c0ffee", lambda: b"%16f" % self.now)
            self._journaled = None

    def take(self, event):
        if self._jobs:
            return super().take(event)
        self._resume()
        return self._journaled.step(event, self.now)

    def wait(self, seconds, beat=()):
        if not self._jobs:
            self._resume()
        super().wait(seconds, beat)

    def _resume(self):
        if self._journaled is None:
            self._file = JournalFile(self._path)
            self._journaled = JournaledCore(self.core, self._file, "the test", self.now)

    def release(self):
        for file in self.core.active if self._jobs else [self._file]:
            file.close()

    def beat(self, peer, step=0, epoch=1):
        super().beat(peer, step, epoch)
        if peer in SERVER and (plans := self.got(peer, PlanMessage)):
            self.send(peer, PlanAck(plans[-1].epoch))


@pytest.fixture
def restart(tmp_path):
    made = []

    def create(jobs, **config):
        made.append(Restarted(jobs, tmp_path, **config))
        return made[-1]

    yield create
    for service in made:
        service.release()


@services
@pytest.mark.parametrize("heard", [(), SERVER])
@pytest.mark.parametrize("name", ["a", "b"])
@pytest.mark.parametrize(
    "config", [{}, {"lease": 600.0}, {"reclaim_after": 600.0}, {"min_workers": 1}]
)
def test_e18a_a_job_that_does_not_return_makes_way(restart, jobs, heard, name, config):
    service = restart(jobs, **config)
    welcome = service.ask(13, beat=heard, name=name)
    assert isinstance(welcome, Welcome) and not welcome.late
    assert service.over() == [True]
    service.beat(b"a1")
    assert "since the coordinator was restarted" in service.last(b"a1", Failed).message


@services
def test_e18a_a_job_that_has_long_been_away_makes_way_at_once(restart, jobs):
    service = restart(jobs, lease=600.0)
    service.wait(30, beat=SERVER)
    assert isinstance(service.ask(1), Welcome)


@services
def test_e18a_the_next_job_starts_on_a_new_server(restart, jobs):
    service = restart(jobs, lease=600.0)
    for _ in range(13):
        service.server(1)
        new = [service.worker("b", 0), service.worker("b", 1)]
        service.wait(1, beat=tuple(peer for peer in (b"s1", *new) if peer in service.tokens))
    plan = service.last(b"s1", PlanMessage)
    assert (plan.job, len(plan.servers)) == ("b", 1)


@services
@pytest.mark.parametrize("returns", [False, True])
def test_e18b_a_new_server_with_once_sees_only_the_end_of_a_living_job(restart, jobs, returns):
    service = restart(jobs, lease=600.0)
    greeting = hello("server", 1).with_serves_once(True)
    for second in range(14):
        if b"s1" not in service.tokens:
            service.send(b"s1", greeting)
        new = () if returns else (service.worker("b", 0), service.worker("b", 1))
        old = ALL if returns and second > 2 else ()
        service.wait(1, beat=tuple(peer for peer in (b"s1", *new, *old) if peer in service.tokens))
    assert not service.got(b"s1", JobEnd)
    if returns:
        assert jobs or service.got(b"s1", Welcome)
    else:
        assert service.last(b"s1", PlanMessage).job == "b"


def test_e18b_a_new_server_is_drained_at_once_while_no_worker_is_back(restart):
    service = restart(0, lease=600.0)
    service.server(1)
    service.wait(1, beat=(b"s1",))
    report = MemberReport(drains=True)
    service.send(b"s1", Heartbeat(service.tokens[b"s1"], 0, 1, 0, b"", 0.0, {}, report))
    service.wait(1)
    assert service.got(b"s1", Left) and not service.over()


def test_e18a_a_job_that_does_not_return_gives_up_the_only_server(restart):
    service = restart(2, lease=600.0)
    new = (service.worker("b", 0), service.worker("b", 1))
    service.wait(12, beat=(*SERVER, *new))
    assert service.over() == [True]
    assert service.last(b"s0", Refusal).coordinator


@services
@pytest.mark.parametrize("heard", [(), SERVER])
def test_e18a_members_that_return_late_find_their_job(restart, jobs, heard):
    service = restart(jobs)
    service.wait(300, beat=heard)
    service.wait(8, beat=(*heard, b"a0"))
    service.wait(30, beat=ALL)
    assert not service.lost and not service.over()


@services
def test_e18a_members_that_return_in_time_keep_their_place(restart, jobs):
    service = restart(jobs)
    service.ask(8, beat=())
    assert isinstance(service.ask(5, beat=ALL), Refusal)
    assert not service.lost and not service.over()


@services
def test_e18a_a_job_that_its_server_hears_keeps_its_place(restart, jobs):
    service = restart(jobs)
    for _ in range(60):
        service.served = service.now
        service.send(b"new", hello("worker", 0, job="b", world=2, host="new"))
        service.wait(1, beat=SERVER)
    assert not service.got(b"new", Welcome) and not service.over()


@services
@pytest.mark.parametrize("is_patient", [False, True])
def test_e18a_a_missing_rank_gets_the_time_that_the_job_allows(restart, jobs, is_patient):
    service = restart(jobs, is_patient=is_patient)
    service.wait(60, beat=(*SERVER, b"a0"))
    assert bool(service.lost) is not is_patient


@services
def test_e18a_nobody_is_awaited_beyond_stall_timeout(restart, jobs):
    service = restart(jobs, stall_timeout=60.0)
    service.wait(59, beat=SERVER)
    assert not service.over()
    service.wait(10, beat=SERVER)
    assert service.over() == [True]


def test_a_worker_with_more_tensors_than_the_journal_fails_the_job(restart):
    service = restart(0)
    service.send(b"a0", Heartbeat(service.tokens[b"a0"], 0, 1, 3, b"digest", 0.0, {}))
    assert "knows 3 tensors" in service.last(b"a0", Failed).message
