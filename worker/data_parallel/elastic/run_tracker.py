"""Keeps a loop or a Trainer in its run, by the rules of ``lineage``.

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
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, Protocol

from gradsum.settings.node_files import CREATED, FAILOVER_VARIABLE
from gradsum.settings.runs import make_id
from gradsum.strict import fail_if_strict
from gradsum.system.durability import sync_directory
from gradsum.system.run_notes import Identity, RunNotes
from gradsum.worker.calls.client import Client
from gradsum.worker.data_parallel.elastic import lineage
from gradsum.worker.data_parallel.elastic.lineage import Checkpoint, Position, Record, Stamp
from gradsum.worker.data_parallel.elastic.rescue import FAILURES
from gradsum.worker.features.nodes import Node

_LOG = logging.getLogger("gradsum.worker")

KEPT: Final = "_kept-"  # and a number; push_to_hub skips names with an underscore
_FIRST_START: Final = "first start"  # in the notes: when this machine's workers first started
_MAX_MADE: Final = 100  # keys from each machine, so that all fit in a gather
_MAX_SENDERS: Final = 8  # of a job without nodes, besides the first rank of each machine


class Disk(Protocol):
    """A front end's directory of checkpoints on this machine."""

    directory: Path

    def list_checkpoints(self) -> list[Checkpoint]:
        """Return all that a save could replace or delete, whether it is whole or not."""

    def move_checkpoints(self, checkpoints: Sequence[Checkpoint], folder: Path) -> str:
        """Move checkpoints into an empty folder, and return how to resume the newest there."""


