"""Records for which ranks the calls of Gloo and NCCL wait, for lost_ranks.py.

A Work is held weakly, since it keeps its tensors alive. On a GPU an event then takes its place.
"""

from __future__ import annotations

import threading
import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import partial
from typing import Any, Final

import torch
import torch.distributed as dist

from gradsum.worker.compat.overrides import END_COALESCING, START_COALESCING
from gradsum.worker.steps.optimizer_backup import list_tensors
from gradsum.worker.tensors.accelerators import is_capturing
from gradsum.worker.tensors.lanes import set_thread_device

_PEER_ARGUMENTS: Final = {"send": "dstRank", "recv": "srcRank"}
_ANY_SOURCE: Final = "recv_anysource"
_UNUSED_TAGS: Final = range(0x7FFF_6500, 0x7FFF_6508)  # a tag also selects one of Gloo's interfaces
_CLOSE_SECONDS: Final = 1.0


@dataclass(eq=False)
class ForwardedCall:
    """A call, with the ranks of the job that it needs, and the GPU of its tensors for NCCL."""

    name: str
    peers: frozenset[int]
    device: torch.device | None
    is_nccl: bool
    thread: int = field(default_factory=threading.get_ident)
    since: float = field(default_factory=time.monotonic)
    work: weakref.ref[Any] | None = None
    end: Any = None

    @property
    def is_gloo_collective(self) -> bool:
        return not self.is_nccl and self.name not in (*_PEER_ARGUMENTS, _ANY_SOURCE)

    def needs(self, lost: set[int]) -> bool:
        """Return whether the call cannot complete without some of these ranks."""
        return self.peers <= lost if self.name == _ANY_SOURCE else bool(self.peers & lost)

    def is_open(self) -> bool:
        """Return whether the call has neither completed nor failed."""
        work = None if self.work is None else self.work()
        try:
            if self.device is not None:
                set_thread_device(self.device)
            if self.end is not None:
                return not self.end.query()
            return self.work is None or (work is not None and not work.is_completed())
        except RuntimeError:
            return False


class WatchedGroup:
    """Stands in for a plain process group of these ``ranks`` of the job, and records its calls."""

    def __init__(
        self,
        plain: Any,
        ranks: tuple[int, ...],
        has_nccl: bool,
        before_shutdown: Callable[[WatchedGroup], None],
    ) -> None:
        self._plain, self._ranks, self._has_nccl = plain, ranks, has_nccl
        self._before_shutdown = before_shutdown
        self.peers = frozenset(ranks) - {ranks[plain.rank()]}
        self._calls: dict[object, ForwardedCall] = {}
        self._batch: list[ForwardedCall] | None = None  # of coalesced calls
        self.is_disconnected = False

    def __getattr__(self, name: str) -> Callable[..., Any]:
        return partial(self._run, name, getattr(self._plain, name))

    def shutdown(self) -> None:
        self._before_shutdown(self)
        self._plain.shutdown()

    def list_open(self) -> list[ForwardedCall]:
        """Return the unfinished calls. This asks the GPU."""
        return [call for call in self._calls.copy().values() if call.is_open()]

    def disconnect_gloo(self) -> None:
        """Make Gloo's calls raise. It has no abort, but closes all connections after a timeout."""

        def time_out() -> None:
            for peer in map(self._ranks.index, self.peers):
                for tag in _UNUSED_TAGS:
                    with suppress(RuntimeError):
                        work = self._plain.recv([torch.empty(1, device="cpu")], peer, tag)
                        work.wait(timedelta(milliseconds=1))

        if not self.is_disconnected:
            self.is_disconnected = True
            thread = threading.Thread(target=time_out, name="gradsum-disconnect", daemon=True)
            with suppress(RuntimeError):  # Python 3.12 starts no thread in an exit handler
                thread.start()
                thread.join(_CLOSE_SECONDS)  # a backend that connects on demand may block

    def _run(self, name: str, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        call = self._describe(name, args, kwargs)
        if name == START_COALESCING:
            self._batch = []
        elif name == END_COALESCING:
            batch, self._batch = self._batch, None
            if batch:
                peers = frozenset(peer for each in batch for peer in each.peers)
                call = replace(batch[0], peers=peers)
        elif self._batch is not None and call.device is not None:
            self._batch.append(call)
            return method(*args, **kwargs)
        if call.device is not None and is_capturing(call.device):
            return method(*args, **kwargs)
        self._calls[call] = call
        try:
            work = method(*args, **kwargs)
        except BaseException:
            del self._calls[call]
            raise
        if isinstance(work, dist.Work):
            call.work = weakref.ref(work)
            finalizer = weakref.finalize(work, _release, self._calls, call)
            finalizer.atexit = False
        else:
            _release(self._calls, call)
        return work

    def _describe(self, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> ForwardedCall:
        peers = self.peers
        if name in _PEER_ARGUMENTS:
            peer = args[1] if len(args) > 1 else kwargs.get(_PEER_ARGUMENTS[name], -1)
            peers = frozenset(self._ranks[peer : peer + 1])  # torch reports an invalid one
        tensors = list_tensors([args, kwargs]) if self._has_nccl else ()
        device = named = next((tensor.device for tensor in tensors if tensor.is_cuda), None)
        if name == "barrier" and self._has_nccl:
            named = getattr(args[0] if args else kwargs.get("opts"), "device", None)
        return ForwardedCall(name, peers, device, named is not None and named.type == "cuda")


def _release(calls: dict[object, ForwardedCall], call: ForwardedCall) -> None:
    """Forget a call that has no Work, but keep an event after the last one of NCCL to its peers."""
    del calls[call]
    with suppress(RuntimeError):  # a forked child cannot use the GPU
        if call.device is not None and not is_capturing(call.device):
            stream = torch.cuda.current_stream(call.device)
            call.end = stream.record_event()
            calls[call.peers, stream.cuda_stream] = call
