"""Messages about plans, and about the fences at which one plan replaces another.

They travel with those of ``control``, whose docstring explains "up" and "down".
"""

from __future__ import annotations

from typing import Final, NamedTuple

from gradsum.proto.limits import MAX_RANKS

MAX_RELAY_SHARDS: Final = 16


class ServerInfo(NamedTuple):
    """A server in a plan; weight is its relative share of the bytes."""

    number: int
    incarnation: int
    data: str
    control: str
    weight: float


class Machine(NamedTuple):
    """A machine whose workers push to a relay there, which speaks for them to the servers (L1).

    A relay with several shards has one entry for each, all with the same ranks (L5).
    """

    number: int  # of the relay and of its successors
    ranks: tuple[int, ...]  # at the last fence, ascending
    relays: tuple[ServerInfo, ...]  # of these places the last one is taken, the others were lost
    lost: tuple[tuple[int, int, int], ...] = ()  # relays lost since the fence, as in PlanMessage
    shard: int = 0
    shards: int = 1

    @property
    def peer(self) -> int:
        """What the servers call the relay, where they call a worker by its rank."""
        return MAX_RANKS + self.number


class PlanMessage(NamedTuple):
    """Down: the whole plan of an epoch, immutable."""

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
    step: int  # step F of that fence
    versions: tuple[tuple[int, int], ...]  # (key, version at the fence), where clocks start (V3)
    deterministic: bool
    tokens: tuple[tuple[int, bytes], ...]  # (rank, token); only in the copies for servers (I2)
    window: int = 0  # slices that one sender may have in flight; 0: the receiver's own settings
    lost: tuple[tuple[int, int, int], ...] = ()  # since the fence: (place, tensors, servers then)
    joined: tuple[int, ...] = ()  # ranks admitted at the fence, which need the others' state
    machines: tuple[Machine, ...] = ()  # those with a relay; other workers push to the servers


class PlanAck(NamedTuple):
    """Up, from servers: this epoch is in force."""

    epoch: int


class FetchPlan(NamedTuple):
    """Up: send the current plan and the table from ``start`` on."""

    start: int


class Fence(NamedTuple):
    """Down: pause at step F for a new plan (E1). ``epoch`` is the one that it replaces."""

    number: int
    epoch: int
    step: int


class FenceAck(NamedTuple):
    """Up: ok if this worker has not reached step F; else the coordinator opens a new fence."""

    number: int
    ok: bool
    step: int


class AtFence(NamedTuple):
    """Up: this rank is at F and holds back further pushes. versions: the highest version submitted
    of every tensor that it has used."""

    number: int
    versions: dict[int, int]


class Consume(NamedTuple):
    """Down: all ranks are at F. Consume the sums up to these versions; later ones cannot complete,
    since some rank has not submitted them."""

    number: int
    versions: dict[int, int]


class Consumed(NamedTuple):
    """Up: done. Later versions that this rank has pushed are pushed again under the new plan."""

    number: int


class Go(NamedTuple):
    """Down: the commit point. Adopt the plan, which is the old one if the fence was abandoned."""

    number: int
    plan: PlanMessage


class Replan(NamedTuple):
    """Up, from an operator: change slice size or packing at the next fence; 0 keeps the value."""

    req: int
    slice_bytes: int
    pack_bytes: int
