"""With keys, refuses the process groups of other backends that connect the job's machines.

A group with members outside of the job, such as an inference server's, is refused only if the
job's own processes in it are on several machines. The others do not run gradsum, so nothing here
waits for a member.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple, NoReturn

import torch.distributed as dist

from gradsum.errors import UsageError
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.node_store import NodeStore
from gradsum.worker.compat.c10d import GroupRequest, PrefixStore, Store
from gradsum.worker.data_parallel.backend.process_group import GradsumGroup
from gradsum.worker.data_parallel.backend.sealed.requests import NO_ENCRYPT
from gradsum.worker.data_parallel.sharded.job import ShardedJob
from gradsum.worker.exchange.places import identify_place
from gradsum.worker.features.nodes import Node


class Obstacle(NamedTuple):
    """Why gradsum cannot take over a group, and what the user can do about it."""

    reason: str
    remedy: str


_TOO_EARLY: Final = Obstacle(
    "it was created before the worker joined the job",
    "start the job with gradsum run, set GRADSUM_OVERRIDE_BACKEND=1, call gradsum.init() before "
    'init_process_group(), give DDP process_group=dist.new_group(backend="gradsum")',
)
_WIDE_NODE: Final = Obstacle(
    "init_node_group() leaves a node's calls to that backend",
    "give the workers of each machine a node of their own, as gradsum launch does",
)


def refuse_group(backend: str, obstacle: Obstacle) -> NoReturn:
    """Raise for a group that spans machines, and whose calls would travel in plain text."""
    raise UsageError(
        f"a {backend!r} process group spans the job's machines and cannot be encrypted, because "
        f"{obstacle.reason}",
        hint=f"{obstacle.remedy}, or {NO_ENCRYPT}",
    )


def needs_encryption(ranks: Iterable[int]) -> bool:
    """Return whether these ranks of an encrypted default group are on several machines."""
    world: Any = dist.group.WORLD
    if not isinstance(world, GradsumGroup) or world.parts.sealed is None:
        return False
    job = world.parts.client.features.find(ShardedJob)
    return job is None or len({job.places[rank] for rank in ranks}) > 1


def create_on_one_machine(
    request: GroupRequest, obstacle: Obstacle, create: Callable[[], Any]
) -> Any:
    """Return the result of ``create``, unless the job's members of the group are on two machines.

    Each member announces its machine before it looks for the others, so of any two members at
    least one finds the other. It still creates the group, for which the others may be waiting.
    """
    if request.size < 2 or request.backend == "fake":  # it sends nothing
        return create()
    attempt = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")  # a store may outlive a restart
    store = PrefixStore(f"gradsum/places/{attempt}/{request.name}", request.store)
    look = partial(_has_other_machine, store, request.rank, request.size)
    is_spread = look()
    created = create()
    if is_spread or look():
        refuse_group(request.backend, obstacle)
    return created


def _has_other_machine(store: Store, rank: int, size: int) -> bool:
    """Announce this member's machine, and return whether any member has announced another one."""
    place = identify_place().hex()
    with suppress(RuntimeError):  # the store's host has exited, so the group's first call fails
        store.set(str(rank), place)
        announced = (key for key in map(str, range(size)) if store.check([key]))
        return any(store.get(key).decode() != place for key in announced)
    return False


def require_encrypted_group(client: Client, group: dist.ProcessGroup | None) -> None:
    """Raise if a job with keys would attach a model whose group sends plain text. Collective."""
    session, place = client.session, identify_place()
    if session.settings.keys is None or group is None or isinstance(group, GradsumGroup):
        return
    if session.size == 1 or session.elastic or client.features.find(Node) is not None:
        return
    seen = session.gather("machines of attach", (place, session.settings.encrypts)).values()
    neighbors = [other for other, _ in seen].count(place)
    if any(encrypts for _, encrypts in seen) and neighbors < min(group.size(), session.size):
        refuse_group(group.name().lower(), _TOO_EARLY)


def require_local_node(client: Client) -> None:
    """Raise if the ranks of a node with keys are on several machines. Collective in the node."""
    settings, store = client.session.settings, client.features.find(NodeStore)
    if settings.keys is None or store is None:
        return
    seen = store.gather("machines", (identify_place(), settings.encrypts)).values()
    if any(encrypts for _, encrypts in seen) and len({place for place, _ in seen}) > 1:
        refuse_group(dist.get_backend(), _WIDE_NODE)
