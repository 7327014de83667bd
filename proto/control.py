"""Messages between the coordinator and its members (workers, servers and relays).

Any message can be lost, so every request may be retried: requests carry the ID ``req``, and all
other messages are idempotent. HeartbeatReply carries the current plan version, table length and
fence number, so a member can detect a missed update and fetch it.
"""

from __future__ import annotations

import math
from enum import StrEnum
from typing import Any, Final, NamedTuple

from gradsum.errors import ProtocolError
from gradsum.proto.codec import pack
from gradsum.proto.deflation import inflate
from gradsum.proto.key_lists import KeyListCodec
from gradsum.proto.limits import (
    MAX_CONTROL,
    MAX_LISTED,
    MAX_LISTED_TEXT,
    MAX_ORIGINS,
    MAX_RANKS,
    MAX_TIMEOUT,
    MAX_WAIT_NAME,
    MAX_WAIT_RANKS,
)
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
    ServerInfo,
)


class Hello(NamedTuple):
    """Registers a process with the coordinator.

    Resent with the member's token after a reconnect.
    """

    protocol: int
    role: str  # "worker" | "server" | "relay"
    job: str
    rank: int | None  # worker: None lets the coordinator choose; server: None; relay: its shard
    world: int | None  # worker: the world size that it was told; relay: the number of shards
    host: str
    pid: int
    restart: int  # the launcher's restart count; 0 for a process that was a member before
    # A server or relay adds one to ``restart`` for each job that it drops (E9).
    data: str  # server: tcp://host:port of its data socket; worker: see job_description.py
    control: str  # server: the same for its control socket; worker: see ``owner``
    token: bytes  # b"" at first
    home: str = ""  # identifies the processes it can share memory with, "" for none
    launcher: str = ""  # id of the launcher that started this worker, "" for none
    machine: str = ""  # distinguishes machines with the same host name
    memory: int = 0  # server: bytes that it may use, 0 if unknown
    pulse: bytes = b""  # routing id of the connection that answers even if Python is busy
    local: str = ""  # worker: its setting of that name, "" for auto; others: see ``owner``
    run: str = ""  # ID shared by the workers and relays of one start of a job, "" if unknown
    unnamed: bool = False  # ``job`` is a fallback, not the user's choice
    node_rank: int = 0  # worker: its index among the workers of its launcher; server: see E22
    node_size: int = 0  # worker: their number, 0 if unknown; server: the shards that it offers
    auto_relay: bool = False  # worker: ``local`` is "relay" only because auto has chosen that
    site: str = ""  # the name of the machines with which it shares a slow uplink, "" for none
    key: str = ""  # the ID of the sender's key; only the coordinator sets it (E19)

    @property
    def owner(self) -> str:
        """The ID of the launcher whose servers and relays serve only its own workers' job (E15).

        It takes a field that the role has no other use for.
        """
        return self.control if self.role == "worker" else self.local

    @property
    def serves_once(self) -> bool:
        """Whether this is a server that exits after its job, and that no agent replaces.

        Like ``owner``, it takes a field that a server has no other use for.
        """
        return self.role == "server" and self.auto_relay

    @property
    def is_further_process(self) -> bool:
        """Whether this is a server process that was started for the job of another one (E22).

        The two have the same ``run``. Its ``node_rank`` is its number among that job's processes.
        """
        return self.role == "server" and self.node_rank > 0

    def with_serves_once(self, once: bool) -> Hello:
        """Return a copy with this ``serves_once``. Other roles than servers do not have it."""
        return self._replace(auto_relay=once) if self.role == "server" else self

    def with_owner(self, owner: str | None) -> Hello:
        """Return a copy with this ``owner``."""
        if self.role == "worker":
            return self._replace(control=owner or "")
        return self._replace(local=owner or "")


