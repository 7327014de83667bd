"""The immutable plan of a job: its members, its servers, and the server of each slice."""

from __future__ import annotations

from dataclasses import dataclass
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

from gradsum.proto.plans import Machine, PlanMessage, ServerInfo
from gradsum.scheduler.plan.levels import (
    Peer,
    find_carriers,
    local_plan,
    server_peers,
    shards_of,
    workers,
)
from gradsum.scheduler.plan.pools import order_servers, weigh_part
from gradsum.scheduler.plan.slicing import Layout
from gradsum.scheduler.plan.stripes import InnerLayout, OuterLayout, StripePolicy, count_stripes
from gradsum.scheduler.plan.table import Table

if TYPE_CHECKING:
    from collections.abc import Mapping

    from gradsum.scheduler.plan.policy import Policy


@dataclass(frozen=True, slots=True)
class Plan:
    """A job's members and its assignment of tensor slices to servers, indexed for lookup.

    Attributes:
        members: The incarnation of each rank.
        versions: The version of each tensor key at the last fence (V3).
        peers: The workers and relays that connect to ``servers``, with their ranks.
        relays: All relay shards, by peer ID.
        shards: In a machine's local plan, the shards of its relay.
        carried: By peer ID, the shards whose stripes it has: its own, and those it has inherited.
    """

    message: PlanMessage
    members: Mapping[int, int]
    versions: Mapping[int, int]
    tokens: Mapping[int, bytes]
    peers: Mapping[int, Peer]
    relays: Mapping[int, Machine]
    shards: tuple[Machine, ...]
    carried: Mapping[int, frozenset[int]]

    @classmethod
    def of(
        cls,
        message: PlanMessage,
        peers: Mapping[int, Peer] | None = None,
        shards: tuple[Machine, ...] = (),
    ) -> Plan:
        """Build the plan from a message, as the servers see it."""
        relays = {machine.peer: machine for machine in message.machines}
        carried = dict.fromkeys(relays, frozenset[int]())
        for peer, carrier in find_carriers(message.machines).items():
            carried[carrier] |= {relays[peer].shard}
        return cls(
            message,
            MappingProxyType(dict(message.members)),
            MappingProxyType(dict(message.versions)),
            MappingProxyType(dict(message.tokens)),
            MappingProxyType(server_peers(message) if peers is None else dict(peers)),
            MappingProxyType(relays),
            shards,
            MappingProxyType(carried),
        )

    @classmethod
    def for_rank(cls, message: PlanMessage, rank: int) -> Plan:
        """Build a worker's view of the plan.

        If its machine has a relay, that is its only server.
        """
        shards = shards_of(message, rank)
        return cls.of(local_plan(message, shards) if shards else message, {}, shards)

    @classmethod
    def for_relay(cls, message: PlanMessage, machine: Machine) -> Plan:
        """Build a relay's view of the plan, in which the local workers are the only peers."""
        shards = shards_of(message, machine.ranks[0])
        return cls.of(local_plan(message, shards), workers(message, machine.ranks), shards)

    @property
    def epoch(self) -> int:
        """The plan version, which increases with every change."""
        return self.message.epoch

    @property
    def job(self) -> str:
        """The job that the plan belongs to."""
        return self.message.job

    @property
    def servers(self) -> tuple[ServerInfo, ...]:
        """The plan's summation servers.

        Each tensor slice names its server by an index into this list.
        """
        return self.message.servers

    @property
    def relayed(self) -> bool:
        """Whether ``servers`` lists a machine's relay rather than the job's servers."""
        return bool(self.shards)

    def carries(self, peer: int, policy: Policy) -> bool:
        """Return whether ``peer`` handles the slices with this policy.

        A relay with several processes divides the slices among them (L5).
        """
        if not isinstance(policy, StripePolicy):
            return True
        return policy.stripe % self.relays[peer].shards in self.carried[peer]

    def find_heirs(self, before: Plan) -> dict[int, int]:
        """Return, by peer ID, the heir of each shard that has lost its stripes since ``before``."""
        carriers = find_carriers(self.message.machines)
        return {
            peer: heir for peer, heir in carriers.items() if peer != heir and peer in before.peers
        }

    def relay_index_of(self, peer: int) -> int:
        """Return a relay process's index among those of its machine, or 0 for a worker."""
        return self.relays[peer].shard if peer in self.relays else 0

    def incarnation(self, peer: int) -> int:
        """Return the ID of a peer's current process, or 0 if the peer is not in the plan."""
        return self.peers[peer].incarnation if peer in self.peers else 0

    def follows(self, other: Plan | None) -> bool:
        """Return whether this plan replaces ``other`` without a fence, as it does after a failure.

        Open rounds and their contributions then carry over (E2).
        """
        return (
            other is not None
            and self.message.coordinator == other.message.coordinator
            and self.message.fence == other.message.fence
        )

    @property
    def reopens(self) -> bool:
        """Whether all ranks contribute again from this plan's fence on, after ``join()`` (E7)."""
        return bool(self.message.joined) and self.members.keys() <= set(self.message.joined)

    @property
    def dead(self) -> frozenset[int]:
        """The indices of all lost servers."""
        gone = {index for index, *_ in self.message.lost}
        return frozenset(gone | {p for p, s in enumerate(self.servers) if not s.incarnation})

    @property
    def alive(self) -> list[int]:
        """The indices of the remaining servers."""
        dead = self.dead
        return [index for index in range(len(self.servers)) if index not in dead]

    @property
    def is_wide(self) -> bool:
        """Whether there are so many servers that each shard of a machine uses only some (E8a)."""
        return bool(order_servers(self.servers))

    def list_initial_servers(self, peer: int) -> list[int]:
        """Return the servers to which a worker or relay connects before it uses them (C6).

        A relay needs those of its stripes, since it receives broadcasts without asking for them.
        """
        order, relay = order_servers(self.servers), self.relays.get(peer)
        if not order:
            return self.alive
        if relay is None:
            return []
        weights = [server.weight for server in self.servers]
        stripes = count_stripes(self.message.machines)
        own = [stripe for stripe in range(stripes) if stripe % relay.shards in self.carried[peer]]
        parts = [weigh_part(weights, order, stripe, stripes) for stripe in own]
        return [server for server in self.alive if any(part[server] for part in parts)]

    def base(self, key: int, table: Table) -> int:
        """Return the version (round number) at which a tensor stood at the last planned
        reconfiguration.

        Its first push after that has the next version.
        """
        return self.versions.get(table.tensor_key(key), table[key].first - 1)

    def layout(self, table: Table) -> Layout:
        """Return how this plan packs and slices the tensors of ``table`` and assigns them to
        servers.
        """
        message = self.message
        width = len(self.servers)
        empty = ((i, 0, width) for i, info in enumerate(self.servers) if not info.incarnation)
        options: dict[str, Any] = {
            "slice_bytes": message.slice_bytes,
            "weights": tuple(server.weight for server in message.servers),
            "pack_bytes": message.pack_bytes,
            "packing": message.packing,
            "packed": message.packed,
            "clocks": self.versions,
            "lost": (*empty, *message.lost),  # earlier losses first: they take over no slices
            "order": order_servers(self.servers),
        }
        stripes = count_stripes(message.machines)
        if stripes == 1:
            return Layout(table, **options)
        if self.shards:
            return InnerLayout(table, stripes, self.shards, **options)
        return OuterLayout(table, stripes, **options)
