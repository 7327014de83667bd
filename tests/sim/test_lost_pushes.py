"""No push to a running value is lost in silence, and no alarm is false, in any order (R5, R6)."""

import itertools

import pytest

from gradsum.scheduler.coordinator.job import RunningJob
from gradsum.scheduler.coordinator.loans import Loans
from gradsum.scheduler.coordinator.receipts import Receipts
from gradsum.worker.protocol import push_audit
from gradsum.worker.protocol.push_audit import PushAudit, Tally
from tests.sim.lost_pushes import (
    DEPART,
    LOSE,
    PUSH,
    READ,
    RECOVER,
    RESTART,
    Case,
    draw_case,
    list_orders,
    run_case,
    run_job,
    run_loan,
)
from tests.sim.oracle import Violation

long = pytest.mark.long
LOST, DOUBT, NOTHING = {2: True}, {2: False}, {}
DEPARTURES = [("leaves", False), *((how, True) for how in ("leaves", "raises", "killed", "frozen"))]


@pytest.mark.parametrize(
    ("case", "is_lost", "told"),
    [
        (Case((PUSH, LOSE, DEPART, RECOVER)), True, LOST),
        (Case((PUSH, LOSE, DEPART, RECOVER), servers=2, pushes=2), True, LOST),
        (Case((PUSH, LOSE, DEPART, RESTART, RECOVER), is_elastic=True), True, LOST),
        (Case((PUSH, LOSE, DEPART, RECOVER, LOSE, RECOVER)), True, LOST),
        (Case((PUSH, DEPART, RESTART, LOSE, RECOVER)), False, NOTHING),
        (Case((PUSH, READ, LOSE, DEPART, RECOVER)), False, NOTHING),
        (Case((PUSH, READ, (READ, 2), LOSE, DEPART, RECOVER)), False, NOTHING),
        (Case((PUSH, DEPART, LOSE, RECOVER)), False, NOTHING),
        (Case((PUSH, LOSE, RECOVER, DEPART)), False, NOTHING),
        (Case((LOSE, DEPART, RECOVER), root=2), True, LOST),
        (Case((PUSH, LOSE, DEPART, RECOVER), "raises", True), True, LOST),
        (Case((PUSH, LOSE, DEPART, RECOVER), "killed", True), True, DOUBT),
        (Case((PUSH, READ, DEPART, LOSE, RECOVER), "killed", True), False, NOTHING),
        (Case((PUSH, LOSE, RECOVER, DEPART), "killed", True), False, NOTHING),
    ],
)
def test_r6_the_reader_is_told_what_is_known(case, is_lost, told):
    assert run_case(case) == (is_lost, told)


@long
@pytest.mark.timeout(0)
@pytest.mark.parametrize(("departure", "is_elastic"), DEPARTURES)
@pytest.mark.parametrize("servers", [1, 2])
@pytest.mark.parametrize("is_rushed", [False, True])
def test_r6_in_all_orders(departure, is_elastic, servers, is_rushed):
    """Each order meets the kinds of loss, and what holds up the recovery, by turns."""
    kinds = itertools.product(("killed", "stopped", "dropped"), ("plan", "report"), (1, 2))
    orders = [*list_orders(), *list_orders(READ), *list_orders(READ, RESTART)]
    losses = []
    for seed, (order, (loss, held, pushes)) in enumerate(zip(orders, itertools.cycle(kinds))):
        case = Case(order, departure, is_elastic, servers, loss, held, is_rushed, pushes, seed=seed)
        losses.append(run_case(case)[0])
    assert len(losses) == 216 and any(losses) and not all(losses)


@long
@pytest.mark.timeout(0)
@pytest.mark.parametrize("start", range(0, 600, 200))
def test_r6_with_several_departures_and_losses(start):
    assert sum(run_case(draw_case(seed))[0] for seed in range(start, start + 200)) > 10


def test_r6_the_coordinator_repeats_a_finding_once_and_does_not_guess():
    with run_job(Case(())) as job:
        job.begin_value()
        for event in (PUSH, DEPART, LOSE, RECOVER, READ):
            job.apply(event)
        assert not job.said("last pushes")
        for event in ((PUSH, 1), LOSE, (DEPART, 1), RECOVER):
            job.apply(event)
        assert job.finish() and job.workers[0].told == {1: True}
        (line,) = [line for line in job.coordinator.log if "last pushes" in line]
        assert "worker 0 reports: the running value 'value' lacks the last pushes of rank 1" in line


def test_r6_a_coordinator_of_0_8_turns_a_loss_into_a_doubt(monkeypatch):
    monkeypatch.setattr(Receipts, "receive", lambda self, member, message: None)
    with run_job(Case(())) as job:
        job.begin_value()
        job.unconfirmed.add(2)
        for event in (PUSH, LOSE, DEPART, RECOVER):
            job.apply(event)
        assert job.finish() and job.workers[0].told == DOUBT


def test_r6_a_receipt_that_comes_after_the_read_is_judged_before_the_reader_exits(monkeypatch):
    with run_job(Case(())) as job:
        job.begin_value()
        reader = job.workers[0]
        monkeypatch.setattr(RunningJob, "has_lost_server", False)
        for event in (PUSH, LOSE, DEPART, RECOVER, READ):
            job.apply(event)
        assert reader.told == DOUBT
        monkeypatch.undo()
        reader.order(reader.leave)
        job.complete()
        assert reader.told == LOST


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(n, marks=long) for n in range(2, 60))])
def test_e16_the_return_of_a_borrowed_server_loses_nothing_and_says_nothing(seed):
    assert run_loan(seed)


def judge_by_parity_alone(patch):
    judge = Tally.judge
    patch.setattr(Tally, "judge", lambda self, *more: judge(self._replace(before=-1), *more))


def count_reads_as_pushes(patch):
    patch.setattr(push_audit, "_changes_value", lambda flight: True)


def trust_a_killed_rank(patch):
    patch.setattr(PushAudit, "record_plan", lambda self, plan, before: None)


@pytest.mark.parametrize(
    ("plant", "case", "finding"),
    [
        (judge_by_parity_alone, Case((PUSH, LOSE, DEPART, RECOVER), pushes=2), "a silent loss"),
        (trust_a_killed_rank, Case((PUSH, LOSE, DEPART, RECOVER), "killed", True), "a silent loss"),
        (count_reads_as_pushes, Case(((READ, 2), LOSE, DEPART, RECOVER)), "a false alarm"),
    ],
)
def test_a_planted_bug_is_found(plant, case, finding, monkeypatch):
    plant(monkeypatch)
    with pytest.raises(Violation, match=finding):
        run_case(case)


@long
def test_a_borrowed_server_that_is_returned_after_the_registration_is_found(monkeypatch):
    monkeypatch.setattr(Loans, "prepare_registration", lambda *arguments: None)
    with pytest.raises(Violation, match="borrowed server"):
        for seed in range(200):
            run_loan(seed)
