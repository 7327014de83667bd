"""Rounds: takes pushes until the sum of their slice is complete (I3, S1, S2, S6). No I/O.

- A frame of another epoch or incarnation, or with an unknown key, never reaches a slot. Its header
  is checked before its payload is touched.
- A push is counted once, however often it is repeated, and every push is answered.
- A round is complete when all writers of the plan have contributed. Therefore all rounds are
  checked again when ranks are lost or have joined (E3, E7).
- Frames that wait for their plan, or for their turn, share one budget of bytes.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from gradsum.errors import ProtocolError
from gradsum.proto import data, peer
from gradsum.proto.codings.names import form_of
from gradsum.proto.data import Header
from gradsum.proto.dtypes import CODES, NAMES, code_of, dense, numbers_of
from gradsum.scheduler.plan.policy import STATE, SUM, Policy
from gradsum.scheduler.plan.slicing import Unit
from gradsum.scheduler.transfer.credit import FRAME_COST
from gradsum.server.protocol.egress import Egress
from gradsum.server.protocol.events import Frame
from gradsum.server.protocol.flow import Flow
from gradsum.server.protocol.level import Level
from gradsum.server.protocol.outbox import Tell
from gradsum.server.protocol.running_value import RunningValue
from gradsum.server.protocol.shard_state import ShardState
from gradsum.server.protocol.slice_rounds import ABSENT, Done, Push
from gradsum.server.protocol.slot import Parking, Slot, Verdict
from gradsum.server.protocol.takeover import Takeover
from gradsum.server.reduce.adder import Adder
from gradsum.server.reduce.buffers import wider

KINDS: Final = (data.PUSH, data.ABSENT, data.GIVEN)  # data frames that workers send


class Rounds:
    """Fills the slots of ``state``; complete sums go to ``egress``."""

    __slots__ = (
        "_adder",
        "_counters",
        "_early",
        "_egress",
        "_fetch",
        "_flow",
        "_level",
        "_state",
        "_takeover",
        "_tell",
        "parking",
    )

    def __init__(
        self,
        state: ShardState,
        level: Level,
        flow: Flow,
        egress: Egress,
        takeover: Takeover,
        *,
        tell: Tell,
        fetch: Callable[[], None],
        adder: Adder,
        parking: Parking,
        counters: dict[str, int],
    ) -> None:
        """fetch: requests the plan or table that an early frame belongs to."""
        self._state = state
        self._level = level
        self._flow = flow
        self._egress = egress
        self._takeover = takeover
        self._tell = tell
        self._fetch = fetch
        self._adder = adder
        self._counters = counters
        self._early: list[tuple[Frame, int]] = []
        self.parking = parking

    # -- from a frame to its slot --------------------------------------------------------------

    def arrived(self, frame: Frame, now: float) -> None:
        """Take a data frame. ProtocolError if it is invalid; nothing has changed then."""
        header = frame.header
        if not self._flow.arrived(frame, now):
            self._counters["stale"] += 1
            return
        if header.kind not in KINDS:
            raise ProtocolError(f"worker {frame.rank} sent {header}")
        self._push(frame, now)

    def replay(self, now: float) -> None:
        """Take the frames again that came before their plan or table (S1)."""
        early, self._early = self._early, []
        for frame, nbytes in early:
            self.parking.give(nbytes)
            try:
                self._push(frame, now)
            except ProtocolError:  # counted and answered; the other frames still have to be taken
                continue

    def renew(self) -> None:
        """A planned epoch has begun: the old slots are gone, and the frames parked there (E1)."""
        self.parking.used = sum(nbytes for _, nbytes in self._early)

    def _push(self, frame: Frame, now: float) -> None:
        header, plan = frame.header, self._state.plan
        if plan is None or header.epoch > plan.epoch:
            self._park_early(frame)
            return
        name = (header.key, header.slice, header.version)
        if header.epoch < plan.epoch:
            self._tell(frame.rank, peer.Nack(*name, "epoch", plan.epoch))
            return
        if not self._state.means_us(header):
            self._counters["stale"] += 1
            return
        unit = self._state.unit(header.key)
        if unit is None:
            self._park_early(frame)
            return
        slot = self._state.slot(unit, header.slice)
        if slot is None:
            raise self._refuse(header, f"slice {header.key}.{header.slice} is not held here")
        if header.kind == data.GIVEN:
            self._egress.owe(slot, self._takeover.given(slot, unit, frame))
        elif slot.gathering is not None:
            self._tell(frame.rank, peer.Open(*name, ()))
            if isinstance(slot, RunningValue):
                slot.early[frame.rank] = header.version
        elif why := self._objection(unit, frame):
            raise self._refuse(header, why)
        else:
            self._judge(slot, unit, frame, now)

    def _park_early(self, frame: Frame) -> None:
        nbytes = 0 if frame.payload is None else memoryview(frame.payload).nbytes
        if self.parking.take(nbytes + FRAME_COST):
            self._early.append((frame, nbytes + FRAME_COST))
            self._counters["parked"] += 1
        self._fetch()

    def _refuse(self, header: Header, why: str) -> ProtocolError:
        """Count and answer an invalid frame; returns the error to raise."""
        self._counters["rejected"] += 1
        name = (header.key, header.slice, header.version)
        self._tell(header.rank, peer.Nack(*name, why, self._state.epoch))
        return ProtocolError(f"{header}: {why}", peer=f"worker {header.rank}")

    # -- from its slot to the sum --------------------------------------------------------------

    def _judge(self, slot: Slot, unit: Unit, frame: Frame, now: float) -> None:
        """Count a push if it is new, and answer it."""
        header = frame.header
        name = (header.key, header.slice, header.version)
        verdict = slot.judge(frame.rank, header.version, unit.policy.kind == SUM)
        if verdict is Verdict.COUNTED:
            form = None if header.encoding in NAMES else form_of(unit.wire)
            if form is not None and not form.valid(frame.payload):
                raise self._refuse(header, "coded numbers that cannot be decoded")
            verdict = self._contribute(slot, unit, frame)
        if verdict is Verdict.GAP:
            self._tell(frame.rank, peer.Nack(*name, "gap", self._state.epoch))
        elif verdict is Verdict.LATER:
            self._tell(frame.rank, peer.Later(*name, header.seq))
        elif verdict is not Verdict.HELD:
            self._tell(frame.rank, peer.Receipt(*name, header.seq))
        if verdict is Verdict.DUPLICATE:
            self._counters["duplicates"] += 1
            self._egress.answer(slot, unit.policy, frame.rank, header.version, now)

    def _contribute(self, slot: Slot, unit: Unit, frame: Frame) -> Verdict:
        header, rank = frame.header, frame.rank
        policy = unit.policy
        order = self._state.writers(policy) if self._state.ordered(policy) else None
        slot.plain |= header.members <= 0
        push = self._push_of(unit, frame)
        verdict = slot.contribute(rank, push, self._adder, self.parking, order)
        if verdict is Verdict.LATER:
            return verdict
        self._counters["pushes"] += 1
        self._counters["bytes_in"] += header.length - frame.zeros
        if policy.kind == SUM and not policy.ranks and policy.op != STATE:
            # progress compares ranks, so it counts only what all of them push, and ABSENT as a push
            self._flow.counted(rank, unit.slices[header.slice].length + FRAME_COST)
        if slot.open is not None:
            slot.open.priority = min(slot.open.priority, header.priority)
        if policy.kind == SUM:
            self._egress.drop(slot, slot.acknowledge(rank, header.version - 1, explicit=False))
        if isinstance(slot, RunningValue):
            for done in slot.ready(rank, header.priority, policy.root):
                self._counters["sums"] += 1
                self._egress.owe(slot, done)
        self._progress(slot, policy)
        return verdict

    def _push_of(self, unit: Unit, frame: Frame) -> Push:
        """What a data frame contributes. Only a relay speaks for more than one rank."""
        header, payload = frame.header, frame.payload
        ranks = abs(header.members) if self._state.speaks_for_others(frame.rank) else 1
        if header.kind == data.ABSENT:
            return Push(None, 0, ranks, 0) if ranks > 1 else ABSENT
        mask = int.from_bytes(header.mask, "little")
        present = header.present if ranks > 1 else 1
        plain = (unit.slices[header.slice].length, code_of(unit.wire))
        wide = (header.length, header.encoding) != plain
        return Push(b"" if payload is None else payload, mask, ranks, present, wide)

    def _progress(self, slot: Slot, policy: Policy) -> None:
        """Send RESENDs that are due, and complete the round if all writers have contributed."""
        open_ = slot.open
        if open_ is None:
            return
        if open_.later:
            for rank in slot.due():
                self._tell(rank, peer.Resend(slot.key, slot.index, slot.base + 1))
        if open_.lifted and not self._state.readers(policy):
            slot.open = None  # those who waited for the sum of all machines are lost
        if open_.parked or open_.lifted:
            return
        if any(rank not in open_.contributed for rank in self._state.writers(policy)):
            return
        done = self._level.complete(slot, policy)
        if done is not None:
            self.finish(slot, done)

    def conclude(self, slot: Slot, done: Done) -> None:
        """The sum of all machines is here, whatever has been pushed here meanwhile."""
        for _, nbytes in () if slot.open is None else slot.open.parked.values():
            self.parking.give(nbytes)
        slot.conclude(done)
        self.finish(slot, done)

    def finish(self, slot: Slot, done: Done) -> None:
        """A round has its sum: readers get it."""
        self._counters["sums"] += 1
        self._egress.owe(slot, done)
        if not done.owed:
            slot.done = None
            self._egress.drop(slot, done)

    # -- fewer writers -------------------------------------------------------------------------

    def dismiss(self, now: float) -> None:
        """Ranks are no longer in the plan: all rounds continue without them (E3)."""
        for slot in list(self._state.slots.values()):
            if self._gathers(slot, now):
                continue
            policy = self._state.policy(slot)
            gone = {peer_ for peer_ in slot.peers if not self._state.domain(policy, peer_)}
            readers = self._state.readers(policy)  # a relay whose last ranks have joined is none
            self._egress.drop(slot, slot.dismiss(gone, readers, self._adder, self.parking))
            if not self._level.orphaned(policy, (slot.key, slot.index)):
                self._progress(slot, policy)

    def part(self, ranks: frozenset[int], now: float) -> None:
        """Members have left. A job that has a running value goes on without them, and no slice of a
        lost server waits for their reports."""
        if ranks != self._state.left and self._state.table.running:
            self._state.left = ranks
            for slot in list(self._state.slots.values()):
                self._gathers(slot, now)

    def standing(self, sender: int, now: float) -> None:
        """Ranks that a peer speaks for have joined. Where all of them have, the peer counts as
        ABSENT, and reads no more sums (E7)."""
        for slot in list(self._state.slots.values()):
            policy = self._state.policy(slot)
            ranks = len(self._state.domain(policy, sender)) if policy.kind == SUM else 0
            if not ranks or sender in self._state.writers(policy) or self._gathers(slot, now):
                continue
            slot.standing(sender, ranks, self._adder, self.parking)
            if slot.done is not None:
                done = slot.acknowledge(sender, slot.done.version, explicit=False)
                self._egress.drop(slot, done)
            self._progress(slot, policy)

    def _gathers(self, slot: Slot, now: float) -> bool:
        """Whether a slot still waits for reports; it may open now that fewer are needed (E4)."""
        unit = self._state.unit(slot.key)
        if slot.gathering is None or unit is None:
            return False
        self._takeover.look(slot, unit, now)
        return True

    def _objection(self, unit: Unit, frame: Frame) -> str | None:
        """Why a push to ``unit`` is invalid, or None."""
        header = frame.header
        if not self._state.writes(unit.policy, frame.rank):
            return f"rank {frame.rank} does not write tensor key {header.key}"
        if header.kind == data.ABSENT:
            return "nothing to add to a running value" if unit.policy.op == STATE else None
        length, code = unit.slices[header.slice].length, code_of(unit.wire)
        held = 0 if frame.payload is None else memoryview(frame.payload).nbytes
        allowed = [(length, code)]
        if code not in NAMES:  # coded
            allowed.append((dense(unit.wire, length), CODES["float32"]))
        if self._state.speaks_for_others(frame.rank) and numbers_of(unit.wire) == 1:
            wide, times = wider(unit.wire)
            allowed.append((times * length, CODES[wide]))
        if header.length != held or (held, header.encoding) not in allowed:
            return (
                f"{held} bytes of dtype code {header.encoding}, expected {length} of {unit.wire} "
                f"(code {code})"
            )
        if unit.packed and len(header.mask) != (len(unit.members) + 7) // 8:
            return "a packed buffer without its mask"
        return None