class Welcome(NamedTuple):
    """The coordinator's reply that accepts a Hello. A server's rank is its index (I2)."""

    coordinator: str  # id of this coordinator (E9)
    rank: int
    world: int
    incarnation: int
    token: bytes
    heartbeat: float  # seconds between heartbeats
    lease: float  # seconds of silence until eviction
    least: int = 0  # workers that an elastic job needs; 0: the loss of any worker ends the job
    late: bool = False  # the job runs already: this worker is admitted after it has sent Enter
    share: float = 1.0  # agent's server: its job's bandwidth weight; late worker: workers / places
    places: int = 0  # the largest number of workers of the job
    node_size: int = 0  # the ranks of each node of a running job, 0 if it has declared none (E11)


class Refusal(NamedTuple):
    """The coordinator's rejection of a Hello, or of a message from a non-member.

    Ends the connection.
    """

    message: str
    hint: str
    coordinator: str = ""  # id of a coordinator that does not know the member (E9)


class Waiting(NamedTuple):
    """Tells members that are blocked at startup or in a gather which members are missing."""

    text: str


class Enter(NamedTuple):
    """Asks the coordinator to admit this worker to a running job between two steps.

    Retried until a plan includes the worker.
    """

    rank: int


class TableMessage(NamedTuple):
    """Coordinator to member: entries of the tensor table from ``start`` on; each is a TensorSpec as
    a tuple."""

    start: int
    specs: tuple[Any, ...]


class Register(NamedTuple):
    """Registers tensors with the coordinator. Long lists are split over several requests.

    The names in a non-empty ``group`` are compared across ranks when the ``last`` request arrives.
    ``pool`` is a name and the total bytes that this rank reserves for the tensors of that pool.
    """

    req: int
    group: str
    specs: tuple[Any, ...]
    last: bool = True
    pool: tuple[str, int] = ("", 0)


class Registered(NamedTuple):
    """The reply to Register: the tensors' keys in request order. Sent after their table entries."""

    req: int
    keys: tuple[int, ...]


class ChooseRoute(NamedTuple):
    """Asks that the job's relays stand by if ``direct``, or else that they stay in use (L6).

    The reply is Registered without keys, once the plan in force has that route or cannot get it.
    """

    req: int
    direct: bool


class Gather(NamedTuple):
    """One rank's contribution to an all-gather or barrier. ``turn`` counts the uses of ``tag``."""

    req: int
    tag: str
    turn: int
    value: bytes


class Gathered(NamedTuple):
    """The reply to Gather: all values by rank, except from ranks whose data is exhausted (E7)."""

    req: int
    values: dict[int, bytes]


class Failed(NamedTuple):
    """An error from the coordinator; ``kind`` is the exception's class name.

    It fails request ``req`` or, if that is 0, all operations on ``tensor`` or, if that is empty,
    the whole job.
    """

    req: int
    kind: str
    message: str
    peer: str
    tensor: str
    hint: str


class WindowReport(NamedTuple):
    """Reports an optimizer's first step to the coordinator: gradient hook calls per tensor key, and
    the keys in the order in which their gradients were ready.

    The wire carries the name of this class. It has nothing to do with the window of pushes.
    """

    group: str
    counts: dict[int, int]
    order: tuple[int, ...]


class Firings(NamedTuple):
    """The reply to WindowReport: gradient hook calls per tensor key, merged over all ranks."""

    group: str
    counts: dict[int, int]


Fingerprint = tuple[str, str, int, int]  # the codec cannot resolve a `type` alias
"""A parameter's name; its device type, dtype, shape and shard, which a measure may follow
(rounding.py); its checksum; and, at the end of training, the writes to it since the last step."""


class Outcome(StrEnum):
    """The values of ``Fingerprints.model`` for reports that are not about weights."""

    DATA = "(data)"
    RATES = "(rates)"
    STATE = "(state)"


class Fingerprints(NamedTuple):
    """Reports parameters for comparison with other ranks' at the same ``point``. Not retried."""

    point: str
    model: str  # a model's drift is reported once
    step: int
    fatal: bool  # whether a difference fails the job even if it is not certain
    parameters: tuple[Fingerprint, ...]


class Drift(NamedTuple):
    """Tells one worker to warn that replicas differ or, if ``fatal``, all workers to fail."""

    message: str
    tensor: str
    hint: str
    fatal: bool


class LongestWait(NamedTuple):
    """A rank's oldest pending operation: its age in seconds, tensor and missing ranks."""

    seconds: float
    tensor: str
    ranks: tuple[int, ...]


