"""Collectives and point-to-point transfers within a group of workers.

Every collective starts with one message to each member, which describes the call. Small CPU tensors
travel in that message. Others take one of the group's routes once all descriptions match, since a
mismatch would abort a backend or mix unrelated data there.
"""

from __future__ import annotations

import functools
import hashlib
import itertools
import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, Self

import torch
from torch import Tensor

from gradsum.errors import MismatchError, PeerLost, ProtocolError, UsageError
from gradsum.proto import condensing
from gradsum.worker.compat.autograd import is_in_backward
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.exchange.backends import Backends
from gradsum.worker.exchange.collectives import SMALL_BYTES
from gradsum.worker.exchange.frames import (
    as_bytes,
    as_flat,
    condense_frames,
    from_bytes,
    restore_frames,
    split_rows,
    to_frame,
)
from gradsum.worker.exchange.peers import SAME_CALLS, Peers
from gradsum.worker.exchange.places import Placement
from gradsum.worker.exchange.routes import Call, Routes
from gradsum.worker.tensors import accelerators
from gradsum.worker.tensors.serialization import decode, encode
from gradsum.worker.tensors.shared_gpus import check_gpu
from gradsum.worker.tensors.stream_copies import OverlappedDownload, upload_overlapped
from gradsum.worker.tensors.wire_bytes import dtype_name

INLINE_BYTES: Final = 4 << 20
"""The most tensor bytes that a rank sends along with the description of a collective."""

_REDUCTIONS: Final[dict[str, Callable[[Tensor, Tensor], Tensor]]] = {
    "sum": torch.add,
    "max": torch.maximum,
    "min": torch.minimum,
}


