"""A modeled link and thread, whose heartbeats a slice controller follows on virtual time."""

import random
from dataclasses import dataclass, field
from types import SimpleNamespace

from gradsum.scheduler.tuning.slice_controller import SliceController
from gradsum.scheduler.tuning.slice_size import START

GBIT = 1e9 / 8
BEAT = 0.5
IDLE_WORK = 0.004  # fraction of all time for which a thread is busy without any transfer


@dataclass
class ModeledJob:
    """Machines whose ``per_machine`` senders share a link. A server runs beside each sender.

    The thread of one ``role`` needs ``frame`` seconds for a slice and ``byte`` for each byte.
    """

    link: float
    machines: int = 32
    per_machine: int = 1
    role: str = "sender"
    frame: float = 100e-6
    byte: float = 0.9e-9
    load: float = 0.3
    step: tuple[float, float] = (0.0, 1.0)  # seconds that a step computes, and then pushes
    noise: float = 0.0
    seed: int = 0
    nbytes: int = 16_000_000_000
    factors: dict[int, float] = field(default_factory=dict)  # on the rate, by slice size in KiB
    changes: list[tuple[float, int]] = field(default_factory=list)  # time and KiB
    size: int = START
    now: float = 0.0

    def __post_init__(self):
        self.controller, self._random = SliceController(), random.Random(self.seed)
        self._pushed = self._busy = self._uplink = 0.0

    @property
    def sizes(self):
        """The sizes in KiB to which the job has changed."""
        return [kib for _, kib in self.changes]

    def compute_rate(self, size):
        """Return the bytes/s of one sender."""
        rate = min(self.link / self.per_machine, size / (self.frame + self.byte * size))
        return rate * self.factors.get(size >> 10, 1.0)

    def run(self, seconds):
        """Continue for this time, and return the last size in KiB."""
        for _ in range(round(seconds / BEAT)):
            self._transfer()
            if self._uplink:
                self._beat()
        return self.size >> 10

    def _count_pushing(self, time):
        steps, rest = divmod(time, sum(self.step))
        return steps * self.step[1] + max(rest - self.step[0], 0)

    def _transfer(self):
        seconds = self._count_pushing(self.now + BEAT) - self._count_pushing(self.now)
        self.now += BEAT
        self._busy += IDLE_WORK * BEAT
        if seconds > 1e-9:
            rate = self.compute_rate(self.size)
            self._pushed += rate * seconds
            self._busy += rate * seconds * (self.frame / self.size + self.byte)
            self._uplink = rate * self._random.uniform(1 - self.noise, 1 + self.noise)

    def _beat(self):
        busy = {"sender": 0.0, "server": 0.0, self.role: self._busy}
        pushed, count = int(self._pushed), self.machines * self.per_machine
        sender = SimpleNamespace(
            uplink=self._uplink,
            load=self.load,
            pushed_plain=pushed,
            info={"pushed_plain": pushed, "busy_seconds": busy["sender"]},
        )
        server = SimpleNamespace(load=self.load, info={"busy_seconds": busy["server"]})
        machines = [str(rank // self.per_machine) for rank in range(count)]
        members = [sender] * count, [server] * count
        size = self.controller.propose_size(*members, self.size, self.nbytes, self.now, machines)
        if size is not None:
            self.size = size
            self.changes.append((self.now, size >> 10))
