"""Coordinator messages about plans, and about fences: the steps at which all ranks switch plans.

They use the same codec and connection as the messages in ``control``.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from gradsum.proto.limits import MAX_RANKS

MAX_RELAY_SHARDS: Final = 16

IMMEDIATE: Final = -1
"""The step of a fence at which transfers pause at once, while training threads continue (E10)."""


class ServerInfo(NamedTuple):
    """A server's entry in a plan: its addresses and its relative share of the bytes to sum."""

    number: int
    incarnation: int
    data: str
    control: str
    weight: float
    machine: str = ""  # the ID of its machine, if known (E8a)


class Machine(NamedTuple):
    """A machine whose workers push to a local relay, which sends their sum to the servers (L1).

    A relay with several shards has one entry for each, all with the same ranks (L5). The machines
    of a site share one such relay (L7).
    """

    number: int  # shared by the relay and its replacements
    ranks: tuple[int, ...]  # at the last fence, ascending
    relays: tuple[ServerInfo, ...]  # the last one is active; earlier ones were lost
    lost: tuple[tuple[int, int, int], ...] = ()  # relays lost since the fence, as in PlanMessage
    shard: int = 0
    shards: int = 1
    machine: str = ""  # in a site, the ID of the machine on which this shard runs
    heir: int | None = None  # the shard that has taken over its stripes since the fence (L8)

    @property
    def peer(self) -> int:
        """The ID that servers use for this relay in place of a worker's rank."""
        return MAX_RANKS + self.number


class PlanMessage(NamedTuple):
    """One immutable version of the job's plan: members, servers, and how tensors are sliced and
    packed."""

    coordinator: str
    job: str
    epoch: int
    members: tuple[tuple[int, int], ...]  # (rank, incarnation)
    servers: tuple[ServerInfo, ...]
    slice_bytes: int
    pack_bytes: int
    packing: tuple[int, ...]  # keys in completion order; () means no packing (E8)
    packed: int  # table length that the packing was made for
    fence: int  # number of the fence that opened this epoch, 0 for the first
    step: int  # step F of that fence, or IMMEDIATE
    versions: tuple[tuple[int, int], ...]  # (key, version at the fence) to count on from (V3)
    deterministic: bool
    tokens: tuple[tuple[int, bytes], ...]  # (rank, token); only in the copies for servers (I2)
    window: int = 0  # slices of credit for each sender, despite the name; 0: as the receiver is set
    lost: tuple[tuple[int, int, int], ...] = ()  # since the fence: (index, tensors, servers then)
    joined: tuple[int, ...] = ()  # ranks admitted at the fence, which need the others' state
    machines: tuple[Machine, ...] = ()  # those with a relay; other workers push to the servers
    direct: tuple[int, ...] = ()  # ranks whose relay stands by; ``machines`` is then empty (L6)


class PlanAck(NamedTuple):
    """Tells the coordinator that a server has switched to plan version ``epoch``."""

    epoch: int


class FetchPlan(NamedTuple):
    """Asks the coordinator for the current plan and the tensor table from index ``start`` on."""

    start: int


class Fence(NamedTuple):
    """Tells workers to pause at ``step`` so that plan version ``epoch`` can be replaced (E1).

    If ``step`` is IMMEDIATE, they hold back new operations at once (E10).
    """

    number: int
    epoch: int
    step: int
    required: bool = False  # a rank cannot continue without this immediate fence (L6)


class FenceAck(NamedTuple):
    """A worker's reply to the request to pause at a given step for a plan change.

    ``ok`` is False if it has already reached that step, in which case the coordinator schedules a
    later fence. It is also False if the worker cannot take part in an immediate fence now.
    """

    number: int
    ok: bool
    step: int


class AtFence(NamedTuple):
    """Tells the coordinator that this rank has paused for a plan change.

    ``versions`` holds the highest submitted version of each tensor that it has used.
    """

    number: int
    versions: dict[int, int]


class Consume(NamedTuple):
    """Tells workers, once all have paused, to finish the sums up to these versions.

    Later versions cannot complete, since some rank has not submitted them.
    """

    number: int
    versions: dict[int, int]


class Consumed(NamedTuple):
    """Tells the coordinator that a paused worker has all sums due before a plan change.

    The worker resends any later contributions under the new plan.
    """

    number: int


class Go(NamedTuple):
    """Tells paused workers to resume with ``plan``, the old one if the change was aborted.

    This commits the plan change.
    """

    number: int
    plan: PlanMessage


class Replan(NamedTuple):
    """An operator's request to change a running job's slice size or packing threshold.

    Both are in bytes, and 0 keeps the current value.
    """

    req: int
    slice_bytes: int
    pack_bytes: int
