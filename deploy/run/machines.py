"""What the machines of a torchrun rendezvous tell each other through its store."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any, Final, NamedTuple

from gradsum.errors import ConfigError, GradsumError

REPORT_TIMEOUT: Final = timedelta(seconds=5)
"""How long a machine keeps torchrun's store alive for the others to read an error."""

_POLL: Final = 0.2  # the most seconds between two looks into the store
_RANKS_KEY: Final = "torchelastic/role_info/{}"  # which torchrun sets right after a rendezvous
_SAME_COMMAND: Final = (
    "use gradsum run on every machine, each with its own --node-rank and the same --rdzv-id"
)
_REMEDIES: Final = {
    "release": "install the same release on all machines",
    "keys": "copy one directory of gradsum keygen to all machines, and pass it as --keys",
    "nodes": "pass the same --nnodes on all machines",
    "compare": "pass --compare on all machines or on none",
    "compare_all": "pass --compare-all on all machines or on none",
    "verify": "pass --verify on all machines or on none",
    "collectives": "pass the same --collectives on all machines",
    "division": "pass --no-divide-last on all machines or on none",
}


class Machine(NamedTuple):
    """One ``gradsum run`` of a job."""

    host: str
    address: str  # on its route to the endpoint
    is_endpoint: bool
    workers: int
    servers: int
    terms: dict[str, str]  # what must be equal on all machines, in words
    launcher: str = ""  # a random ID of that process
    site: str | None = None


def require_agreement(machines: Sequence[Machine]) -> None:
    """Raise ConfigError naming the first machine whose terms are not those of node 0.

    Also raise it if only some machines name a site.
    """
    first = machines[0]
    for name, remedy in _REMEDIES.items():
        for rank, other in enumerate(machines):
            if (found := other.terms.get(name)) != first.terms.get(name):
                raise ConfigError(
                    f"node {rank} ({other.host}, {other.address}) has {found}, but node 0 "
                    f"({first.host}, {first.address}) has {first.terms.get(name)}",
                    peer=other.host,
                    hint=remedy,
                )
    named = [rank for rank, each in enumerate(machines) if each.site]
    if 0 < len(named) < len(machines):
        rank, other = next((rank, each) for rank, each in enumerate(machines) if not each.site)
        first = machines[named[0]]
        raise ConfigError(
            f"node {rank} ({other.host}, {other.address}) names no site, but node {named[0]} "
            f"({first.host}, {first.address}) is in site {first.site!r}",
            peer=other.host,
            hint="pass --site NAME or set GRADSUM_SITE on all machines, or on none",
        )


class Round:
    """One completed rendezvous of ``size`` machines, of which this is number ``rank``.

    A static rendezvous keeps its keys across restarts. They remain true, so a machine that restarts
    alone does not wait for the others.
    """

    def __init__(
        self, store: Any, rank: int, size: int, require_others: Callable[[], None] = lambda: None
    ) -> None:
        self._require_others = require_others  # raises if a machine has ended
        self._store, self.rank, self._size = store, rank, size
        self.machines: list[Machine] = []  # by rank, once they have been gathered
        self.store_timeout: float = getattr(store, "timeout", timedelta()).total_seconds()
        self._timeout = self.store_timeout

    def gather_machines(self, own: Machine, timeout: float) -> list[Machine]:
        """Return all machines by rank. Raise ConfigError on each if they do not fit together.

        From now on, a machine may take ``timeout`` seconds for each of its contributions.
        """

        def gather() -> list[Machine]:
            found = self._read_all("machine", "introduced itself")
            machines = [Machine(*fields[: len(Machine._fields)]) for fields in found]
            require_agreement(machines)
            return machines

        self._timeout = timeout
        self._store.set(f"gradsum/machine/{self.rank}", json.dumps(own))
        self.machines = [Machine(*each) for each in self.broadcast("machines", 0, gather)]
        return self.machines

    def gather(self, name: str, value: Any) -> list[Any]:
        """Return the values of all machines by rank."""
        self._store.set(f"gradsum/{name}/{self.rank}", json.dumps(value))
        return list(self.broadcast(name, 0, lambda: self._read_all(name, f"sent its {name}")))

    def name_node(self, rank: int) -> str:
        """Return a machine's name in messages."""
        return f"node {rank} ({self.machines[rank].host})"

    def has_gathered(self, name: str) -> bool:
        """Return whether an earlier round has left the result of ``gather`` in the store."""
        return bool(self._store.check([f"gradsum/{name}"]))

    def _read_all(self, name: str, action: str) -> list[Any]:
        deadline = time.monotonic() + self._timeout
        return [
            self._read(f"gradsum/{name}/{rank}", rank, action, deadline)
            for rank in range(self._size)
        ]

    def _read(self, key: str, rank: int, action: str, deadline: float) -> Any:
        """Wait for a key of machine ``rank``. Unlike the store's wait, this lets signals in."""
        start = time.monotonic()
        while True:
            has_gone_on = self._store.check([_RANKS_KEY.format(rank)])  # as plain torchrun does
            if self._store.check([key]):
                return json.loads(self._store.get(key))
            self._require_others()
            waited = time.monotonic() - start
            if has_gone_on:
                text = f"node {rank} has not introduced itself, and runs torchrun without gradsum"
                raise ConfigError(text, hint=_SAME_COMMAND)
            if start + waited > deadline:
                raise ConfigError(
                    f"node {rank} has not {action} within {waited:.0f} s of the rendezvous",
                    hint=f"{_SAME_COMMAND}; if that machine is only slow, raise start_timeout",
                )
            time.sleep(min(0.005 + waited / 10, _POLL))

    def broadcast(self, name: str, root: int, compute: Callable[[], Any]) -> Any:
        """Return what ``compute`` returns on machine ``root``, or raise its error everywhere."""
        key, error = f"gradsum/{name}", None
        if self.rank == root:
            try:
                self._store.set(key, json.dumps({"value": compute()}))
            except GradsumError as raised:
                error = raised
                self._store.set(key, json.dumps({"error": error.message, "hint": error.hint}))
        # The root may be late itself, and then wait for others, whom its error would name.
        deadline = time.monotonic() + self._timeout + max(self._timeout, self.store_timeout)
        reply = self._read(key, root, f"sent the {name}", deadline)
        if "value" in reply:
            return reply["value"]
        with suppress(RuntimeError, LookupError):
            self._store.set(f"{key}/read/{self.rank}", "1")
            self._store.wait([f"{key}/read/{rank}" for rank in range(self._size)], REPORT_TIMEOUT)
        raise error or ConfigError(reply["error"], hint=reply["hint"])
