"""The base classes of the objects that features register with a job, and their hooks."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from typing import Any, Final

import torch

from gradsum.worker.features.conflicts import LOCAL_STEPS, Feature, Use

STEPS: Final = "rates"
"""The kind of the counters of optimizer steps; see ``get_counters``."""


class Component:
    """A feature's state in one job. The job calls these hooks, which do nothing by default."""

    feature: Feature | None = None
    """The feature that is in use while this component is registered."""

    def describe_use(self, tensors: Sequence[torch.Tensor] | None) -> Use | None:
        """Return how ``feature`` is used on any of ``tensors``, or with None anywhere."""
        return Use() if tensors is None or self.holds(set(map(id, tensors))) else None

    def holds(self, parameters: Set[int]) -> bool:
        """Return whether it trains any of the parameters with these ids."""
        return False

    def apply_delayed_steps(self) -> None:
        """Apply the optimizer steps that it has delayed, before weights are read."""

    def finish(self) -> None:
        """Complete all pending work, for ``gradsum.flush``. Collective."""

    def settle(self) -> None:
        """Wait for the calls whose later stages need the same ranks, before ranks change."""

    def catch_up(self) -> None:
        """Adopt the job's counts of sums, after joining it late."""

    def get_counters(self) -> Mapping[tuple[str, str], int]:
        """Return the counts by which ranks match their calls, to align them after ``join()``."""
        return {}

    def raise_counters(self, theirs: Mapping[tuple[str, str], int]) -> None:
        """Raise each count to another rank's value, if that is higher."""

    def get_buffers(self) -> Mapping[str, torch.Tensor]:
        """Return the tensors that ``join()`` copies along with the parameters."""
        return {}

    def note_broadcast(self, tensors: Iterable[torch.Tensor]) -> None:
        """Adopt the values of tensors that were just broadcast. Collective."""

    def mark_frozen(self, parameters: Set[torch.Tensor]) -> None:
        """Release what it keeps for parameters that all ranks have frozen."""

    def list_pending(self) -> list[torch.Tensor]:
        """Return the parameters whose update it has delayed, which ranks cannot compare yet."""
        return []

    def suspend_sums(self, parameters: Set[int]) -> None:
        """Stop sending gradients until its next step, if it holds any of these parameters."""

    def prepare_to_leave(self, timeout: float) -> None:
        """Send what other ranks still wait for, before resources are closed."""


class Resource(Component, ABC):
    """A component that has connections or threads, which end with the job."""

    closes_last = False
    """Whether ``close`` may wait for other ranks, so that this one must leave the job first."""

    @property
    def is_writing(self) -> bool:
        """Whether a device still writes a result that the script has, which ``abort`` spoils."""
        return False

    @abstractmethod
    def close(self) -> None:
        """Finish its work and release it, by default before this process leaves the job."""

    @abstractmethod
    def abort(self) -> None:
        """Release it without waiting, after the job has failed."""


class LocalStepper(Component, ABC):
    """A component whose optimizer steps independently on each rank."""

    feature = LOCAL_STEPS
    name: str
    optimizer: torch.optim.Optimizer
    parameters: dict[int, torch.Tensor]
    """The parameters that have ever been trainable, by index."""
    windows: int
    """Steps of this rank, including skipped ones."""
    drift: object
    """The check that compares these parameters, which all other checks skip."""

    def holds(self, parameters: Set[int]) -> bool:
        groups = self.optimizer.param_groups
        return any(id(p) in parameters for group in groups for p in group["params"])

    @abstractmethod
    def apply_pending(self) -> None:
        """Wait for the parameter deltas in flight, and apply them."""

    @abstractmethod
    def leave(self) -> None:
        """Send this rank's last parameter deltas, and stop synchronizing.

        The other ranks continue to train without it (E7).
        """

    def shared(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """Yield each parameter with its global value, which is equal on all ranks."""
        return iter(())

    def state(self) -> dict[str, Any] | None:
        """Return the synchronization state to send to a rank that joins the running job."""
        return None

    @abstractmethod
    def restore(self, state: dict[str, Any] | None) -> None:
        """Load the synchronization state received from another rank."""


class WrappedOptimizer(torch.optim.Optimizer):
    """An optimizer whose ``step()`` uses averaged gradients.

    It is no ``Component``, whose hooks could collide with methods of the user's class.
    """

    @property
    def windows(self) -> int:
        """The number of completed gradient accumulation windows, usually one per step."""
        raise NotImplementedError

    def flush(self) -> None:
        """Average any outstanding gradients, and apply all delayed parameter updates."""
        raise NotImplementedError

    def settle(self) -> None:
        """Apply the parameter updates that ``cross_barrier`` has delayed."""
        raise NotImplementedError

    def copy_schedulers(self, client: Any, root: int) -> None:
        """Give this optimizer's schedulers the state that they have on ``root``. Collective."""
        raise NotImplementedError

    def find_scaler(self) -> Any:
        """Return the GradScaler of the last step, or None."""
        raise NotImplementedError