class RunTracker:
    """One stage of a run on this rank: one ``autosave``, or one call of ``train()``.

    Attributes:
        loaded: The checkpoint that this rank has loaded before its first ``sync``.
        is_replaced: Whether the rank has since received other weights than those.
        passed_over: The keys of newer ones that the job has chosen not to resume. They are kept.
        source: The one that the job has started from, if this rank was there.
        is_restart: Whether the launchers have started this stage before.
        is_inherited: Whether only replacements start the script's first stage.
    """

    def __init__(self, client: Client, disk: Disk) -> None:
        self._session, self._disk = client.session, disk
        self._node = client.features.find(Node)
        self.stage = client.turn("stage of a run")
        self.loaded: Checkpoint | None = None
        self.source: Checkpoint | None = None
        self.passed_over: set[str] = set()
        self.is_restart = self.is_inherited = self.is_replaced = False
        self._notes = RunNotes.find(os.environ)
        self._key = make_id(sys.argv[:1], self.stage, disk.directory.absolute())
        settings = self._session.settings
        self._start = make_id(settings.node, settings.restart_count)
        self._noted = self._notes.read_identity()
        self._identity = self._noted or Identity(uuid.uuid4().hex, not self._session.outside)
        self._record = self._read_record()
        self._is_settled = False
        self._made: set[str] = set()  # keys of what the script has saved by itself, on any machine
        times = _note_start(self._notes, settings.node)
        if self._node is None and settings.restart_count:  # it may have kept its first directory
            times = times._replace(last=math.inf)
        is_new_machine = self._record is None and not self.stage  # its disk may just be a copy
        self._times = lineage.StartTimes() if is_new_machine else times

    @property
    def stamp(self) -> Stamp | None:
        """The stamp for a checkpoint that is saved now, or None before the first ``sync``."""
        return self._record.stamp if self._record and self._is_settled else None

    @property
    def run(self) -> str:
        """The run's ID. A rank that joins may not know it before its first ``sync``."""
        return self._identity.run

    @property
    def is_founder(self) -> bool:
        """Whether this machine has taken part in the run's first start."""
        return self._identity.is_founder

    def _is_written_by_script(self, checkpoint: Checkpoint) -> bool:
        return lineage.is_from_script(checkpoint, self.run, self._record, self._times)

    def may_resume(self, checkpoint: Checkpoint) -> bool:
        """Return whether this start of the job may load a checkpoint of this disk."""
        if self._is_written_by_script(checkpoint):
            return True
        return lineage.may_resume(checkpoint, self._identity, self._record)

    def precedes_origin(self, checkpoint: Checkpoint) -> bool:
        """Return whether an unstamped checkpoint was present when the run resumed a later one."""
        return lineage.precedes_origin(checkpoint, self._record)

    def is_in_past(self, checkpoint: Checkpoint) -> bool:
        """Return whether the running job has passed through the state of a checkpoint."""
        return self._record is not None and self._record.descends_from(checkpoint)

    def must_keep(self, checkpoint: Checkpoint) -> bool:
        """Return whether no save of the running job may replace or delete a checkpoint."""
        if self.source is not None and checkpoint.key == self.source.key:
            return False
        if checkpoint.key in self.passed_over:
            return True
        if self._is_written_by_script(checkpoint) or checkpoint.key in self._made:
            return False
        return self._record is not None and lineage.must_set_aside(checkpoint, self._record)

    def begin_stage(self) -> None:
        """Agree on the run. Collective for the ranks that start the job; others return at once."""
        if self._session.outside:
            return
        own = tuple(self._identity), self._noted is not None, _encode_record(self._record)
        seen = self._gather("run", own if self._is_sender() else None) or {0: own}
        root = max(seen, key=lambda rank: (seen[rank][2] is not None, seen[rank][1], -rank))
        (run, _, _), is_noted, _ = seen[root]
        origins = {key for (other, _, keys), *_ in seen.values() if other == run for key in keys}
        is_founder = self._identity.is_founder and (run == self.run or not is_noted)
        if self._node is None:  # all ranks share one disk, so a replacement has a founder's
            is_founder |= any(other == run and founds for (other, founds, _), *_ in seen.values())
        self._identity = Identity(run, is_founder, tuple(sorted(origins)))
        records = filter(None, (_decode_record(each[2]) for each in seen.values()))
        self._record = lineage.choose_record(run, list(records))
        self.is_restart = self._record is not None
        has_founder = any(Identity(*each[0]).is_founder for each in seen.values())
        self.is_inherited = not (self.stage or has_founder)

    def settle_disks(self, position: Position, fence: int) -> bool:
        """Give new ranks the job's history, and protect what their disks hold. Collective.

        Returns:
            Whether any machine has moved checkpoints.

        Raises:
            StrictError: If the job has begun anew without a machine that now brings its work.
        """
        tag, is_new = f"run at fence {fence}", not self._is_settled
        has_disk = is_new and self._has_own_disk()
        found = self._disk.list_checkpoints() if has_disk else []
        offer = self._describe_offer(position, found) | {"made": self._list_made(found)}
        try:
            offers = self._gather(tag, offer if self._is_sender() else None)
            self._adopt_offers(list(offers.values()) or [offer], position)
            foreign = self._list_foreign(found)
            self._check_late_machine(foreign, position)
            movers = self._gather(tag, bool(foreign) or None)
            for rank in movers:  # in turn, since they may share a disk
                text = self._set_aside(position) if rank == self._session.rank else None
                self._repeat_on_leader(self._gather(tag, text))
        except FAILURES:  # a rescue follows, which must not replace them either
            if not self._is_settled:
                self._adopt_offers([offer], position)
            if has_disk:
                self._set_aside(position)
            raise
        finally:
            self._write_record()
        self._warn_of_unrelated([each for each in found if each not in foreign])
        return bool(movers)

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
        if self._is_settled:
            return {"record": _encode_record(self._record)}
        offer: dict[str, Any] = {"name": uuid.uuid4().hex[:12], "run": self.run, "known": []}
        if self.loaded is not None:
            offer["source"] = encode_checkpoint(self.loaded)
            # None has the job's position if the script has set its counters after loading.
            is_current = self.loaded.position == position
            offer["fit"] = [is_current, not self.is_replaced, *self.loaded.position]
            offer["is_equal"] = is_current and not self.is_replaced
        if self._session.rank not in self._session.roster.joined:
            keys = [each.key for each in found if self._may_rotate(each, position)]
            offer["known"] = keys[: lineage.MAX_KNOWN]
        return offer

    def _list_made(self, found: list[Checkpoint]) -> list[str]:
        """Return the keys of the script's own saves, which a new node may find on a shared disk."""
        made = [each for each in found if self._is_written_by_script(each)]
        if self._is_settled and self._node is not None and self._has_own_disk():
            with contextlib.suppress(OSError):  # it has set the foreign ones aside already
                made = [each for each in self._disk.list_checkpoints() if each.stamp is None]
        return [each.key for each in made][:_MAX_MADE]

    def _may_rotate(self, checkpoint: Checkpoint, position: Position) -> bool:
        """Return whether a job that starts leaves a checkpoint in place, even outside its past.

        A script may go back in its own run. With ``--failover``, a checkpoint that is behind the
        job may instead be that of the other side of a split.
        """
        if checkpoint.key in self.passed_over:
            return False
        if self._record is None and self.is_founder:
            return True
        if checkpoint.stamp is None or checkpoint.stamp.run != self.run:
            return False
        return checkpoint.position > position or FAILOVER_VARIABLE not in os.environ

    def _adopt_offers(self, offers: list[dict[str, Any]], position: Position) -> None:
        """Take the record of the running job, or begin a segment if all ranks are new."""
        self._made = {key for offer in offers for key in offer["made"]}
        running = (_decode_record(offer.get("record")) for offer in offers)
        self._record = next(filter(None, running), None) or self._begin_segment(offers, position)
        if self._record.stamp.run != self.run:
            self._identity = Identity(self._record.stamp.run, False)
        self._is_settled = True

    def _begin_segment(self, offers: list[dict[str, Any]], position: Position) -> Record:
        if loaded := [offer for offer in offers if "source" in offer]:
            self.source = decode_checkpoint(max(loaded, key=lambda offer: offer["fit"])["source"])
        history = lineage.extend_history(self.source, offers[0]["name"], position)
        stamp = Stamp(offers[0]["run"], self.stage, history)
        keys = [key for offer in offers for key in offer["known"]]
        equal = [decode_checkpoint(offer["source"]) for offer in loaded if offer["is_equal"]]
        copies = tuple(dict.fromkeys(each.key for each in equal))
        if (record := self._record) is not None:
            if self.source is not None and lineage.is_new_origin(self.source, record):
                record = record._replace(origin=self.source.key, copies=copies)
            known = tuple(dict.fromkeys((*keys, *record.known)))
            return record._replace(stamp=stamp, known=known[: lineage.MAX_KNOWN])
        known = tuple(dict.fromkeys(keys))
        missing: tuple[int, ...] = ()
        if position == lineage.START and not self.stage:
            missing = tuple(range(self._session.settings.world_size or 0))
        origin = "" if self.source is None else self.source.key
        return Record(stamp, origin, known[: lineage.MAX_KNOWN], self._list_absent(missing), copies)

    def _list_absent(self, ranks: tuple[int, ...]) -> tuple[int, ...]:
        return tuple(sorted(set(ranks).difference(self._session.ranks)))

    def _list_foreign(self, found: list[Checkpoint]) -> list[Checkpoint]:
        return list(filter(self.must_keep, found))

    def _check_late_machine(self, foreign: list[Checkpoint], position: Position) -> None:
        record, session = self._record, self._session
        if not foreign or record is None:
            return
        # A machine that was rebooted while the scripts loaded is back for the first choice.
        is_first_choice = not (self.is_restart or self.is_inherited or self.stage or record.origin)
        is_back = is_first_choice and not (self.is_founder or session.rank in session.roster.joined)
        if not (is_back or session.rank in record.missing):
            return
        newest = max(foreign, key=lambda each: each.position)
        if newest.position > position:
            fail_if_strict(
                f"the job has begun at step 0 without {socket.gethostname()}, which was late or "
                f"lost at the start. It is at step {position[0]}, but that machine has step "
                f"{newest.position[0]} in {newest.path}. To resume from there, run the commands "
                "of all machines again"
            )

    def _set_aside(self, position: Position) -> str | None:
        """Move this disk's foreign checkpoints, and return the warning that it has logged."""
        foreign = self._list_foreign(self._disk.list_checkpoints())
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
        source = self.source
        if source is None or self.is_restart:
            return
        trained = [each for each in found if each.position != lineage.START]
        if others := [each for each in trained if not lineage.is_related(each, source)]:
            other = max(others, key=lambda each: each.position)
            _LOG.warning(
                "the disks hold unrelated runs: the job resumes step %d from %s, but %s has step "
                "%d of another run in %s, which later saves may delete. To resume or keep that "
                "one, stop the job, and give each run its own directory",
                *(source.position[0], source.path),
                *(socket.gethostname(), other.position[0], other.path),
            )

    def _read_record(self) -> Record | None:
        """Return the record of an earlier start. One of this start is that of another script."""
        start, value = self._notes.read_values().get(self._key, (self._start, None))
        return None if start == self._start else _decode_record(value)

    def _write_record(self) -> None:
        if self._record is None or not self._is_settled:
            return
        record = self._record._replace(missing=self._list_absent(self._record.missing))
        self._record, value = record, [self._start, _encode_record(record)]
        if not self._is_first_of_node() or self._notes.read_values().get(self._key) == value:
            return
        if self._noted is None or self._noted.run != self.run:
            self._notes.write_identity(self._identity)
        if record.origin:
            self._notes.add_origin(self.run, record.origin)
        self._notes.write_value(self._key, value)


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


def _encode_record(record: Record | None) -> list[Any] | None:
    if record is None:
        return None
    lists = list(record.known), list(record.missing), list(record.copies)
    return [record.stamp.encode(), record.origin, *lists]


def _decode_record(value: Any) -> Record | None:
    if value is None or (stamp := lineage.decode_stamp(value[0])) is None:
        return None
    return Record(stamp, value[1], tuple(value[2]), tuple(value[3]), tuple(value[4]))
