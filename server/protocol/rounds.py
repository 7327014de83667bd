"""Accumulation of pushes until the sum of their slice is complete (I3, S1, S2, S6). No I/O.

- A frame of another epoch, or with an unknown key, never reaches a slot. Its header
  is checked before its payload is touched.
- A push is counted once, however often it is retransmitted.
- A round is complete when all writers of the plan have contributed. Therefore all rounds are
  checked again when ranks are lost or exhausted (E3, E7).
- Frames that wait for their plan, or for their turn, share one budget of bytes.
- A rank that pushes in another order than the others is told which rounds wait for it (F3).
"""

from __future__ import annotations

from collections import defaultdict

from gradsum.errors import ProtocolError
from gradsum.proto import data, peer
from gradsum.proto.codings.names import form_of
from gradsum.proto.data import Frame, Header
from gradsum.proto.dtypes import CODES, NAMES, dense, numbers_of
from gradsum.scheduler.plan.policy import SUM
from gradsum.scheduler.transfer.credit import FRAME_COST
from gradsum.scheduler.transfer.reminders import Reminders
from gradsum.server.protocol.backlog import Backlog
from gradsum.server.protocol.egress import Egress
from gradsum.server.protocol.level import Level
from gradsum.server.protocol.shard_state import ShardState
from gradsum.server.protocol.slot import ByteBudget, CompletedRound, Push, Slot, Verdict
from gradsum.server.protocol.takeover import Takeover
from gradsum.server.reduce.adder import Adder
from gradsum.server.reduce.buffers import wider


