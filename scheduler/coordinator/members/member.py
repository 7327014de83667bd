"""One process of a job: identity, state, and the counters of its heartbeats.

- Identity is role, rank, incarnation and token; a routing ID only says where to send (I2).
- Counters come from another process: too large, deep or infinite ones are ignored.
"""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from gradsum.proto.codec import pack
from gradsum.proto.control import EMPTY_REPORT, Failed, Heartbeat, Hello, MemberReport
from gradsum.proto.expert_counts import EXPERTS, ExpertCounts
from gradsum.proto.hang_reports import CALL_WAIT, PLACE, CallWait, read_call_wait, read_place
from gradsum.scheduler.coordinator.status.progress import counts_optimizer_steps, read_pace
from gradsum.tracing.places import Place

WORKER: Final = "worker"
SERVER: Final = "server"
RELAY: Final = "relay"
ROLES: Final = (WORKER, SERVER, RELAY)
MAX_INFO: Final = 2048  # bytes of a member's counters
_SCALARS: Final = frozenset((int, float, str))

DONE: Final = "done"
"""The key in a worker's counters by which it says that no signal has cut its training short."""


class MemberState(enum.Enum):
    """The membership state of a process in its job."""

    JOINING = "coming"  # registered with a running job, but not in its plan yet
    ACTIVE = "here"
    EXHAUSTED = "joined"  # has no more data (E7); still a member
    LEFT = "left"
    LOST = "lost"


PARTICIPATING: Final = (MemberState.ACTIVE, MemberState.EXHAUSTED)
_GONE: Final = (MemberState.LEFT, MemberState.LOST)


class RankWait(NamedTuple):
    """A worker's wait in ``what``. In the last ``still`` seconds, it has transferred nothing."""

    seconds: float
    still: float
    what: str
    missing: tuple[int, ...]
    tensor: str = ""