class Group:
    """A set of ranks that make the same collective calls in the same order.

    The argument ``what`` names a call in errors, as in "the forward pass of 'layers.0.experts'".
    Collectives raise MismatchError unless it is equal on all members.

    Attributes:
        ranks: The members' ranks in the job. Counts and results are in this order.
        index: This rank's position in ``ranks``.
        size: The number of members.
    """

    def __init__(
        self,
        ranks: tuple[int, ...],
        rank: int,
        name: str,
        links: tuple[Peers, Backends, Placement] | None,
    ) -> None:
        self.ranks = ranks
        self.index = ranks.index(rank)
        self.size = len(ranks)
        self._channel = hashlib.blake2b(f"{ranks} {name}".encode(), digest_size=8).hexdigest()
        self._calls = 0
        if links is not None:  # a job of one rank needs none
            self._peers, backends, self._placement = links
            channel = f"{self._channel} tensors"
            self._routes = Routes(ranks, channel, (self._peers, backends), self._placement)

    def __deepcopy__(self, memo: Any) -> Self:
        return self  # copies of a model share its connections

    # -- host values --------------------------------------------------------------------------

    @untraced
    def check_in(self, what: str) -> None:
        """Run a barrier on the group's ranks. ``what`` names the call and must match on all."""
        self._meet(what, "barrier")

    @untraced
    def all_gather_ints(self, values: Iterable[int], what: str) -> list[list[int]]:
        """Return each member's integers. Their number may differ."""
        call = self._meet(what, "all-gather of integers", list(map(int, values)))
        return [list(row) for row in call.values]

    @untraced
    def all_gather_object(self, obj: Any, what: str) -> list[Any]:
        """Return each member's object, which may contain the types of ``broadcast_object``."""
        call = self._meet(what, "all-gather of objects", payloads=[encode(obj)] * self.size)
        return [decode(frames[0]) for frames in call.frames]

    def gather(self, what: str, value: Any) -> dict[int, Any]:
        """Return each member's object by rank, as a session does."""
        return dict(zip(self.ranks, self.all_gather_object(value, what), strict=True))

    # -- tensors ------------------------------------------------------------------------------

    @untraced
    def all_to_all(
        self, rows: Tensor, send_counts: Sequence[int], recv_counts: Sequence[int], what: str
    ) -> Tensor:
        """Send consecutive rows to each member, and return the received rows in member order.

        The call is differentiable. If one member runs its backward pass, all must.
        """
        sends, recvs = tuple(map(int, send_counts)), tuple(map(int, recv_counts))
        if (
            not len(sends) == len(recvs) == self.size
            or min(sends + recvs) < 0
            or rows.shape[:1] != (sum(sends),)
            or sends[self.index] != recvs[self.index]
        ):
            raise UsageError(
                f"{what}: cannot send {list(sends)} and receive {list(recvs)} rows of a tensor of "
                f"shape {list(rows.shape)} as member {self.index} of {self.size}"
            )
        if self.size == 1:
            return rows
        # A pass that activation checkpointing repeats must not be matched with a new one.
        kind = "recomputed all-to-all" if is_in_backward() else "all-to-all"
        return _apply_all_to_all(rows, self, sends, recvs, what, kind)

    def _exchange_rows(
        self, rows: Tensor, sends: tuple[int, ...], recvs: tuple[int, ...], what: str, kind: str
    ) -> Tensor:
        shape = list(rows.shape[1:])
        width = math.prod(shape) * rows.element_size()
        source, payloads = as_flat(rows), None
        if self._is_inline(rows, (sum(sends) - sends[self.index]) * width):
            payloads = split_rows(as_bytes(source), sends, width)
        signature = f"{kind} of {rows.dtype} rows of shape {shape}"
        call = self._meet(what, signature, (sends, recvs), payloads, rows.device)
        self._check_counts(call)
        result = rows.new_empty((sum(recvs), *shape))
        if all(call.frames):
            parts = split_rows(as_bytes(result), recvs, width)
            for part, frames in zip(parts, call.frames, strict=True):
                part[:] = frames[0]
        else:
            splits = [[count * math.prod(shape) for count in counts] for counts in (sends, recvs)]
            self._routes.all_to_all(call, source, as_flat(result), *splits)
        return result

    def _is_inline(self, tensor: Tensor, nbytes: int) -> bool:
        """Return whether ``nbytes`` of a tensor travel with the description of their call."""
        if self._routes.is_sealed and nbytes > SMALL_BYTES * (self.size - 1):
            return False  # condensing them saves more than a second message costs
        return tensor.is_cpu and nbytes <= INLINE_BYTES

    def _check_counts(self, call: Call) -> None:
        sends, recvs = zip(*call.values, strict=True)
        if tuple(zip(*sends, strict=True)) == recvs:
            return
        for i, j in itertools.product(range(self.size), repeat=2):
            if sends[i][j] != recvs[j][i]:
                sender, receiver = (self._peers.describe(self.ranks[index]) for index in (i, j))
                text = f"{sender} sends {sends[i][j]} rows, but {receiver} expects {recvs[j][i]}"
                self._peers.fail(MismatchError(f"{call.what}: {text}", hint=SAME_CALLS))

    @untraced
    def all_reduce(self, tensor: Tensor, what: str, op: str = "sum") -> Tensor:
        """Reduce ``tensor`` in place by "sum", "max" or "min", outside autograd, and return it."""
        if op not in _REDUCTIONS:
            raise UsageError(f"{what}: unknown reduction {op!r}", hint="use sum, max or min")
        if self.size == 1:
            return tensor
        data = tensor.detach()
        call = self._meet_with(data, what, op, sends=True)
        if all(call.frames):
            parts = [from_bytes(frames[0], data.dtype, data.shape) for frames in call.frames]
            result = functools.reduce(_REDUCTIONS[op], parts)
        else:
            result = as_flat(data)
            self._routes.all_reduce(call, result, op.upper())
        data.copy_(result.view(data.shape))
        return tensor

    @untraced
    def broadcast(self, tensor: Tensor, root_rank: int, what: str) -> Tensor:
        """Overwrite ``tensor`` with that of ``root_rank``, a rank of the job, and return it."""
        if root_rank not in self.ranks:
            raise UsageError(f"{what}: rank {root_rank} is not one of {list(self.ranks)}")
        data, root = tensor.detach(), self.ranks.index(root_rank)
        if self.size == 1:
            return tensor
        call = self._meet_with(data, what, f"rank {root_rank}'s broadcast", root == self.index)
        if call.frames[root]:
            result = from_bytes(call.frames[root][0], data.dtype, data.shape)
        else:
            result = as_flat(data).view(data.shape)
            self._routes.broadcast(call, result.view(-1), root)
        if root != self.index:
            data.copy_(upload_overlapped(result, data.device))
        return tensor

    def _meet_with(self, tensor: Tensor, what: str, kind: str, sends: bool) -> Call:
        """Check that all ranks make this call with the same shape and dtype.

        If ``sends``, a small CPU tensor is sent inline with the check.
        """
        small = sends and self._is_inline(tensor, tensor.nbytes * (self.size - 1))
        payloads = [as_bytes(tensor).numpy().data] * self.size if small else None
        signature = f"{kind} of {tensor.dtype} {list(tensor.shape)}"
        return self._meet(what, signature, None, payloads, tensor.device)

    def _meet(
        self,
        what: str,
        signature: str,
        value: Any = None,
        payloads: Sequence[Any] | None = None,
        device: torch.device | None = None,
    ) -> Call:
        """Exchange ``value`` and payloads within the group; fail the job if the calls differ."""
        gpu = "" if device is None else accelerators.identify_gpu(device)
        if device is not None and self.size > 1:
            self._routes.require_carriable(what, device)
            check_gpu(self._peers.session, device)
        frames = [()] * self.size if payloads is None else [(payload,) for payload in payloads]
        parts: list[tuple[Any, str, Sequence[Any]]] = [(value, gpu, frames[self.index])] * self.size
        if self.size > 1:
            peers, me = self._peers, self.ranks[self.index]
            peers.check(what, self.ranks)
            self._calls += 1
            mine = f"{what} (call {self._calls}: {signature})"
            others = [member for member in enumerate(self.ranks) if member[1] != me]
            for index, rank in others:
                peers.send(rank, self._channel, (mine, value, gpu), frames[index])
            for index, rank in others:
                (its, its_value, its_gpu), received = peers.receive(rank, self._channel, what)
                if its != mine:
                    sides = sorted([(me, mine), (rank, its)])
                    text = ", but ".join(f"{peers.describe(r)} is in {call}" for r, call in sides)
                    peers.fail(MismatchError(text, peer=f"rank {rank}", hint=SAME_CALLS))
                parts[index] = its_value, its_gpu, received
        return Call(what, *zip(*parts, strict=True))

    # -- point to point -----------------------------------------------------------------------

    @untraced
    def send(self, tensors: Sequence[Tensor], rank: int, what: str, meta: Any = None) -> None:
        """Send copies of ``tensors`` and a small object to ``rank``, without blocking.

        Messages to a rank arrive in order, while it computes. A device's tensors pass through host
        memory, because an NCCL send occupies the device until its receive is posted.
        """
        self._require_peer(rank, what)
        peers, channel = self._peers, f"{self._channel} p2p"
        peers.check(what, (rank,))
        packed = None if meta is None else encode(meta)
        specs = [(dtype_name(tensor.dtype), list(tensor.shape)) for tensor in tensors]
        download = OverlappedDownload(tensors)
        defer = download.is_pending or peers.deferring
        pairs = zip(download.targets, tensors, strict=True)
        whole = [to_frame(target, defer and target is given) for target, given in pairs]
        level = self._choose_level(rank)
        dtypes = [tensor.dtype for tensor in tensors]
        frames: list[Any] = []

        def fill_frames() -> None:
            download.wait()
            frames.extend(condense_frames(whole, dtypes, level))

        if defer:
            peers.send_after(fill_frames, rank, channel, (specs, packed), frames)
        else:
            fill_frames()
            peers.send(rank, channel, (specs, packed), frames)

    def _choose_level(self, rank: int) -> int:
        """Return the level of condensing for the sends between this rank and another."""
        if self._placement.seals((self.ranks[self.index], rank)):
            return self._placement.level
        return condensing.NOTHING

    @untraced
    def recv(self, rank: int, device: torch.device | str, what: str) -> tuple[list[Tensor], Any]:
        """Wait for the next ``send`` of ``rank``. Return its tensors on ``device`` and its meta.

        The host does not wait for the device.
        """
        self._require_peer(rank, what)
        self._peers.check(what, ())
        (specs, meta), frames = self._peers.receive(rank, f"{self._channel} p2p", what)
        layouts = [(getattr(torch, dtype), shape) for dtype, shape in specs]
        try:
            arrived = restore_frames(frames, layouts, self._choose_level(rank))
        except ProtocolError as error:
            text = f"{self._peers.describe(rank)} sent an invalid piece in {what}: {error.message}"
            self._peers.fail(PeerLost(text, peer=f"rank {rank}", hint=error.hint))
        tensors = [upload_overlapped(tensor, torch.device(device)) for tensor in arrived]
        return tensors, None if meta is None else decode(meta)

    def _require_peer(self, rank: int, what: str) -> None:
        if rank not in self.ranks or rank == self.ranks[self.index]:
            raise UsageError(f"{what}: rank {rank} is not another member of {list(self.ranks)}")


class _AllToAll(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any,
        rows: Tensor,
        group: Group,
        sends: tuple[int, ...],
        recvs: tuple[int, ...],
        what: str,
        kind: str,
    ) -> Tensor:
        result = group._exchange_rows(rows, sends, recvs, what, kind)
        # The call number keeps apart the gradients of two forward passes with equal shapes.
        backward = f"the backward pass of {what.removeprefix('the forward pass of ')}"
        ctx.reverse = group, recvs, sends, backward, f"gradient of call {group._calls}, all-to-all"
        return result

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        return _apply_all_to_all(grads[0], *ctx.reverse), None, None, None, None, None


_apply_all_to_all: Callable[..., Tensor] = _AllToAll.apply