class Rounds:
    """Adds incoming pushes to the per-slice sums in ``state`` and sends results via ``egress``."""

    def __init__(
        self,
        state: ShardState,
        level: Level,
        egress: Egress,
        takeover: Takeover,
        backlog: Backlog,
        *,
        adder: Adder,
        parking: ByteBudget,
        counters: dict[str, int],
    ) -> None:
        self._state = state
        self._level = level
        self._egress = egress
        self._links = egress.links
        self._takeover = takeover
        self._backlog = backlog
        self._adder = adder
        self._counters = counters
        self.parking = parking
        self.expected = 0
        """The pushes that must follow the last one before a sum completes, or 0 if unknown."""
        self._reminders: dict[tuple[int, ...], Reminders[Slot]] = defaultdict(Reminders)  # by ranks

    def receive(self, frame: Frame) -> None:
        """Add a pushed slice to its sum, unless the push is a duplicate, stale or early.

        Raises:
            ProtocolError: If the push is invalid. No slot is modified in that case.
        """
        rank, header, state = frame.peer, frame.header, self._state
        self.expected = 0
        if header.epoch < state.epoch:  # its sender pushes it again under the new plan (C5)
            self._counters["stale"] += 1
            return
        slot = None
        if header.epoch == state.epoch:
            # For speed, only a slice's first push makes the call that creates its slot.
            slot = state.slots.get((header.key, header.slice)) or state.slot(
                header.key, header.slice
            )
        if slot is None:
            self._counters["parked"] += 1
            self._backlog.park(rank, frame)
        elif frame.payload is None and header.length:  # the backlog had no room for the payload
            self._links.tell(rank, peer.Resend(slot.key, slot.index, header.version))
        elif header.kind == data.GIVEN:
            self._takeover.adopt_sum(slot, frame)
        elif slot.gathering is not None:
            slot.deferred[rank] = header.version
        else:
            verdict = slot.classify(rank, header.version, slot.unit.policy.kind == SUM)
            if verdict is Verdict.COUNTED:
                self._contribute(slot, frame)
            else:
                self._answer_uncounted(slot, rank, header, verdict)

    def _answer_uncounted(self, slot: Slot, rank: int, header: Header, verdict: Verdict) -> None:
        name = (slot.key, slot.index, header.version)
        if verdict is Verdict.GAP:
            self._links.tell(rank, peer.Nack(*name, "gap"))
        elif verdict is Verdict.HELD:
            slot.deferred[rank] = header.version
        else:
            self._counters["duplicates"] += 1
            if slot.unit.policy.kind != SUM:
                self._links.tell(rank, peer.Stored(*name))
                self._egress.confirm_stable(slot, rank, header.version)
            elif (reply := slot.reply_to_duplicate(rank, header.priority)) is not None:
                self._egress.enqueue(slot, reply)

    def _contribute(self, slot: Slot, frame: Frame) -> None:
        header, rank, roster, policy = frame.header, frame.peer, slot.roster, slot.unit.policy
        wide = header.length != slot.length or header.encoding != slot.encoding
        # For speed, a push that is exactly as the plan expects skips the full validation.
        ordinary = (
            header.kind == data.PUSH
            and not wide
            and header.encoding in NAMES
            and len(header.mask) == slot.mask_bytes
            and rank in roster.may_push
        )
        if not ordinary and (why := self._validate_push(slot, frame)):
            self._links.tell(rank, peer.Nack(slot.key, slot.index, header.version, why))
            raise ProtocolError(
                f"the server rejected the push of rank {rank} ({header}) because it does not "
                f"match the plan for this slice: {why}",
                tensor=self._state.table.name(slot.key),
            )
        ranks = abs(header.members) if rank in self._state.relays else 1
        payload = None if header.kind == data.ABSENT else frame.payload or b""
        mask = int.from_bytes(header.mask, "little")
        present = header.present if ranks > 1 else 1
        link = self._links.by_peer[rank]
        nbytes = 0 if link.local else header.length
        is_strict = header.exponent == data.STRICT_ORDER or self._state.is_deterministic
        # For speed: Push(...) would cost a Python call.
        push = tuple.__new__(Push, (payload, mask, ranks, present, wide, nbytes, is_strict))
        if header.members <= 0:  # see Header
            slot.wants_sum = True
        if slot.contribute(rank, push, self._adder, self.parking, roster.order) is Verdict.LATER:
            return
        counters = self._counters
        counters["pushes"] += 1
        counters["bytes_in"] += header.length - frame.saved
        counters["bytes_in_plain"] += header.length
        if link.local:
            counters["bytes_in_shared"] += header.length
        if roster.paced:  # ABSENT counts as a push
            link.inflow.progress += slot.length + FRAME_COST
        if policy.kind != SUM:
            self._links.tell(rank, peer.Stored(slot.key, slot.index, header.version))
        elif slot.done is not None and rank in slot.done.owed:  # the push implies the release
            self._egress.drop(slot, slot.acknowledge(rank, header.version - 1))
        if (round_ := slot.open) is None:
            for done in slot.reply_to_push(rank, header.priority, policy.root):
                self.finish(slot, done)
            return
        round_.priority = min(round_.priority, header.priority)
        reminders = self._reminders[policy.ranks]
        if self._links.is_remote and policy.kind == SUM:
            for each in reminders.record_push(slot, round_.arrived, rank, push.payload is None):
                self._remind_missing(each)
        # For speed, the sets of ranks are compared only once their sizes allow a complete sum.
        if round_.later or len(round_.contributed) >= len(roster.required):
            self._progress(slot)
        oldest = reminders.oldest  # within a tensor, the next turn can wait for all of its pushes
        if slot.index and oldest and oldest.key == slot.key and oldest.open:
            self.expected = len(roster.required) - len(oldest.open.arrived)

    def _remind_missing(self, slot: Slot) -> None:
        """Tell each rank that has not pushed to a round that the others wait for it (F3)."""
        for rank in slot.missing(slot.roster.readers):
            self._links.tell(rank, peer.Open(slot.key, slot.index, slot.base + 1, (rank,)))

    def reset(self) -> None:
        """Forget the open rounds, which a planned change of the plan has discarded."""
        self._reminders.clear()

    def _progress(self, slot: Slot) -> None:
        """Complete a slice's sum if possible, and request any dropped push that can now be added.

        A strict round drops the early pushes that cannot be parked (S6).
        """
        open_ = slot.open
        if open_ is None:
            return
        if open_.later:
            for rank in slot.pop_due(self.parking):
                self._links.tell(rank, peer.Resend(slot.key, slot.index, slot.base + 1))
        if open_.forwarded:
            if not slot.roster.readers:
                slot.open = None  # the ranks that waited for the sum of all machines are lost
        elif not open_.parked and open_.contributed.keys() >= slot.roster.required:
            done = self._level.complete(slot, slot.unit.policy)
            if done is not None:
                self.finish(slot, done)

    def apply_global_sum(self, slot: Slot, done: CompletedRound) -> None:
        """Queue a slice's global sum for a relay's workers, discarding their buffered pushes."""
        if slot.open is not None:
            self.parking.release(sum(push.nbytes for push in slot.open.parked.values()))
        slot.apply_global_sum(done)
        self.finish(slot, done)

    def finish(self, slot: Slot, done: CompletedRound) -> None:
        """Queue a slice's completed sum for its recipients, or release it if it has none."""
        self._counters["sums"] += 1
        self._reminders[slot.unit.policy.ranks].remove_round(slot)
        self._egress.enqueue(slot, done)
        if not done.owed:
            slot.done = None
            self._egress.drop(slot, done)

    # -- fewer writers -------------------------------------------------------------------------

    def remove_peers(self) -> None:
        """Continue all rounds without the ranks that were removed from the plan (E3)."""
        for slot in list(self._state.slots.values()):
            if self._poll_takeover(slot):
                continue
            policy = slot.unit.policy
            gone = {peer_ for peer_ in slot.peers if not self._state.domain(policy, peer_)}
            readers = self._state.readers(policy)  # excludes relays with only exhausted ranks
            self._egress.drop(slot, slot.remove_peers(gone, readers, self._adder, self.parking))
            if not self._level.is_root_lost(policy, (slot.key, slot.index)):
                self._progress(slot)

    def mark_left(self, ranks: frozenset[int]) -> None:
        """Let the recovery of a lost server's slices proceed without ranks that have left the job.

        This applies only to a job with a running value (a total kept on the servers), which
        continues without them.
        """
        self._state.parted = ranks
        if ranks != self._state.left and self._state.table.running:
            self._state.left = ranks
            for slot in list(self._state.slots.values()):
                self._poll_takeover(slot)

    def mark_exhausted(self, sender: int) -> None:
        """Stop waiting for a peer in sums for which all of its ranks are out of data (``join()``).

        The peer contributes nothing to those sums and no longer receives them (E7).
        """
        for slot in list(self._state.slots.values()):
            policy = slot.unit.policy
            ranks = len(self._state.domain(policy, sender)) if policy.kind == SUM else 0
            if not ranks or sender in self._state.writers(policy) or self._poll_takeover(slot):
                continue
            slot.mark_exhausted(sender, ranks, self._adder, self.parking)
            if slot.done is not None:
                done = slot.acknowledge(sender, slot.done.version)
                self._egress.drop(slot, done)
            self._progress(slot)

    def _poll_takeover(self, slot: Slot) -> bool:
        """Try to finish recovering a lost server's slice.

        Return whether a recovery was under way (E4).
        """
        if slot.gathering is None:
            return False
        self._takeover.try_open(slot)
        return True

    def _validate_push(self, slot: Slot, frame: Frame) -> str | None:
        """Return why a push is invalid, or None."""
        header, wire = frame.header, slot.wire
        if frame.peer not in slot.roster.may_push or header.kind == data.SUM:
            return f"rank {frame.peer} does not write tensor key {header.key}"
        if header.kind == data.ABSENT:
            return slot.absent_error
        allowed = [(slot.length, slot.encoding)]
        if slot.encoding not in NAMES:  # coded
            allowed.append((dense(wire, slot.length), CODES["float32"]))
        if frame.peer in self._state.relays and numbers_of(wire) == 1:
            wide, times = wider(wire)
            allowed.append((times * slot.length, CODES[wide]))
        if (header.length, header.encoding) not in allowed:
            return (
                f"{header.length} bytes of dtype code {header.encoding}, expected {slot.length} of "
                f"{wire} (code {slot.encoding})"
            )
        if len(header.mask) != slot.mask_bytes:
            return f"a mask of {len(header.mask)} bytes, expected {slot.mask_bytes}"
        form = None if header.encoding in NAMES else form_of(wire)
        if form is not None and not form.valid(frame.payload or b""):
            return "the compressed payload cannot be decoded"
        return None
