"""Keeps a loop or a Trainer in its run, by the decisions of ``settling``.

1. ``begin_stage``, before anything is loaded: the starting ranks compare their launchers' notes.
2. The front end loads a checkpoint that ``may_resume`` admits, and sets ``loaded``.
3. ``settle_disks``, whenever new ranks have received the job's state: they learn its history, and
   set aside what they have brought from elsewhere. Nothing is saved before that.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import math
import os
import socket
import sys
import uuid
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, Final, Protocol

from gradsum.errors import Evicted, GradsumError
from gradsum.settings.node_files import CREATED, FAILOVER_VARIABLE
from gradsum.settings.runs import NAME_VARIABLE, make_id
from gradsum.strict import fail_if_strict
from gradsum.system.durability import sync_directory
from gradsum.system.run_notes import RETURNED, Identity, RunNotes
from gradsum.worker.calls.client import Client
from gradsum.worker.elastic import lineage
from gradsum.worker.elastic.lineage import Checkpoint, Position, Record
from gradsum.worker.elastic.rescue import is_job_end
from gradsum.worker.elastic.settling import Memory, Offer, StageCore, Visit
from gradsum.worker.features.nodes import Node

_LOG = logging.getLogger("gradsum.worker")

KEPT: Final = "_kept-"  # and a number; push_to_hub skips names with an underscore
_FIRST_START: Final = "first start"  # in the notes: when this machine's workers first started
_FOUNDED: Final = "founded"  # in the notes: the run for whose first choice it has returned
_MAX_VISITS: Final = 16  # directories of one script that a machine remembers
_MAX_SENDERS: Final = 8  # of a job without nodes, besides the first rank of each machine


class Disk(Protocol):
    """A front end's directory of checkpoints on this machine."""

    directory: Path

    def list_checkpoints(self) -> list[Checkpoint]:
        """Return all that a save could replace or delete, whether it is whole or not."""

    def move_checkpoints(self, checkpoints: Sequence[Checkpoint], folder: Path) -> str:
        """Move checkpoints into an empty folder, and return how to resume the newest there."""


