"""Refuses a step if the replicas have different learning rates, or begin with different weights.

Each check is a *ballot*: a small sum of values and their squares, which travels beside the
gradients. All ranks compute the same variance from it, and so raise together. Like any sum, it does
not wait for ranks that are lost or have called ``join()``. Rounding is not a difference.

- Rates are compared in every step. The ballot has the number of the window, and is ABSENT (V5) for
  a window without a step. So a rank that skips a step alone does not shift the later ballots.
- Weights are compared in the job's first step, which follows the script's own loads and broadcasts,
  and again when parameters are added. A rank that joins later finds that ballot counted.
- An optimizer such as SAM removes a rank's own noise inside its step. So the weights of an unknown
  optimizer are compared after the update, which keeps any other difference.
- Ranks hear of a loss at different times, so rates that follow ``size()`` may differ after one.
  The step then uses those of the lowest rank, unless it is delayed.
- A split parameter is compared among its holders.
"""

from __future__ import annotations

import math
import zlib
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

import numpy as np
import torch

from gradsum.errors import MismatchError
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.entry import Entry, Sum
from gradsum.worker.calls.pushpull import HIGHEST_PRIORITY
from gradsum.worker.data_parallel.optimizer.parameters import UNREGISTERED, Tracked
from gradsum.worker.steps.summed import find_own
from gradsum.worker.tensors.anchors import find_tables
from gradsum.worker.tensors.checksums import can_checksum
from gradsum.worker.tensors.sinks import Discard

type Groups = list[dict[str, Any]]
type Array = np.ndarray[Any, Any]

_RATE_SLOTS: Final = 16
"""Each slot adds up the rates of some parameters, however a rank has grouped them."""

_RATE_TOLERANCE: Final = 1e-6
"""A relative deviation. Rates that are computed in float32 may differ by a tenth of it."""

_WEIGHT_SUMS: Final = 3
"""The sums of all elements of a parameter, of every other one, and of the first half."""

_WEIGHT_TOLERANCE: Final = 1e-4
"""Relative to the norm and the sums. Processors round random numbers and sums differently."""


class _Replicas:
    """The parameters that the same ranks hold, and their two ballots."""

    def __init__(self, client: Client, group: str, members: list[Tracked]) -> None:
        self.members = sorted(members, key=lambda tracked: tracked.key)
        policy = Policy(ranks=members[0].spec.policy.ranks)
        suffix = f" {zlib.crc32(str(policy.ranks).encode()):x}" if policy.ranks else ""
        first = min(tracked.spec.first for tracked in members)
        rates = TensorSpec(
            f"{group}.rates{suffix}", "float64", "float64", (1 + 2 * _RATE_SLOTS,), policy, first
        )
        shape = len(members), 2 + 2 * _WEIGHT_SUMS
        name = f"{group}.{len(members)} weights{suffix}"
        weights = TensorSpec(name, "float64", "float64", shape, policy, 1)
        self.rates, self.weights = client.enter([rates, weights])
        self.rates.is_check = True
        self.weights.is_check = True
        self._sizes: list[int] | None = None
        self._counts: Array = np.empty((0, _RATE_SLOTS))  # of each group's parameters in each slot

    def fold_rates(self, groups: Groups) -> Array:
        """Return the sum of the parameters' learning rates in each slot."""
        sizes = [len(group["params"]) for group in groups]
        if sizes != self._sizes:
            self._sizes = sizes
            self._counts = np.zeros((len(groups), _RATE_SLOTS))
            numbers = {id(p): i for i, group in enumerate(groups) for p in group["params"]}
            for position, tracked in enumerate(self.members):
                if (number := numbers.get(id(tracked.parameter))) is not None:
                    self._counts[number, position % _RATE_SLOTS] += 1
        sums: Array = np.array([_read_rate(group) for group in groups]) @ self._counts
        return sums


