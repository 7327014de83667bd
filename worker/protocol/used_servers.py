"""UsedServers: the servers to which a worker or relay needs a link (C6).

Those are all servers, unless the plan is wide (E8a). A server that has no link yet is in the same
position as one that is slow to connect, so the recovery path sends it what it lacks (C5).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.plan.policy import parse_shard_route
from gradsum.scheduler.plan.slicing import Unit
from gradsum.scheduler.plan.stripes import StripePolicy
from gradsum.scheduler.transfer.flow_control import Links


class UsedServers:
    """Adds and removes the links of a process, and sets their shares of its window."""

    def __init__(self, rank: int, links: Links[Any]) -> None:
        self._rank = rank
        self._links = links
        self._weights: dict[int, float] = {}  # of the servers that are left
        self._is_wide = False

    def follow(self, plan: Plan, before: Plan | None) -> set[int]:
        """Remove the links to servers that have left, and add those that every process needs.

        Return the indices of the former, which a relay process also leaves when it is renumbered.
        """
        links, alive = self._links, {place: plan.servers[place] for place in plan.alive}
        left = set()
        for place, info in enumerate(() if before is None else before.servers):
            if place not in alive or alive[place].incarnation != info.incarnation:
                links.remove(place)
                left.add(place)
        links.clear()
        links.onward_trip = (links.onward_trip or 0.0) if plan.relayed else None
        equal = not any(info.weight for info in alive.values())
        self._weights = {place: 1.0 if equal else info.weight for place, info in alive.items()}
        self._is_wide = plan.is_wide
        if equal or not (self._is_wide and plan.follows(before)):
            for place, link in links.by_peer.items():
                link.lane.share = self._weights[place]
        self.add(plan.list_initial_servers(self._rank))
        links.resize(plan.message.slice_bytes, plan.message.window)
        return left

    def add(self, servers: Iterable[int]) -> None:
        """Add the links to these servers that do not exist yet."""
        for server in servers:
            if server not in self._links.by_peer:
                self._links.add(server, self._weights[server])

    def add_all(self) -> None:
        """Add a link to every server."""
        self.add(self._weights)

    def add_unit(self, unit: Unit) -> None:
        """Add the links to the servers of a unit's slices.

        A shard's servers are a part of all, so they get a larger share of the window: the links to
        the others may exist, but carry little.
        """
        if not self._is_wide:
            return
        servers = {slice_.server for slice_ in unit.slices}
        self.add(sorted(servers))
        shard = parse_shard_route(unit.policy.route)
        if shard is not None and not isinstance(unit.policy, StripePolicy):
            links = self._links.by_peer
            _, shard_count = shard
            shares = {server: shard_count * self._weights[server] for server in servers}
            raised = {s: share for s, share in shares.items() if share > links[s].lane.share}
            if raised:
                self._links.set_shares(raised)

    def add_heirs(self, units: Iterable[Unit]) -> None:
        """Add the links to the servers that have inherited slices of these units."""
        for unit in units:
            if len(self._links.by_peer) < len(self._weights):
                self.add_unit(unit)
