"""Orders of departures and server losses in a job with a running value, and their oracle (R5, R6).

Each rank runs a real Session. Its pushes add 1 to a digit of its own, so every read shows how many
of them each slice has. The oracle compares that with the pushes that were answered, and with what
the reader was told.
"""

import itertools
import random
from collections import deque
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from unittest.mock import patch

import numpy as np

from gradsum.errors import GradsumError, PeerLost
from gradsum.scheduler.plan.policy import STATE, Policy
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.network import server_io
from gradsum.worker.network.job_state import DriftError
from gradsum.worker.session.session import Session
from tests.scheduler.driver import spec
from tests.sim import threads
from tests.sim.oracle import Box, Violation
from tests.sim.service import CoordinatorPort, Idle, simulate_sessions
from tests.sim.shared import ServicePort, SharedService

BASE = 64
GRADIENT = spec("gradient", 48)
SETTLE = 2.0  # seconds in which the job has dealt with an event, unless it must wait for another
PUSH, READ, DEPART, LOSE, RECOVER, RESTART = "push read depart lose recover restart".split()
WITH_RECEIPT = ("leaves", "raises")


@dataclass(frozen=True)
class Case:
    """What happens to a job, in which order. The last rank pushes and departs, and rank 0 reads.

    Attributes:
        order: The events. A pair names the rank too.
        departure: "leaves", "raises", "killed", or "frozen" until it is evicted.
        loss: Whether a server is "killed", "stopped", or has "dropped" the job.
        held: What keeps the slices from being restored until RECOVER: the "plan" is not
            acknowledged or no server is left, or a rank's "report" is missing.
        is_rushed: Events follow each other within milliseconds.
        pushes: The number of pushes of each PUSH.
    """

    order: tuple
    departure: str = "leaves"
    is_elastic: bool = False
    servers: int = 1
    loss: str = "killed"
    held: str = "plan"
    is_rushed: bool = False
    pushes: int = 1
    ranks: int = 3
    root: int = 0
    is_seeded: bool = True
    seed: int = 0


def list_orders(*others):
    """Return all orders of a push, its rank's departure, a loss, its recovery and other events."""
    return [
        order
        for order in itertools.permutations((PUSH, DEPART, LOSE, RECOVER, *others))
        if order.index(PUSH) < order.index(DEPART) and order.index(LOSE) < order.index(RECOVER)
    ]


def draw_case(seed):
    """Return a case with two departures and up to three losses, which may precede all pushes."""
    rng = random.Random(seed)
    chains = [[(PUSH, rank)] * rng.randint(0, 3) + [(DEPART, rank)] for rank in (2, 3)]
    chains += [[LOSE, RECOVER] * rng.randint(1, 3), [RESTART] * rng.randint(0, 1)]
    chains += [
        [(rng.choice((PUSH, READ)), rank) for _ in range(rng.randint(0, 2))] for rank in (0, 1)
    ]
    turns = [chain for chain in chains for _ in chain]
    rng.shuffle(turns)
    departure = rng.choice(("leaves", "leaves", "raises", "killed", "frozen"))
    is_seeded = rng.random() < 0.8
    return Case(
        tuple(chain.pop(0) for chain in turns),
        departure,
        is_elastic=departure != "leaves" or rng.random() < 0.5,
        servers=rng.randint(1, 3),
        loss=rng.choice(("killed", "stopped", "dropped")),
        held=rng.choice(("plan", "report")),
        is_rushed=rng.random() < 0.6,
        pushes=rng.randint(1, 3),
        ranks=4,
        root=rng.choice((0, 3)) if is_seeded else 0,
        is_seeded=is_seeded,
        seed=seed,
    )


