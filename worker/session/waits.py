"""Tracks what a rank waits for and what it has contributed, for deadlock detection."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator, Sequence

from gradsum.scheduler.plan.policy import BROADCAST, STATE
from gradsum.scheduler.plan.slicing import UnitMember
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.interfaces import Wait
from gradsum.worker.protocol.packed_op import PackedOp
from gradsum.worker.protocol.transfers import Op


class Waits:
    """The blocked requests and the last pushes of a session.

    Attributes:
        requests: The request to the coordinator in which each thread is blocked.
        pushed: The last submitted version, by tensor key.
        packed: The last submitted version and the tensors of packed buffers, by first key.
    """

    def __init__(self) -> None:
        self.requests: dict[int, Wait] = {}
        self.pushed: dict[int, int] = {}
        self.packed: dict[int, tuple[int, tuple[UnitMember, ...]]] = {}

    @contextlib.contextmanager
    def record(self, wait: Wait) -> Iterator[None]:
        """Record what the calling thread is waiting for, for the duration of the ``with`` block."""
        thread = threading.get_ident()
        self.requests[thread] = wait
        try:
            yield
        finally:
            self.requests.pop(thread, None)

    def has_pushed(self, keys: Sequence[int], version: int) -> bool:
        """Return whether this rank has submitted at least ``version`` of all these tensors."""
        missing = {key for key in keys if self.pushed.get(key, 0) < version}
        for last, tensors in list(self.packed.values()):
            if last >= version:
                missing.difference_update(tensor.key for tensor in tensors)
        return not missing


def describe_wait(op: Op, spec: TensorSpec, ranks: tuple[int, ...]) -> Wait | None:
    """Return what an operation needs from other ranks, or None if it may finish without them."""
    policy = spec.policy
    if policy.op == STATE:
        return None
    keys = tuple(each.key for each in op.tensors) if isinstance(op, PackedOp) else (op.key,)
    need = "push", keys, op.version
    if policy.kind == BROADCAST:
        return Wait(f"the broadcast of {op.name!r}", (policy.root,), need)
    what = f"the sum of {op.name!r} (optimizer.step() or push_pull)"
    return Wait(what, policy.ranks or ranks, need)
