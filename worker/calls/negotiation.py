"""Collective calls whose arguments the ranks compare before any data is used.

A call has two stages. The first is a small sum, the *header*, under the name of the call's
*channel*. It tells every rank whether all described the call alike, how many took part, and any
sizes that they announced. The second stage sums the data or, after a mismatch, collects the
descriptions for the error. Rules:

- All ranks receive the same header, so they take the same second stage. The job continues after a
  mismatch.
- The calls of a channel enter their second stage in order (V2). Its names belong to the channel.
- On a channel with ``any_order``, calls that differ stay *unmatched*, and enter their second stage
  once every rank has made a call with their description. A rank that waits for an unmatched call
  sends *idle* headers. If all ranks do, no match can come, and the unmatched calls fail.
- An asynchronous call enters its second stage on a background thread, so ranks may wait for their
  calls in different orders.
- A call that repeats an earlier one may start its second stage beside its header (early_data.py).
- No stage is a fence point.
"""

from __future__ import annotations

import contextlib
import hashlib
import struct
import threading
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, NamedTuple

import torch

from gradsum.errors import GradsumError, MismatchError, StallTimeout
from gradsum.scheduler.plan.policy import Policy
from gradsum.worker.calls import pushpull
from gradsum.worker.calls.agreement import format_by_rank
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.early_data import EarlyData, Repetition
from gradsum.worker.calls.entry import Entry, Sum
from gradsum.worker.calls.pushpull import HIGHEST_PRIORITY, PushPullHandle
from gradsum.worker.calls.same_names import CHECK_TIMEOUT
from gradsum.worker.features.components import Component
from gradsum.worker.interfaces import Handle
from gradsum.worker.tensors import accelerators
from gradsum.worker.tensors.compression import Compression, Compressor
from gradsum.worker.tensors.wire_bytes import spec_of, wire_bytes

_HASHES: Final = 4  # 16 bits each, so that sums of their squares are exact
_COUNTS: Final = 1 + 2 * _HASHES  # numbers of ``count_description``
_DESCRIPTION_WORDS: Final = 32
_IDLE: Final = "no call"
_SHORT_PATIENCE: Final = 0.05
_MAX_DETACHED: Final = 16  # of a channel; each holds a copy of its data


class Domain(NamedTuple):
    """The ranks that take part in a call. ``subset`` is False if they are all ranks of the job."""

    client: Client
    ranks: tuple[int, ...]
    subset: bool

    @property
    def place(self) -> int:
        """This rank's index in ``ranks``."""
        return self.ranks.index(self.client.session.rank)

    @property
    def policy(self) -> Policy:
        """The policy of sums over these ranks."""
        return Policy(ranks=self.ranks if self.subset else ())

    def sum(
        self,
        tensors: pushpull.Tensors,
        name: str,
        *,
        average: bool = False,
        inplace: bool = True,
        compression: Compressor = Compression.none,
    ) -> PushPullHandle:
        """Start a sum or mean over these ranks."""
        if self.subset:
            self.client.declare(name, self.policy)
        return pushpull.start(
            self.client,
            tensors,
            name=name,
            average=average,
            priority=None,
            compression=compression,
            inplace=inplace,
        )


class Header(NamedTuple):
    """The result of a call's first stage.

    Attributes:
        channel: The prefix for the tensor names of the second stage.
        turn: The number of earlier calls on the channel.
        present: The number of ranks that made the call. The others have called ``join()``, or were
            lost in an elastic job.
        sizes: The sizes that each of those ranks announced, by its index in the domain.
        pads: Whether any rank has no names left for the shapes of this turn's call (lengths.py).
    """

    channel: str
    turn: int
    present: int
    sizes: dict[int, list[int]]
    pads: bool


type Stage = tuple[Sequence[PushPullHandle], Callable[[], Any]]
"""The sums of a second stage, and the function that returns the result when they are done."""

