"""Pools: tensor names that share one reservation of the servers' memory.

A server needs memory for a tensor only while it is summed. The all-reduces of a process group and
the buckets of a model use many names, few of them at a time. So a pool counts towards the job's
memory limit with the most bytes that a rank has had in flight, not with the size of all its names.
A rank enlarges the reservation before it starts a sum that would exceed it.
"""

from __future__ import annotations

import weakref

from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.entry import Entry
from gradsum.worker.interfaces import Handle


class Pool:
    """This rank's sums in one pool. They are collective calls, so one starts at a time."""

    def __init__(self, client: Client, name: str) -> None:
        self._client = weakref.proxy(client)
        self._name = name
        self._reserved = 0
        self._used = 0
        # Weak references, since a handle keeps its tensor alive.
        self._sums: dict[str, tuple[int, weakref.ref[Handle]]] = {}

    def enter(self, spec: TensorSpec) -> Entry:
        """Register a name if it is new, and reserve memory for its next sum. Call ``track`` once
        that has started. Raises ProtocolError if the job would exceed its limit."""
        client: Client = self._client
        needed = self._reserved
        if spec.name not in self._sums and self._used + spec.held > needed:
            self._drop_completed()
            needed = max(needed, self._used + spec.held)
        if needed > self._reserved:
            client.session.register([spec], "", (self._name, needed))
            self._reserved = needed
        return client.enter([spec], (self._name, needed))[0]

    def track(self, spec: TensorSpec, handle: Handle) -> None:
        """Count a sum as in flight until its handle is done. Sums of one name run one after the
        other (V2), so they count once."""
        nbytes = spec.held
        if spec.name not in self._sums:
            self._used += nbytes
        self._sums[spec.name] = nbytes, weakref.ref(handle)

    def _drop_completed(self) -> None:
        for name, (nbytes, reference) in list(self._sums.items()):
            handle = reference()
            if handle is None or handle.done():
                del self._sums[name]
                self._used -= nbytes


def pool_of(client: Client, spec: TensorSpec) -> Pool:
    """Return the pool of the names that have this prefix, up to the first "/", and this domain."""
    prefix, ranks = spec.name.partition("/")[0], spec.policy.ranks
    name = f"{prefix}/{ranks[0]}+{len(ranks)}" if ranks else prefix
    pool: Pool = client.pools.get(name) or client.pools.setdefault(name, Pool(client, name))
    return pool