class MemberReport(NamedTuple):
    """The fields of a heartbeat that decide membership. None is for "does not apply".

    Relays fill only ``silent``, ``unreached`` and ``servers``, and servers only ``drains``.
    """

    loops: bool | None = None  # its training loop can hand over its state
    newcomer: bool | None = None  # it has joined the running job, and not yet completed a step
    signaled: bool = False  # its script's own handler has received SIGTERM
    leaves: bool | None = None  # it was asked to leave, and does so at the next fence (E6)
    paused: int = 0  # the immediate fence for which it holds back operations
    node: int = 0  # the ranks of its node, once it has called ``init_node_group`` (E11)
    waits: LongestWait | None = None
    stalled: float = 0.0  # with ``waits``: seconds since its transfers last made progress
    timeout: float = 0.0  # the longest timeout that its script has given to a process group
    silent: dict[int, float] | None = None  # seconds without a message, by a server's number (E9)
    drains: bool = False  # it asks to hand over its slices and leave (E1)
    extends_lease: bool = False  # it asks the job to wait for silent members that it needs (E9c)
    unreached: tuple[int, ...] = ()  # the silent servers to which it has never been connected
    servers: tuple[int, ...] | None = None  # those to which it connects, unless it is all (C6)
    blocked: float = (
        0.0  # seconds for which it has waited in a gather, at a fence or for ``awaits``
    )
    awaits: int | None = None  # the rank whose save or upload it stands by for (E11)
    quiet: float = 0.0  # seconds in which its process has made no progress (E11)
    still: float = 0.0  # the part of ``quiet`` in which its training thread has not even polled

    def validate(self) -> None:
        """Raise ProtocolError if a field is out of range. The codec has checked the types."""
        wait, silent = self.waits, self.silent or {}
        checks = {
            "paused": self.paused >= 0,
            "node": self.node >= 0,
            "waits": wait is None
            or (
                0 < wait.seconds < math.inf
                and len(wait.tensor) <= MAX_WAIT_NAME
                and len(wait.ranks) <= MAX_WAIT_RANKS
            ),
            "stalled": 0 <= self.stalled < math.inf,
            "blocked": 0 <= self.blocked < math.inf,
            "quiet": 0 <= self.quiet < math.inf,
            "still": 0 <= self.still < math.inf,
            "timeout": 0 <= self.timeout <= MAX_TIMEOUT,
            "silent": all(number >= 0 and 0 <= s < math.inf for number, s in silent.items()),
        }
        for name, is_valid in checks.items():
            if not is_valid:
                raise ProtocolError(
                    f"received a message with an invalid field Heartbeat.report: {name} is out of "
                    "range"
                )

    def describe(self) -> dict[str, Any]:
        """Return the fields that are set, as the status shows them beside the counters."""
        defaults = self._field_defaults
        shown = {name: value for name, value in self._asdict().items() if value != defaults[name]}
        shown.pop("unreached", None)  # ``silent`` has these servers
        if self.waits is not None:
            shown |= {"waits": tuple(self.waits), "stalled": self.stalled}
        if self.silent:
            shown["silent"] = {str(number): seconds for number, seconds in self.silent.items()}
        return shown


EMPTY_REPORT: Final = MemberReport()


class Heartbeat(NamedTuple):
    """A periodic message that tells the coordinator that a member is alive.

    ``step`` counts the points passed at which the plan may change, usually one per training step.
    ``idle`` is the seconds since the training thread last called gradsum, used only for warnings.
    """

    token: bytes
    step: int
    epoch: int
    table: int
    digest: bytes
    idle: float
    info: dict[str, Any]  # counters for the status
    report: MemberReport = EMPTY_REPORT


class HeartbeatReply(NamedTuple):
    """The reply to a heartbeat: job state from which a member detects updates that it missed."""

    epoch: int
    table: int
    fence: int  # open fence number, 0 for none
    left: tuple[int, ...]  # ranks that have left
    patience: float = 0.0  # seconds for which the job outlasts an outage, if not as usual (E9c)