@dataclass(slots=True)
class Member:
    """A registered worker, server or relay.

    For a server ``rank`` is its index, and for a relay it is the number of its machine.
    """

    hello: Hello
    rank: int
    incarnation: int
    token: bytes
    peer: bytes
    heard: float
    state: MemberState = MemberState.ACTIVE
    closed: float | None = None  # when its connection closed; None: it is open
    alive: float = -math.inf  # last reply to a liveness probe during its current silence
    back: float = -math.inf  # when it last resumed after a silence
    interval: float = 0.0  # seconds between its heartbeats, as of its last Welcome
    told: str = ""  # the last warning logged about it: "silent" or "busy"
    pauses: int = 0  # times that it was reported as busy
    proven: bool = False  # it has its token: a Hello without the token comes from another process
    ready: bool = False  # JOINING, and waits for the next fence
    is_drained: bool = False  # it has LEFT without having finished its script
    eviction: Failed | None = None  # the error for a worker that an elastic job has evicted
    recalled: float | None = None  # when the service asked for this server back (E16)
    step: int = 0
    epoch: int = 0
    table: int = 0
    idle: float = 0.0
    step_time: float = 0.0  # s, mean of the steps between its last heartbeats; 0 while unknown
    info: dict[str, Any] = field(default_factory=dict)
    report: MemberReport = EMPTY_REPORT
    experts: ExpertCounts = field(default_factory=ExpertCounts, compare=False, repr=False)

    # These only inform about a hang; see hang_watch.py.
    place: Place | None = None  # of its training thread, while others wait for it
    call_wait: CallWait | None = None
    coordinator_wait: RankWait | None = None  # in a gather or at a fence
    is_silent: bool = False  # its last heartbeat is too old to say where it is

    def beat(self, message: Heartbeat) -> None:
        """Store a heartbeat's counters and report, and update the member's step time."""
        self.step, self.epoch, self.table = message.step, message.epoch, message.table
        before = read_pace(self.info)
        self.idle, self.info, self.report = message.idle, dict(message.info), message.report
        self.experts.add_report(self.info.pop(EXPERTS, None))
        self.place = read_place(self.info.pop(PLACE, None))
        self.call_wait = read_call_wait(self.info.pop(CALL_WAIT, None))
        self.is_silent = False
        now = read_pace(self.info)
        if before is not None and now is not None and now[0] > before[0] and now[1] > before[1]:
            self.step_time = (now[1] - before[1]) / (now[0] - before[0])

    @property
    def trained(self) -> int:
        """The worker's training steps, for display. ``step`` counts its fence points."""
        if not counts_optimizer_steps(self.info):
            return self.step
        return pace[0] if (pace := read_pace(self.info)) else 0

    @property
    def counters(self) -> dict[str, Any]:
        """The member's counters and report for the status, or nothing if they are too large."""
        shown = self.info | self.report.describe()
        return shown if _small(shown) else {}

    @property
    def uplink(self) -> float:
        """The member's measured outgoing bandwidth in bytes/s, or 0 if unknown."""
        return self._rate("uplink")

    @property
    def capacity(self) -> float:
        """The member's peak bandwidth in bytes/s without backpressure, or 0 if unknown."""
        return self._rate("capacity")

    @property
    def trip(self) -> float:
        """The round trip to the member's farthest peer in seconds, or 0 if unknown."""
        return self._rate("trip")

    @property
    def send_rate(self) -> float:
        """The member's ``uplink``, or the rate of its bursts if they are too short for that."""
        return self.uplink or self._rate("burst")

    @property
    def pushed(self) -> int:
        """Total bytes that a worker or relay has pushed."""
        nbytes = self.info.get("pushed")
        return nbytes if isinstance(nbytes, int) else 0

    @property
    def pushed_plain(self) -> int:
        """Total bytes that a worker or relay has pushed, before condensing."""
        nbytes = self.info.get("pushed_plain")
        return nbytes if isinstance(nbytes, int) else self.pushed

    @property
    def waited(self) -> float:
        """Total seconds that the member's training threads have waited for sums."""
        return self._rate("waited")

    @property
    def load(self) -> float:
        """CPU utilization of the member's machine from 0 to 1, or 0 if unknown."""
        return min(self._rate("load"), 1.0)

    def _rate(self, name: str) -> float:
        rate = self.info.get(name)
        return rate if isinstance(rate, float) and 0 < rate < math.inf else 0.0

    @property
    def pace(self) -> tuple[int, float] | None:
        """The worker's latest step number and its timestamp on the worker's clock, or None."""
        match self.info.get("passed"):
            case (int(step), float(at)) if step > 0 and math.isfinite(at):
                return step, at
        return None

    @property
    def is_worker(self) -> bool:
        """Whether this is a worker, not a server or relay."""
        return self.hello.role == WORKER

    @property
    def is_relay(self) -> bool:
        """Whether this is the relay of a machine."""
        return self.hello.role == RELAY

    @property
    def busy(self) -> bool:
        """Whether the member has stopped sending heartbeats but still answers liveness probes."""
        return self.alive > self.heard

    @property
    def is_draining(self) -> bool:
        """Whether this is a server that hands over its slices, to leave or for another job."""
        return self.hello.role == SERVER and (self.report.drains or self.recalled is not None)

    @property
    def is_interrupted(self) -> bool:
        """Whether this is a worker whose training a signal has cut short."""
        return bool(self.report.leaves or self.report.signaled) and not self.info.get(DONE)

    @property
    def machine(self) -> str:
        """The ID of the machine on which the member runs."""
        return self.hello.machine or self.hello.host

    @property
    def site(self) -> str:
        """The ID of the member's site, or of its machine if it has named none (L7)."""
        return f"site {self.hello.site}" if self.hello.site else self.machine

    @property
    def present(self) -> bool:
        """Whether the member is still in the job, having neither left nor been lost."""
        return self.state not in _GONE

    @property
    def name(self) -> str:
        """The member's short name, such as "worker 3", as used in the ``peer`` of errors."""
        return f"{self.hello.role} {self.rank}"

    @property
    def title(self) -> str:
        """The member's name for logs, with host, pid and, for a server, address."""
        where = f"{self.hello.host}:pid {self.hello.pid}"
        if self.is_worker:
            return f"worker rank {self.rank} ({where})"
        return f"{self.name} ({where}, {self.hello.data})"


def _small(info: dict[str, Any]) -> bool:
    """Return whether counters are small enough for a status reply with many members."""
    return _shallow(info, 4) and len(pack(info)) <= MAX_INFO


def _shallow(value: dict[str, Any] | tuple[Any, ...], levels: int) -> bool:
    """Return whether a value is nested at most ``levels`` deep.

    msgpack can decode values that are too deeply nested for it to encode again.
    """
    if not levels:
        return False
    items = value.values() if isinstance(value, dict) else value
    if _SCALARS.issuperset(map(type, items)):
        return True
    return all(_shallow(item, levels - 1) for item in items if isinstance(item, (dict, tuple)))
