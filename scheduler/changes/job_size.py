"""How many bytes the tensors of a job may have, by the memory of its servers and relays."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from gradsum.proto.control import Hello

SERVERS_FULL: Final = (
    "the limit is three quarters of the servers' memory: start the coordinator with more "
    "--servers, on other machines, or give their containers more memory"
)
RELAY_FULL: Final = (
    "the relay of each machine keeps two copies in three quarters of its memory: start the workers "
    "with GRADSUM_LOCAL=off, or give their containers more memory"
)


def room(servers: Iterable[Hello]) -> int:
    """Return the servers' total capacity for tensors in bytes, or 0 if it is unknown.

    This is 75% of their memory limits. Colocated servers share memory and count once.
    """
    known: dict[tuple[str, str, str], int] = {}
    for hello in servers:
        if hello.memory <= 0:
            return 0
        place = (hello.machine, hello.host, hello.home)
        known[place] = max(known.get(place, 0), hello.memory)
    return sum(known.values()) * 3 // 4


def relay_room(relays: Iterable[Hello]) -> int:
    """Return the tensor bytes that every relay can hold, or 0 if unknown.

    A relay keeps two copies, the local and the global sum, in 75% of its memory limit.
    """
    return min((hello.memory for hello in relays if hello.memory > 0), default=0) * 3 // 8


def limits(
    configured: int, room: Callable[[], int], relay_room: Callable[[], int]
) -> Iterator[tuple[int, str]]:
    """Yield each limit on the job's size in bytes (0 for none) with a hint for exceeding it.

    A nonzero ``configured`` (``max_job_bytes``) overrides the memory-based limits.
    """
    if configured:
        yield configured, "raise max_job_bytes on the coordinator"
        return
    other = "; max_job_bytes on the coordinator sets another limit"
    yield room(), SERVERS_FULL + other
    yield relay_room(), RELAY_FULL + other
