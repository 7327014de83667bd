"""``hvd.elastic`` over ``gradsum.State``: each ``commit()`` lets ranks join and leave.

The job continues through the loss of a rank, so nothing is rolled back. At the commit that follows
a change, all ranks have the same state and are numbered from 0 again. They run the reset callbacks,
and ``run`` calls the training function again.
"""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable, Iterable, Iterator, Sized
from typing import TYPE_CHECKING, Any

import torch
from torch.utils.data import Sampler

from gradsum.worker.elastic.state import State
from gradsum.worker.horovod import membership
from gradsum.worker.horovod.errors import HostsUpdatedInterrupt
from gradsum.worker.interfaces import Session
from gradsum.worker.session.global_session import default
from gradsum.worker.steps.parts import Stateful


class ElasticSampler(Sampler[int]):
    """Divides the samples that an epoch has not processed yet among the current ranks.

    Pass it to the ``TorchState``, and call ``record_batch`` after each step.
    """

    def __init__(self, dataset: Sized, shuffle: bool = True, seed: int = 0) -> None:
        """Create a sampler at epoch 0. The arguments must be the same on all ranks."""
        self.dataset, self.shuffle, self.seed = dataset, shuffle, seed
        self.set_epoch(0)

    def set_epoch(self, epoch: int) -> None:
        """Start an epoch, with all samples unprocessed."""
        self.load_state_dict({"epoch": epoch, "processed_num": 0})

    def record_batch(self, batch_idx: int, batch_size: int) -> None:
        """Record that each rank has processed another ``batch_size`` samples."""
        self.processed_num += batch_size * self.num_replicas

    def state_dict(self) -> dict[str, Any]:
        """Return the progress, which is the same on all ranks."""
        return {"epoch": self.epoch, "processed_num": self.processed_num}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the progress, and divide the remaining samples."""
        self.epoch: int = state_dict["epoch"]
        self.processed_num: int = state_dict["processed_num"]
        self.reset()

    def reset(self) -> None:
        """Divide the remaining samples. Some are repeated to give all ranks equally many."""
        self.rank, self.num_replicas = membership.rank(), membership.size()
        self._first = min(self.processed_num, len(self.dataset))

    def _follow_ranks(self) -> None:
        """Divide again after ranks have joined or left, if no state has done that."""
        if default.client is None:
            return
        if (self.rank, self.num_replicas) != (membership.rank(), membership.size()):
            self.reset()

    def __len__(self) -> int:
        self._follow_ranks()
        return -(-(len(self.dataset) - self._first) // self.num_replicas)

    def __iter__(self) -> Iterator[int]:
        self._follow_ranks()
        order = list(range(len(self.dataset)))
        if self.shuffle:
            generator = torch.Generator().manual_seed(self.seed + self.epoch)
            order = torch.randperm(len(order), generator=generator, device="cpu").tolist()
        rest = order[self._first :]
        positions = range(self.rank, len(self) * self.num_replicas, self.num_replicas)
        return iter([rest[position % len(rest)] for position in positions])


class ObjectState:
    """Training state that is the same on all ranks. Each keyword argument becomes an attribute.

    Values are objects with ``state_dict`` and ``load_state_dict``, or of the types that
    ``broadcast_object`` supports.
    """

    if TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any: ...

        def __setattr__(self, name: str, value: Any) -> None: ...

    def __init__(self, **kwargs: Any) -> None:
        self._names = tuple(kwargs)
        for name, value in kwargs.items():
            setattr(self, name, value)
        self._callbacks: list[Callable[[], Any]] = []
        self._client = default.get()
        self._state = State(self._client, self._parts())
        self._fence: int | None = None
        self._ranks: tuple[int, ...] = ()
        self.save()

    def _parts(self) -> dict[str, Any]:
        """Return the attributes under names that State does not reserve."""
        return {f"state.{name}": getattr(self, name) for name in self._names}

    def register_reset_callbacks(self, callbacks: Iterable[Callable[[], Any]]) -> None:
        """Add functions to call after ranks have joined or left, also on the new ranks."""
        self._callbacks.extend(callbacks)

    def reset(self) -> None:
        """Do nothing. Subclasses override it to act before the reset callbacks."""

    def on_reset(self) -> None:
        """Call ``reset`` and the reset callbacks."""
        self.reset()
        for callback in self._callbacks:
            callback()
        self._state._schedules.expect_new_schedulers()

    def save(self) -> None:
        """Keep a copy of the state in memory, for ``restore``."""
        values = {name: getattr(self, name) for name in self._names}
        self._saved = copy.deepcopy(
            {name: v.state_dict() if isinstance(v, Stateful) else v for name, v in values.items()}
        )

    def restore(self) -> None:
        """Return to the state of the last ``save`` or ``commit``."""
        for name, saved in copy.deepcopy(self._saved).items():
            if isinstance(part := getattr(self, name), Stateful):
                part.load_state_dict(saved)
            else:
                setattr(self, name, saved)

    def commit(self) -> None:
        """Call ``save`` and ``check_host_updates``. All ranks must call it at the same steps."""
        self.save()
        self.check_host_updates()

    def check_host_updates(self) -> None:
        """Let ranks join and leave. If any did, raise the HostsUpdatedInterrupt for ``run``."""
        if self._exchange():
            raise HostsUpdatedInterrupt

    def sync(self) -> None:
        """Copy the state of the lowest rank to all ranks, or the running job's to this one."""
        first, late = self._fence is None, self._client.session.outside
        if not first:  # the first sync of a State copies all parts
            self._state = State(self._client, self._parts())
        if self._exchange() or late:
            self.on_reset()
        self.save()

    def _exchange(self) -> bool:
        """Pass a point where ranks can join and leave. Return whether any did."""
        session = self._client.session
        for name, part in self._parts().items():
            setattr(self._state, name, part)
        self._state.sync()
        for name in self._names:
            setattr(self, name, getattr(self._state, f"state.{name}"))
        roster, before = session.roster, self._ranks
        if roster.fence == self._fence:
            return False
        self._fence = roster.fence
        self._ranks = _agree_on_ranks(session)
        if self._ranks == before and roster.joined in ((), roster.ranks):  # or all, after join()
            return False
        membership.renumber(self._ranks)
        for part in self._parts().values():
            if isinstance(part, ElasticSampler):
                part.reset()
        return bool(before)


