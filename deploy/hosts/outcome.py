"""Derives a job's exit code and first failure from the ends of its launchers. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from gradsum.settings.save_notes import UNSAVED

LOST: Final = 4
"""The exit code for a machine whose connection has ended, as for any member that was lost."""


class Failure(NamedTuple):
    """The failure of one machine, and the lines that it had printed last.

    It is no cause if it follows from another failure, or from a signal.
    """

    host: str
    text: str
    is_cause: bool
    lines: tuple[bytes, ...] = ()


class Outcome(NamedTuple):
    """How a job has ended."""

    code: int
    failure: Failure | None = None


def decide(
    codes: dict[str, int], failures: Sequence[Failure], signal: int, *, has_leader: bool
) -> Outcome:
    """Return the outcome of a job whose launchers have all ended.

    Args:
        codes: The exit code of each training machine.
        failures: In the order in which they have arrived.
        signal: The first one that the user has sent, or 0.
        has_leader: Whether the launchers wait for the leader of an elastic job. Any one's success
            is then that of the job.
    """
    if not any(codes.values()) or (has_leader and 0 in codes.values()):
        return Outcome(0)
    failures = [failure for failure in failures if codes[failure.host]]
    first = next((failure for failure in failures if failure.is_cause), None)
    if signal and (first is None or has_leader):
        outcome = Outcome(128 + signal)
    else:
        first = first or failures[0]
        outcome = Outcome(codes[first.host], first)
    if UNSAVED in codes.values() and outcome.code in (LOST, 128 + signal):
        return outcome._replace(code=UNSAVED)
    return outcome
