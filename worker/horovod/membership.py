"""Ranks and process sets. A process set is the domain (``Policy.ranks``) of its calls' sums."""

from __future__ import annotations

import weakref
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Final

from gradsum.errors import UsageError
from gradsum.integers import require_int
from gradsum.worker.calls import broadcast
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.negotiation import Domain
from gradsum.worker.calls.same_names import require_same_settings
from gradsum.worker.features.conflicts import PROCESS_SETS, require_compatible
from gradsum.worker.horovod.errors import InvalidArgument, Unsupported
from gradsum.worker.public import api
from gradsum.worker.session.global_session import default


@dataclass
class _Job:
    """The process sets of a job and, under ``hvd.elastic``, its ranks at the last commit."""

    sets: dict[int, ProcessSet] = field(default_factory=dict)
    last_id: int = 0
    ranks: tuple[int, ...] = ()


_JOBS: Final[weakref.WeakKeyDictionary[Client, _Job]] = weakref.WeakKeyDictionary()


def _job() -> _Job:
    return _JOBS.setdefault(default.get(), _Job())


def renumber(ranks: tuple[int, ...]) -> None:
    """Number these ranks of the job from 0 without gaps, as Horovod does after a reset."""
    _job().ranks = ranks


def _renumbered() -> tuple[int, ...]:
    return () if default.client is None else _job().ranks


def rank() -> int:
    """Return this worker's rank, from 0. Under ``hvd.elastic`` it can change at a commit."""
    ranks = _renumbered()
    return ranks.index(api.rank()) if ranks else api.rank()


def size() -> int:
    """Return the number of workers. Under ``hvd.elastic`` it can change at a commit."""
    return len(_renumbered()) or api.size()


def rank_after_join(last: int) -> int:
    """Return Horovod's number for gradsum's rank ``last``. All ranks call it after ``join()``."""
    if not _renumbered() or not (session := default.get().session).elastic:
        return last
    # A rank that has called join() misses the commits at which others are lost or admitted.
    ranks = tuple(sorted({last, *session.gather("horovod: ranks after join", None)}))
    renumber(ranks)
    return ranks.index(last)


def job_rank(root_rank: Any) -> int:
    """Return gradsum's rank for the ``root_rank`` of a call, or raise UsageError."""
    ranks, root = _renumbered(), require_int(root_rank, "root_rank")
    if ranks and not 0 <= root < len(ranks):
        raise InvalidArgument(f"root_rank={root}, but the job has {len(ranks)} ranks")
    return ranks[root] if ranks else broadcast.require_rank(default.get(), root)


class ProcessSet:
    """A subset of the ranks. Register it with ``add_process_set`` or ``init(process_sets=)``."""

    def __init__(self, ranks_or_comm: Iterable[int]) -> None:
        """Create a set of the given ranks. MPI communicators are not supported."""
        if not isinstance(ranks_or_comm, Iterable):
            raise InvalidArgument("ProcessSet takes a list of ranks, not an MPI communicator")
        self._ranks = sorted({require_int(each, "a process set's rank") for each in ranks_or_comm})
        self.process_set_id: int | None = None

    @property
    def ranks(self) -> list[int]:
        """The members, in ascending order."""
        return list(range(size())) if self.process_set_id == 0 else list(self._ranks)

    def size(self) -> int | None:
        """Return the number of members, or None if the set is not registered."""
        return None if self.process_set_id is None else len(self.ranks)

    def rank(self) -> int | None:
        """Return this worker's index: -1 if it is no member, None if the set is not registered."""
        if self.process_set_id is None:
            return None
        if self.process_set_id == 0:
            return rank()
        return self.ranks.index(rank()) if self.included() else -1

    def included(self) -> bool:
        """Return whether this worker is a member."""
        return self.process_set_id == 0 or rank() in self._ranks

    def __repr__(self) -> str:
        ranks = "all" if self.process_set_id == 0 else self._ranks
        return f"ProcessSet(process_set_id={self.process_set_id}, ranks={ranks})"


global_process_set: Final = ProcessSet(())
global_process_set.process_set_id = 0