def _agree_on_ranks(session: Session) -> tuple[int, ...]:
    """Return the ranks whose loss no rank has heard of, including those that wait in ``join()``."""
    known = set(session.ranks)
    gaps = [rank for rank in range(max(known)) if rank not in known]
    seen = session.gather(f"horovod: ranks at fence {session.roster.fence}", (max(known), gaps))
    lost = {rank for _, theirs in seen.values() for rank in theirs}
    end = min(highest for highest, _ in seen.values()) + 1
    return tuple(rank for rank in range(end) if rank not in lost)


class TorchState(ObjectState):
    """An ``ObjectState`` with a model and an optimizer."""

    def __init__(
        self,
        model: torch.nn.Module | None = None,
        optimizer: torch.optim.Optimizer | None = None,
        **kwargs: Any,
    ) -> None:
        super().__init__(model=model, optimizer=optimizer, **kwargs)


def run[Result](func: Callable[..., Result]) -> Callable[..., Result]:
    """Decorate a training function whose first argument is the state.

    The state is synchronized first. The function is called again whenever ranks have joined or
    left, and must continue from the counters in the state.
    """

    @functools.wraps(func)
    def wrapper(state: ObjectState, *args: Any, **kwargs: Any) -> Result:
        state.sync()
        while True:
            try:
                return func(state, *args, **kwargs)
            except HostsUpdatedInterrupt:
                state.on_reset()

    return wrapper