class RunTracker(StageCore):
    """Connects the decisions of one stage to the job, the launcher's notes and the disk.

    Attributes:
        elsewhere: The run's checkpoint in the directory that this stage had before a restart.
    """

    def __init__(self, client: Client, disk: Disk) -> None:
        self._session, self._disk = client.session, disk
        self._node = client.features.find(Node)
        stage = client.turn("stage of a run")
        self._notes = RunNotes.find(os.environ)
        self._key = make_id(sys.argv[:1], stage, disk.directory.absolute())
        settings = self._session.settings
        self._start = make_id(settings.node, settings.restart_count)
        self._noted = self._notes.read_identity()
        identity = self._noted or Identity(uuid.uuid4().hex, not self._session.outside)
        values, directory = self._notes.read_values(), disk.directory.absolute()
        if values.get(_FOUNDED) == identity.run:
            identity = identity._replace(is_founder=True)
        run, scope = values.get(RETURNED, ("", ""))
        has_returned = run == identity.run and bool(scope) and _is_within(directory, scope)
        memory = Memory(identity, self._noted is not None, self._read_record(), has_returned)
        self.elsewhere: Checkpoint | None = None
        self._visits_key = make_id("visits", sys.argv[:1])
        self._visits = self._read_visits()
        self._visit = Visit(str(directory), stage, self._start, False)
        times = _note_start(self._notes, settings.node)
        if self._node is None and settings.restart_count:  # it may have kept its first directory
            times = times._replace(last=math.inf)
        super().__init__(stage, memory, times, has_failover=FAILOVER_VARIABLE in os.environ)
        self._write_visit(has_ended=False)

    def begin_stage(self, list_in: Callable[[Path], Iterable[Checkpoint]] | None = None) -> None:
        """Agree on the run. Collective for the ranks that start the job; others return at once.

        Args:
            list_in: Lists the checkpoints of any directory. None if the script does not resume.
        """
        if self._session.outside:
            return
        found: list[Checkpoint] = []
        if list_in is not None and self._is_sender():
            for directory in self.list_abandoned(self._visits, self._visit.directory):
                with contextlib.suppress(OSError):
                    saves = list_in(Path(directory))
                    found += [each._replace(path=directory) for each in saves]
        left = self.find_own(found)
        ended = [
            make_id(v.directory) for v in self._visits if v.has_ended and v.stage == self.stage
        ]
        own = _encode_memory(self.memory), left and encode_checkpoint(left), ended
        seen = (self._gather("run", own if self._is_sender() else None) or {0: own}).values()
        memories = [_decode_memory(each[0]) for each in seen]
        self.agree_on_run(memories, shares_disk=self._node is None)
        if self.memory.has_returned and self.is_founder:
            self._notes.write_value(_FOUNDED, self.run)
        ended = [key for each in seen for key in each[2]]  # a machine may have missed an end
        found = [decode_checkpoint(each[1]) for each in seen if each[1]]
        self.elsewhere = self.find_own([each for each in found if make_id(each.path) not in ended])

    def end_stage(self) -> None:
        """Note that training has ended, so that a restarted script may skip this stage."""
        self._write_visit(has_ended=True)

    def reopen_stage(self) -> None:
        """Note that this stage was interrupted after all, unless another has begun."""
        if self._read_visits()[-1:] == [self._visit]:
            self._write_visit(has_ended=False)

    def note_position(self, position: Position) -> None:
        if self._visit.has_ended and position[0] > self._reached:  # in the State's next loop
            self._write_visit(has_ended=False)
        super().note_position(position)

    def is_left_behind(self) -> bool:
        """Return whether the job has evicted this node, or has saved later steps without it."""
        session = self._session
        if not (session.has_coordinator and session.elastic):
            return False
        found: list[Checkpoint] = []
        if self._is_settled and self._node is not None and self._has_own_disk():
            with contextlib.suppress(OSError):
                found = self._disk.list_checkpoints()
        return self.is_superseded(found, is_evicted=isinstance(session.failure, Evicted))

    def may_delete(self) -> bool:
        """Return whether this rank may delete or replace a checkpoint now. Not collective."""
        session = self._session
        if session.elastic and session.failure is None and session.has_overslept:
            return False  # it has yet to read the news
        return not self.is_left_behind()

    def settle_disks(self, position: Position, fence: int) -> bool:
        """Give new ranks the job's history, and protect what their disks hold. Collective.

        Returns:
            Whether any machine has moved checkpoints.

        Raises:
            StrictError: If the job has restarted without a machine that now brings its work.
        """
        tag, is_new = f"run at fence {fence}", not self._is_settled
        has_disk = is_new and self._has_own_disk()
        found = self._disk.list_checkpoints() if has_disk else []
        offer = self._describe_offer(position, found)
        try:
            offers = self._gather(tag, offer if self._is_sender() else None)
            self._adopt_offers(list(offers.values()) or [offer], position)
            foreign = self.list_foreign(found)
            self._check_late_machine(foreign, position)
            movers = self._gather(tag, bool(foreign) or None)
            for rank in movers:  # in turn, since they may share a disk
                text = self._set_aside(position) if rank == self._session.rank else None
                self._repeat_on_leader(self._gather(tag, text))
        except GradsumError as error:
            if not is_job_end(error):  # else a rescue follows, which must not replace them either
                raise
            if not self._is_settled:
                self._adopt_offers([offer], position)
            if has_disk:
                self._set_aside(position)
            raise
        finally:
            self._write_record()
        self._warn_of_unrelated([each for each in found if each not in foreign])
        if is_new and position == lineage.START:
            self._warn_of_other_directory()
        return bool(movers)

    def _warn_of_other_directory(self) -> None:
        if self.elsewhere is None or self.source is not None or self._session.local_rank:
            return
        # This is no error even with ``strict``, since a sweep may skip a crashed trial on purpose.
        _LOG.warning(
            "the job restarts at step 0 in %s, although this run has saved step %d in %s. Use the "
            "same directory at every start: name it after the variable %s instead of the time",
            self._visit.directory,
            self.elsewhere.position[0],
            self.elsewhere.path,
            NAME_VARIABLE,
        )

    def _gather(self, tag: str, value: Any) -> dict[int, Any]:
        values = self._session.gather(tag, value)
        return {rank: values[rank] for rank in sorted(values) if values[rank] is not None}

    def _is_first_of_node(self) -> bool:
        return self._node is None or not self._node.local_rank

    def _is_sender(self) -> bool:
        """Return whether this rank sends what it knows. A gather could not hold that of all."""
        session = self._session
        if self._node is not None:
            return not self._node.local_rank
        informed = set(session.ranks).difference(session.roster.joined if self._is_settled else ())
        return not session.local_rank or session.rank in sorted(informed)[:_MAX_SENDERS]

    def _has_own_disk(self) -> bool:
        """Return whether this rank looks after a disk. Without nodes, all ranks share one."""
        if self._node is not None:
            return not self._node.local_rank
        session = self._session
        return session.rank == min(session.ranks) and session.rank not in session.roster.joined

    def _describe_offer(self, position: Position, found: list[Checkpoint]) -> dict[str, Any]:
        if self._is_settled and self._node is not None and self._has_own_disk():
            with contextlib.suppress(OSError):
                found = self._disk.list_checkpoints()
        offer = self.make_offer(uuid.uuid4().hex[:12], position, found, joins=self._is_joining())
        source = offer.source and encode_checkpoint(offer.source)
        return offer._asdict() | {"record": _encode_record(offer.record), "source": source}

    def _is_joining(self) -> bool:
        return self._session.rank in self._session.roster.joined

    def _adopt_offers(self, offers: list[dict[str, Any]], position: Position) -> None:
        absent = set(range(self._session.settings.world_size or 0)).difference(self._session.ranks)
        self.adopt_offers(list(map(_decode_offer, offers)), position, absent)

    def _check_late_machine(self, foreign: list[Checkpoint], position: Position) -> None:
        newest = self.find_missed(foreign, position, self._session.rank, joins=self._is_joining())
        if newest is not None:
            fail_if_strict(
                f"the job has begun at step 0 without {socket.gethostname()}, which was late or "
                f"lost at the start. It is at step {position[0]}, but that machine has step "
                f"{newest.position[0]} in {newest.path}. To resume from there, run the commands "
                "of all machines again"
            )

    def _set_aside(self, position: Position) -> str | None:
        """Move this disk's foreign checkpoints, and return the warning that it has logged."""
        foreign = self.list_foreign(self._disk.list_checkpoints())
        if not foreign:
            return None
        newest, host = max(foreign, key=lambda each: each.position), socket.gethostname()
        kind = "of another run"
        if newest.key in self.passed_over:
            kind = "that the job has passed over"
        elif newest.stamp is not None and newest.stamp.run == self.run:
            kind = "of this run that the job does not continue"
        found = f"{host} has checkpoints {kind}, up to step {newest.position[0]}"
        if newest.stamp is None and newest.position == lineage.START:
            found = f"{host} has checkpoints that are damaged or of another program"
        try:
            folder = create_kept_folder(self._disk.directory)
            remedy = self._disk.move_checkpoints(foreign, folder)
            sync_directory(folder)
            sync_directory(folder.parent)
        except OSError as error:
            text = (
                f"{found}, which cannot be moved ({error}), so the job's saves may replace them. "
                f"To keep them, copy them out of {self._disk.directory.absolute()} now"
            )
        else:
            text = (
                f"{found}; the job is at step {position[0]}. They are kept in "
                f"{folder.absolute()}, where no save replaces them. To resume them, {remedy}"
            )
        _LOG.warning("%s", text)
        return text.encode(errors="backslashreplace").decode()  # a path need not be UTF-8

    def _repeat_on_leader(self, texts: dict[int, str]) -> None:
        session = self._session
        for rank, text in texts.items():
            if rank != session.rank and session.rank == min(session.ranks):
                _LOG.warning("%s", text)

    def _warn_of_unrelated(self, found: list[Checkpoint]) -> None:
        source, other = self.source, self.find_unrelated(found)
        if source is not None and other is not None:
            _LOG.warning(
                "the disks hold unrelated runs: the job resumes step %d from %s, but %s has step "
                "%d of another run in %s, which later saves may delete. To resume or keep that "
                "one, stop the job, and give each run its own directory",
                *(source.position[0], source.path),
                *(socket.gethostname(), other.position[0], other.path),
            )

    def _read_visits(self) -> list[Visit]:
        """Return the script's directories. Earlier stages of this start count as ended."""
        visits = [Visit(*each) for each in self._notes.read_values().get(self._visits_key, ())]
        return [v._replace(has_ended=v.has_ended or v.start == self._start) for v in visits]

    def _write_visit(self, *, has_ended: bool) -> None:
        self._visit = visit = self._visit._replace(has_ended=has_ended)
        if not (self._node or self._session).local_rank:
            others = [each for each in self._read_visits() if each.directory != visit.directory]
            self._notes.write_value(self._visits_key, [*others, visit][-_MAX_VISITS:])

    def _read_record(self) -> Record | None:
        """Return the record of an earlier start. One of this start is that of another script."""
        start, value = self._notes.read_values().get(self._key, (self._start, None))
        return None if start == self._start else _decode_record(value)

    def _write_record(self) -> None:
        if self.record is None or not self._is_settled:
            return
        self.note_present(self._session.ranks)
        record, value = self.record, [self._start, _encode_record(self.record)]
        if not self._is_first_of_node() or self._notes.read_values().get(self._key) == value:
            return
        if self._noted is None or self._noted.run != self.run:
            self._notes.write_identity(self._identity)
        if record.origin:
            self._notes.add_origin(self.run, record.origin)
        self._notes.write_value(self._key, value)


