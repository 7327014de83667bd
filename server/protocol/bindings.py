"""Bindings: the rank that each connection belongs to (I2). No I/O.

A routing id identifies a connection, never a rank. A connection is bound to a rank when it has sent
that rank's token, and is used only while the rank's data and control connections have the same
generation. It never changes its rank: each worker has connections of its own.
"""

from __future__ import annotations

from collections.abc import Container
from typing import NamedTuple

from gradsum.errors import ProtocolError


class Bound(NamedTuple):
    """Rank and generation of a connection, whether its data messages have checksums, and whether
    the worker reads sums without their zeros."""

    rank: int
    generation: int
    sealed: bool = False
    unpacks: bool = False


class Bindings:
    """Connections by rank and ranks by connection, for data and control sockets."""

    __slots__ = ("_control", "_control_ids", "_data", "_data_ids")

    def __init__(self) -> None:
        self._data: dict[bytes, Bound] = {}
        self._control: dict[bytes, Bound] = {}
        self._data_ids: dict[int, bytes] = {}
        self._control_ids: dict[int, bytes] = {}

    def bind_data(
        self, peer: bytes, rank: int, generation: int, sealed: bool = False, unpacks: bool = False
    ) -> bool:
        """Bind a data connection; True if both connections are now bound at this generation."""
        self._bind(self._data, self._data_ids, peer, Bound(rank, generation, sealed, unpacks))
        return self._complete(rank, generation)

    def bind_control(self, peer: bytes, rank: int, generation: int) -> bool:
        """Bind a control connection; True if both connections are now bound at this generation."""
        self._bind(self._control, self._control_ids, peer, Bound(rank, generation))
        return self._complete(rank, generation)

    @staticmethod
    def _bind(bound: dict[bytes, Bound], ids: dict[int, bytes], peer: bytes, claim: Bound) -> None:
        known, old = bound.get(peer), ids.get(claim.rank)
        if known is not None and known.rank != claim.rank:
            raise ProtocolError(
                f"the connection of rank {known.rank} shows the token of rank {claim.rank}",
                peer=f"worker {known.rank}",
            )
        if old is not None and bound[old].generation > claim.generation:
            return  # a late message of a connection that was replaced
        if old is not None:
            del bound[old]
        bound[peer] = claim
        ids[claim.rank] = peer

    def _complete(self, rank: int, generation: int) -> bool:
        claim = (rank, generation)
        data, control = self._data_ids.get(rank), self._control_ids.get(rank)
        return (
            data is not None
            and control is not None
            and self._data[data][:2] == claim
            and self._control[control][:2] == claim
        )

    def data(self, peer: bytes) -> Bound | None:
        """The binding of a data connection."""
        return self._data.get(peer)

    def control(self, peer: bytes) -> Bound | None:
        """The binding of a control connection."""
        return self._control.get(peer)

    def data_peer(self, rank: int) -> bytes | None:
        """Routing id for a rank's sums."""
        return self._data_ids.get(rank)

    def control_peer(self, rank: int) -> bytes | None:
        """Routing id for a rank's control records."""
        return self._control_ids.get(rank)

    def drop_data(self, rank: int) -> None:
        """The data connection of a rank is closed."""
        peer = self._data_ids.pop(rank, None)
        if peer is not None:
            del self._data[peer]

    def drop_control(self, rank: int) -> None:
        """The control connection of a rank is closed."""
        peer = self._control_ids.pop(rank, None)
        if peer is not None:
            del self._control[peer]

    def keep(self, ranks: Container[int]) -> None:
        """Keep only the members' bindings: another process may get a rank, with new generations."""
        for rank in [rank for rank in self._data_ids if rank not in ranks]:
            self.drop_data(rank)
        for rank in [rank for rank in self._control_ids if rank not in ranks]:
            self.drop_control(rank)

    def clear(self) -> None:
        """Forget all bindings: the job is over."""
        for table in (self._data, self._control, self._data_ids, self._control_ids):
            table.clear()
