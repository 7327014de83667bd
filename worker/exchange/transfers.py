"""Moves tensors of any size between pairs of ranks, condensed and in bounded memory.

A transfer is a sequence of messages, each with a batch of pieces. The transfers to one rank with
one tag keep their order. A receiver confirms what it has written, and a sender stays at most a
window ahead of that. So a small send does not wait for its receive, and a large one does.

Nothing here has a thread. Transfers advance while any thread waits for one, or calls ``advance``.
"""

from __future__ import annotations

import itertools
import logging
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Sequence
from typing import Any, Final, NamedTuple

from gradsum.errors import GradsumError, MismatchError, PeerLost, ProtocolError, StallTimeout
from gradsum.proto.hang_reports import SHORT_WAIT
from gradsum.worker.exchange.payload import Payload
from gradsum.worker.exchange.peers import CHECK_INTERVAL, SAME_GROUP_CALLS, Message, Peers
from gradsum.worker.exchange.pieces import Format, condense_piece, open_piece
from gradsum.worker.tensors.wire_bytes import dtype_name

log = logging.getLogger("gradsum.worker")

PIECE_BYTES: Final = 1 << 20
MAX_WINDOW: Final = 16 << 20
MIN_WINDOW: Final = 256 << 10
MIN_CONDENSED: Final = 32 << 10  # below this size, condensing takes longer than it saves
DEVICE_PAUSE: Final = 2e-4
"""Seconds between queries of a device, which cannot wake a thread."""

_BATCHES: Final = 4  # in a window
_CONFIRMATIONS: Final = 16  # in a large window
_MESSAGE_BYTES: Final = 512  # what a message takes of a window, besides its pieces


class Terms(NamedTuple):
    """How a rank sends.

    Attributes:
        members: All ranks with which it may have transfers.
        distant: Those on other machines, for which it condenses.
        level: The level of condensing that all members support.
        staging_bytes: The memory of which its unconfirmed messages take at most a quarter.
    """

    members: Sequence[int]
    distant: Collection[int]
    level: int
    staging_bytes: int


class Transfer:
    """A send or a receive.

    Args:
        rank: The other end. For a receive from any rank, it is None until a message arrives.
        what: The name of a collective, which both ends must give. A receive of a collective needs
            exactly the bytes of its payload, and any other at most those.
        relay: A rank to which a receive passes on its messages.

    Attributes:
        finish: What a receive calls once its payload has been written, on any thread.
    """

    def __init__(
        self,
        payload: Payload,
        rank: int | None,
        tag: int = 0,
        what: str = "",
        relay: int | None = None,
    ) -> None:
        self.payload = payload
        self.rank = rank
        self.tag = tag
        self.what = what
        self.relay = relay
        self.finish: Callable[[], None] | None = None
        self.number = 0  # in the order in which transfers were started
        self.has_begun = False
        self.is_done = False


_Key = tuple[Any, int]  # a rank and a tag


