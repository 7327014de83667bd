"""Collective calls whose arguments the ranks compare before any data is sent.

A call has two stages. The first is a small sum, the *header*, under the name of the call's
*channel*. It tells every rank whether all described the call alike, how many took part, and any
sizes that they announced. The second stage sums the data or, after a mismatch, collects the
descriptions for the error. Rules:

- All ranks receive the same header, so they take the same second stage. The job continues after a
  mismatch.
- The calls of a channel enter their second stage in order (V2). Its names belong to the channel.
- An asynchronous call enters its second stage on a background thread, so ranks may wait for their
  calls in different orders.
- No stage is a fence point.
"""

from __future__ import annotations

import contextlib
import hashlib
import struct
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, NamedTuple, TypeAlias

import torch

from gradsum.errors import GradsumError, MismatchError
from gradsum.scheduler.plan.policy import Policy
from gradsum.worker.calls import pushpull
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.pushpull import HIGHEST_PRIORITY, PushPullHandle
from gradsum.worker.calls.same_names import format_by_rank
from gradsum.worker.tensors.compression import Compression, Compressor
from gradsum.worker.tensors.wire_bytes import spec_of, wire_bytes

_HASHES: Final = 4  # 16 bits each, so that sums of their squares are exact
_DESCRIPTION_WORDS: Final = 32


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
    """

    channel: str
    turn: int
    present: int
    sizes: dict[int, list[int]]


Stage: TypeAlias = tuple[Sequence[PushPullHandle], Callable[[], Any]]
"""The sums of a second stage, and the function that returns the result when they are done."""

_NOTHING: Final[Stage] = (), lambda: None


class Mismatch(MismatchError, RuntimeError):
    """Ranks made a call with different arguments. Horovod programs catch RuntimeError."""


def digest(text: str) -> str:
    """Return a short hash of a text, for use in a tensor name."""
    return hashlib.blake2b(text.encode(), digest_size=2 * _HASHES).hexdigest()


class Negotiator:
    """Keeps a client's calls that have not entered their second stage, in order by channel."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.channels: dict[str, deque[Call]] = {}
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="gradsum-calls")

    def advance(self, channel: str) -> None:
        """Start the second stage of each of the channel's first calls whose header has arrived."""
        with self.lock:
            calls = self.channels.get(channel)
            while calls and calls[0].header.handle.done():
                calls.popleft().start_second_stage()
            if not calls:
                self.channels.pop(channel, None)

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
            pending = [call for calls in self.channels.values() for call in calls]
        for call in pending:
            call.wait_for_header(None if deadline is None else max(deadline - time.monotonic(), 0))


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
    ) -> None:
        """Send the header of a call.

        Args:
            label: Identifies the channel within the domain, and the call in errors.
            description: The arguments that must be equal on all ranks.
            second_stage: Starts the sums of the data, on any thread. It must not wait for them.
            sizes: Numbers to announce. All calls of a channel must have equally many.
            waits: Whether the caller waits at once, so that no background thread is needed.
            device: The device of the data, whose current stream the second stage uses.
        """
        client = domain.client
        client.session.check()
        if client.negotiator is None:
            client.negotiator = Negotiator()
        self._negotiator: Negotiator = client.negotiator
        self._domain, self._label, self._description = domain, label, description
        self._second_stage = second_stage
        self._stream = _current_stream(device)
        self._stage: Stage | None = None
        self._error: BaseException | None = None
        self._result: list[Any] = []
        self._lock = threading.Lock()
        among = f" in set {digest(str(domain.ranks))}" if domain.subset else ""
        self._channel = channel = f"{label}{among}" + (f" of {len(domain.ranks)}" if sizes else "")
        hashes = struct.unpack(f"<{_HASHES}H", bytes.fromhex(digest(description)))
        self._width = width = len(sizes) + 1 if sizes else 0
        rows = [0] * (width * len(domain.ranks))
        if sizes:
            rows[domain.place * width : (domain.place + 1) * width] = [1, *sizes]
        values = [1, *hashes, *(each * each for each in hashes), *rows]
        with torch.inference_mode(False):
            header = torch.tensor(values, dtype=torch.int64, device="cpu")
        (entry,) = client.enter([spec_of(f"{channel}/header", header, domain.policy)])
        with self._negotiator.lock:
            self._turn = entry.count
            self.header = entry.sum(
                client.session, header, header, average=False, priority=HIGHEST_PRIORITY
            )
            self._negotiator.channels.setdefault(channel, deque()).append(self)
        if not waits:
            negotiator = self._negotiator
            self.header.handle.add_done_callback(lambda: negotiator.advance_soon(channel))

    def start_second_stage(self) -> None:
        """Act on the header, which has arrived. Errors are kept for ``wait``."""
        try:
            self.header.handle.wait(0.0)
            present, *values = self.header.finish().tolist()
            sums, squares = values[:_HASHES], values[_HASHES : 2 * _HASHES]
            # The variance of each hash is zero only if it is the same on all ranks.
            if any(a * a != present * b for a, b in zip(sums, squares, strict=True)):
                self._stage = self._collect_descriptions()
                return
            width, rows = self._width, values[2 * _HASHES :]
            sizes = {
                place: rows[place * width + 1 : (place + 1) * width]
                for place in range(len(self._domain.ranks) if width else 0)
                if rows[place * width]
            }
            header = Header(self._channel, self._turn, present, sizes)
            with self._stream(), torch.no_grad():
                self._stage = self._second_stage(header)
        except (Exception, SystemExit) as error:
            self._error = error

    def _collect_descriptions(self) -> Stage:
        domain, limit = self._domain, 8 * _DESCRIPTION_WORDS
        text = self._description.encode()
        if len(text) > limit:
            text = text[: limit - 24] + f"... ({digest(self._description)})".encode()
        rows = torch.zeros(len(domain.ranks), _DESCRIPTION_WORDS, dtype=torch.int64, device="cpu")
        wire_bytes(rows[domain.place])[: len(text)] = text

        def fail() -> None:
            texts = [bytes(wire_bytes(row)).rstrip(b"\0").decode(errors="replace") for row in rows]
            seen = {rank: each for rank, each in zip(domain.ranks, texts, strict=True) if each}
            first = min(seen)
            others = {rank: each for rank, each in seen.items() if each != seen[first]}
            raise Mismatch(
                f"ranks disagree in {self._label}: rank {first} has {seen[first]}, but there is "
                f"{format_by_rank(others)}",
                tensor=self._label,
                hint="pass the same arguments on all ranks, and make calls without a name in the "
                "same order",
            )

        return [domain.sum(rows, f"{self._channel}/descriptions/{len(rows)}")], fail

    def wait_for_header(self, timeout: float | None = None) -> None:
        """Block until the call has entered its second stage."""
        if self._stage is None and self._error is None:
            self.header.handle.wait(timeout)
            self._negotiator.advance(self._channel)

    def poll(self) -> bool:
        """Return whether the result is ready. Raise the call's error if it failed."""
        if not self._result:
            self._negotiator.advance(self._channel)
            stage = self._stage
            if self._error is None and not (stage and all(each.poll() for each in stage[0])):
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
                for each in sums:
                    each.wait()
                with torch.no_grad():
                    self._result.append(finish())
                self._stage, self._second_stage = _NOTHING, lambda _: _NOTHING  # frees buffers
            return self._result[0]


def _current_stream(device: torch.device | None) -> Callable[[], Any]:
    """Return a function whose context manager selects the device's present stream."""
    module = None if device is None or device.type == "cpu" else getattr(torch, device.type, None)
    if module is None or not hasattr(module, "current_stream"):
        return contextlib.nullcontext
    stream = module.current_stream(device)
    return lambda: module.stream(stream)