class Joined(NamedTuple):
    """Tells the coordinator that this rank's data is exhausted (E7).

    Once all ranks have sent it, the reply is Gathered with ``{rank: b"last"}`` for the last one.
    """

    req: int


class Leave(NamedTuple):
    """Member to coordinator: this member exits cleanly, and nothing depends on it (E6)."""

    reason: str
    leads: bool = False  # it is the worker that had to save the final model


class Left(NamedTuple):
    """Announces that a rank has left the job, so sums that need it cannot complete.

    It also acknowledges that rank's Leave message.
    """

    rank: int
    has_successor: bool = False  # to a late worker: a leader has outlasted those of its launcher


class Abort(NamedTuple):
    """Tells the coordinator that this member has failed. The other members see ``message``."""

    message: str


class Dump(NamedTuple):
    """Asks processes to write their recent protocol events to a file, to diagnose a stall.

    A stalled member sends it, and the coordinator forwards it to the others.
    """

    reason: str


class JobEnd(NamedTuple):
    """Tells servers that a job has ended, so that they discard its state."""

    job: str
    failed: bool


class StatusQuery(NamedTuple):
    """Asks the coordinator for its status. The sender need not be a member."""

    req: int
    job: str = ""  # selects one job of a multi-job service; "" for all


ORIGIN: Final = "\0origin"
"""The ``job`` of a StatusQuery that asks only whether a launcher has started the coordinator."""

OWN_JOB: Final = "\0owner "
"""Followed by a launcher's ID, the ``job`` of a StatusQuery for the job of that launcher."""

SETTLED: Final = "settled"
"""The counter of a server that holds nothing for the remaining ranks: how many have left (E16)."""

NODE: Final = "node"
"""The key under which the status shows the ranks of a worker's node."""


class StatusReply(NamedTuple):
    """The reply to StatusQuery, with a JSON-serializable status."""

    req: int
    status: dict[str, Any]


class StopJob(NamedTuple):
    """An administrator's request to stop a job. All its workers raise an error."""

    req: int
    job: str


class Stopped(NamedTuple):
    """The reply to StopJob, sent once the job's workers have been notified."""

    req: int
    job: str


class Restarting(NamedTuple):
    """A launcher's notice that all workers of its job are about to be stopped and started again.

    The job is the one with a worker among the processes ``pids`` of ``host``. Stopped is the reply.
    """

    req: int
    host: str
    pids: tuple[int, ...]


class Pulse(NamedTuple):
    """A liveness probe that the coordinator sends to a silent member, which echoes it even while
    another thread holds the GIL."""

    nonce: bytes


class Probe(NamedTuple):
    """Asks a worker to measure its path to a server for ``seconds``, and that server to let it.

    ``token`` admits the probe's connections (F8). The ``weight`` of ``server`` is their number, as
    a fraction of ``MAX_CONNECTIONS``; there is at least one. Not retried.
    """

    token: bytes
    server: ServerInfo
    seconds: float


class Probed(NamedTuple):
    """A worker's reply to Probe: the bytes/s in each direction, or 0 if the probe has failed."""

    token: bytes
    rate: float
    is_busy: bool = False  # the worker's processor may have been the limit
    is_server_busy: bool = False


class TableServerReport(NamedTuple):
    """Announces a table server to the coordinator, with each heartbeat.

    A table server is not a member of a job, and is not journaled. The coordinator replies with
    TableServerNoted, and forgets the server when its connection closes or its lease expires.
    """

    id: str  # random, for each process
    address: str  # host:port of its control socket
    host: str
    pid: int
    memory: int  # bytes that its tables may use
    used: int  # bytes that they have reserved
    available: int  # bytes that its machine has free
    tables: dict[str, int]  # bytes reserved for each "job/table"
    counters: dict[str, int]  # rows_fetched, rows_updated, bytes_received and bytes_sent
    protocol: int = 2  # the last one whose reports did not state it


class TableServerNoted(NamedTuple):
    """The reply to TableServerReport."""

    id: str


class ListTableServers(NamedTuple):
    """Asks the coordinator for the table servers. The sender need not be a member."""

    req: int


