"""What the machines of a torchrun rendezvous tell each other through its store."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any, Final, NamedTuple

from gradsum.errors import ConfigError, GradsumError

REPORT_TIMEOUT: Final = timedelta(seconds=5)
"""How long a machine keeps torchrun's store alive for the others to read an error."""

_REMEDIES: Final = {
    "release": "install the same release on all machines",
    "keys": "copy one directory of gradsum keygen to all machines, and pass it as --keys",
    "nodes": "pass the same --nnodes on all machines",
    "compare": "pass --compare on all machines or on none",
}


class Machine(NamedTuple):
    """One ``gradsum run`` of a job."""

    host: str
    address: str  # on its route to the endpoint
    is_endpoint: bool
    workers: int
    servers: int
    terms: dict[str, str]  # what must be equal on all machines, in words


def require_agreement(machines: Sequence[Machine]) -> None:
    """Raise ConfigError naming the first machine whose terms are not those of node 0."""
    first = machines[0]
    for name, remedy in _REMEDIES.items():
        for rank, other in enumerate(machines):
            if (found := other.terms.get(name)) != first.terms[name]:
                raise ConfigError(
                    f"node {rank} ({other.host}, {other.address}) has {found}, but node 0 "
                    f"({first.host}, {first.address}) has {first.terms[name]}",
                    peer=other.host,
                    hint=remedy,
                )


class Round:
    """One completed rendezvous of ``size`` machines, of which this is number ``rank``.

    A static rendezvous keeps its keys across restarts. They remain true, so a machine that restarts
    alone does not wait for the others.
    """

    def __init__(self, store: Any, rank: int, size: int) -> None:
        self._store, self.rank, self._size = store, rank, size
        self.machines: list[Machine] = []  # by rank, once they have been gathered

    def gather_machines(self, own: Machine, timeout: float) -> list[Machine]:
        """Return all machines by rank. Raise ConfigError on each if they do not fit together."""

        def read(rank: int) -> Machine:
            key = f"gradsum/machine/{rank}"
            try:
                self._store.wait([key], timedelta(seconds=timeout))
            except (RuntimeError, LookupError):
                raise ConfigError(
                    f"node {rank} has not introduced itself within {timeout:g} s of the rendezvous",
                    hint="use gradsum run on every machine, each with its own --node-rank",
                ) from None
            return Machine(*json.loads(self._store.get(key))[: len(Machine._fields)])

        def gather() -> list[Machine]:
            machines = [read(rank) for rank in range(self._size)]
            require_agreement(machines)
            return machines

        self._store.set(f"gradsum/machine/{self.rank}", json.dumps(own))
        self.machines = [Machine(*each) for each in self.broadcast("machines", 0, gather)]
        return self.machines

    def broadcast(self, name: str, root: int, compute: Callable[[], Any]) -> Any:
        """Return what ``compute`` returns on machine ``root``, or raise its error everywhere."""
        key, error = f"gradsum/{name}", None
        if self.rank == root:
            try:
                self._store.set(key, json.dumps({"value": compute()}))
            except GradsumError as raised:
                error = raised
                self._store.set(key, json.dumps({"error": error.message, "hint": error.hint}))
        reply = json.loads(self._store.get(key))  # within the timeout of the rendezvous
        if "value" in reply:
            return reply["value"]
        with suppress(RuntimeError, LookupError):
            self._store.set(f"{key}/read/{self.rank}", "1")
            self._store.wait([f"{key}/read/{rank}" for rank in range(self._size)], REPORT_TIMEOUT)
        raise error or ConfigError(reply["error"], hint=reply["hint"])
