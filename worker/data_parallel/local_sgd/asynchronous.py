"""RunningSynchronizer: asynchronous training, in which no rank waits for another.

The servers keep the global parameters as running values (R1). After a step a rank adds its delta,
unless the previous one is still in flight. The reply includes what the others have added.

A running value cannot be overwritten, so loaded weights start a new *generation* of values.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from gradsum.scheduler.plan.policy import STATE
from gradsum.worker.calls.agreement import require_equal
from gradsum.worker.calls.entry import Sum
from gradsum.worker.compat.tensors import foreach_copy_
from gradsum.worker.data_parallel.local_sgd.replicas import (
    ReplicaGroup,
    digest,
    group_by_type,
    split_like,
    widen,
)
from gradsum.worker.data_parallel.local_sgd.synchronizer import Synchronizer
from gradsum.worker.steps.weights import to_local
from gradsum.worker.tensors.saved_state import SavedState


class RunningParameters:
    """Parameters of one dtype and device whose global values are stored on the servers.

    The values are initialized from the lowest rank's weights.
    """

    def __init__(self, group: ReplicaGroup, name: str, parameters: Sequence[torch.Tensor]) -> None:
        self.name = name
        self.parameters = parameters
        self.trained = False
        self._group = group
        self._baselines = [to_local(p).clone() for p in parameters]  # without unsent updates
        flat = self._allocate().zero_()
        (self._entry,) = group.register([name], flat, op=STATE, root=group.root)
        group.session.excuse_lost_pushes(self._entry.key)  # a lost delta is like a skipped batch
        if group.session.rank == group.root:
            foreach_copy_(split_like(flat, self._baselines), self._baselines)
        self._open: Sum | None = self._push(flat)

    def _allocate(self) -> torch.Tensor:
        like, numel = self._baselines[0], sum(baseline.numel() for baseline in self._baselines)
        return like.new_empty(numel, dtype=widen(like.dtype))

    def _push(self, flat: torch.Tensor) -> Sum:
        reply = torch.empty_like(flat)
        return self._entry.sum(self._group.session, flat, reply, average=False, priority=0)

    def push_delta(self) -> None:
        """Add this rank's parameter delta, divided by the replica count, to the servers' values."""
        flat = self._allocate()
        views = split_like(flat, self._baselines)
        for parameter, baseline, delta in zip(self.parameters, self._baselines, views, strict=True):
            delta.copy_(to_local(parameter)).sub_(baseline)
            baseline.copy_(to_local(parameter))
        self._open = self._push(flat.div_(len(self._group.ranks) or self._group.session.size))
        self.trained = False

    def is_ready(self) -> bool:
        """Return whether the servers have replied to the last push."""
        return self._open is None or self._open.handle.done()

    def is_finite(self) -> bool:
        """Return whether the baselines from which deltas are computed are free of inf and NaN."""
        return all(bool(baseline.isfinite().all()) for baseline in self._baselines)

    def take_reply(self) -> torch.Tensor | None:
        """Wait for and return the servers' parameter values, or None if no push is in flight."""
        started, self._open = self._open, None
        if started is None:
            return None
        started.handle.wait()
        return started.finish()

    def apply_reply(self) -> None:
        """Set the parameters to the servers' values plus the local updates since the last push."""
        if (reply := self.take_reply()) is None:
            return
        views = split_like(reply, self._baselines)
        for parameter, baseline, value in zip(self.parameters, self._baselines, views, strict=True):
            own = to_local(parameter).sub_(baseline)
            own.add_(baseline.copy_(value))


class RunningSynchronizer(Synchronizer):
    """Trains asynchronously (``slack=None``) by adding deltas to parameters kept on the servers.

    Each rank pushes at most once every ``window`` steps.
    """

    def __init__(
        self,
        group: ReplicaGroup,
        optimizer: torch.optim.Optimizer,
        model: torch.nn.Module | None,
        window: int,
    ) -> None:
        super().__init__(group, optimizer, model)
        self._window = window
        self._values: list[RunningParameters] = []
        self._generation = 0
        self._pushed = 0  # steps done at the last push
        self._applied = 0  # the same, of the last reply applied
        self._flushed = 0  # the same, at the last flush

    def start(self, named: list[tuple[str, torch.Tensor]]) -> None:
        self.tracker.restore()
        if not self.group.session.outside:
            self.group.broadcast(named)
        if self.group.session.relayed:  # registering is refused: report it before the first step
            self.inspect_parameters()

    def inspect_parameters(self) -> None:
        load = self.watch.detect_load()
        if load is not None and load.replaced:
            certain = load.announced or self._flushed == self.windows
            if certain or not all(value.is_finite() for value in self._values):
                self._start_generation()
        first = not self.parameters
        added = {i: p for i, p in self.find_trainable().items() if i not in self.parameters}
        if added:
            self.parameters.update(added)
            self._add_values(added)
            if first:
                self.apply_pending()
            self.watch.mark()

    def _add_values(self, parameters: dict[int, torch.Tensor]) -> None:
        for indices in group_by_type(parameters):
            name = f"{self._generation}.{digest(repr(indices).encode()):x}"
            self._values.append(
                RunningParameters(self.group, name, [parameters[i] for i in indices])
            )

    def _start_generation(self) -> None:
        while self._values:
            self._values.pop().take_reply()
        self._generation += 1
        self._add_values(self.parameters)

    def adopt_weights(self, indices: list[int]) -> None:
        self._generation = max(self.group.gather("generation", self._generation))
        self._start_generation()

    def get_staleness(self) -> int:
        return self.windows - self._applied

    def advance(self) -> None:
        trainable = set(self.find_trainable().values())
        for value in self._values:
            value.trained |= not trainable.isdisjoint(value.parameters)
        if all(value.is_ready() for value in self._values):
            self.apply_pending()
            if self.windows - self._pushed >= self._window:
                self._push([value for value in self._values if value.trained])

    def _push(self, values: list[RunningParameters]) -> None:
        for value in values:
            value.push_delta()
        self._pushed = self.windows

    def apply_pending(self) -> None:
        for value in self._values:
            value.apply_reply()
        self._applied = self._pushed

    def _exchange(self) -> None:
        self.apply_pending()
        self._push(self._values)
        self.apply_pending()

    def flush(self) -> None:
        session, indices = self.group.session, digest(repr(list(self.parameters)).encode())
        own = f"{self._generation} loads of {len(self.parameters)} parameters ({indices:x})"
        require_equal(
            session,
            "generations of local steps",
            {"with slack=None, ranks have loaded or added different weights": own},
            hint="load weights and add parameters on all ranks, or broadcast_parameters()",
        )
        for _ in range(2):  # the second exchange adds nothing, and reads the final values
            self._exchange()
            session.barrier()
        self._flushed = self.windows

    def compare_replicas(self) -> None:
        flushes = self.group.session.turns.get("generations of local steps", 0)
        self.drift.compare_now(flushes, self.windows, always=True)

    def leave(self) -> None:
        self.inspect_parameters()
        self._exchange()
        self.left = True

    def restore(self, state: dict[str, Any] | None) -> None:
        """Do nothing, since a new rank reads the parameters from the servers in its first step."""

    def save_state(self, optimizer: torch.optim.Optimizer) -> SavedState:
        return SavedState({"position": None, "windows": self.windows}, {"windows": self.windows})

    def load_state(self, optimizer: torch.optim.Optimizer, state: SavedState | None) -> None:
        if state is not None:
            self.windows = (state.local or state.shared).get("windows", 0)
        self._pushed = self._applied = self._flushed = self.windows