_NOTHING: Final[Stage] = (), lambda: None


class Mismatch(MismatchError, RuntimeError):
    """Ranks made a call with different arguments. Horovod programs catch RuntimeError."""


def digest(text: str) -> str:
    """Return a short hash of a text, for use in a tensor name."""
    return hashlib.blake2b(text.encode(), digest_size=2 * _HASHES).hexdigest()


def count_description(description: str) -> list[int]:
    """Return numbers whose sum over the ranks tells ``are_alike`` if all have this description."""
    hashes = struct.unpack(f"<{_HASHES}H", bytes.fromhex(digest(description)))
    return [1, *hashes, *(word * word for word in hashes)]


def are_alike(counts: Sequence[int]) -> bool:
    """Read the sum of ``count_description``. A hash has no variance if all ranks have the same."""
    present, sums, squares = counts[0], counts[1 : 1 + _HASHES], counts[1 + _HASHES : _COUNTS]
    return all(a * a == present * b for a, b in zip(sums, squares, strict=True))


class _Channel:
    """This rank's calls of one channel that have not entered their second stage."""

    def __init__(self) -> None:
        self.calls: deque[Call] = deque()
        """The calls whose headers have not been acted on, in order."""
        self.unmatched: list[Call] = []
        self.surplus: defaultdict[int, Counter[str]] = defaultdict(Counter)
        """The descriptions of each rank's unmatched calls."""
        self.mismatch: Mismatch | None = None
        """The first difference that has not been resolved."""

    def match(self, seen: dict[int, str]) -> list[str]:
        """Count one call of each rank, and return the descriptions that all ranks now have."""
        for rank, text in seen.items():
            self.surplus[rank][text] += text != _IDLE
        common = [t for t in sorted({*seen.values()}) if all(self.surplus[r][t] for r in seen)]
        for rank in seen:
            self.surplus[rank] -= Counter(common)
        if not any(self.surplus.values()):
            self.mismatch = None
        return common

    def fail_unmatched(self, error: BaseException | None) -> None:
        """Give up on matching, and fail this rank's unmatched calls with ``error``."""
        for call in self.unmatched:
            call._error = error
        self.unmatched, self.mismatch = [], None
        self.surplus.clear()


class Negotiator(Component):
    """Keeps a client's calls that have not entered their second stage, in order by channel."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.channels: dict[str, _Channel] = {}
        self.early_data = EarlyData()
        self.is_ahead = False
        """Whether the other ranks were late for the last call that could be detached."""
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="gradsum-calls")

    def advance(self, name: str) -> None:
        """Act on the headers of the channel's first calls, as far as they have arrived."""
        with self.lock:
            if (channel := self.channels.get(name)) is None:
                return
            while channel.calls and channel.calls[0].awaited.done():
                channel.calls.popleft().act_on_reply(channel)
            if not channel.calls and channel.mismatch is None:
                self.channels.pop(name, None)

    def advance_soon(self, channel: str) -> None:
        """Run ``advance`` on the background thread. Callbacks of handles call this."""
        with contextlib.suppress(RuntimeError):  # the interpreter is exiting
            self._thread.submit(self.advance, channel)

    def settle(self, timeout: float | None = None) -> None:
        """Block until all calls have entered their second stage.

        Raise StallTimeout after ``timeout`` seconds; by default, ``stall_timeout`` for each call.
        """
        deadline = None if timeout is None else time.monotonic() + timeout
        with self.lock:
            channels = self.channels.values()
            pending = [call for c in channels for call in (*c.unmatched, *c.calls)]
        for call in pending:
            call.wait_for_header(None if deadline is None else max(deadline - time.monotonic(), 0))

    def catch_up(self) -> None:
        with self.lock:
            self.early_data.forget()

    def prepare_to_leave(self, timeout: float) -> None:
        with contextlib.suppress(GradsumError):
            self.settle(timeout)


