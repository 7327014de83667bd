"""Reservations of the servers' memory, which pools of tensor names share."""

from __future__ import annotations

import weakref
from collections import OrderedDict
from collections.abc import Sequence
from typing import Final

from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.entry import Entry
from gradsum.worker.features.conflicts import ALL_REDUCES
from gradsum.worker.interfaces import Handle

_MAX_PENDING: Final = 128  # unfinished sums that one search passes; the next continues from there


class MemoryReservation:
    """Server memory that is reserved for a pool of tensor names.

    A server needs memory for a tensor only while it is summed. Process groups and buckets use many
    names, but few at a time, so a pool counts toward the job's memory limit with the peak bytes
    that a rank has had in flight. The reservation grows before a sum would exceed it. The sums are
    collective calls, so they start one at a time.
    """

    def __init__(self, client: Client, name: str) -> None:
        self._client = weakref.proxy(client)
        self._name = name
        self._reserved = 0
        self._used = 0
        # Weak references, since a handle keeps its tensor alive.
        self._sums: OrderedDict[str, tuple[int, weakref.ref[Handle]]] = OrderedDict()

    def enter(self, spec: TensorSpec) -> Entry:
        """Register a tensor if it is new, and reserve server memory for its next sum.

        Call ``track`` once the sum has started. Raises ProtocolError if the job's limit is
        exceeded.
        """
        return self.enter_all([spec])[0]

    def enter_all(self, specs: Sequence[TensorSpec]) -> list[Entry]:
        """Like ``enter``, for sums that start together, with as few requests as for one."""
        client: Client = self._client
        needed = self._reserved
        if self._used + self._count_new(specs) > needed:
            self._drop_completed()
            needed = max(needed, self._used + self._count_new(specs))
        if needed > self._reserved:
            client.session.register(specs, "", (self._name, needed))
            self._reserved = needed
        return client.enter(specs, (self._name, needed))

    def _count_new(self, specs: Sequence[TensorSpec]) -> int:
        return sum(spec.held for spec in specs if spec.name not in self._sums)

    def track(self, spec: TensorSpec, handle: Handle) -> None:
        """Count a sum as in flight until its handle is done.

        Sums of one name run one after the other (V2), so they count once.
        """
        nbytes = spec.held
        if spec.name not in self._sums:
            self._used += nbytes
        self._sums[spec.name] = nbytes, weakref.ref(handle)

    def _drop_completed(self) -> None:
        pending = 0
        while pending < min(len(self._sums), _MAX_PENDING):
            name, (nbytes, reference) = next(iter(self._sums.items()))
            handle = reference()
            if handle is None or handle.done():
                del self._sums[name]
                self._used -= nbytes
            else:
                self._sums.move_to_end(name)
                pending += 1


class _Pools(dict[str, MemoryReservation]):
    """A job's reservations, by the name of the pool."""


class _Registered(dict[str, Entry]):
    """The entries that ``register_ahead`` has made, by name. They count toward no pool."""


class _Optimizers(set[str]):
    """The prefixes of ``declare_gradients``."""


def declare_gradients(client: Client, prefix: str) -> None:
    """Say that a wrapped optimizer sums the names with this prefix.

    They do not count as all-reduces, whose names ranks could not align after ``join()``.
    """
    client.features.get(_Optimizers).add(prefix)


def register_ahead(client: Client, specs: Sequence[TensorSpec]) -> None:
    """Register tensors in one request, so that ``enter_sums`` need not ask the coordinator."""
    entries = client.enter(specs)
    client.features.get(_Registered).update((entry.spec.name, entry) for entry in entries)


def enter_sums(client: Client, specs: Sequence[TensorSpec]) -> list[Entry]:
    """Return the entries of a tensor's chunks, with server memory for their next sums."""
    if specs[0].name in client.features.get(_Registered):
        return client.enter(specs)
    return pool_of(client, specs[0]).enter_all(specs)


def pool_of(client: Client, spec: TensorSpec) -> MemoryReservation:
    """Return the server memory reservation that a tensor counts toward.

    Tensors share one if they have the same ranks and name prefix (up to "/").
    """
    prefix, ranks = spec.name.partition("/")[0], spec.policy.ranks
    name = f"{prefix}/{ranks[0]}+{len(ranks)}" if ranks else prefix
    pools = client.features.get(_Pools)
    if name not in pools:
        if prefix not in client.features.get(_Optimizers):
            client.features.enabled.add(ALL_REDUCES)
        pools.setdefault(name, MemoryReservation(client, name))
    return pools[name]
