"""One process of a job: identity, state, and the counters of its heartbeats.

- Identity is role, rank, incarnation and token; a routing id only says where to send (I2).
- Counters come from another process: too large, deep or infinite ones are ignored.
"""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass, field
from typing import Any, Final

from gradsum.proto.codec import pack
from gradsum.proto.control import Heartbeat, Hello
from gradsum.scheduler.transfer.bandwidth import DEFAULT_FRAME_SECONDS

WORKER: Final = "worker"
SERVER: Final = "server"
RELAY: Final = "relay"
ROLES: Final = (WORKER, SERVER, RELAY)
MAX_INFO: Final = 2048  # bytes of a member's counters


class State(enum.Enum):
    """Whether a process takes part in the job."""

    COMING = "coming"  # said hello to a running job, and is in none of its plans yet
    HERE = "here"
    JOINED = "joined"  # has no more data (E7); still a member
    LEFT = "left"
    LOST = "lost"


TAKING_PART: Final = (State.HERE, State.JOINED)


@dataclass(slots=True)
class Member:
    """One process that said Hello. For a server ``rank`` is its index, for a relay the number of
    its machine."""

    hello: Hello
    rank: int
    incarnation: int
    token: bytes
    peer: bytes
    heard: float
    state: State = State.HERE
    closed: float | None = None  # when its connection closed; None: it is open
    alive: float = -math.inf  # when its pulse last answered since it fell silent
    back: float = -math.inf  # when it last resumed after a silence
    told: str = ""  # what the log says about its silence: "silent" or "busy"
    proven: bool = False  # it has its token: a Hello without the token comes from another process
    ready: bool = False  # COMING, and waits for the next fence
    step: int = 0
    epoch: int = 0
    table: int = 0
    idle: float = 0.0
    step_time: float = 0.0  # s, mean of the steps between its last heartbeats; 0 while unknown
    info: dict[str, Any] = field(default_factory=dict)

    def beat(self, message: Heartbeat) -> None:
        """Keep the counters of a heartbeat, for the status."""
        self.step, self.epoch, self.table = message.step, message.epoch, message.table
        before = self.pace
        self.idle, self.info = message.idle, message.info
        now = self.pace
        if before is not None and now is not None and now[0] > before[0] and now[1] > before[1]:
            self.step_time = (now[1] - before[1]) / (now[0] - before[0])

    @property
    def counters(self) -> dict[str, Any]:
        """What the status shows of its counters."""
        return self.info if _small(self.info) else {}

    @property
    def uplink(self) -> float:
        """Measured rate of its link in bytes/s, 0 while unknown."""
        return self._rate("uplink")

    @property
    def capacity(self) -> float:
        """The best rate of its link in bytes/s, when no receiver held it back; 0 while unknown."""
        return self._rate("capacity")

    @property
    def work(self) -> float:
        """Seconds that a frame keeps its thread busy, whatever the frame's size."""
        return self._rate("work") or DEFAULT_FRAME_SECONDS

    @property
    def waited(self) -> float:
        """Seconds for which its training threads have waited for sums."""
        return self._rate("waited")

    @property
    def load(self) -> float:
        """The part of its machine's processor time that is in use; 0 while unknown."""
        return min(self._rate("load"), 1.0)

    def _rate(self, name: str) -> float:
        rate = self.info.get(name)
        return rate if isinstance(rate, float) and 0 < rate < math.inf else 0.0

    @property
    def pace(self) -> tuple[int, float] | None:
        """The number of its last fence point, and when it passed that by its own clock."""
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
        """Whether it is silent while its process is alive."""
        return self.alive > self.heard

    @property
    def machine(self) -> str:
        """An id that members on the same machine share: no link lies between them."""
        return self.hello.machine or self.hello.host

    @property
    def present(self) -> bool:
        """Neither left nor lost."""
        return self.state not in (State.LEFT, State.LOST)

    @property
    def name(self) -> str:
        """Short name, as in ``peer`` of errors."""
        return f"{self.hello.role} {self.rank}"

    @property
    def title(self) -> str:
        """Name with host, process and, for a server, its address."""
        where = f"{self.hello.host}:pid {self.hello.pid}"
        if self.is_worker:
            return f"worker rank {self.rank} ({where})"
        return f"{self.name} ({where}, {self.hello.data})"


def _small(info: dict[str, Any]) -> bool:
    """Whether counters are small enough for a status reply with many members."""
    return _shallow(info, 4) and len(pack(info)) <= MAX_INFO


def _shallow(value: Any, levels: int) -> bool:
    """Whether a value is at most ``levels`` deep: msgpack reads deeper values than it can write."""
    if isinstance(value, dict):
        return levels > 0 and all(_shallow(item, levels - 1) for item in value.values())
    return not isinstance(value, tuple) or (
        levels > 0 and all(_shallow(item, levels - 1) for item in value)
    )
