"""Gives a lost relay process's place in a server's slots to the one that inherits from it (L8).

What the lost one has pushed counts as its heir's push, so the heir's own is a duplicate. The sums
that it was owed are owed to the heir. From there on the heir is like a replacement (L4). No I/O.
"""

from __future__ import annotations

from collections.abc import Mapping

from gradsum.server.protocol.slot import Slot


def replace_peers(slot: Slot, heirs: Mapping[int, int]) -> None:
    """Put each heir in the place of its lost peer, in everything that a slot knows about peers.

    Only one relay process of a site has the slot's stripe, so the heir has no place there yet.
    """

    def in_set(peers: set[int]) -> set[int]:
        return {heirs.get(peer, peer) for peer in peers}

    def in_dict[T](by_peer: dict[int, T]) -> dict[int, T]:
        return {heirs.get(peer, peer): value for peer, value in by_peer.items()}

    slot.deferred = in_dict(slot.deferred)
    if slot.done is not None:
        slot.done.owed = in_set(slot.done.owed)
    if (round_ := slot.open) is not None:
        round_.arrived, round_.later = in_set(round_.arrived), in_set(round_.later)
        round_.contributed, round_.parked = in_dict(round_.contributed), in_dict(round_.parked)
        if round_.order is not None:
            round_.order = tuple(heirs.get(peer, peer) for peer in round_.order)
    if (takeover := slot.gathering) is not None:
        takeover.reports, takeover.used = in_dict(takeover.reports), in_dict(takeover.used)
        takeover.lagging = in_set(takeover.lagging)
        takeover.postponed = [(heirs.get(peer, peer), what) for peer, what in takeover.postponed]
        if takeover.fetching is not None:
            holder, version = takeover.fetching
            takeover.fetching = heirs.get(holder, holder), version