class Call:
    """A negotiated call in flight."""

    def __init__(
        self,
        domain: Domain,
        label: str,
        description: str,
        second_stage: Callable[[Header], Stage],
        *,
        sizes: Sequence[int] = (),
        waits: bool = False,
        device: torch.device | None = None,
        any_order: bool = False,
        pads: bool = False,
        slots: int = 0,
        early_stage: Callable[[Header], Stage] | None = None,
    ) -> None:
        """Send the header of a call.

        Args:
            label: Identifies the channel within the domain, and the call in errors.
            description: The arguments that must be equal on all ranks.
            second_stage: Starts the sums of the data, on any thread. It must not wait for them.
            sizes: Numbers to announce. All calls of a channel must have equally many.
            waits: Whether the caller waits at once, so that no background thread is needed.
            device: The device of the data, whose current stream the second stage uses.
            any_order: Whether ranks may make the channel's calls with different descriptions in
                different orders. It excludes ``sizes``.
            pads: This rank's vote for ``Header.pads``. Ranks that joined late may vote otherwise.
            slots: The number of turns after which the second stage of an equal call has the same
                names, unless it pads. With 0, no rank may have an ``early_stage``.
            early_stage: Starts the same sums as ``second_stage`` before the header has arrived. It
                must use copies of the data, and ignore ``Header.present``.
        """
        client = domain.client
        client.session.check()
        self._negotiator = client.features.get(Negotiator)
        self._domain, self._label, self._description = domain, label, _shorten(description)
        self._any_order = any_order
        self._pads = False
        self._descriptions: Sum | None = None
        self._second_stage = second_stage
        self._slots = slots
        self._early: Stage | None = None
        self._stream = _current_stream(device)
        self._stage: Stage | None = None
        self._error: BaseException | None = None
        self._result: list[Any] = []
        self._lock = threading.Lock()
        among = f" in set {digest(str(domain.ranks))}" if domain.subset else ""
        self._channel = channel = f"{label}{among}" + (f" of {len(domain.ranks)}" if sizes else "")
        self._width = width = len(sizes) + 1 if sizes else 0
        rows = [0] * (width * len(domain.ranks))
        if sizes:
            rows[domain.place * width : (domain.place + 1) * width] = [1, *sizes]
        values = [*count_description(description), int(pads), *rows]
        with torch.inference_mode(False):
            header = torch.tensor(values, dtype=torch.int64, device="cpu")
        entry = self._register("header", header)
        with self._negotiator.lock, client.session.submit_together():
            self._turn = entry.count
            if early_stage is not None and channel not in self._negotiator.channels:
                self._start_early(early_stage)
            self.header = self._start_sum(entry, header)
            self._negotiator.channels.setdefault(channel, _Channel()).calls.append(self)
        if not waits:
            self._continue_in_background()

    @property
    def awaited(self) -> Handle:
        """The handle of the header or, once that has shown a mismatch, of the descriptions."""
        return (self._descriptions or self.header).handle

    @property
    def patience(self) -> float:
        """The seconds to wait for the other ranks before ``detach_if_late`` gives up."""
        if self._negotiator.is_ahead:
            return _SHORT_PATIENCE
        return min(CHECK_TIMEOUT, self._domain.client.session.settings.stall_timeout / 2)

    @property
    def _is_decided(self) -> bool:
        return self._stage is not None or self._error is not None

    def _register(self, suffix: str, tensor: torch.Tensor) -> Entry:
        spec = spec_of(f"{self._channel}/{suffix}", tensor, self._domain.policy)
        return self._domain.client.enter([spec])[0]

    def _start_sum(self, entry: Entry, tensor: torch.Tensor) -> Sum:
        session = self._domain.client.session
        return entry.sum(session, tensor, tensor, average=False, priority=HIGHEST_PRIORITY)

    def _identify(self, description: str, slots: int) -> Repetition:
        return Repetition(self._channel, description, self._turn % slots)

    def _start_early(self, stage: Callable[[Header], Stage]) -> None:
        if self._identify(self._description, self._slots) in self._negotiator.early_data:
            header = Header(self._channel, self._turn, len(self._domain.ranks), {}, False)
            with torch.no_grad():
                self._early = stage(header)

    def _continue_in_background(self) -> None:
        negotiator, channel = self._negotiator, self._channel
        self.awaited.add_done_callback(lambda: negotiator.advance_soon(channel))

    def act_on_reply(self, channel: _Channel) -> None:
        """Act on the sum behind ``awaited``, which has arrived. Errors are kept for ``wait``."""
        try:
            self.awaited.wait(0.0)
            if self._descriptions is None:
                self._read_header(channel)
            else:
                self._read_descriptions(channel, self._descriptions.finish())
        except (Exception, SystemExit) as error:
            self._error = error
            if self._description == _IDLE:
                channel.fail_unmatched(error)

    def _read_header(self, channel: _Channel) -> None:
        values = self.header.finish().tolist()
        present, self._pads = values[0], values[_COUNTS] > 0
        if not are_alike(values):
            self._collect_descriptions()
            channel.calls.appendleft(self)
        elif self._description == _IDLE:
            channel.fail_unmatched(channel.mismatch)
            self._stage = _NOTHING
        elif self._early is not None:
            self._stage, self._early = self._early, None
        else:
            width, rows = self._width, values[_COUNTS + 1 :]
            sizes = {
                place: rows[place * width + 1 : (place + 1) * width]
                for place in range(len(self._domain.ranks) if width else 0)
                if rows[place * width]
            }
            channel.unmatched.append(self)
            self._start_oldest(channel, self._description, present, sizes, is_alike=True)

    def _collect_descriptions(self) -> None:
        domain, text = self._domain, self._description.encode()
        with torch.inference_mode(False):
            shape = len(domain.ranks), _DESCRIPTION_WORDS + 1
            rows = torch.zeros(shape, dtype=torch.int64, device="cpu")
        wire_bytes(rows[domain.place])[: len(text)] = text
        rows[domain.place, -1] = 0 if self._early is None else self._slots
        entry = self._register(f"descriptions/{len(rows)}", rows)
        self._descriptions = self._start_sum(entry, rows)
        self._continue_in_background()

    def _read_descriptions(self, channel: _Channel, rows: torch.Tensor) -> None:
        texts = [bytes(wire_bytes(row[:-1])).rstrip(b"\0").decode(errors="replace") for row in rows]
        self._discard_early(texts, rows[:, -1].tolist())
        seen = {rank: text for rank, text in zip(self._domain.ranks, texts, strict=True) if text}
        first = min(seen)
        others = {rank: text for rank, text in seen.items() if text != seen[first]}
        mismatch = Mismatch(
            f"ranks disagree in {self._label}: rank {first} has {seen[first]}, but there is "
            f"{format_by_rank(others)}",
            tensor=self._label,
            hint="pass the same arguments on all ranks, and make calls without a name in the "
            "same order",
        )
        if not self._any_order:
            raise mismatch
        channel.mismatch = channel.mismatch or mismatch
        if self._description == _IDLE:
            self._stage = _NOTHING
        else:
            channel.unmatched.append(self)
        for description in channel.match(seen):
            self._start_oldest(channel, description, len(seen), {})

    def _discard_early(self, descriptions: list[str], slots: list[int]) -> None:
        """Discard this turn's early data. A rank's ``slots`` are 0 unless it has sent any."""
        calls = [self._identify(*pair) for pair in zip(descriptions, slots, strict=True) if pair[1]]
        (own, _), self._early = self._early or _NOTHING, None
        self._negotiator.early_data.discard(self._domain.client.session, calls, own)

    def _start_oldest(
        self,
        channel: _Channel,
        description: str,
        present: int,
        sizes: dict[int, list[int]],
        *,
        is_alike: bool = False,
    ) -> None:
        """Start the second stage of the oldest unmatched call with a description, in this turn."""
        call = next(call for call in channel.unmatched if call._description == description)
        channel.unmatched.remove(call)
        header = Header(self._channel, self._turn, present, sizes, self._pads)
        try:
            with call._stream(), torch.no_grad():
                stage = call._second_stage(header)
            if is_alike and self._slots and not self._pads:  # so no rank will vote to pad it
                repetition = self._identify(description, self._slots)
                session = self._domain.client.session
                self._negotiator.early_data.remember(session, repetition, stage[0])
            call._stage = stage  # from now on, another thread may take the result
        except (Exception, SystemExit) as error:
            call._error = error

    def _advance(self) -> Handle | None:
        """Advance the channel. Return the sum that this call needs next, or None if none."""
        with self._negotiator.lock:
            self._negotiator.advance(self._channel)
            if self._is_decided:
                return None
            calls = self._negotiator.channels[self._channel].calls
            if not calls:
                Call(self._domain, self._label, _IDLE, lambda _: _NOTHING, any_order=True)
            return calls[0].awaited

    def wait_for_header(self, timeout: float | None = None) -> None:
        """Block until the call has entered its second stage."""
        deadline = None if timeout is None else time.monotonic() + timeout
        handle = None if self._is_decided else self.header.handle
        while handle is not None:
            try:
                handle.wait(None if deadline is None else max(deadline - time.monotonic(), 0))
            except GradsumError:
                if not handle.done():  # else ``_advance`` gives the error to its call
                    raise
            handle = self._advance()

    def detach_if_late(self, timeout: float, keep_copy: Callable[[], None]) -> bool:
        """Leave the call to the background thread if its header takes over ``timeout`` seconds.

        The result and any error of a detached call are lost. ``keep_copy`` runs before its second
        stage. Return whether the call was detached.
        """
        if not self._is_decided:
            with contextlib.suppress(StallTimeout):
                self.header.handle.wait(timeout)
        negotiator = self._negotiator
        with negotiator.lock:
            negotiator.is_ahead = not self.header.handle.done()
            if not negotiator.is_ahead:
                return False
            if len(negotiator.channels[self._channel].calls) > _MAX_DETACHED:
                return False
            keep_copy()
        self._continue_in_background()
        return True

    def poll(self) -> bool:
        """Return whether the result is ready. Raise the call's error if it failed."""
        if not self._result:
            self._advance()
            stage = self._stage
            if self._error is None and not (stage and all(handle.poll() for handle in stage[0])):
                return False
            self.wait()
        return True

    def wait(self) -> Any:
        """Wait for the result. A second call returns the same object."""
        with self._lock:
            if not self._result:
                self.wait_for_header()
                if isinstance(self._error, GradsumError):
                    raise self._error.renew()
                if self._error is not None:
                    raise self._error
                sums, finish = self._stage or _NOTHING
                for handle in sums:
                    handle.wait()
                with torch.no_grad():
                    self._result.append(finish())
                self._stage, self._second_stage = _NOTHING, lambda _: _NOTHING  # frees buffers
            return self._result[0]


def _shorten(description: str) -> str:
    """Return an ASCII description that fits a row of the descriptions' sum."""
    text, limit = description.encode("ascii", "backslashreplace").decode(), 8 * _DESCRIPTION_WORDS
    return text if len(text) <= limit else f"{text[: limit - 24]}... ({digest(description)})"


def _current_stream(device: torch.device | None) -> Callable[[], Any]:
    """Return a function whose context manager selects the device's present stream."""
    if device is None or not accelerators.has_streams(device):
        return contextlib.nullcontext
    stream = accelerators.get_module(device.type).current_stream(device)
    return lambda: accelerators.use_stream(stream)
