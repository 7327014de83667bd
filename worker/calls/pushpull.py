"""push_pull: the sum or mean of a tensor, or of a list of tensors, over all ranks.

Rules:

- The version of a tensor is the number of calls with its name (V2).
- Memory of an open round must be neither pushed again nor modified.
- Results are detached tensors with the input's dtype, shape and device.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from typing import Final, NamedTuple

import torch

from gradsum.errors import ProtocolError, UsageError
from gradsum.integers import require_int
from gradsum.scheduler.plan.policy import STATE
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.calls.backward_calls import backward_calls
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.entry import Entry, Sum
from gradsum.worker.calls.fusion import FusedRound, Fusion
from gradsum.worker.calls.repeated_sum import RepeatedSum, is_repeatable
from gradsum.worker.compat.profiler import profiled
from gradsum.worker.interfaces import Handle
from gradsum.worker.tensors.compression import Compressor
from gradsum.worker.tensors.foreign import require_values
from gradsum.worker.tensors.operators import list_tensors
from gradsum.worker.tensors.wire_bytes import VersionGuard, require_dense, require_writable, spec_of

HIGHEST_PRIORITY: Final = -(2**31)
"""The default priority of a push_pull: before all gradients, since the caller waits for it."""

type Tensors = torch.Tensor | Sequence[torch.Tensor]
type Result = torch.Tensor | list[torch.Tensor]
type Named = list[tuple[str, torch.Tensor]]


class _Fusions(dict[tuple[str | None, Compressor], Fusion]):
    """A job's fused lists of tensors, by name and compression."""


class _Part(NamedTuple):
    """An unfused tensor of a push_pull, with its position in the list and its pending sum."""

    position: int
    entry: Entry
    tensor: torch.Tensor
    watch: VersionGuard
    sum: Sum


class PushPullHandle:
    """A push_pull in flight, for ``poll`` and ``synchronize``."""

    def __init__(self, parts: list[_Part], fused: list[FusedRound], many: bool) -> None:
        self._parts = parts
        self._fused = fused
        self._many = many
        self._result: Result | None = None
        self._lock = threading.Lock()

    @property
    def entries(self) -> list[Entry]:
        """The names of the sums, until their result has been taken."""
        return [part.entry for part in self._parts] + [fused.entry for fused in self._fused]

    def poll(self) -> bool:
        """Return whether the result is ready; if so, the tensors may be modified again.

        Raises the operation's error if it failed, as ``wait`` does.
        """
        if not all(handle.done() for handle in self._handles()):
            return False
        self.wait()
        return True

    def wait(self, timeout: float | None = None) -> Result:
        """Wait for the sum or mean; a second call returns the same tensors.

        Raises StallTimeout after ``timeout`` seconds.
        """
        with self._lock:
            if self._result is None:
                results = self._finish(timeout)
                self._result = results if self._many else results[0]
                self._parts, self._fused = [], []
            return self._result

    def _handles(self) -> list[Handle]:
        return [part.sum.handle for part in self._parts] + [fused.handle for fused in self._fused]

    @profiled("gradsum::wait")
    def _finish(self, timeout: float | None) -> list[torch.Tensor]:
        deadline = None if timeout is None else time.monotonic() + timeout
        for handle in self._handles():
            rest = None if deadline is None else max(0.0, deadline - time.monotonic())
            if not handle.wait(rest).present:
                name = handle.name
                raise ProtocolError(
                    f"round of {name!r} completed without returning a sum", tensor=name
                )
        for part in self._parts:
            part.watch.require_same(part.tensor, part.sum.handle.name)
        results = {part.position: part.sum.finish() for part in self._parts}
        for fused in self._fused:
            results.update(fused.finish())
        return [results[position] for position in sorted(results)]


