"""BytePS's server: add the pushes to a slice, and send the sum back when all have pushed. No I/O.

    when a push arrives:                      # Rounds.receive
        slot = slots[tensor, slice]
        slot.sum += push                      # Rounds._contribute
        if every writer has pushed:           # Rounds._progress
            send slot.sum to every reader     # Rounds.finish

A round is the sum of one version of one slice. Servers only add, and workers run the optimizer.
The rest of this module deals with pushes that are stale, early, repeated or invalid, and with
writers that are lost or out of data. Labels such as (S1) name the rules of wire.md.
"""

from __future__ import annotations

from collections import defaultdict
from typing import NoReturn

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
from gradsum.server.protocol.server_state import ServerState
from gradsum.server.protocol.slot import ByteBudget, CompletedRound, Push, Slot, Verdict
from gradsum.server.protocol.takeover import Takeover
from gradsum.server.reduce.adder import Adder
from gradsum.server.reduce.buffers import wider


class Rounds:
    """Adds incoming pushes to the per-slice sums in ``state`` and sends results via ``egress``."""

    def __init__(
        self,
        state: ServerState,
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

    # -- the algorithm -------------------------------------------------------------------------

    def receive(self, frame: Frame) -> None:
        """Add a pushed slice to its sum, unless the push is a duplicate, stale or early.

        Raises:
            ProtocolError: If the push is invalid. No slot is modified in that case.
        """
        rank = frame.peer
        header = frame.header
        state = self._state
        self.expected = 0

        # A push of an earlier plan is dropped, since its sender pushes it again (C5).
        if header.epoch < state.epoch:
            self._counters["stale"] += 1
            return

        slot = None
        if header.epoch == state.epoch:
            # For speed, only a slice's first push makes the call that creates its slot.
            slot = state.slots.get((header.key, header.slice))
            if slot is None:
                slot = state.slot(header.key, header.slice)

        # A push can arrive before its plan or its tensor's registration, and then waits (I3).
        if slot is None:
            self._counters["parked"] += 1
            self._backlog.park(rank, frame)
            return

        # If the backlog had no room for its payload meanwhile, it must be sent again.
        if frame.payload is None and header.length:
            self._links.tell(rank, peer.Resend(slot.key, slot.index, header.version))
            return

        # This is no push, but a reader's copy of a sum that a lost server had completed (E4).
        if header.kind == data.GIVEN:
            self._takeover.adopt_sum(slot, frame)
            return

        # Until a lost server's slice is recovered, it is unknown which version comes next (E4).
        if slot.gathering is not None:
            slot.deferred[rank] = header.version
            return

        # A push counts once, however often it is sent, and only toward the next version (S1).
        verdict = slot.classify(rank, header.version, slot.unit.policy.kind == SUM)
        if verdict is not Verdict.COUNTED:
            self._answer_uncounted(slot, rank, header, verdict)
            return

        self._contribute(slot, frame)

    def _contribute(self, slot: Slot, frame: Frame) -> None:
        """Add a new push to its slice's sum, and complete the round if it was the last one.

        This runs for every slice of every rank, so it is one function: calls would slow it down.
        """
        rank = frame.peer
        header = frame.header
        roster = slot.roster
        policy = slot.unit.policy

        # Check the push. For speed, one that is exactly as the plan expects skips the validation.
        is_wide = header.length != slot.length or header.encoding != slot.encoding
        is_ordinary = (
            header.kind == data.PUSH
            and not is_wide
            and header.encoding in NAMES
            and len(header.mask) == slot.mask_bytes
            and rank in roster.may_push
        )
        if not is_ordinary:
            why = self._validate_push(slot, frame)
            if why:
                self._reject(slot, frame, why)

        # Read the push. That of a relay stands for several ranks (L1).
        ranks = abs(header.members) if rank in self._state.relays else 1
        present = header.present if ranks > 1 else 1
        payload = None if header.kind == data.ABSENT else frame.payload or b""
        mask = int.from_bytes(header.mask, "little")
        link = self._links.by_peer[rank]
        parked_bytes = 0 if link.local else header.length
        is_strict = header.exponent == data.STRICT_ORDER or self._state.is_deterministic
        # For speed: Push(...) would cost a Python call.
        fields = (payload, mask, ranks, present, is_wide, parked_bytes, is_strict)
        push = tuple.__new__(Push, fields)
        if header.members <= 0:  # the rank asks for the sum, and not for the mean
            slot.wants_sum = True

        # The sum: slot.sum += push.
        verdict = slot.contribute(rank, push, self._adder, self.parking, roster.order)

        # Sums are added in rank order, so that their rounding repeats. This push has come before
        # its turn and found no room to wait, so ``_progress`` will ask for it again (S6).
        if verdict is Verdict.LATER:
            return

        counters = self._counters
        counters["pushes"] += 1
        counters["bytes_in"] += header.length - frame.saved
        counters["bytes_in_plain"] += header.length
        if link.local:
            counters["bytes_in_shared"] += header.length
        if roster.paced:  # ABSENT advances its sender as far as a full push does (F2)
            link.inflow.progress += slot.length + FRAME_COST

        if policy.kind != SUM:
            # This writer may get no sum that tells it that its push has arrived.
            self._links.tell(rank, peer.Stored(slot.key, slot.index, header.version))
        elif slot.done is not None and rank in slot.done.owed:
            # A rank pushes a version only after it has read the sum before it (S4).
            self._egress.drop(slot, slot.acknowledge(rank, header.version - 1))

        # A running value has no rounds, and waits for no other writer.
        round_ = slot.open
        if round_ is None:
            for done in slot.reply_to_push(rank, header.priority, policy.root):
                self.finish(slot, done)
            return

        # The sum is sent back as urgently as its most urgent push.
        round_.priority = min(round_.priority, header.priority)

        # Ranks that push in different orders fill their windows with different slices, and no sum
        # completes. They are therefore told which rounds wait for them (F3).
        reminders = self._reminders[policy.ranks]
        if self._links.is_remote and policy.kind == SUM:
            for waiting in reminders.record_push(slot, round_.arrived, rank, payload is None):
                self._remind_missing(waiting)

        # Complete the round. For speed, the sets of ranks are compared only if their sizes allow.
        if round_.later or len(round_.contributed) >= len(roster.required):
            self._progress(slot)

        # Within a tensor, nothing completes before its oldest round has all of its pushes, so the
        # loop can wait for those and handle them together.
        oldest = reminders.oldest
        if slot.index and oldest and oldest.key == slot.key and oldest.open:
            self.expected = len(roster.required) - len(oldest.open.arrived)

    def _progress(self, slot: Slot) -> None:
        """Complete a slice's round if every writer of the plan has contributed (S2)."""
        round_ = slot.open
        if round_ is None:
            return

        # Pushes that were dropped because they came early are requested in their turn (S6).
        if round_.later:
            for rank in slot.pop_due(self.parking):
                self._links.tell(rank, peer.Resend(slot.key, slot.index, slot.base + 1))

        # A relay has passed on its part already, and waits for the sum of all machines (L1).
        if round_.forwarded:
            if not slot.roster.readers:  # the ranks that waited for that sum are lost
                slot.open = None
            return

        if not round_.parked and round_.contributed.keys() >= slot.roster.required:
            done = self._level.complete(slot, slot.unit.policy)
            if done is not None:  # a relay has only a part of the sum so far
                self.finish(slot, done)

    def finish(self, slot: Slot, done: CompletedRound) -> None:
        """Queue a slice's completed sum for its recipients, or release it if it has none."""
        self._counters["sums"] += 1
        self._reminders[slot.unit.policy.ranks].remove_round(slot)
        self._egress.enqueue(slot, done)
        if not done.owed:
            slot.done = None
            self._egress.drop(slot, done)

    # -- exceptions ----------------------------------------------------------------------------

    def _answer_uncounted(self, slot: Slot, rank: int, header: Header, verdict: Verdict) -> None:
        """Answer a push that does not count toward the next version of its slice (S1)."""
        name = (slot.key, slot.index, header.version)

        # The rank has skipped a version, whose sum could therefore never complete.
        if verdict is Verdict.GAP:
            self._links.tell(rank, peer.Nack(*name, "gap"))
            return

        # A reader still needs the last broadcast, so this one is requested again later.
        if verdict is Verdict.HELD:
            slot.deferred[rank] = header.version
            return

        # The push is a duplicate, so the answer to the first one may have been lost.
        self._counters["duplicates"] += 1
        if slot.unit.policy.kind != SUM:
            self._links.tell(rank, peer.Stored(*name))
            self._egress.confirm_stable(slot, rank, header.version)
            return
        reply = slot.reply_to_duplicate(rank, header.priority)
        if reply is not None:
            self._egress.enqueue(slot, reply)

    def _reject(self, slot: Slot, frame: Frame, why: str) -> NoReturn:
        """Tell a rank why its push is invalid, and raise ProtocolError."""
        rank = frame.peer
        header = frame.header
        self._links.tell(rank, peer.Nack(slot.key, slot.index, header.version, why))
        raise ProtocolError(
            f"the server rejected the push of rank {rank} ({header}) because it does not "
            f"match the plan for this slice: {why}",
            tensor=self._state.table.name(slot.key),
        )

    def _remind_missing(self, slot: Slot) -> None:
        """Tell each rank that has not pushed to a round that the others wait for it (F3)."""
        for rank in slot.missing(slot.roster.readers):
            self._links.tell(rank, peer.Open(slot.key, slot.index, slot.base + 1, (rank,)))

    def reset(self) -> None:
        """Forget the open rounds, which a planned change of the plan has discarded."""
        self._reminders.clear()

    def apply_global_sum(self, slot: Slot, done: CompletedRound) -> None:
        """Queue a slice's global sum for a relay's workers, discarding their buffered pushes."""
        if slot.open is not None:
            self.parking.release(sum(push.nbytes for push in slot.open.parked.values()))
        slot.apply_global_sum(done)
        self.finish(slot, done)

    # -- fewer writers -------------------------------------------------------------------------
    # A round can also complete because it needs fewer pushes, so each is checked again (E3, E7).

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
