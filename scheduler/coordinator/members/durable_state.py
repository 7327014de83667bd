"""The coordinator's durable state, as snapshot records that replace one another.

- A record describes a state, not an event, and the latest one wins. The exception is ``Named``:
  registrations accumulate, and their order is the order of the keys.
- Replaying ``records()`` gives an equal state: a journal can be compacted at any time.
- Incarnations, epochs and fence numbers are never reused (I2, E1), even when a job is forgotten.
- The class names of records are stored in the journal and must not change.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from gradsum.proto.codec import Codec
from gradsum.proto.control import Hello, JobEnd
from gradsum.proto.plans import Fence, PlanMessage
from gradsum.scheduler.coordinator.members.gather import MAX_RESULTS
from gradsum.scheduler.coordinator.members.member import SERVER, WORKER


class Service(NamedTuple):
    """Journal record of the coordinator's ID (E9), the job size, and the lock holder."""

    coordinator: str
    workers: int
    servers: int
    holder: str


class Highest(NamedTuple):
    """Journal record of the highest IDs issued so far to processes, plans and plan changes."""

    incarnation: int
    epoch: int
    fence: int


class Seat(NamedTuple):
    """Journal record of one member.

    A server's ``rank`` is its index. An empty ``state`` removes the member, and ``late`` means that
    it joined a running job. A worker that has left without finishing its script is ``drained``.
    """

    role: str
    rank: int
    state: str
    late: bool
    incarnation: int
    token: bytes
    hello: Hello
    drained: bool = False


class Named(NamedTuple):
    """Journal record of a tensor registration.

    ``specs`` are the new table entries from index ``start`` on, and ``keys`` are the keys of all
    requested names in order (I1).
    """

    rank: int
    incarnation: int
    req: int
    group: str
    last: bool
    start: int
    specs: tuple[Any, ...]
    keys: tuple[int, ...]
    pool: tuple[str, int] = ("", 0)


class Equal(NamedTuple):
    """Journal record of how often all ranks have registered the same tensor names for ``group``."""

    group: str
    turns: int


class Taught(NamedTuple):
    """Journal record of how often and in which order a group's gradient hooks fire (V4, E8)."""

    group: str
    counts: dict[int, int]
    order: tuple[int, ...]


class Answer(NamedTuple):
    """Journal record of a completed gather, whose result a rank may still request."""

    tag: str
    turn: int
    values: dict[int, bytes]


class Receipt(NamedTuple):
    """Journal record of what a departing rank has pushed to running values (R6)."""

    rank: int
    value: bytes


RECORDS: Final = Codec(
    (Service, Highest, Seat, Named, Equal, Taught, Answer, Receipt, PlanMessage, Fence, JobEnd)
)
"""All record types of a journal. PlanMessage, Fence and JobEnd are the messages of that name."""

Place = tuple[str, int]
"""Role and rank."""


@dataclass(slots=True)
class DurableState:
    """The coordinator state that results from replaying a journal."""

    service: Service | None = None
    highest: Highest = Highest(0, 0, 0)
    seats: dict[Place, Seat] = field(default_factory=dict)  # the latest change comes last
    plan: PlanMessage | None = None  # the latest that was sent to a server
    fence: Fence | None = None  # the latest that was announced
    ended: JobEnd | None = None  # the last job, if it is over
    named: list[Named] = field(default_factory=list)
    equal: dict[str, int] = field(default_factory=dict)  # by group
    taught: dict[str, Taught] = field(default_factory=dict)
    answers: dict[str, Answer] = field(default_factory=dict)
    receipts: dict[int, bytes] = field(default_factory=dict)  # by rank

    @property
    def job(self) -> str:
        """The name of the job that runs or waits for its members, or "" if there is none."""
        if self.plan is not None:
            return self.plan.job
        return next((seat.hello.job for seat in self.seats.values() if seat.role == WORKER), "")

    def apply(self, record: Any) -> None:
        """Apply one journal record to the state."""
        match record:
            case Service():
                self.service = record
            case Highest():
                self._raise(*record)
            case Seat():
                self.seats.pop((record.role, record.rank), None)
                self._raise(record.incarnation, 0, 0)
                if record.state:
                    self.seats[record.role, record.rank] = record
            case PlanMessage():
                self.plan = record
                self._raise(0, record.epoch, 0)
            case Fence():
                self.fence = record
                self._raise(0, 0, record.number)
            case Named():
                self.named.append(record)
            case Equal():
                self.equal[record.group] = record.turns
            case Taught():
                self.taught[record.group] = record
            case Answer():
                self.answers.pop(record.tag, None)
                self.answers[record.tag] = record
                if len(self.answers) > MAX_RESULTS:
                    del self.answers[next(iter(self.answers))]
            case Receipt():
                self.receipts[record.rank] = record.value
            case JobEnd():
                self.ended = record
                self.seats = {at: seat for at, seat in self.seats.items() if at[0] == SERVER}
                self.plan = self.fence = None
                self.named, self.equal, self.taught, self.answers = [], {}, {}, {}
                self.receipts = {}

    def _raise(self, *numbers: int) -> None:
        self.highest = Highest(*map(max, self.highest, numbers, strict=True))

    def records(self) -> list[Any]:
        """Return a compact list of journal records that reproduces this state."""
        single = (self.service, self.highest, self.ended, self.plan, self.fence)
        many = (self.seats, self.taught, self.answers)
        found: list[Any] = [record for record in single if record is not None]
        found += [record for each in many for record in each.values()]
        found += [Receipt(*each) for each in self.receipts.items()]
        return [*found, *(Equal(*each) for each in self.equal.items()), *self.named]