def add_process_set(process_set: ProcessSet | Iterable[int]) -> ProcessSet:
    """Register a process set and return it. All ranks must call it, also those outside the set.

    Raises:
        ValueError: If the set is empty, has an unknown rank, or is registered already.
        MismatchError: If ranks pass different sets.
        UsageError: In an elastic job.
    """
    client, job = default.get(), _job()
    found = process_set if isinstance(process_set, ProcessSet) else ProcessSet(process_set)
    require_compatible(PROCESS_SETS, client.features, error=Unsupported)
    require_same_settings(client, "add_process_set()", str(found.ranks))
    if not found.ranks or not set(found.ranks) <= set(client.session.ranks):
        raise InvalidArgument(f"{found}: a process set needs ranks from 0 to {size() - 1}")
    if any(found.ranks == other.ranks for other in (global_process_set, *job.sets.values())):
        raise InvalidArgument(f"a process set of the ranks {found.ranks} exists already")
    found.process_set_id = job.last_id = job.last_id + 1
    job.sets[job.last_id] = found
    return found


def remove_process_set(process_set: ProcessSet) -> bool:
    """Unregister a process set. Return False for the global set or one that is not registered."""
    sets = _job().sets
    if sets.get(process_set.process_set_id or 0) is not process_set:
        return False
    del sets[process_set.process_set_id or 0]
    process_set.process_set_id = None
    return True


def is_global(process_set: object) -> bool:
    """Return whether a ``process_set`` argument stands for all ranks."""
    return process_set is None or getattr(process_set, "process_set_id", None) == 0


def domain_of(process_set: ProcessSet | None) -> Domain:
    """Return the ranks of a call. Raise UsageError unless this rank is one of them."""
    client = default.get()
    if process_set is None or is_global(process_set):
        # Unlike session.ranks, the roster changes at the same step on all ranks.
        return Domain(client, client.session.roster.ranks or client.session.ranks, False)
    if not any(each is process_set for each in _job().sets.values()):
        raise InvalidArgument(
            f"{process_set!r} is not one of the job's process sets",
            hint="pass the result of hvd.add_process_set(ranks)",
        )
    if not process_set.included():
        raise Unsupported(
            f"rank {rank()} is not a member of {process_set}",
            hint="make the call only if process_set.included()",
        )
    return Domain(client, tuple(process_set.ranks), True)


def init(*_: Any, **settings: Any) -> None:
    """Join the job configured in the environment; see ``gradsum.init``.

    Horovod's two arguments may be passed by position or by name: ``comm`` is None, or a list or MPI
    communicator of all ranks, and ``process_sets`` lists ProcessSets to register. Other keywords
    are settings.

    Raises:
        UsageError: If ``comm`` is a subset of the ranks.
    """
    given = dict(zip(("comm", "process_sets"), _, strict=False))
    comm = settings.pop("comm", given.get("comm"))
    process_sets = settings.pop("process_sets", given.get("process_sets"))
    api.init(**settings)
    if hasattr(comm, "Get_size") and comm.Get_size() == size():  # such as mpi4py's COMM_WORLD
        comm = None
    ranks = sorted(comm) if isinstance(comm, Iterable) else comm
    if ranks not in (None, [], list(range(size()))):
        raise UsageError(
            f"init(comm={comm!r}) is not supported: all ranks belong to the job",
            hint="call init(), and pass hvd.add_process_set(ranks) as process_set=",
        )
    for each in () if process_sets in (None, "dynamic") else process_sets:
        if not is_global(each) and each not in _job().sets.values():
            add_process_set(each)


def cross_size() -> int:
    """Return the number of machines, assuming that all have the same number of workers."""
    return size() // api.local_size()


def cross_rank() -> int:
    """Return this machine's index, assuming that all have the same number of workers."""
    return rank() // api.local_size()


def is_homogeneous() -> bool:
    """Return whether all machines have as many workers as this one."""
    seen = default.get().session.gather("horovod: local size", api.local_size())
    return len(set(seen.values())) == 1
