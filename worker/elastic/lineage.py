"""Decides which checkpoints a job may resume, and which it must not touch. No I/O.

A *run* is a first launch with all of its failovers and automatic restarts. Each start of the job
begins a *segment* of its history, and each checkpoint has a *stamp* with the segments that have led
to it. So a job can tell its own past from another experiment, and from the other side of a split.

- At a first launch, the machines that are present choose among all of their checkpoints.
- A later start resumes only a checkpoint of the run, or the one that the run has begun from.
- What the script has saved or copied into the directory by itself counts as the run's.
- A checkpoint that is neither in the job's past nor was present at the first launch is set aside.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from gradsum.system.run_notes import Identity

Position = tuple[int, int]
"""The step and the epoch of a State."""

START: Final[Position] = (0, 0)
MAX_SEGMENTS: Final = 32  # in a stamp, so that those of all machines fit in a gather
MAX_KNOWN: Final = 2000  # keys in a record, which has to fit in a gather


class Segment(NamedTuple):
    """One start of a job: how many have preceded it, its random name, and its first position."""

    number: int
    name: str
    start: Position


class Stamp(NamedTuple):
    """Where a checkpoint comes from.

    Attributes:
        stage: Which of the script's loops or calls of ``train()`` has saved it.
        history: The last segments, oldest first, including those of the runs that it continues.
    """

    run: str
    stage: int
    history: tuple[Segment, ...]

    def encode(self) -> dict[str, Any]:
        """Return the stamp as checkpoints store it, in values that JSON can hold."""
        history = " ".join(f"{s.number}:{s.name}:{s.start[0]}:{s.start[1]}" for s in self.history)
        return {"run": self.run, "stage": self.stage, "history": history}


def decode_stamp(value: Any) -> Stamp | None:
    """Return the stamp that a checkpoint stores, or None if ``value`` is none."""
    try:
        history = []
        for word in value["history"].split(" "):
            number, name, step, epoch = word.split(":")
            history.append(Segment(int(number), name, (int(step), int(epoch))))
        return Stamp(str(value["run"]), int(value["stage"]), tuple(history[-MAX_SEGMENTS:]))
    except AttributeError, LookupError, OverflowError, TypeError, ValueError:
        return None


class Checkpoint(NamedTuple):
    """A checkpoint on one disk.

    Attributes:
        stamp: None if another program or a release before 0.6.0 has saved it.
        fingerprint: Identifies the content of one without a stamp.
        family: A name that all checkpoints of one training have, if the front end stores one.
        written: When its last file was written, in Unix time.
        arrived: When that file came to this disk. Some ways of copying keep ``written``.
        author: The run whose script has saved it without a stamp, if it tells.
    """

    path: str
    position: Position
    stamp: Stamp | None
    fingerprint: str = ""
    family: str = ""
    written: float = 0.0
    arrived: float = 0.0
    author: str = ""

    @property
    def key(self) -> str:
        """A short name of its state, which is equal for the copies on all disks."""
        source = self.fingerprint if self.stamp is None else self.stamp.history[-1].name
        return hashlib.sha256(ascii((source, *self.position)).encode()).hexdigest()[:16]


class Record(NamedTuple):
    """What the machines of a job know about one stage of their run.

    Attributes:
        stamp: That of the checkpoints that the job saves now.
        origin: The key of the checkpoint from which the stage has begun, or "".
        known: The keys of the checkpoints that were present then, or that a restart has left.
        missing: The ranks without which it has begun at step 0, and which have not come since.
        copies: The keys under which other disks had the state of ``origin``.
    """

    stamp: Stamp
    origin: str = ""
    known: tuple[str, ...] = ()
    missing: tuple[int, ...] = ()
    copies: tuple[str, ...] = ()

    def descends_from(self, checkpoint: Checkpoint) -> bool:
        """Return whether the job has begun from a checkpoint's state, or passed through it."""
        return checkpoint.key in (self.origin, *self.copies) or is_in_past(checkpoint, self.stamp)


