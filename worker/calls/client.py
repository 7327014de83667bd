"""Client: a session, the tensor names used so far, and the registry of features.

Rules:

- A name stands for one dtype, shape and policy as long as the job lasts (I1). A change is reported
  before anything is sent.
- The version of a push_pull is the number of calls with this name (V2), the same on every rank.
- All methods can be called from any thread.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable, Sequence
from typing import Final

import torch

from gradsum import strict
from gradsum.errors import GradsumError, MismatchError, UsageError
from gradsum.scheduler.plan.policy import SUM, Policy, normalize_policy, validate_policy
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.calls.aliasing import OpenMemory
from gradsum.worker.calls.entry import Entry
from gradsum.worker.calls.repeated_sum import RepeatedSum
from gradsum.worker.features.components import Component, Resource, WrappedOptimizer
from gradsum.worker.features.conflicts import SPLIT
from gradsum.worker.features.registry import Registry
from gradsum.worker.interfaces import Session
from gradsum.worker.tensors.holders import find_holders

_LOG = logging.getLogger("gradsum.worker")

MAX_NAMESAKES: Final = 16
"""The different tensors that ``disambiguate`` gives a name of their own."""


class Client:
    """A worker's state in one job: its session, registered tensors and features."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self.features = Registry(session)
        self.memory = OpenMemory()
        self.repeated: dict[str | None, RepeatedSum] = {}  # by the name of the call
        self._entries: dict[str, Entry] = {}
        self._policies: dict[str, Policy] = {}
        self.turns: dict[str, int] = {}
        """The number of calls of each kind; see ``turn``."""
        self.one_hop_count = 0
        """The sums of all ranks that have taken one hop, and so have no entry."""
        self._warnings: set[str] = set()
        self._lock = threading.Lock()
        strict.follow_session(session)

    def declare(self, name: str, policy: Policy | None = None) -> None:
        """Set the policy of a name before its first use; see ``api.declare``."""
        chosen = normalize_policy(policy or Policy(), name)
        validate_policy(chosen, name)
        if chosen.kind != SUM:
            raise UsageError(
                f"name {name!r} is declared for {chosen.kind}, which push_pull does not support",
                hint="use broadcast_parameters() or broadcast_object()",
            )
        with self._lock:
            self.repeated.pop(name, None)
            entry = self._entries.get(name)
            if (entry.spec.policy if entry else self._policies.setdefault(name, chosen)) != chosen:
                raise MismatchError(
                    f"tensor name {name!r} already has another policy",
                    tensor=name,
                    hint="declare a name once, before its first use",
                )

    def is_split(self, tensors: Iterable[torch.Tensor]) -> bool:
        """Return whether any rank passes a split tensor. Collective if the job has any."""
        mine = self.session.size > 1 and any(find_holders(tensors))
        return (mine or self.split) and any(self.session.gather("split tensors", mine).values())

    @property
    def split(self) -> bool:
        """Whether a model of this job is split over several ranks. Equal on all ranks."""
        return SPLIT in self.features.enabled

    @property
    def components(self) -> list[Component]:
        """The components that features have registered, in that order."""
        return self.features.select(Component)

    def close(self) -> None:
        """Apply all delayed optimizer steps, then leave the job.

        If the job's failure spoils a result that the script already has, raise that failure.
        """
        last: list[Resource] = []
        spoiled_by: GradsumError | None = None
        try:
            self.apply_delayed_steps()
            self.session.check()
            for component in self.components:
                component.prepare_to_leave(self.session.settings.shutdown_timeout)
            for resource in self.features.select(Resource):
                if resource.closes_last:
                    last.append(resource)
                else:
                    resource.close()
        except GradsumError as error:  # the failure has been reported already
            if any(resource.is_writing for resource in self.features.select(Resource)):
                spoiled_by = error
            self._abort_resources()
        except SystemExit:  # the job has released this rank, as after a drain
            self._abort_resources()
            self.session.close()
            raise
        self.session.close()
        for resource in last:
            resource.close()
        if spoiled_by is not None:
            raise type(spoiled_by)(
                f"rank {self.session.rank} has aborted the last sum on its GPU, so its weights and "
                f"gradients are not valid: {spoiled_by.message}",
                peer=spoiled_by.peer,
                hint="do not save them, and resume from the last checkpoint",
            )

    def _abort_resources(self) -> None:
        for resource in self.features.select(Resource):
            resource.abort()

    def apply_delayed_steps(self) -> None:
        """Apply all optimizer steps that ``cross_barrier`` or a pipeline has delayed."""
        for component in self.components:
            component.apply_delayed_steps()
        for optimizer in self.optimizers():
            optimizer.settle()

    def flush(self) -> None:
        """Complete the pending work of all wrapped optimizers and features; see ``api.flush``."""
        for component in self.components:
            component.apply_delayed_steps()
        for optimizer in self.optimizers():
            optimizer.flush()
        for component in self.components:
            component.finish()

    def settle_calls(self) -> None:
        """Wait for the calls whose later stages need the same ranks, such as sparse sums."""
        for component in self.components:
            component.settle()

    def catch_up(self) -> None:
        """Set each tensor's count of completed sums to the job's, after joining it late."""
        for entry in self._entries.values():
            entry.catch_up(self.session.begun(entry.key))
        for component in self.components:
            component.catch_up()

    def count_sums(self) -> int:
        """Return how many sums of all ranks this one has started since ``catch_up``."""
        return self.one_hop_count + sum(
            entry.count - max(entry.spec.first - 1, self.session.begun(entry.key))
            for entry in list(self._entries.values())
            if entry.spec.policy == _DEFAULT
        )

    def count_bytes(
        self, above: int, skipped: tuple[str, ...] = (), *, with_broadcasts: bool = True
    ) -> int:
        """Return the bytes of all calls so far whose tensors have more than ``above`` bytes.

        Checks are left out, and so are tensors whose names start with any of ``skipped``.
        """
        entries = [entry for entry in list(self._entries.values()) if not entry.is_check]
        entries = [entry for entry in entries if not entry.spec.name.startswith(skipped)]
        if not with_broadcasts:
            entries = [entry for entry in entries if entry.spec.policy.root < 0]
        return sum(e.count * e.spec.nbytes for e in entries if e.spec.nbytes > above)

    def optimizers(self) -> list[WrappedOptimizer]:
        """Return the wrapped optimizers, in the order of wrapping."""
        return self.features.select(WrappedOptimizer)

    def turn(self, what: str) -> int:
        """Return the next sequence number, from 0, for calls of the kind ``what``.

        Ranks that make the same calls get the same numbers, which lets them match their calls.
        """
        with self._lock:
            turn = self.turns.get(what, 0)
            self.turns[what] = turn + 1
        return turn

    def warn_once(self, message: str, *args: object) -> None:
        """Log a warning, unless this rank has logged ``message`` with any arguments in this job."""
        if self._is_new(message):
            _LOG.warning(message, *args)

    def warn_of_result_once(self, message: str, *args: object) -> None:
        """Like ``warn_once``, for a result that is probably wrong; see ``warn_of_result``."""
        if self._is_new(message):
            strict.warn_of_result(_LOG, message, *args)

    def _is_new(self, message: str) -> bool:
        with self._lock:
            is_new = message not in self._warnings
            self._warnings.add(message)
        return is_new

    def policy(self, name: str) -> Policy:
        """Return a name's declared policy. By default all ranks contribute and receive."""
        return self._policies.get(name, _DEFAULT)

    def disambiguate(self, spec: TensorSpec) -> TensorSpec | None:
        """Return the spec, renamed to ``name#2`` and so on if a different tensor has its name.

        This is for generated names: two models may both have a "0.weight". Ranks that make the same
        calls get the same name, or None once too many tensors have had it.
        """
        for count in range(1, MAX_NAMESAKES + 1):
            renamed = spec if count == 1 else spec._replace(name=f"{spec.name}#{count}")
            entry = self._entries.get(renamed.name)
            if entry is None or entry.spec == renamed:
                return renamed
        return None

    def enter(self, specs: Sequence[TensorSpec], pool: tuple[str, int] = ("", 0)) -> list[Entry]:
        """Register any new tensors in one request, and return the Entry of every spec.

        Raises MismatchError if this rank has used a name with another dtype, shape or policy.
        """
        with self._lock:
            known = [self._entries.get(spec.name) for spec in specs]
        fresh = [spec for spec, entry in zip(specs, known, strict=True) if entry is None]
        if fresh:
            keys = self.session.register(fresh, "", pool)
            with self._lock:
                for key, spec in zip(keys, fresh, strict=True):
                    entry = Entry(key, spec, self.session.begun(key))
                    self._entries.setdefault(spec.name, entry)
        entries = [self._entries[spec.name] for spec in specs]
        for entry, spec in zip(entries, specs, strict=True):
            _require_same(entry.spec, spec)
        return entries


def _require_same(old: TensorSpec, new: TensorSpec) -> None:
    if old == new:
        return
    raise MismatchError(
        f"tensor name {new.name!r} was {old.describe()}, now {new.describe()}; use another name",
        tensor=new.name,
        hint="a name stands for one dtype, shape and policy; give each size its own name",
    )


_DEFAULT = Policy()
