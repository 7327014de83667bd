"""Which ranks share a machine, and the terms on which they send to the others."""

from __future__ import annotations

import hashlib
import os
import socket
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from _gradsum_autoload import NODE_VARIABLE
from gradsum.proto import condensing
from gradsum.proto.shm.segment import machine
from gradsum.worker.interfaces import Session


def identify_place() -> bytes:
    """Return a digest that the workers of one launcher on one machine share.

    If srun or mpirun starts several launchers on a machine, they count as one.
    """
    env = os.environ
    sizes = {env[name] for name in ("GRADSUM_NODE_SIZE", "LOCAL_WORLD_SIZE") if name in env}
    shares_machine = "GRADSUM_LAUNCHER" in env and len(sizes) > 1
    launcher = None if shares_machine else env.get(NODE_VARIABLE)
    place = repr((socket.gethostname(), machine(), launcher))
    return hashlib.blake2b(place.encode(), digest_size=8).digest()


class Placement(NamedTuple):
    """What all ranks of an exchange know alike, so that they choose the same path for a call.

    Attributes:
        places: The machine of each rank.
        level: The level of condensing that all ranks support.
        staging_bytes: The smallest value of that setting.
        encrypts: Whether any rank requires encryption.
    """

    places: Mapping[int, bytes]
    level: int
    staging_bytes: int
    encrypts: bool

    def seals(self, ranks: Iterable[int]) -> bool:
        """Return whether the traffic among these ranks leaves a machine, and must be encrypted."""
        return self.encrypts and len({self.places[rank] for rank in ranks}) > 1


def gather_placement(session: Session) -> Placement:
    """Return the placement of the job's ranks. Collective."""
    settings = session.settings
    level = condensing.find_level(settings.condense)
    own = identify_place(), level, settings.staging_bytes, settings.encrypts
    seen = session.gather("exchange places", own)
    places, levels, sizes, demands = zip(*seen.values(), strict=True)
    return Placement(dict(zip(seen, places, strict=True)), min(levels), min(sizes), any(demands))