class StartTimes(NamedTuple):
    """When a machine has first and last started the script. The defaults are for a new machine."""

    first: float = math.inf
    last: float = math.inf


def is_in_past(checkpoint: Checkpoint, stamp: Stamp) -> bool:
    """Return whether a job with this stamp has passed through the state of a checkpoint."""
    if checkpoint.stamp is None:
        return False
    segment = checkpoint.stamp.history[-1]
    if segment.number < stamp.history[0].number:  # the stamp does not reach back that far
        return checkpoint.stamp.run == stamp.run
    if segment not in stamp.history:
        return False
    later = stamp.history[stamp.history.index(segment) + 1 :]
    return not later or checkpoint.position <= later[0].start


def is_related(checkpoint: Checkpoint, chosen: Checkpoint) -> bool:
    """Return False if a checkpoint is of another training than the one that a job resumes."""
    first, second = checkpoint.stamp, chosen.stamp
    if first is not None and second is not None:
        if first.run == second.run:
            return True
        if first.history[-1].number < second.history[0].number:  # too old for the stamp to tell
            return checkpoint.family == chosen.family
        return first.history[-1] in second.history or second.history[-1] in first.history
    if checkpoint.family and chosen.family:
        return checkpoint.family == chosen.family
    if second is not None:  # its history may have begun at a checkpoint without a stamp
        return checkpoint.position <= second.history[0].start
    return first is None or chosen.position == first.history[0].start


def choose_record(run: str, records: Sequence[Record]) -> Record | None:
    """Return the latest of the records that the machines of a start have of their run."""
    own = [record for record in records if record.stamp.run == run]
    return max(own, key=lambda r: (r.stamp.history[-1].number, -len(r.missing)), default=None)


def is_from_script(
    checkpoint: Checkpoint, run: str, record: Record | None, times: StartTimes
) -> bool:
    """Return whether the script has put a checkpoint on the disk without the run's stamp."""
    stamp = checkpoint.stamp
    if record is not None and checkpoint.key in record.known:
        return False
    if stamp is not None and stamp.run == run:
        return False
    if checkpoint.arrived > times.last:
        return True
    return stamp is None and (checkpoint.written > times.first or checkpoint.author == run)


def precedes_origin(checkpoint: Checkpoint, record: Record | None) -> bool:
    """Return whether an unstamped checkpoint was present when the run resumed a later one."""
    if record is None or checkpoint.stamp is not None or checkpoint.key not in record.known:
        return False
    return bool(record.origin) and checkpoint.position < record.stamp.history[0].start


def may_resume(checkpoint: Checkpoint, identity: Identity, record: Record | None) -> bool:
    """Return whether a machine may offer a checkpoint. ``record`` is None if a stage is new."""
    if record is None and identity.is_founder:
        return True
    if checkpoint.stamp is not None and checkpoint.stamp.run == identity.run:
        return True
    if checkpoint.key in identity.origins:  # a script that skips stages changes their numbers
        return True
    return record is not None and record.descends_from(checkpoint)


def is_new_origin(source: Checkpoint, record: Record) -> bool:
    """Return whether a restarted script resumes a checkpoint from outside of its history."""
    is_of_run = source.stamp is not None and source.stamp.run == record.stamp.run
    return not (is_of_run or record.descends_from(source))


def extend_history(source: Checkpoint | None, name: str, position: Position) -> tuple[Segment, ...]:
    """Return the history of a job that starts at ``position``, from ``source`` or from nothing."""
    if source is None or source.stamp is None:
        return (Segment(0, name, position),)
    history = source.stamp.history
    return (*history, Segment(history[-1].number + 1, name, position))[-MAX_SEGMENTS:]


def must_set_aside(checkpoint: Checkpoint, record: Record) -> bool:
    """Return whether a checkpoint has to be kept out of reach of the job's saves."""
    own, stamp = record.stamp, checkpoint.stamp
    if stamp is not None and stamp.run == own.run and stamp.stage != own.stage:
        return False
    return not (checkpoint.key in record.known or record.descends_from(checkpoint))
