"""Links: flow control and feedback between a process and its peers (F1 to F4, F7, C2). No I/O.

Workers, relays and servers use the same class. ``transmit`` returns the data frames to send, with
grants and releases attached; ``drain`` then returns the control records, which include the feedback
that no frame has carried in time.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from gradsum.errors import ProtocolError
from gradsum.proto import peer
from gradsum.proto.condensing import NOTHING
from gradsum.proto.data import GIVEN, Frame, Grant
from gradsum.scheduler.transfer.bandwidth import MAX_TIMEOUT, Uplink
from gradsum.scheduler.transfer.batching import (
    BATCH_FRAMES,
    BATCH_SECONDS,
    NO_BATCH,
    Batch,
    Batcher,
)
from gradsum.scheduler.transfer.credit import ACTIVE, FRAME_COST, Bounds, Inflow, Skew
from gradsum.scheduler.transfer.float32_rule import FLOAT32, MIN_SKIPPED_BYTES
from gradsum.scheduler.transfer.queue_presets import Schedule
from gradsum.scheduler.transfer.savings import Savings
from gradsum.scheduler.transfer.transfer_queue import Lane, TransferQueue
from gradsum.scheduler.transfer.window import DEPTH, OVERDUE, compute_window

GRANT_DELAY: Final = 0.004  # seconds that a grant waits for a data frame, if none is expected
RELEASE_DELAY: Final = 0.05  # the same for other grants, and for releases
STREAM_DELAY: Final = 0.25  # the most for both within a tensor, where frames are further apart
RELEASES_PER_FRAME: Final = 24  # these fit a data header beside the largest mask
RECORDS_PER_ENVELOPE: Final = 4096  # and as many releases: more could exceed its size limit
ASSUMED_RATE: Final = 32e6  # bytes/s of a link that is not measured yet
REFIT: Final = 0.1  # change of the condensing ratio from which the window is sized again
PING_GAP: Final = 1.0  # seconds; a longer gap between pings means a busy peer, not a stall


class Link[T]:
    """The flow control state of the connection to one peer. ``local`` means shared memory."""

    def __init__(self, lane: Lane[T], *, connected: bool, local: bool, condensing: int) -> None:
        self.lane = lane
        self.connected = connected
        self.local = local
        self.condensing = condensing
        self.has_paused = False  # whether the peer's last large float32 has come uncondensed
        self.inflow = Inflow()
        self.credit = 0  # the bytes that the peer is granted beyond those that have arrived
        self.last_grant = (0, 0, 0)  # on a received frame; a burst of frames repeats it
        self.records: list[Any] = []
        self.releases: list[bytes] = []
        self.grant_due = math.inf
        self.release_due = math.inf
        self.stalled_at = -1  # the acknowledged offset at the last ping, if bytes were in flight
        self.stalled_for = 0.0
        self.pinged = 0.0
        self.latency = math.inf  # the shortest round trip of a message


class Links[T]:
    """The send queues and flow control state for all peers of a process.

    Args:
        build: Returns the frame for a queued item at send time, or None if it is obsolete.
        bounds: Flow control limits.
        schedule: Transfer queue preset.
        is_server: Whether the peers push to this process. Otherwise it pushes to them, and keeps a
            window of the frames that are marked ``awaits_sum``.
        counters: Receive the bytes that are sent: a server's as "bytes_out", others as "pushed".
    """

    def __init__(
        self,
        build: Callable[[int, T], Frame | None],
        bounds: Bounds,
        schedule: Schedule,
        *,
        is_server: bool,
        counters: dict[str, int] | None = None,
    ) -> None:
        self.by_peer: dict[int, Link[T]] = {}
        urgent = schedule.urgent_replies if is_server else schedule.urgent_pushes
        self.queue: TransferQueue[T] = TransferQueue(urgent=urgent)
        self.uplink = Uplink()
        name = "bytes_out" if is_server else "pushed"
        self.savings = Savings({} if counters is None else counters, name)
        self._estimated: dict[tuple[int, int], Frame] = {}  # by peer and index in ``lane.frames``
        self.is_remote = False
        """Whether any peer is reached over TCP. Shared memory alone needs no window."""
        self.keeps_window = False
        """Whether this process keeps a window of unanswered pushes (F7)."""
        self.onward_trip: float | None = None
        """If the peers are relays, the round trip to their servers, which a sum takes as well."""
        self.due = math.inf
        """When ``transmit`` and ``drain`` are due, as of the last ``drain``."""
        self.batch = NO_BATCH
        """For how long the next messages may wait to be handled together, likewise."""
        self._expected = 0  # frames that must follow the last one before anything completes
        self._has_received = False  # since the last ``drain``
        self.batcher = Batcher()
        self._priority = 0  # of the last frame that has arrived
        self._build = build
        self._bounds = bounds
        self._schedule = schedule
        self._is_server = is_server
        self._skewed = is_server and bounds.skew is not None
        self._skew = Skew(bounds.skew or 0)
        self._inflows: dict[int, Inflow] = {}
        self._pending: dict[int, Link[T]] = {}  # links that may have something to drain
        self._timers: dict[int, float] = {}  # by peer: when its waiting feedback is due
        self._timeouts: dict[int, int] = {}  # by peer: progress timeouts in a row
        self._probes: dict[int, tuple[int, float]] = {}  # end offset and time of a frame in flight
        self._measured = 0  # acknowledged bytes that the uplink has been told of
        self.resize(0)

    @property
    def plain_bytes_sent(self) -> int:
        """The bytes of all sent payloads before condensing."""
        _, plain, _ = self.savings.totals
        return plain

    def resize(self, slice_bytes: int, slices: int = 0) -> None:
        """Adapt to a new plan, which grants credit for ``slices`` slices, or as configured if 0."""
        self._slice_bytes = slice_bytes
        self._slices = slices
        self.savings.slice_bytes = slice_bytes
        self._fit_window()
        self._pending |= self.by_peer

    def _fit_window(self) -> None:
        """Size the window of unanswered pushes, and the credit for their sums."""
        uplink = self.uplink
        links = self.by_peer.values()
        self._local = {link.lane.number for link in links if link.local}
        self.is_remote = len(self._local) < len(links)
        self.keeps_window = self.is_remote and not self._is_server and self._schedule.slices is None
        self._fitted_rate = self._choose_rate()
        rate = uplink.rate or max(self._fitted_rate, ASSUMED_RATE)
        shares = [link.lane.share for link in links if link.lane.share]
        ratio = self.savings.ratio
        self._fitted_ratio = ratio
        slice_bytes = round(ratio * self._slice_bytes)
        uplink.cycle = DEPTH * slice_bytes * len(shares)
        delay = uplink.latency + self.batcher.gil_wait
        window = compute_window(slice_bytes, len(shares), rate, delay)
        if self.onward_trip is not None:
            window += compute_window(slice_bytes, len(shares), rate, self.onward_trip)
        self.queue.patience = OVERDUE + window / rate
        measured = window if self.keeps_window else None
        self.queue.window = self._schedule.choose_window(measured, slice_bytes)
        part = window / ratio / (sum(shares) or 1)  # credit counts memory
        for link in links:
            self._fit_credit(link, part * link.lane.share)
        self._credit = sum(link.credit for link in links if link.lane.share)

    def _choose_rate(self) -> float:
        """Return the measured rate for the window, or 0.

        That of bursts admits a whole step, which priorities can then not reorder. It is therefore
        used only beside a busy training thread, where each turn waits for the GIL.
        """
        return self.uplink.rate or (self.uplink.burst if self.batcher.contended_for else 0.0)

    def _fit_credit(self, link: Link[T], pipe: float = 0.0) -> None:
        """Size a peer's credit. A server grants as much as it has been granted for sums."""
        if self._is_server:
            pipe = (link.lane.credit_limit - link.lane.seen) / 2
        pipe = self._bounds.limit_pipe(pipe, len(self.by_peer))
        link.credit = self._bounds.size_credit(self._slice_bytes, self._slices, pipe)

    def describe(self) -> dict[str, float]:
        """Return the link statistics for a heartbeat."""
        uplink = self.uplink
        found = uplink.describe() | self.queue.describe() | {"ratio": self.savings.ratio}
        if uplink.total_bytes and not self._is_server:
            found["sending_bytes"] = uplink.total_bytes
            found["sending_seconds"] = round(uplink.total_seconds, 4)
        return found

    # -- connections ---------------------------------------------------------------------------

    def restart(
        self, number: int, *, connected: bool, local: bool = False, condensing: int = NOTHING
    ) -> None:
        """Reset a peer's flow control state for a new connection.

        While the peer is not connected, data can be queued for it, but control records are dropped.
        """
        self._open(number, connected=connected, local=local, condensing=condensing)
        self._fit_window()

    def add(self, number: int, share: float) -> None:
        """Add a peer that is not connected yet. The window is sized when it connects."""
        self._open(number, connected=False, local=False, condensing=NOTHING)
        self.by_peer[number].lane.share = share

    def set_shares(self, shares: Mapping[int, float]) -> None:
        """Change the relative shares of the window that these peers have."""
        for number, share in shares.items():
            self.by_peer[number].lane.share = share
        self._fit_window()
        self._pending |= self.by_peer

    def _open(self, number: int, *, connected: bool, local: bool, condensing: int) -> None:
        self._forget_estimates(number)
        link = Link(
            self.queue.open(number), connected=connected, local=local, condensing=condensing
        )
        link.inflow.progress = min((each.progress for each in self._inflows.values()), default=0)
        self.by_peer[number] = self._pending[number] = link
        self._inflows[number] = link.inflow
        self._probes.pop(number, None)
        self.uplink.interrupt()

    def remove(self, number: int) -> None:
        """Forget a peer and the items queued for it."""
        if number in self.by_peer:
            del self.by_peer[number], self._inflows[number]
            self._pending.pop(number, None)
            self._timers.pop(number, None)
            self._probes.pop(number, None)
            self._forget_estimates(number)
            self.queue.close(number)
            self._update_latency()
            self.uplink.interrupt()

    def clear(self) -> None:
        """Drop all queued data and control messages except pings, as a plan change makes them
        obsolete.
        """
        for link in self.by_peer.values():
            link.lane.clear()
            link.records = [each for each in link.records if type(each) is peer.Ping]
            link.releases.clear()

    def record_latency(self, number: int, seconds: float) -> None:
        """Record the round trip of a message to a peer. Only the shortest counts."""
        link = self.by_peer[number]
        if seconds < link.latency:
            link.latency = seconds
            self._update_latency()

    def record_onward_trip(self, seconds: float) -> None:
        """Record a relay's round trip to its farthest server. Only the longest counts."""
        if self.onward_trip is not None and self.onward_trip < seconds < MAX_TIMEOUT:
            self.onward_trip = seconds
            self._fit_window()

    def _update_latency(self) -> None:
        known = (each.latency for each in self.by_peer.values() if each.latency < math.inf)
        self.uplink.latency = max(known, default=0.0)
        if not self._is_server:
            self._fit_window()

    def check_progress(self, number: int, now: float) -> None:
        """Check that data sent to a peer is still being acknowledged. Call it for each ping (C2).

        Raise ProtocolError if the peer sends pings but has acknowledged no data for too long.
        """
        link = self.by_peer[number]
        lane, elapsed, link.pinged = link.lane, now - link.pinged, now
        if lane.seen != link.stalled_at:
            link.stalled_at, link.stalled_for = lane.seen if lane.frames else -1, 0.0
            if lane.seen and not lane.frames:
                self._timeouts.pop(number, None)
            return
        link.stalled_for += min(elapsed, PING_GAP)
        timeouts = self._timeouts.get(number, 0)
        if link.stalled_for > self.uplink.timeout(self.queue.in_flight) * (1 + timeouts):
            self._timeouts[number] = timeouts + 1
            raise ProtocolError(
                "the connection has stalled: no data has been acknowledged for "
                f"{link.stalled_for:.1f} s"
            )

    # -- receiving -----------------------------------------------------------------------------

    def receive(self, frame: Frame, now: float) -> None:
        """Count a received frame and apply the credit that it carries.

        Raises:
            ProtocolError: If the sender violated flow control.
        """
        if self._estimated:
            self._settle_estimates()
        link = self._pending[frame.peer] = self.by_peer[frame.peer]
        inflow = link.inflow
        acknowledged, _, _ = frame.grant
        if inflow.seen >= inflow.granted or acknowledged > link.lane.sent:
            raise ProtocolError(
                f"frame {frame.header} violates flow control: the peer exceeded its send credit "
                "or acknowledged bytes that were never sent"
            )
        header = frame.header
        inflow.seen += header.length + FRAME_COST
        inflow.last, self._priority = now, header.priority
        if header.encoding == FLOAT32 and header.length >= MIN_SKIPPED_BYTES:
            link.has_paused = not frame.saved
        self._has_received = True
        self._expected = 0
        if link.lane.unanswered.nbytes:
            link.lane.unanswered.remove((header.key, header.slice), now)
        elif header.kind == GIVEN:  # no answer will carry the grant
            link.grant_due = now
        if frame.grant != link.last_grant:  # for speed, a repeated grant is not applied again
            link.last_grant = frame.grant
            self._take_grant(link, frame.grant)

    def expect_frames(self, count: int) -> None:
        """Note that ``count`` frames must follow the last received one before anything completes.

        The next turn of the loop may then wait for several of them. Grants and releases may also
        wait longer for a data frame to carry them.
        """
        self._expected = count

    def apply_grant(self, number: int, grant: Grant) -> None:
        """Apply send credit that a peer has granted on the control connection."""
        if self._estimated:
            self._settle_estimates()
        lane = self.by_peer[number].lane
        acknowledged, _, _ = grant
        if acknowledged > lane.sent:
            raise ProtocolError(
                f"the peer acknowledged {acknowledged} bytes, but only {lane.sent} were sent"
            )
        self._take_grant(self.by_peer[number], grant)

    def _take_grant(self, link: Link[T], grant: Grant) -> None:
        lane = link.lane
        before = lane.credit_limit - lane.seen
        self.queue.grant(lane, *grant)
        if self._is_server and lane.credit_limit - lane.seen != before:
            self._fit_credit(link)
            self._pending[lane.number] = link

    # -- sending -------------------------------------------------------------------------------

    def tell(self, number: int, record: Any) -> None:
        """Queue a control record for a peer, or drop it if the peer is not connected."""
        link = self.by_peer.get(number)
        if link is not None and link.connected:
            link.records.append(record)
            self._pending[number] = link

    def release(self, numbers: tuple[int, ...], entry: bytes, urgent: bool) -> None:
        """Queue a RELEASE entry, which marks a sum as consumed, for these peers.

        Unless ``urgent``, it waits briefly to be piggybacked on a data frame.
        """
        for number in numbers:
            link = self.by_peer.get(number)
            if link is not None and link.connected:
                link.releases.append(entry)
                self._pending[number] = link
                if urgent:
                    link.release_due = 0.0

    def transmit(self, now: float, paused: bool = False) -> list[Frame]:
        """Return the frames that window and credit allow, in priority order; none if ``paused``."""
        queue = self.queue
        if self._estimated:
            self._settle_estimates()
        if abs(self.savings.ratio - self._fitted_ratio) > REFIT * self._fitted_ratio:
            self._fit_window()
        if queue.arrived != self._measured:
            self._measure_link(now)
        if self._skewed:
            self._skew.update(self._inflows.values(), now)
        if paused or queue.idle:
            return []
        frames: list[Frame] = []
        sized: list[Frame] = []  # those whose size on the link is known
        for lane, priority, item in queue.departures(now):
            frame = self._build(lane.number, item)
            if frame is None:
                continue
            header = frame.header
            size = self._condense_frame(frame, sized)
            queue.charge(lane, priority, header.length + FRAME_COST, header.length - size)
            if frame.awaits_sum and self.keeps_window:
                lane.unanswered.add((header.key, header.slice), priority, size + FRAME_COST, now)
            if lane.number not in self._probes:
                latency = self.by_peer[lane.number].latency
                if GRANT_DELAY < latency < math.inf:  # a busy peer may have prolonged it
                    self._probes[lane.number] = lane.sent, now
            frames.append(frame)
        if self.queue.idle:
            self.savings.sums.clear()
        if frames:
            self._attach_feedback(frames, now)
            self.uplink.departed(now)
        if sized and self.savings.count_frames(sized, self._local):
            self._record_zeros(sized)
        return frames

    def _measure_link(self, now: float) -> None:
        """Derive the link's rate and round trips from new acknowledgments, and refit the window."""
        queue = self.queue
        uplink = self.uplink
        arrived = queue.arrived - self._measured
        uplink.arrived(arrived, queue.in_flight, now, has_queue=not queue.idle)
        self._measured = queue.arrived
        if self._probes:
            for number, (offset, sent_at) in list(self._probes.items()):
                if queue.lanes[number].seen >= offset:
                    self.record_latency(number, now - sent_at)
                    del self._probes[number]
        if self.keeps_window and (uplink.rate or self._choose_rate()) != self._fitted_rate:
            self._fit_window()

    def _condense_frame(self, frame: Frame, sized: list[Frame]) -> int:
        """Give a frame its condensed body, and return the bytes for which the window counts it.

        The pump condenses most bodies only after this turn. Their size is estimated until
        ``_settle_estimates`` corrects it, and all other frames are appended to ``sized``.
        """
        link = self.by_peer[frame.peer]
        savings = self.savings
        length = frame.header.length
        if link.condensing and frame.payload is not None:
            rule = savings.rule
            if not self._is_server:
                given = frame.payload, frame.header.encoding, frame.ranks
                is_skipped = rule.is_paused and rule.shrinks_little(*given)
                frame.condensed = None if is_skipped else savings.condense(*given, link.condensing)
            elif (rule.is_paused or link.has_paused) and savings.skips_sum(frame):
                frame.condensed = None
            else:
                # For speed, a sum is condensed once for all its readers.
                kept = savings.sums.get((id(frame.payload), link.condensing))
                _, frame.condensed = kept or savings.condense_sum(frame, link.condensing)
        size = length if frame.condensed is None else frame.condensed.size
        if length and not size:
            self._estimated[frame.peer, len(link.lane.frames)] = frame
        else:
            sized.append(frame)
        if link.local or not size:  # a local lane must keep the pace of the others
            return round(savings.ratio * length)
        return size

    def _attach_feedback(self, frames: list[Frame], now: float) -> None:
        """Let the frames of this turn carry the grants and releases for their peers (F4)."""
        served: dict[int, Link[T]] = {}
        for frame in frames:
            link = self.by_peer[frame.peer]
            if frame.peer not in served:
                served[frame.peer] = link
                link.inflow.told = link.inflow.grant(link.credit, self._skew)
                link.grant_due = math.inf
            frame.grant = link.inflow.told
            if link.releases:
                frame.releases = b"".join(link.releases[:RELEASES_PER_FRAME])
                del link.releases[:RELEASES_PER_FRAME]
        self._pending |= served

    def _settle_estimates(self) -> None:
        """Replace the estimated sizes of the last turn's frames, before any is acknowledged."""
        estimated, self._estimated = self._estimated, {}
        has_zeros = self.savings.count_frames(estimated.values(), self._local)
        for (number, index), frame in estimated.items():
            nbytes = frame.header.length - frame.saved + FRAME_COST
            name = frame.header.key, frame.header.slice
            self.queue.correct_charge(number, index, name, nbytes)
        if has_zeros:
            self._record_zeros(estimated.values())

    def _record_zeros(self, frames: Iterable[Frame]) -> None:
        nbytes = sum(frame.header.length for frame in frames)
        self.uplink.record_zeros(nbytes, self.queue.in_flight)

    def _forget_estimates(self, number: int) -> None:
        self._estimated = {
            (receiver, index): frame
            for (receiver, index), frame in self._estimated.items()
            if receiver != number
        }

    def drain(self, now: float) -> dict[int, list[Any]]:
        """Remove and return the control records to send now, by peer.

        Set ``due`` to the next send time, and ``batch``.
        """
        if self._has_received:
            may_wait = self._expected > 1 and self._schedule.slices is None
            self.batch = self._plan_batch(now) if may_wait else NO_BATCH
            self._has_received = False
        envelopes: dict[int, list[Any]] = {}
        # For speed, only links with news or a timer are visited, however many peers there are.
        pending = self._pending
        self._pending = {}
        timers = self._timers
        if now >= self.due or self._skewed:  # a skew limit also moves when another sender advances
            pending |= {number: self.by_peer[number] for number in timers}
        for number, link in pending.items():
            timers.pop(number, None)
            if not link.connected:
                continue
            inflow = link.inflow
            told_seen, told_skew_limit, told_credit_limit = inflow.told
            if (
                told_skew_limit == told_credit_limit == inflow.seen + link.credit
                and told_seen == inflow.seen
                and not (link.records or link.releases)
            ):
                link.release_due = math.inf
                continue  # data frames have carried everything
            grant = inflow.grant(link.credit, self._skew)
            seen, skew_limit, credit_limit = grant
            usual = skew_limit - seen
            if self._skewed:
                usual = min(usual, self._skew.slack)
            if 2 * max(told_skew_limit - seen, 0) < usual:  # the sender is running out of credit
                link.grant_due = now
            elif seen > told_seen:
                is_expected = self._is_server or link.lane.heap or link.lane.unanswered.nbytes
                is_lazy = is_expected and self._schedule.slices is None and not self._skewed
                delay = self._choose_delay(link) if is_lazy else GRANT_DELAY
                link.grant_due = min(link.grant_due, now + delay)
            if link.records or now >= link.grant_due or (link.releases and now >= link.release_due):
                envelopes[number] = self._fill_envelope(link, grant)
            if not link.releases:
                link.release_due = math.inf
            elif link.release_due == math.inf:
                link.release_due = now + self._choose_delay(link)
            due = now if link.records else min(link.grant_due, link.release_due)
            if skew_limit < credit_limit:  # a skew limit expires without any event (F2)
                due = min(due, now + ACTIVE)
            if due < math.inf:
                timers[number] = due
        self.due = min((self.queue.due, *timers.values()))
        return envelopes

    def _choose_delay(self, link: Link[T]) -> float:
        """Return for how long feedback waits for a frame to carry it.

        The more peers share the link, the rarer are the frames to each. With a fixed delay, every
        frame would then cause a control message, which costs as much CPU time as the frame.
        """
        is_streaming = self._expected > 0 if self._is_server else bool(link.lane.heap)
        if not is_streaming or link.local or not self.uplink.rate:
            return RELEASE_DELAY
        return min(max(self.uplink.cycle / self.uplink.rate, RELEASE_DELAY), STREAM_DELAY)

    def _plan_batch(self, now: float) -> Batch:
        """Return a wait for the expected frames, but for at most half of the sums that can come."""
        frames = self._expected
        if not self._is_server:
            ahead = self._credit if self.batcher.contended_for else 0
            if self.keeps_window:
                ahead = min(int(self.queue.unanswered / self.savings.ratio), self._credit)
            frames = min(frames, BATCH_FRAMES, ahead // (2 * (self._slice_bytes + FRAME_COST)))
        return Batch(now + BATCH_SECONDS, self._priority, frames)

    @staticmethod
    def _fill_envelope(link: Link[T], grant: Grant) -> list[Any]:
        link.inflow.told, link.grant_due = grant, math.inf
        records: list[Any] = [peer.Credit(*grant)]
        if link.releases:
            records.append(peer.Release(b"".join(link.releases[:RECORDS_PER_ENVELOPE])))
        records += link.records[:RECORDS_PER_ENVELOPE]
        del link.records[:RECORDS_PER_ENVELOPE], link.releases[:RECORDS_PER_ENVELOPE]
        return records