class Worker:
    """A process that carries out orders, one after the other.

    Attributes:
        answered: Its pushes of more than zeros that were answered.
        reads: Of each reply, the least number of each rank's pushes that a slice had.
        told: By departed rank, whether it was told of a loss (True) or of a doubt (False).
    """

    def __init__(self, job, rank):
        self.job = job
        self.rank = rank
        self.answered = 0
        self.reads = []
        self.told = {}
        self.exit = None
        self.lacks_seed = False
        settings = replace(
            job.network.settings,
            coordinator="127.0.0.1:1",
            transport="tcp",
            job="job",
            rank=rank,
            world_size=job.case.ranks,
        )
        self.session = Session(settings)
        self.port = self.session.io_thread
        self.port.move_to(f"m{rank}")
        self._orders = deque([self.session.connect])
        self._version = self._steps = 0
        self._key = None
        self._thread = threads.Thread(job.clock, self._run)

    @property
    def is_idle(self):
        return self.exit is not None or not self._orders

    def order(self, *calls):
        self._orders.extend(calls)

    def _run(self):
        while self.exit is None:
            self._thread.wait(lambda: self._orders, float("inf"))
            try:
                self._orders[0]()
            except GradsumError as error:
                if self.port.killed or self.exit:
                    return
                raise Violation(f"rank {self.rank} has failed: {error}") from error
            self._orders.popleft()

    def _sum(self, key, version, tensor, number):
        box = Box(tensor)
        source = bytearray(np.full(tensor.elements, number, tensor.wire).tobytes())
        handle = self.session.submit(key, version, memoryview(source), box)
        self._thread.wait(handle.done, float("inf"))
        handle.wait()
        return box.values

    def step(self):
        (key,) = self.session.register([GRADIENT])
        self._steps += 1
        assert set(self._sum(key, self._steps, GRADIENT, 1)) == {self.job.case.ranks}
        threads.sleep(0.2)
        self.session.pass_fence_point()

    def register(self):
        (self._key,) = self.session.register([self.job.value])

    def read(self):
        self._add(0)

    def push(self):
        self._add(BASE**self.rank)

    def _add(self, number):
        if self.lacks_seed:
            return
        self._version += 1
        try:
            values = self._sum(self._key, self._version, self.job.value, number)
        except PeerLost as error:
            if "could initialize" not in error.message:
                raise
            self.lacks_seed = True
            self.reads.append([0] * self.job.case.ranks)
            return
        if number:
            self.answered += 1
        counts = [values // BASE**rank % BASE for rank in range(self.job.case.ranks)]
        if set(counts[self.rank]) != {self.answered}:
            raise Violation(
                f"rank {self.rank} has pushed {self.answered} times, and reads {counts}"
            )
        self.reads.append([int(each.min()) for each in counts])

    def leave(self):
        self.session.close()
        self.exit = "leaves"

    def fail(self):
        self.session.abort("the script has raised")
        self.exit = "raises"

    def kill(self):
        self.exit = self.exit or "killed"
        self.port.kill()
        self._thread.kill()


class RunningValueJob(SharedService):
    """A service with one job, to which the events of a case happen."""

    def __init__(self, case, jobs=0):
        super().__init__(case.seed, 0, 1 if jobs else case.servers, {})
        self.case = case
        least = 1 if case.is_elastic else 0
        self.config = replace(self.config, workers=case.ranks, min_workers=least, lease=20.0)
        if jobs:
            self.coordinator = ServicePort(self.config, self.clock, jobs)
        else:
            self.coordinator = CoordinatorPort(self.config, self.clock)
        self.coordinator.gets_backlog = self.rng.random() < 0.5
        self.value = TensorSpec(
            "value", "float64", "float64", (12,), Policy(op=STATE, root=case.root)
        )
        self.servers = []
        self.departed = set()
        self.unconfirmed = set()  # departed ranks about which a doubt is justified
        self._held = None
        self._awaits_server = False

    @property
    def staying(self):
        return [worker for worker in self.workers if worker.rank not in self.departed]

    def start(self):
        self.servers = [self.start_server(f"cpu{n}") for n in range(self.case.servers)]
        self.workers = [Worker(self, rank) for rank in range(self.case.ranks)]
        self.complete()

    def complete(self):
        """Wait until all ranks that are not frozen have carried out their orders."""
        self.until(lambda: all(each.is_idle or each.exit for each in self.workers))

    def begin_value(self):
        for worker in self.workers:
            worker.order(worker.register)
        self.complete()
        root = self.workers[self.case.root]
        root.order(root.push)
        if self.case.is_seeded:
            self.complete()

    def apply(self, event):
        name, rank = (event, None) if isinstance(event, str) else event
        if rank is None:
            rank = 0 if name == READ else self.case.ranks - 1
        worker = self.workers[rank]
        if name == PUSH:
            worker.order(*[worker.push] * self.case.pushes)
        elif name == READ:
            worker.order(worker.read)
        elif name == DEPART:
            self._depart(worker)
        elif name == LOSE:
            self._lose()
        elif name == RECOVER:
            self._recover()
        else:
            self.coordinator.restart(self.rng.choice((0.01, 0.5)))
        if not self.case.is_rushed:
            self.sleep(SETTLE)
        elif name == PUSH and self.rng.random() < 0.7:
            self.clock.run(self.clock.now + 0.5, lambda: worker.is_idle)
        else:
            self.sleep(self.rng.random() * self.rng.choice((0.0, 0.01, 0.1, 1.0)))

    def _depart(self, worker):
        self.departed.add(worker.rank)
        if self.case.departure == "leaves":
            worker.order(worker.leave)
        elif self.case.departure == "raises":
            worker.order(worker.fail)
        elif self.case.departure == "killed":
            worker.kill()
        else:
            worker.port.busy = True
            worker.exit = "frozen"
        # A rank that raises does not wait for the coordinator, which may be down.
        is_unheard = self.case.departure == "raises" and RESTART in self.case.order
        if is_unheard or (self.case.departure not in WITH_RECEIPT and not self._is_restored()):
            self.unconfirmed.add(worker.rank)

    def _is_restored(self):
        """Return whether each slice has an owner that has its value, and that all ranks know."""
        owners = {
            server.engine.state.index: server for server in self.servers if server.engine.plan
        }
        if len({worker.port.core.plan.epoch for worker in self.workers if not worker.exit}) > 1:
            return False
        for slice_ in self.workers[0].port.core.operations.layout.units[0].slices:
            owner = owners.get(slice_.server)
            slot = owner and owner.engine.state.slots.get((0, slice_.number))
            if not (slot and slot.seeded):
                return False
        return self.case.is_seeded and not self._has_started_afresh()

    def _has_started_afresh(self):
        """Return whether an owner has got no copy, so that no reply says when it has opened."""
        copies = [worker.port.core.operations.streams.get(0) for worker in self.staying]
        return not any(stream and stream.last for stream in copies)

    def _is_backed_up(self, rank):
        """Return whether the lowest rank has fetched the value since ``rank`` was evicted."""
        core = self.workers[0].port.core
        return rank not in core.plan.members and not core._backups._wanted

    def _lose(self):
        if self.case.departure not in WITH_RECEIPT:
            self.unconfirmed |= {rank for rank in self.departed if not self._is_backed_up(rank)}
        server = self.rng.choice(
            [each for each in self.servers if each.engine.plan] or self.servers
        )
        if self.case.loss == "dropped":
            server._protocol._forget_coordinator()
            server.step(server._protocol.events.pop())
            server.workers.disconnect_all(self.clock.now)
        else:
            self.servers.remove(server)
            if self.case.loss == "stopped":
                server.stop()
            else:
                server.kill()
                server._link.close()
        self._awaits_server = not self.servers
        if self.case.held == "report":
            self._replace_server()
            self._held = self.workers[1].port
        elif self.servers:
            self._held = self.servers[0]
        if self._held is not None:
            self._held.busy = True

    def _replace_server(self):
        if self._awaits_server:
            self.servers.append(self.start_server("cpu"))
        self._awaits_server = False

    def _recover(self):
        self._replace_server()
        if self._held is not None:
            self._held.resume(0.0)
        self._held = None

    def finish(self):
        """Let each remaining rank read once and exit, and return whether a push was lost."""
        self.complete()
        for worker in self.staying:
            worker.order(worker.read, worker.leave)
            self.complete()
        losses = [self._check(reader, rank) for reader in self.staying for rank in self.departed]
        return any(losses)

    def _check(self, reader, rank):
        """Compare what a reader was told about a departed rank with its last read."""
        gone, told = self.workers[rank], reader.told.get(rank)
        is_lost = reader.reads[-1][rank] < gone.answered
        about = f"rank {reader.rank} reads {reader.reads[-1][rank]} of the {gone.answered} pushes "
        about += f"of rank {rank}"
        if is_lost and told is None:
            raise Violation(f"a silent loss: {about}")
        if told and not is_lost:
            raise Violation(f"a false alarm: {about}")
        if told is False and rank not in self.unconfirmed:
            raise Violation(f"a needless doubt: {about}")
        return is_lost


@contextmanager
def run_job(case, jobs=0):
    """Yield a job whose ranks have connected, and record what each of them is told."""
    job = RunningValueJob(case, jobs)
    report = server_io.ServerIO._report_lost_pushes

    def record(self, loss):
        job.workers[self.core.rank].told |= dict.fromkeys(loss.ranks, loss.is_certain)
        with suppress(DriftError):  # the ranks go on, so that their later reads are judged too
            report(self, loss)

    with (
        simulate_sessions(job.coordinator, **job.common),
        patch.multiple(server_io, log=Idle()),
        patch.object(server_io.ServerIO, "_report_lost_pushes", record),
    ):
        try:
            job.start()
            yield job
        except Exception as error:
            ranks = [f"rank {w.rank}: {w.exit}, {w.reads}, told {w.told}" for w in job.workers]
            error.add_note("\n".join([repr(case), *job.coordinator.log[-40:], *ranks]))
            raise
        finally:
            for worker in job.workers:
                worker.kill()


def run_case(case):
    """Run a case under the oracle. Return whether a push was lost, and what rank 0 was told."""
    with run_job(case) as job:
        job.begin_value()
        for event in case.order:
            job.apply(event)
        return job.finish(), job.workers[0].told


def run_loan(seed):
    """Let a job on a borrowed server begin a running value, whose root pushes and leaves at once.

    Return whether the job has given that server back.
    """
    case = Case((), servers=2, ranks=2, root=1, is_elastic=bool(seed % 2), seed=seed)
    with run_job(case, jobs=2) as job:
        reader, root = job.workers
        for _ in range(40):
            if len(root.port.core.plan.alive) == 2:
                break
            reader.order(reader.step)
            root.order(root.step)
            job.complete()
        assert len(root.port.core.plan.alive) == 2
        job.sleep(job.rng.random())
        root.order(root.register, root.push, root.push, root.leave)
        job.departed.add(root.rank)
        job.complete()
        reader.order(reader.register)
        job.sleep(SETTLE)
        if job.finish() or reader.told:
            raise Violation("the return of a borrowed server has lost a push")
        assert not job.said("last pushes")
        return job.said("is given back") and len(reader.port.core.plan.alive) == 1
