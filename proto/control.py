"""Messages between the coordinator and its members (workers and servers).

Any message can be lost, so every request may be sent again: requests carry ``req``, and all other
messages are idempotent. HeartbeatReply repeats the current epoch, table length and fence; a member
that missed an announcement sees that and asks for it. In the docstrings "up" is towards the
coordinator and "down" away from it.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from gradsum.proto.codec import Codec
from gradsum.proto.plans import (
    AtFence,
    Consume,
    Consumed,
    Fence,
    FenceAck,
    FetchPlan,
    Go,
    PlanAck,
    PlanMessage,
    Replan,
)


class Hello(NamedTuple):
    """Up: the first message of a member, also after each reconnect (then with its token)."""

    protocol: int
    role: str  # "worker" | "server" | "relay"
    job: str
    rank: int | None  # worker: None lets the coordinator choose; server: None; relay: its shard
    world: int | None  # worker: the world size that it was told; relay: the number of shards
    host: str
    pid: int
    restart: int  # the launcher's restart count; 0 for a process that was a member before
    data: str  # server: tcp://host:port of its data socket, else ""
    control: str  # server: the same for its control socket, else ""
    token: bytes  # b"" at first
    home: str = ""  # identifies the processes it can share memory with, "" for none
    launcher: str = ""  # id of the launcher that started this worker, "" for none
    machine: str = ""  # tells its machine from others with the same host name
    memory: int = 0  # server: bytes that it may use, 0 if unknown
    pulse: bytes = b""  # routing id of the connection that answers even if Python is busy
    local: str = ""  # worker: its setting of that name, "" for auto
    run: str = ""  # ID shared by the workers and relays of one start of a job, "" if unknown
    unnamed: bool = False  # ``job`` is a fallback, not the user's choice


class Welcome(NamedTuple):
    """Down: the answer to Hello. A server's rank is its index (I2)."""

    coordinator: str  # id of this coordinator (E9)
    rank: int
    world: int
    incarnation: int
    token: bytes
    heartbeat: float  # seconds between heartbeats
    lease: float  # seconds of silence until eviction
    least: int = 0  # workers that an elastic job needs; 0: the loss of any worker ends the job
    late: bool = False  # the job runs already: this worker is admitted after it has sent Enter
    share: float = 1.0  # server of an agent: the weight of its job on the link of its machine


class Refusal(NamedTuple):
    """Down: a Hello is refused, or the sender is not a member. This ends the connection."""

    message: str
    hint: str
    coordinator: str = ""  # id of a coordinator that does not know the member (E9)


class Waiting(NamedTuple):
    """Down, to members that wait for others at the start or in a gather: who is missing."""

    text: str


class Enter(NamedTuple):
    """Up: a worker that joined a running job is ready to take part from the next fence on. Repeated
    until a plan names it."""

    rank: int


class TableMessage(NamedTuple):
    """Down: entries of the tensor table from ``start`` on; each is a TensorSpec as a tuple."""

    start: int
    specs: tuple[Any, ...]


class Register(NamedTuple):
    """Up: tensor names that this rank will use. Long lists come in several requests. The names of a
    non-empty group are compared between ranks once the request marked ``last`` has arrived.
    pool: a name, and the bytes that this rank reserves for all tensors of that pool together."""

    req: int
    group: str
    specs: tuple[Any, ...]
    last: bool = True
    pool: tuple[str, int] = ("", 0)


class Registered(NamedTuple):
    """Down: the keys, in the order of the request. The table has been sent up to these keys."""

    req: int
    keys: tuple[int, ...]


class Gather(NamedTuple):
    """Up: one value from every rank; ``turn`` counts the uses of the tag. A barrier sends b""."""

    req: int
    tag: str
    turn: int
    value: bytes


class Gathered(NamedTuple):
    """Down: all values by rank, without those of joined ranks (E7)."""

    req: int
    values: dict[int, bytes]


class Failed(NamedTuple):
    """Down: ``req`` failed. req 0 with a tensor: all operations on that tensor failed; req 0
    without one: the whole job. kind is the name of an error class."""

    req: int
    kind: str
    message: str
    peer: str
    tensor: str
    hint: str


class WindowReport(NamedTuple):
    """Up, once per optimizer after window 1: firings per key, and keys in completion order."""

    group: str
    counts: dict[int, int]
    order: tuple[int, ...]


class Firings(NamedTuple):
    """Down: the merged firings of all ranks."""

    group: str
    counts: dict[int, int]


class Heartbeat(NamedTuple):
    """Up: this member is alive. step: number of fence points passed; idle: seconds since the
    training thread last called gradsum (used for warnings only)."""

    token: bytes
    step: int
    epoch: int
    table: int
    digest: bytes
    idle: float
    info: dict[str, Any]  # counters for the status


class HeartbeatReply(NamedTuple):
    """Down: the current numbers of everything that a member may have missed."""

    epoch: int
    table: int
    fence: int  # open fence number, 0 for none
    left: tuple[int, ...]  # ranks that have left


class Joined(NamedTuple):
    """Up: this rank has no more data (E7). Answered by Gathered when all ranks have joined; its
    values {rank: b"last"} name the last one."""

    req: int


class Leave(NamedTuple):
    """Up: this member exits cleanly, and nothing depends on it (E6)."""

    reason: str


class Left(NamedTuple):
    """Down, also as the answer to Leave: the rank has left; rounds that need it cannot complete."""

    rank: int


class Abort(NamedTuple):
    """Up: this member ends with an error; the text is shown to the other members."""

    message: str


class Dump(NamedTuple):
    """Write the flight record. Up: this member waits for others; down: some member does."""

    reason: str


class JobEnd(NamedTuple):
    """Down, to servers: the job is over; drop its state."""

    job: str
    failed: bool


class StatusQuery(NamedTuple):
    """Up, from any process: asks for the status."""

    req: int
    job: str = ""  # of a service of several jobs: one of them, "" for all


class StatusReply(NamedTuple):
    """Down: the status, which can be written as JSON."""

    req: int
    status: dict[str, Any]


class StopJob(NamedTuple):
    """Up, from an administrator: ends a job by an error that all of its workers get."""

    req: int
    job: str


class Stopped(NamedTuple):
    """Down: the workers of the job have been told."""

    req: int
    job: str


class Pulse(NamedTuple):
    """Down, to the pulse connection of a silent member, which returns it unchanged: its process is
    alive, even if Python is busy."""

    nonce: bytes


CONTROL = Codec(
    (
        Hello,
        Welcome,
        Refusal,
        Waiting,
        PlanMessage,
        PlanAck,
        Enter,
        FetchPlan,
        TableMessage,
        Register,
        Registered,
        Gather,
        Gathered,
        Failed,
        WindowReport,
        Firings,
        Heartbeat,
        HeartbeatReply,
        Fence,
        FenceAck,
        AtFence,
        Consume,
        Consumed,
        Go,
        Replan,
        Joined,
        Leave,
        Left,
        Abort,
        Dump,
        JobEnd,
        StatusQuery,
        StatusReply,
        Pulse,
        StopJob,
        Stopped,
    )
)