class Transfers:
    """The open transfers on one channel. Any thread may call any method."""

    def __init__(self, peers: Peers, channel: str, terms: Terms) -> None:
        self._peers = peers
        self._channel = channel
        self._terms = terms
        share = terms.staging_bytes // (4 * len(terms.members))
        self._window = min(max(share, MIN_WINDOW), MAX_WINDOW)
        self._batch_bytes = self._window // _BATCHES // 4096 * 4096
        # All members have the same window, so a full one always leads to a confirmation.
        self._confirm_bytes = max(self._window // _CONFIRMATIONS, MIN_WINDOW // 2)
        self._sends: dict[_Key, deque[Transfer]] = {}
        self._receives: dict[_Key, deque[Transfer]] = {}
        self._arrived: dict[_Key, deque[Message]] = {}
        self._unconfirmed: Counter[_Key] = Counter()
        self._written: dict[int, Counter[int]] = {}  # by rank and tag, and not yet confirmed
        self._watched: Collection[int] = ()  # the ranks whose messages the open transfers need
        self._arrivals = 0
        self._waits_for_device = False
        self._numbers = itertools.count()
        self._lock = threading.RLock()

    @property
    def is_idle(self) -> bool:
        """Whether no transfer is open."""
        return not self._sends and not self._receives

    def start_send(self, transfer: Transfer) -> None:
        """Send a first batch if it can leave, and queue the rest.

        The tensors must not change until the transfer is done.
        """
        key = transfer.rank, transfer.tag
        with self._lock:
            if key not in self._sends and transfer.payload.is_ready():
                try:
                    self._send_batch(transfer)
                except BaseException as error:
                    self._report_interruption(error)
                    raise
            if not transfer.is_done:
                self._sends.setdefault(key, deque()).append(transfer)

    def start_receive(self, transfer: Transfer) -> None:
        """Queue a receive."""
        with self._lock:
            transfer.number = next(self._numbers)
            self._receives.setdefault((transfer.rank, transfer.tag), deque()).append(transfer)

    def list_sends(self) -> list[Transfer]:
        """Return the open sends."""
        with self._lock:
            return [transfer for queue in self._sends.values() for transfer in queue]

    def check(self, what: str) -> None:
        """Raise if the job has failed, or the channel has been abandoned."""
        self._peers.check(what, (), self._channel)

    def abandon(self, error: GradsumError) -> None:
        """Make running and later waits raise, and release all tensors. The job goes on."""
        self._peers.abandon_channels(self._channel, error)
        with self._lock:
            for queue in (*self._sends.values(), *self._receives.values()):
                for transfer in queue:
                    transfer.payload.release()
            self._sends.clear()
            self._receives.clear()
            self._arrived.clear()

    # -- waiting ------------------------------------------------------------------------------

    def wait(self, transfers: Sequence[Transfer], what: str, timeout: float) -> None:
        """Block until transfers are done. A timeout raises StallTimeout, and leaves them open."""
        start = moved = time.monotonic()
        warn_after = self._peers.session.settings.stall_warning
        waiting = deque(transfers)
        while True:
            while waiting and waiting[0].is_done:
                waiting.popleft()
            if not waiting:
                return
            oldest = waiting[0]
            has_exited = self._have_exited(oldest)
            if self.advance_or_pause(lambda: oldest.is_done) or oldest.is_done:  # noqa: B023
                moved = time.monotonic()
                continue
            self.check(what)
            waited = time.monotonic() - start
            if has_exited and oldest.payload.is_ready():
                text = f"{self._name_peer(oldest)} has exited while rank {self._peers.rank} waits"
                peer = None if oldest.rank is None else f"rank {oldest.rank}"
                raise PeerLost(f"{text} for it in {what}", peer=peer, hint=SAME_GROUP_CALLS)
            if waited > timeout:
                raise self._describe_stall(oldest, what, timeout)
            if waited > SHORT_WAIT:
                self._note_wait(oldest, what, time.monotonic() - moved)
            if waited > warn_after:
                warn_after *= 6
                peer, place = self._name_peer(oldest), self._peers.session.hangs.explain_warning()
                log.warning("%s: waiting for %s for %.0f s%s", what, peer, waited, place)

    def _note_wait(self, transfer: Transfer, what: str, seconds: float) -> None:
        """Report the rank that a transfer waits for, so that the job can say where that one is."""
        hangs = self._peers.session.hangs
        if transfer.rank is None:
            hangs.note_wait(what, seconds, self._terms.members, is_exact=False)
        elif transfer.payload.is_ready():
            hangs.note_wait(what, seconds, (self._find_awaited(transfer),))

    def advance_or_pause(self, is_over: Callable[[], bool]) -> bool:
        """Call ``advance``. If nothing moves, wait briefly for a message, unless ``is_over()``."""
        with self._lock:
            if self.advance():
                return True
            arrivals = self._arrivals

        def has_news() -> bool:
            # Another thread may take the messages, so the counter is read after the queues.
            for rank in self._watched:
                if self._peers.has_arrived(rank, self._channel):
                    return True
            return self._arrivals != arrivals or is_over()

        if self._waits_for_device:
            time.sleep(DEVICE_PAUSE)
            self._peers.read(has_news, 0.0)
        else:
            self._peers.read(has_news, CHECK_INTERVAL)
        return False

    def _have_exited(self, transfer: Transfer) -> bool:
        """Return whether the ranks that a transfer needs can send nothing more."""
        peers = self._peers
        if transfer.rank is None:
            return all(peers.has_exited(it) for it in self._terms.members if it != peers.rank)
        return peers.has_exited(self._find_awaited(transfer))

    def _find_awaited(self, transfer: Transfer) -> Any:
        if transfer.relay is not None and not self._has_room(transfer.relay, transfer.tag):
            return transfer.relay
        return transfer.rank

    def _name_peer(self, transfer: Transfer) -> str:
        if not transfer.payload.is_ready():
            return "its own device"
        if transfer.rank is None:
            return "every other rank"
        return self._peers.describe(self._find_awaited(transfer))

    def _describe_stall(self, transfer: Transfer, what: str, timeout: float) -> StallTimeout:
        awaited = self._find_awaited(transfer)
        return StallTimeout(
            f"{what}: timed out after {timeout:g} s waiting for {self._name_peer(transfer)}",
            peer=None if awaited is None else f"rank {awaited}",
            hint=f"if it is only slow, raise the group's timeout; {SAME_GROUP_CALLS}",
        )

    # -- moving -------------------------------------------------------------------------------

    def advance(self) -> bool:
        """Send and write one batch of each transfer that can. Return whether any could."""
        with self._lock:
            try:
                self._waits_for_device = False
                self._sort_arrivals()
                has_sent = bool(self._sends) and self._advance_each(self._sends, self._send_batch)
                return self._advance_each(self._receives, self._receive_batch) or has_sent
            except BaseException as error:
                self._report_interruption(error)
                raise

    def _report_interruption(self, error: BaseException) -> None:
        if not isinstance(error, GradsumError):
            self._peers.report_interruption("a transfer between workers", error)

    def _advance_each(
        self, queues: dict[_Key, deque[Transfer]], step: Callable[[Transfer], bool]
    ) -> bool:
        has_moved = False
        for key, queue in list(queues.items()):
            transfer = queue[0]
            if not transfer.payload.is_ready():
                self._waits_for_device = True
            elif step(transfer):
                has_moved = True
            if transfer.is_done:
                queue.popleft()
                if not queue:
                    del queues[key]
        return has_moved

    def _sort_arrivals(self) -> None:
        """Apply confirmations, and file the other messages by their tags."""
        ranks = {rank for rank, _ in self._sends}
        for (rank, _), queue in self._receives.items():
            ranks.add(rank)
            if queue[0].relay is not None:
                ranks.add(queue[0].relay)
        has_any_source = None in ranks
        self._watched = self._terms.members if has_any_source else ranks
        for rank in self._watched:
            if self._peers.has_arrived(rank, self._channel):
                self._arrivals += 1
                for message in self._peers.take_arrived(rank, self._channel):
                    self._file_message(rank, message)
        if has_any_source:
            for tag in [tag for rank, tag in self._receives if rank is None]:
                self._choose_sources(tag)

    def _file_message(self, rank: int, message: Message) -> None:
        tag = message.value[0]
        if tag is not None:
            self._arrived.setdefault((rank, tag), deque()).append(message)
            return
        for tag, nbytes in message.value[1]:
            self._unconfirmed[rank, tag] -= nbytes
            if not self._unconfirmed[rank, tag]:
                del self._unconfirmed[rank, tag]

    def _choose_sources(self, tag: int) -> None:
        """Give the receives from any rank the messages that no earlier receive is going to take."""
        undecided = self._receives[None, tag]
        for key in [key for key in self._arrived if key[1] == tag]:
            named = self._receives.get(key)
            if named and (named[0].has_begun or named[0].number < undecided[0].number):
                continue
            transfer = undecided.popleft()
            transfer.rank = key[0]
            self._receives.setdefault(key, deque()).appendleft(transfer)
            if not undecided:
                del self._receives[None, tag]
                return

    def _has_room(self, rank: Any, tag: int) -> bool:
        return self._unconfirmed[rank, tag] < self._window

    def _send_batch(self, transfer: Transfer) -> bool:
        if not self._has_room(transfer.rank, transfer.tag):
            return False
        payload = transfer.payload
        pieces = payload.read(PIECE_BYTES, self._batch_bytes)
        sizes = list(map(len, pieces))
        if payload.nbytes >= MIN_CONDENSED and transfer.rank in self._terms.distant:
            form = Format(dtype_name(payload.dtype), payload.dtype.itemsize, self._terms.level)
            pieces = [condense_piece(piece, form, is_shared=False) for piece in pieces]
        value = transfer.tag, transfer.what, payload.nbytes, sizes, payload.remaining
        self._post(transfer.rank, Message(value, pieces))
        if not payload.remaining:
            payload.release()
            transfer.is_done = True
        return True

    def _post(self, rank: Any, message: Message) -> None:
        tag, _, _, sizes, _ = message.value
        self._unconfirmed[rank, tag] += sum(sizes) + _MESSAGE_BYTES
        self._peers.send(rank, self._channel, *message)

    def _receive_batch(self, transfer: Transfer) -> bool:
        key: _Key = transfer.rank, transfer.tag
        if key not in self._arrived:
            return False
        if transfer.relay is not None and not self._has_room(transfer.relay, transfer.tag):
            return False
        message = self._arrived[key].popleft()
        if not self._arrived[key]:
            del self._arrived[key]
        _, what, nbytes, sizes, remaining = message.value
        self._require_match(transfer, what, nbytes)
        transfer.has_begun = True
        if transfer.relay is not None:
            self._post(transfer.relay, message)
        try:
            transfer.payload.write(list(map(open_piece, message.frames, sizes, strict=True)))
        except ProtocolError as error:
            peer = f"rank {transfer.rank}"
            text = f"{peer} sent an invalid piece in {what or 'send'}: {error.message}"
            self._peers.fail(PeerLost(text, peer=peer, hint=error.hint))
        self._confirm(*key, sum(sizes) + _MESSAGE_BYTES)
        if not remaining:
            transfer.payload.release()
            if transfer.finish is not None:
                transfer.finish()
            transfer.finish = None
            transfer.is_done = True
        return True

    def _require_match(self, transfer: Transfer, what: str, nbytes: int) -> None:
        room = transfer.payload.nbytes
        own, peer = f"rank {self._peers.rank}", f"rank {transfer.rank}"
        if what != transfer.what:
            text = f"{own} calls {transfer.what}, but {peer} calls {what}"
        elif nbytes > room or (what and nbytes < room):
            text = f"{peer} sends {nbytes} bytes in {what or 'send'}, but {own} expects {room}"
        else:
            return
        self._peers.fail(MismatchError(text, peer=peer, hint=SAME_GROUP_CALLS))

    def _confirm(self, rank: int, tag: int, nbytes: int) -> None:
        if rank not in self._written:
            self._written[rank] = Counter()
        written = self._written[rank]
        written[tag] += nbytes
        if written.total() >= self._confirm_bytes:
            self._peers.send(rank, self._channel, (None, list(written.items())))
            written.clear()
