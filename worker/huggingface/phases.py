"""The phases of a Trainer's run, which say whether all ranks reach its next event.

The Trainer logs, evaluates and saves after a step. Those events are collective if a vote has made
them due. The same events occur on one node alone when a callback or a subclass causes them.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum, auto
from typing import Final


class Phase(Enum):
    """Where a rank is in the Trainer's loop."""

    IDLE = auto()  # between steps, with nothing due
    IN_STEP = auto()  # a request to stop waits for the vote at the step's end
    LOG_DUE = auto()
    LOG_AND_EVALUATION_DUE = auto()
    LOGGING = auto()  # the nodes have yet to merge their logs
    LOGGED = auto()
    EVALUATING = auto()
    SAVED = auto()  # all ranks go on to on_save
    IN_CALLBACK = auto()


class Event(Enum):
    """What moves a run from one phase to another."""

    BEGIN_STEP = auto()
    VOTE_FOR_NOTHING = auto()
    VOTE_FOR_LOG = auto()
    VOTE_FOR_EVALUATION = auto()
    VOTE_FOR_BOTH = auto()
    BEGIN_LOG = auto()
    MERGE_LOGS = auto()
    SAVE = auto()
    RESET = auto()


_VOTES: Final = {
    Event.VOTE_FOR_NOTHING: Phase.IDLE,
    Event.VOTE_FOR_LOG: Phase.LOG_DUE,
    Event.VOTE_FOR_EVALUATION: Phase.EVALUATING,
    Event.VOTE_FOR_BOTH: Phase.LOG_AND_EVALUATION_DUE,
}
_BETWEEN_STEPS: Final = {**_VOTES, Event.SAVE: Phase.SAVED, Event.RESET: Phase.IDLE}
# A vote follows each evaluation dataset, and another dataset may follow the vote.
_BETWEEN_EVALUATIONS: Final = {
    **_BETWEEN_STEPS,
    Event.VOTE_FOR_NOTHING: Phase.EVALUATING,
    Event.VOTE_FOR_LOG: Phase.LOG_AND_EVALUATION_DUE,
}

TRANSITIONS: Final[dict[Phase, dict[Event, Phase]]] = {
    Phase.IDLE: {**_BETWEEN_STEPS, Event.BEGIN_STEP: Phase.IN_STEP},
    Phase.IN_STEP: {**_VOTES, Event.RESET: Phase.IDLE},
    Phase.LOG_DUE: {**_BETWEEN_STEPS, Event.BEGIN_LOG: Phase.LOGGING},
    Phase.LOG_AND_EVALUATION_DUE: {**_BETWEEN_EVALUATIONS, Event.BEGIN_LOG: Phase.LOGGING},
    Phase.LOGGING: {Event.MERGE_LOGS: Phase.LOGGED, Event.RESET: Phase.IDLE},
    Phase.LOGGED: {**_VOTES, Event.RESET: Phase.IDLE},
    Phase.EVALUATING: _BETWEEN_EVALUATIONS,
    Phase.SAVED: _BETWEEN_STEPS,
    Phase.IN_CALLBACK: {},
}
"""An event that a phase does not list changes nothing: subclasses may log or save at any time."""


class Phases:
    """The state machine of one rank."""

    def __init__(self) -> None:
        self.current = Phase.IDLE

    def process(self, event: Event) -> bool:
        """Follow the transition for an event, and return whether the current phase has one."""
        following = TRANSITIONS[self.current].get(event)
        if following is None:
            return False
        self.current = following
        return True

    def process_vote(self, *, log: bool, evaluate: bool) -> None:
        """Follow the transition for the result of a vote."""
        if log and evaluate:
            self.process(Event.VOTE_FOR_BOTH)
        elif log:
            self.process(Event.VOTE_FOR_LOG)
        elif evaluate:
            self.process(Event.VOTE_FOR_EVALUATION)
        else:
            self.process(Event.VOTE_FOR_NOTHING)

    def is_collective(self, name: str) -> bool:
        """Return whether all ranks reach the callbacks' event with this name, and vote after it."""
        if name == "on_evaluate":
            return self.current in (Phase.EVALUATING, Phase.LOG_AND_EVALUATION_DUE)
        if name == "on_save":
            return self.current is Phase.SAVED
        return name in ("on_step_end", "on_epoch_end")

    @contextmanager
    def enter_callback(self) -> Iterator[None]:
        """Treat the events inside the block as this node's own."""
        before, self.current = self.current, Phase.IN_CALLBACK
        try:
            yield
        finally:
            self.current = before
