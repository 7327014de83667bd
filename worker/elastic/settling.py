"""What one rank decides about its run and its disk, by the rules of ``lineage``. No I/O.

``RunTracker`` adds the gathers, the notes and the disk, and so does the simulator.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from gradsum.system.run_notes import Identity
from gradsum.worker.elastic import lineage
from gradsum.worker.elastic.lineage import Checkpoint, Position, Record, Stamp

Ranks = Collection[int]

_MAX_MADE: Final = 100  # keys from each machine, so that all fit in a gather


class Memory(NamedTuple):
    """What a machine knows when a stage starts.

    Attributes:
        is_noted: False if the identity is only a proposal.
        has_returned: Whether its disk was present at the first start, under an earlier launcher.
    """

    identity: Identity
    is_noted: bool
    record: Record | None
    has_returned: bool = False


class Visit(NamedTuple):
    """The last use of a directory: by which stage of which start, and whether that has ended."""

    directory: str
    stage: int
    start: str
    has_ended: bool


class Offer(NamedTuple):
    """What a rank tells the others when the job has new ranks.

    Attributes:
        made: The keys of the script's own saves, which a new node may find on a shared disk.
        record: That of the running job. Only a new rank sets the other fields instead.
        name: A random name for the next segment.
        known: The keys of the checkpoints that may stay on its disk.
        source: The checkpoint that it has loaded.
        fit: Largest for the source from which the job has its state.
        is_equal: Whether the source has that state.
    """

    made: Sequence[str]
    record: Record | None = None
    name: str = ""
    run: str = ""
    known: Sequence[str] = ()
    source: Checkpoint | None = None
    fit: Sequence[int] = ()
    is_equal: bool = False


class StageCore:
    """One stage of a run on this rank: one ``autosave``, or one call of ``train()``.

    Attributes:
        loaded: The checkpoint that this rank has loaded before its first ``sync``.
        is_replaced: Whether the rank has since received other weights than those.
        passed_over: The keys of newer ones that the job has chosen not to resume. They are kept.
        source: The one that the job has started from, if this rank was there.
        is_restart: Whether the launchers have started this stage before.
        is_inherited: Whether only replacements start the script's first stage.
    """

    def __init__(
        self, stage: int, memory: Memory, times: lineage.StartTimes, *, has_failover: bool
    ) -> None:
        self.stage, self.memory, self._has_failover = stage, memory, has_failover
        self._identity, self.record = memory.identity, memory.record
        self.loaded: Checkpoint | None = None
        self.source: Checkpoint | None = None
        self.passed_over: set[str] = set()
        self.is_restart = self.is_inherited = self.is_replaced = False
        self._is_settled = False
        self._made: set[str] = set()  # keys of what the script has saved by itself, on any machine
        self._present: set[str] = set()  # keys of what its disk had when this rank was new
        self._reached = 0  # the highest step of this rank
        is_new_machine = self.record is None and not self.stage  # its disk may just be a copy
        self._times = lineage.StartTimes() if is_new_machine else times

    @property
    def stamp(self) -> Stamp | None:
        """The stamp for a checkpoint that is saved now, or None before the first ``sync``."""
        return self.record.stamp if self.record and self._is_settled else None

    @property
    def run(self) -> str:
        """The run's ID. A rank that joins may not know it before its first ``sync``."""
        return self._identity.run

    @property
    def is_founder(self) -> bool:
        """Whether this machine has taken part in the run's first start."""
        return self._identity.is_founder

    def _is_written_by_script(self, checkpoint: Checkpoint) -> bool:
        return lineage.is_from_script(checkpoint, self.run, self.record, self._times)

    def may_resume(self, checkpoint: Checkpoint) -> bool:
        """Return whether this start of the job may load a checkpoint of this disk."""
        if self._is_written_by_script(checkpoint):
            return True
        return lineage.may_resume(checkpoint, self._identity, self.record)

    def precedes_origin(self, checkpoint: Checkpoint) -> bool:
        """Return whether an unstamped checkpoint was present when the run resumed a later one."""
        return lineage.precedes_origin(checkpoint, self.record)

    def is_in_past(self, checkpoint: Checkpoint) -> bool:
        """Return whether the running job has passed through the state of a checkpoint."""
        return self.record is not None and self.record.descends_from(checkpoint)

    def must_keep(self, checkpoint: Checkpoint) -> bool:
        """Return whether no save of the running job may replace or delete a checkpoint."""
        if self.source is not None and checkpoint.key == self.source.key:
            return False
        if checkpoint.key in self.passed_over:
            return True
        if self._is_written_by_script(checkpoint) or checkpoint.key in self._made:
            return False
        return self.record is not None and lineage.must_set_aside(checkpoint, self.record)

    def list_foreign(self, found: Sequence[Checkpoint]) -> list[Checkpoint]:
        """Return the checkpoints that have to be set aside."""
        return list(filter(self.must_keep, found))

    def agree_on_run(self, memories: Sequence[Memory], *, shares_disk: bool) -> None:
        """Take the run of the machine that knows most. ``memories`` are in the order of ranks."""
        root = max(memories, key=lambda each: (each.record is not None, each.is_noted))
        run = root.identity.run
        members = [each.identity for each in memories if each.identity.run == run]
        origins = {key for each in members for key in each.origins}
        self.record = lineage.choose_record(run, [each.record for each in memories if each.record])
        may_choose = self.record is None and not origins
        founders = [m for m in memories if m.identity.is_founder or (m.has_returned and may_choose)]
        is_founder = self.is_founder or (self.memory.has_returned and may_choose)
        is_founder &= run == self.run or not root.is_noted
        if shares_disk:  # so a replacement has a founder's
            is_founder |= any(each.identity.run == run for each in founders)
        self._identity = Identity(run, is_founder, tuple(sorted(origins)))
        self.is_restart = self.record is not None
        self.is_inherited = not (self.stage or founders)

    def list_abandoned(self, visits: Sequence[Visit], directory: str) -> list[str]:
        """Return where earlier starts were interrupted in this stage, if its directory is new.

        A script that skips the stages that have ended gives their numbers to others.
        """
        if any(each.directory == directory for each in visits):
            return []
        return [e.directory for e in visits if e.stage == self.stage and not e.has_ended]

    def find_own(self, found: Sequence[Checkpoint]) -> Checkpoint | None:
        """Return the furthest checkpoint that this run has saved."""
        return find_furthest([each for each in found if each.stamp and each.stamp.run == self.run])

    def note_position(self, position: Position) -> None:
        """Note a step boundary of this rank."""
        self._reached = max(self._reached, position[0])

    def is_superseded(self, found: Sequence[Checkpoint], *, is_evicted: bool) -> bool:
        """Return whether the run has gone on without this node, which must then delete nothing.

        A node that wakes may never hear of its eviction. But on a shared disk, it finds a new save
        beyond the step that it is taking.
        """
        of_stage = [each for each in found if each.stamp and each.stamp.stage == self.stage]
        newest = self.find_own([each for each in of_stage if each.key not in self._present])
        return is_evicted or (newest is not None and newest.position[0] > self._reached + 1)

    def make_offer(
        self, name: str, position: Position, found: Sequence[Checkpoint], *, joins: bool
    ) -> Offer:
        """Return this rank's offer, given the checkpoints on the disk that it looks after."""
        if self._is_settled:  # it has set the foreign ones aside already
            return Offer([each.key for each in found if not each.stamp][:_MAX_MADE], self.record)
        self._present = {each.key for each in found}
        made = [each.key for each in found if self._is_written_by_script(each)]
        known = [each.key for each in found if not joins and self._may_rotate(each, position)]
        offer = Offer(made[:_MAX_MADE], None, name, self.run, known[: lineage.MAX_KNOWN])
        if self.loaded is None:
            return offer
        # None has the job's position if the script has set its counters after loading.
        is_current = self.loaded.position == position
        fit = is_current, not self.is_replaced, *self.loaded.position
        is_equal = is_current and not self.is_replaced
        return offer._replace(source=self.loaded, fit=fit, is_equal=is_equal)

    def _may_rotate(self, checkpoint: Checkpoint, position: Position) -> bool:
        """Return whether a job that starts leaves a checkpoint in place, even outside its past.

        A script may go back in its own run. With ``--failover``, a checkpoint that is behind the
        job may instead be that of the other side of a split.
        """
        if checkpoint.key in self.passed_over:
            return False
        if self.record is None and self.is_founder:
            return True
        if checkpoint.stamp is None or checkpoint.stamp.run != self.run:
            return False
        return checkpoint.position > position or not self._has_failover

    def adopt_offers(self, offers: Sequence[Offer], position: Position, absent: Ranks) -> None:
        """Take the running job's record, or begin a segment. It lacks the ranks ``absent``."""
        self._made = {key for offer in offers for key in offer.made}
        running = next((offer.record for offer in offers if offer.record), None)
        self.record = running or self._begin_segment(offers, position, absent)
        if self.record.stamp.run != self.run:
            self._identity = Identity(self.record.stamp.run, False)
        self._is_settled = True

    def _begin_segment(self, offers: Sequence[Offer], position: Position, absent: Ranks) -> Record:
        self.source = max(offers, key=lambda offer: tuple(offer.fit)).source
        history = lineage.extend_history(self.source, offers[0].name, position)
        stamp = Stamp(offers[0].run, self.stage, history)
        keys = [key for offer in offers for key in offer.known]
        equal = [offer.source for offer in offers if offer.source and offer.is_equal]
        copies = tuple(dict.fromkeys(each.key for each in equal))
        if (record := self.record) is not None:
            if self.source is not None and lineage.is_new_origin(self.source, record):
                record = record._replace(origin=self.source.key, copies=copies)
            known = tuple(dict.fromkeys((*keys, *record.known)))
            return record._replace(stamp=stamp, known=known[: lineage.MAX_KNOWN])
        known = tuple(dict.fromkeys(keys))
        missing: tuple[int, ...] = ()
        if position == lineage.START and not self.stage:
            missing = tuple(sorted(absent))
        origin = "" if self.source is None else self.source.key
        return Record(stamp, origin, known[: lineage.MAX_KNOWN], missing, copies)

    def note_present(self, ranks: Ranks) -> None:
        """Stop counting these ranks as missing."""
        if self.record is not None:
            missing = tuple(rank for rank in self.record.missing if rank not in ranks)
            self.record = self.record._replace(missing=missing)

    def find_missed(
        self, foreign: Sequence[Checkpoint], position: Position, rank: int, *, joins: bool
    ) -> Checkpoint | None:
        """Return the newer work of this machine, if the job has begun at step 0 without it."""
        record = self.record
        if record is None:
            return None
        # A machine that was rebooted while the scripts loaded is back for the first choice.
        is_first_choice = not (self.is_restart or self.is_inherited or self.stage or record.origin)
        is_back = is_first_choice and not (self.is_founder or joins)
        if not (is_back or rank in record.missing):
            return None
        return find_furthest([each for each in foreign if each.position > position])

    def find_unrelated(self, found: Sequence[Checkpoint]) -> Checkpoint | None:
        """Return a checkpoint of another training that a first launch has left in place."""
        source = self.source
        if source is None or self.is_restart:
            return None
        trained = [each for each in found if each.position != lineage.START]
        return find_furthest([each for each in trained if not lineage.is_related(each, source)])


def find_furthest(checkpoints: Sequence[Checkpoint]) -> Checkpoint | None:
    """Return the checkpoint with the highest position."""
    return max(checkpoints, key=lambda each: each.position, default=None)