class StepChecks:
    """Compares the ranks of one optimizer before each update.

    Attributes:
        may_remove_noise: Whether the step is unknown code, so that weights are compared after it.
    """

    def __init__(self, client: Client, group: str, *, may_remove_noise: bool = False) -> None:
        self.may_remove_noise = may_remove_noise
        self._client = client
        self._group = group
        self._replicas: list[_Replicas] = []
        self._started: deque[tuple[Sum, Callable[[Array], None]]] = deque()
        self._size = 0  # at the last step
        self._last_excused = 0  # the last window in which a loss explains unequal rates
        self._replaced: list[tuple[dict[str, Any], Any, float]] = []  # group, own and agreed rate

    def register(self, tracked: Sequence[Tracked]) -> None:
        """Register the ballots for all of the optimizer's parameters, after some were added."""
        session = self._client.session
        if not session.has_coordinator or (session.size == 1 and not session.elastic):
            return
        by_ranks: defaultdict[tuple[int, ...], list[Tracked]] = defaultdict(list)
        for each in tracked:
            if each.key != UNREGISTERED:
                by_ranks[each.spec.policy.ranks].append(each)
        self._replicas = [_Replicas(self._client, self._group, each) for each in by_ranks.values()]

    def abstain(self, window: int) -> None:
        """Record that the windows up to this one have had no step, unless they have a ballot."""
        for replicas in self._replicas:
            while replicas.rates.count < window:
                replicas.rates.submit(self._client.session, None, Discard(), HIGHEST_PRIORITY)

    def begin(self, window: int, groups: Groups, model: torch.nn.Module | None) -> None:
        """Send the ballots for the step of a window, unless that has been done."""
        if self._client.session.settings.drift in ("off", "warn"):
            self._abstain_from_weights()
            self.abstain(window)
            return
        self.abstain(window - 1)
        for replicas in self._replicas:
            if replicas.rates.count >= window:
                continue
            if not self.may_remove_noise:
                self._send_weights(replicas, model)
            rates = replicas.fold_rates(groups)
            own = [_read_rate(group) for group in groups]
            judge = partial(_require_equal_rates, self._group, self._client.session.rank, own)
            self._send(replicas.rates, np.concatenate([[1], rates, rates * rates]), judge)

    def require_equal_update(self, model: torch.nn.Module | None) -> None:
        """Compare the weights that ``begin`` has left out. Call it after the update."""
        for replicas in self._replicas:
            self._send_weights(replicas, model)
        self.require_equal()

    def _send_weights(self, replicas: _Replicas, model: torch.nn.Module | None) -> None:
        if not replicas.weights.count:
            judge = partial(_require_equal_weights, replicas.members)
            self._send(replicas.weights, _describe_weights(replicas.members, model), judge)

    def _abstain_from_weights(self) -> None:
        """Let the ranks that have another setting complete their ballot."""
        for replicas in self._replicas:
            if not replicas.weights.count:
                replicas.weights.submit(self._client.session, None, Discard(), HIGHEST_PRIORITY)

    def _send(self, entry: Entry, values: Array, judge: Callable[[Array], None]) -> None:
        ballot = torch.from_numpy(values)
        session = self._client.session
        started = entry.sum(session, ballot, ballot, average=False, priority=HIGHEST_PRIORITY)
        self._started.append((started, judge))

    def require_equal(self) -> None:
        """Wait for the ballots that have begun. Call it after sending the gradients.

        Raises:
            MismatchError: If the ranks that take this step differ.
        """
        while self._started:
            started, judge = self._started.popleft()
            started.handle.wait()
            with np.errstate(all="ignore"):  # no comparison holds for NaN
                judge(started.finish().numpy())

    def agree_on_step(self, window: int, groups: Groups) -> None:
        """Like ``require_equal``, but make the rates equal if a lost rank explains the difference.

        Call ``restore_rates`` after the update.
        """
        session = self._client.session
        if session.size < self._size:
            self._last_excused = window + 2  # a scheduler sets the rate one step ahead
        elif session.size > self._size:  # all ranks learn of a new one in the same step
            self._last_excused = 0
        self._size = session.size
        try:
            self.require_equal()
        except MismatchError as error:
            is_about_rates = error.tensor is None
            if not (session.elastic and is_about_rates and self._adopt_rates(window, groups)):
                raise

    def _adopt_rates(self, window: int, groups: Groups) -> bool:
        """Use the lowest rank's rates if any rank has just heard of a loss. Collective."""
        own = window <= self._last_excused, [_read_rate(group) for group in groups]
        seen = self._client.session.gather(f"rates of {self._group} in window {window}", own)
        if not any(is_excused for is_excused, _ in seen.values()):
            return False
        self._last_excused = window + 2  # a script may set the rate once for an epoch
        for group, rate in zip(groups, seen[min(seen)][1], strict=True):
            if _read_rate(group) != rate:
                self._replaced.append((group, group["lr"], rate))
                group["lr"] = rate
        return True

    def restore_rates(self) -> None:
        """Give the groups this rank's rates again, from which the script may compute the next."""
        while self._replaced:
            group, own, agreed = self._replaced.pop()
            if group["lr"] is agreed:
                group["lr"] = own