class TableServers(NamedTuple):
    """The reply to ListTableServers: each server's last report, without tables and counters."""

    req: int
    servers: tuple[TableServerReport, ...]


class LauncherState(StrEnum):
    """The values of ``LauncherReport.state``."""

    ACTIVE = "active"  # it runs workers, or will start them again
    CLOSING = "closing"  # it has received a signal
    LEFT = "left"  # its workers have left the job or failed, and are not restarted
    FINISHED = "finished"  # they have run the script to its end
    STOPPED = "stopped"  # the job was ended on purpose


class LauncherReport(NamedTuple):
    """Tells a machine's coordinator that a launcher with ``--failover`` is alive (E13)."""

    launcher: str  # its ID, as in the Hello of its workers
    host: str
    job: str
    command: str  # a hash, since the next script may have the same job name
    machines: tuple[str, ...]  # its list
    sizes: tuple[int, int, int] | None  # the job's first, least and most workers, if it knows them
    workers: int  # its own
    rank: int | None  # the first rank that it asks for
    state: str = LauncherState.ACTIVE.value
    place: int = MAX_LISTED  # in the election; the lowest one hosts
    hosts: bool = False  # its own coordinator runs the job
    coordinator: str = ""  # the address of the host that it follows, unless that is silent
    has_trained: bool = False  # its workers have been in a running job, so it may have a save
    is_behind: bool = False  # workers of a job that has ended have yet to exit
    failures: int = 0  # the restarts that --max-restarts has counted
    trained_under: str = ""  # the launcher that hosted the last job of its workers
    address: str = ""  # the IP address and port of its own coordinator
    follows: str = ""  # the launcher of its host
    run: str = ""  # its identity, once it has begun
    origins: tuple[str, ...] = ()  # the keys of the checkpoints from which that has begun
    progress: tuple[int, int, int] = (0, 0, 0)  # the State, step and epoch of its workers
    lead: tuple[int, int, int] = (0, 0, 0)  # that of the job that it hosts, for a comparison
    has_rival: bool = False  # it hosts, and hears another host
    failover: str = ""  # where the job ran last, while it waits for its restart
    token: str = ""  # random, and in no reply, so that nobody else can report in its name
    leads: bool = False  # one of its workers has to save the final model, and has not failed

    @property
    def first_run(self) -> str:
        """The identity of a run that begins under this launcher. It names the command."""
        return f"{self.command[:8]}-{self.launcher}"

    def validate(self) -> None:
        """Raise ProtocolError if a field is out of range. The codec has checked the types."""
        texts = self.launcher, self.host, self.command, self.state, self.coordinator, *self.machines
        texts += self.trained_under, self.address, self.follows, self.run, self.failover, self.token
        is_short = len(self.machines) <= MAX_LISTED and len(self.origins) <= MAX_ORIGINS
        is_short &= max(map(len, (*texts, *self.origins))) <= MAX_LISTED_TEXT
        if not (is_short and 0 < self.workers <= MAX_RANKS):
            raise ProtocolError("received a LauncherReport with a field that is out of range")


class JobStage(StrEnum):
    """The values of ``LauncherReply.stage``."""

    NONE = "none"
    WAITING = "waiting"  # workers wait for the start
    RUNNING = "running"
    SHORT = "short"  # it has begun, and waits below its minimum


class LauncherReply(NamedTuple):
    """The reply to LauncherReport."""

    owner: LauncherReport  # the last one of the launcher on the coordinator's machine
    stage: str  # of the job at this coordinator
    rank: int | None  # the first one of the asking launcher, if there is room for it
    joined: int | None  # the highest restart count of its workers that were in a running job
    losses: int  # grows when a launcher is lost, leaves, or has a failure of its own
    awaits_save: bool  # some launcher ``is_behind``
    is_resuming: bool  # some launcher ``has_trained``
    sizes: tuple[int, int, int] | None  # of such a launcher with the same command
    end: str  # "finished" or "stopped" if its command must not be started again, else ""
    peers: tuple[tuple[str, str], ...] = ()  # the launchers that would host first, with ``address``
    run: str = ""  # the one that this coordinator runs or would continue
    origins: tuple[str, ...] = ()  # of that run
    is_founder: bool = False  # the asking launcher has taken part in its first start, here
    progress: tuple[int, int, int] = (0, 0, 0)  # the most of the launchers that follow this one
    was_reached: bool = False  # a launcher other than its own has reported to it
    has_other_leader: bool = False  # another launcher of the run ``leads``, or has finished so