@profiled("gradsum::push")
def start(
    client: Client,
    tensors: Tensors,
    *,
    name: str | None,
    average: bool,
    priority: int | None,
    compression: Compressor,
    inplace: bool,
    waits: bool = False,
) -> PushPullHandle:
    """Start a push_pull and return its handle; see ``api.push_pull`` for the arguments.

    ``waits`` is True if the caller blocks on the handle immediately.
    """
    backward_calls.note_call()
    policy = client.policy(name or "")
    if policy.op == STATE and average:
        raise UsageError(
            f"the running value {name!r} cannot be averaged: ranks push it at different rates",
            tensor=name,
            hint="pass average=False, and divide what you push",
        )
    if waits and not policy.ranks and policy.op != STATE:  # a call that all ranks make
        client.session.mark_step(call=True)
    else:
        client.session.check()
    if client.split:
        for tensor in list_tensors(tensors):
            require_values(tensor)
    if inplace:
        require_writable(tensors, name or "")
    order = HIGHEST_PRIORITY if priority is None else -require_int(priority, "priority")
    call = _PushPullCall(client, average, order, inplace)
    if not isinstance(tensors, list | tuple):
        pairs = _named(tensors, name)
        client.memory.require_free(pairs, inplace)
        entries = client.enter(_specs(client, name, pairs, compression))
        if waits and is_repeatable(entries[0], pairs[0][1]):
            client.repeated[name] = RepeatedSum(client.session, client.memory, entries[0], False)
        return PushPullHandle([call.alone(0, entries[0], pairs[0][1])], [], many=False)
    fusions = client.features.get(_Fusions)
    fusion = fusions.get((name, compression))
    fits = fusion is not None and fusion.fits(tensors)
    pairs = [] if fits else _named(tensors, name)
    client.memory.require_apart(name or "", tensors, inplace)
    if fusion is None or not fits:
        specs = _specs(client, name, pairs, compression)
        fusion = fusions[name, compression] = Fusion(client, specs, tensors, name or "")
    if waits and len(tensors) == 1 and is_repeatable(entry := fusion.alone[0][1], tensors[0]):
        client.repeated[name] = RepeatedSum(client.session, client.memory, entry, True)
    return call.many(fusion, tensors)


def _specs(
    client: Client, name: str | None, pairs: Named, compression: Compressor
) -> list[TensorSpec]:
    policy = client.policy(name or "")
    alone = client.session.alone
    return [
        spec_of(tensor_name, tensor, policy, 1, compression.form_for(tensor, alone=alone))
        for tensor_name, tensor in pairs
    ]


class _PushPullCall(NamedTuple):
    """The arguments that all tensors of one call share."""

    client: Client
    average: bool
    priority: int
    inplace: bool

    def alone(self, position: int, entry: Entry, tensor: torch.Tensor) -> _Part:
        """Start the sum of one unfused tensor."""
        target = (
            tensor
            if self.inplace
            else torch.empty(tensor.shape, dtype=tensor.dtype, device=tensor.device)
        )
        watch = VersionGuard(tensor)
        started = entry.sum(
            self.client.session,
            tensor,
            target,
            average=self.average,
            priority=self.priority,
            is_atomic=self.inplace,
        )
        self.client.memory.add(entry.spec.name, tensor, self.inplace, started.handle)
        return _Part(position, entry, tensor, watch, started)

    def many(self, fusion: Fusion, tensors: Sequence[torch.Tensor]) -> PushPullHandle:
        """Start the sums of a tensor list, fusing the small tensors."""
        parts = [self.alone(position, entry, tensors[position]) for position, entry in fusion.alone]
        rounds = []
        for fused in fusion.fused:
            members = [tensors[position] for position in fused.positions]
            round_ = fused.begin(
                self.client.session, members, self.average, self.priority, self.inplace
            )
            if self.inplace:
                self.client.memory.add_all(round_.handle, members)
            rounds.append(round_)
        return PushPullHandle(parts, rounds, many=True)


def _named(tensors: Tensors, name: str | None) -> Named:
    if not name:
        raise UsageError(
            "push_pull needs a name",
            hint="the name identifies the tensor on all ranks: push_pull(loss, name='loss')",
        )
    if isinstance(tensors, list | tuple):
        return [(f"{name}.{i}", require_dense(t, f"{name}.{i}")) for i, t in enumerate(tensors)]
    return [(name, require_dense(tensors, name))]
