"""The state machine of the elastic Trainer's run, without a Trainer."""

import pytest

from gradsum.worker.huggingface.phases import TRANSITIONS, Event, Phase, Phases


def begin_step():
    phases = Phases()
    assert phases.process(Event.BEGIN_STEP)
    return phases


def list_collective(phases):
    return [name for name in ("on_log", "on_evaluate", "on_save") if phases.is_collective(name)]


def test_a_step_is_followed_by_its_log_evaluation_and_save():
    phases = begin_step()
    assert phases.is_collective("on_step_end") and not list_collective(phases)
    phases.process_vote(log=True, evaluate=True)
    assert phases.process(Event.BEGIN_LOG)
    assert phases.process(Event.MERGE_LOGS)
    assert not phases.process(Event.MERGE_LOGS), "the nodes merge each log once"
    phases.process_vote(log=False, evaluate=True)
    assert list_collective(phases) == ["on_evaluate"]
    phases.process_vote(log=False, evaluate=False)
    assert phases.process(Event.SAVE)
    assert list_collective(phases) == ["on_save"]
    phases.process_vote(log=False, evaluate=False)
    assert phases.current is Phase.IDLE


@pytest.mark.parametrize("log", [False, True])
def test_each_evaluation_dataset_is_collective_also_if_a_due_log_is_skipped(log):
    phases = begin_step()
    phases.process_vote(log=log, evaluate=True)
    for _ in range(3):
        assert list_collective(phases) == ["on_evaluate"]
        phases.process_vote(log=log, evaluate=False)
    assert phases.process(Event.BEGIN_LOG) == log


def test_what_no_vote_has_made_due_is_not_collective():
    phases = begin_step()
    assert not phases.process(Event.BEGIN_LOG) and not phases.process(Event.SAVE)
    phases.process_vote(log=False, evaluate=False)
    assert not phases.process(Event.BEGIN_LOG) and not list_collective(phases)


@pytest.mark.parametrize("phase", Phase)
def test_a_callback_changes_no_phase(phase):
    phases = Phases()
    phases.current = phase
    with pytest.raises(KeyError), phases.enter_callback():
        assert not any(map(phases.process, Event)) and not list_collective(phases)
        raise KeyError
    assert phases.current is phase


def test_every_phase_is_reached_and_leads_to_the_next_step():
    reached = {following for row in TRANSITIONS.values() for following in row.values()}
    assert reached == set(Phase) - {Phase.IN_CALLBACK} and TRANSITIONS.keys() == set(Phase)
    assert {TRANSITIONS[phase][Event.RESET] for phase in reached} == {Phase.IDLE}