def _read_rate(group: dict[str, Any]) -> float:
    """Return a group's rate, or NaN if reading it would wait for a device."""
    rate = group.get("lr")
    if isinstance(rate, torch.Tensor):
        return float(rate.detach()) if rate.is_cpu and rate.numel() == 1 else math.nan
    return float(rate) if isinstance(rate, int | float | np.floating) else 0.0


def _require_equal_rates(group: str, rank: int, own: list[float], total: Array) -> None:
    means, squares = total[1:].reshape(2, -1) / total[0]
    if (squares - means**2 > (_RATE_TOLERANCE * means) ** 2).any():
        rates = ", ".join(dict.fromkeys(f"{rate:g}" for rate in own))
        raise MismatchError(
            f"learning rates of {group} differ between ranks: rank {rank} has {rates:.200}",
            hint="give schedulers values that are equal on all ranks, such as push_pull(loss, "
            "name='loss'); broadcast your own count of steps after join(); in an elastic job, put "
            "the scheduler into the State",
        )


def _describe_weights(members: list[Tracked], model: torch.nn.Module | None) -> Array:
    """Return a row for each trainable parameter: 1, its tolerance, its sums and their squares."""
    rows = np.zeros((len(members), 2 + 2 * _WEIGHT_SUMS))
    parameters = [tracked.parameter for tracked in members]
    rescaled = {  # by the forward pass, which the drift check reports
        id(module.weight)
        for module in (() if model is None else model.modules())
        if isinstance(module, torch.nn.Embedding | torch.nn.EmbeddingBag) and module.max_norm
    }
    own = set() if model is None else find_own(model)
    measured = [
        (row, parameter, _measure_weight(parameter.detach()))
        for row, parameter in zip(rows, parameters, strict=True)
        if parameter.requires_grad and can_checksum(parameter.detach())
        if id(parameter) not in rescaled and id(parameter) not in own
        if not find_tables([parameter])  # a table rewrites its anchor
    ]
    for row, parameter, figures in measured:
        norm, *sums = figures.tolist()
        precision = max(_WEIGHT_TOLERANCE, torch.finfo(parameter.dtype).eps)
        tolerance = precision * (norm + max(map(abs, sums)))
        row[:] = 1, tolerance, *sums, *(total * total for total in sums)
    return rows


def _measure_weight(weight: torch.Tensor) -> torch.Tensor:
    """Return the norm and the sums of a parameter, on its device."""
    flat = (torch.view_as_real(weight) if weight.is_complex() else weight).reshape(-1)
    kind = torch.promote_types(flat.dtype, torch.float32)
    parts = flat, flat[::2], flat[: len(flat) // 2]
    norm = torch.linalg.vector_norm(flat, dtype=kind)
    return torch.stack([norm, *(part.sum(dtype=kind) for part in parts)])


def _require_equal_weights(members: list[Tracked], total: Array) -> None:
    means = total / total[:, :1]
    sums, squares = np.hsplit(means[:, 2:], 2)
    differing = np.flatnonzero((squares - sums**2 > means[:, 1:2] ** 2).any(axis=1))
    if len(differing):
        name = members[differing[0]].spec.name
        raise MismatchError(
            f"the ranks begin with different weights: {name!r} differs in its first step() "
            f"({len(differing)} of {len(members)} parameters do)",
            tensor=name,
            hint="call broadcast_parameters(model.state_dict(), root_rank=0) after you have "
            "created or loaded the model",
        )