def _is_within(path: Path, parent: str) -> bool:
    return Path(os.path.realpath(path)).is_relative_to(parent)


def _note_start(notes: RunNotes, node_directory: str | None) -> lineage.StartTimes:
    """Return when the launcher has first and last started this machine's workers."""
    last = math.inf
    if node_directory:
        with contextlib.suppress(OSError):
            last = Path(node_directory, CREATED).stat().st_mtime
            if _FIRST_START not in notes.read_values():
                notes.write_value(_FIRST_START, last)
    return lineage.StartTimes(notes.read_values().get(_FIRST_START, math.inf), last)


def create_kept_folder(directory: Path) -> Path:
    """Create a new folder for checkpoints that are set aside, and return it."""
    for number in itertools.count(1):
        folder = directory / f"{KEPT}{number}"
        with contextlib.suppress(FileExistsError):
            folder.mkdir()
            break
    sync_directory(directory)
    return folder


def encode_checkpoint(checkpoint: Checkpoint) -> dict[str, Any]:
    """Return a checkpoint's description in a form that fits a gather."""
    path, stamp = os.fsencode(checkpoint.path), checkpoint.stamp
    return checkpoint._asdict() | {"path": path, "stamp": stamp and stamp.encode()}


def decode_checkpoint(fields: dict[str, Any]) -> Checkpoint:
    """Return the checkpoint that another rank has described."""
    (step, epoch), stamp = fields["position"], lineage.decode_stamp(fields["stamp"])
    path = os.fsdecode(fields["path"])
    return Checkpoint(**fields)._replace(path=path, position=(step, epoch), stamp=stamp)


def _encode_memory(memory: Memory) -> list[Any]:
    return [tuple(memory.identity), memory.is_noted, _encode_record(memory.record)]


def _decode_memory(fields: Sequence[Any]) -> Memory:
    return Memory(Identity(*fields[0]), fields[1], _decode_record(fields[2]))


def _decode_offer(fields: dict[str, Any]) -> Offer:
    source = fields["source"] and decode_checkpoint(fields["source"])
    return Offer(**fields)._replace(record=_decode_record(fields["record"]), source=source)


def _encode_record(record: Record | None) -> list[Any] | None:
    if record is None:
        return None
    lists = list(record.known), list(record.missing), list(record.copies)
    return [record.stamp.encode(), record.origin, *lists]


def _decode_record(value: Any) -> Record | None:
    if value is None or (stamp := lineage.decode_stamp(value[0])) is None:
        return None
    return Record(stamp, value[1], tuple(value[2]), tuple(value[3]), tuple(value[4]))