class Ending(StrEnum):
    """The values of ``EndingReport.stage``."""

    STARTING = "starting"  # its workers are outside of a job, or it has none at the moment
    WORKING = "working"
    WAITING = "waiting"  # they have exited, and it waits for the leader
    REPEATING = "repeating"  # it starts them again, since no leader has finished
    GONE = "gone"  # it exits without an outcome of its own
    FINISHED = "finished"  # the leader's command has exited with 0 here
    UNSAVED = "unsaved"  # no leader has finished, and the job cannot start again
    STOPPED = "stopped"  # the job was ended on purpose, or for a wrong result


OUTCOMES: Final = (Ending.FINISHED, Ending.UNSAVED, Ending.STOPPED)
_MAX_ENDING_TEXT: Final = 1024


class EndingReport(NamedTuple):
    """Tells the coordinator how far the workers of a launcher that waits for a leader are."""

    launcher: str  # its ID
    host: str
    job: str
    run: str  # its ID, if the launcher knows it
    stage: str = Ending.STARTING.value
    has_joined: bool = False  # its workers have been in a running job
    has_checkpoint: bool = False  # they have left their loop with one on this machine
    code: int = 0  # of the leader, if that has failed
    coordinator: str = ""  # the ID of that of their last job
    members: tuple[int, int] = (0, 0)  # the lowest and highest incarnation in their plans there

    def validate(self) -> None:
        """Raise ProtocolError if a field is out of range. The codec has checked the types."""
        texts = self.launcher, self.host, self.job, self.run, self.stage, self.coordinator
        if max(map(len, texts)) > _MAX_ENDING_TEXT or not 0 <= self.code <= 255:
            raise ProtocolError("received an EndingReport with a field that is out of range")


class EndingReply(NamedTuple):
    """The reply to EndingReport (E14)."""

    stage: str  # of the report that it answers
    age: float  # the seconds for which this coordinator has had reports on the job
    working: tuple[str, ...]  # some hosts of the other launchers whose workers work
    has_checkpoint: bool  # on any launcher that is alive
    code: int  # of a leader that has failed, if one of them knows it
    untold: int  # the other launchers of the run that have not fetched an outcome
    outcome: EndingReport | None  # the report that has announced it


class Moved(NamedTuple):
    """A standby coordinator's reply to a command: the address of the one that runs the job."""

    address: str


class Meet(NamedTuple):
    """A launcher's value for a gather among launchers, repeated until there is an outcome."""

    req: int
    name: str
    rank: int
    size: int
    value: str  # JSON, or "" to call the gather off


class Met(NamedTuple):
    """The reply to Meet."""

    req: int
    values: tuple[str, ...] | None  # by rank; None: some are missing; (): it was called off


class _ControlCodec(KeyListCodec):
    """Also checks the ranges of the fields that decide membership, and reads deflated messages."""

    def encode(self, message: tuple[Any, ...]) -> bytes:
        if type(message) is Hello and not message.key:  # coordinators of 0.9.0 lack that field
            return pack(("Hello", *message[:-1]))
        return super().encode(message)

    def decode(self, data: bytes | memoryview, limit: int = MAX_CONTROL) -> Any:
        return super().decode(inflate(data, limit), limit)

    def build(self, value: Any) -> Any:
        message = super().build(value)
        if type(message) is Heartbeat:
            message.report.validate()
        elif type(message) in (LauncherReport, EndingReport):
            message.validate()
        return message


CONTROL = _ControlCodec(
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
        Fingerprints,
        Drift,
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
        TableServerReport,
        TableServerNoted,
        ListTableServers,
        TableServers,
        Restarting,
        ChooseRoute,
        Probe,
        Probed,
        LauncherReport,
        LauncherReply,
        Moved,
        Meet,
        Met,
        EndingReport,
        EndingReply,
    )
)
