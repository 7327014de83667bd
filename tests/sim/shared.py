"""Several jobs under a seed, on one service: with --jobs, or one job after the other.

Each worker runs a plain loop on a real Session, and checks that every sum has each rank once.
"""

import itertools
import random
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

from gradsum.errors import GradsumError
from gradsum.proto.releases import PULSE_BYTES, RELEASE
from gradsum.scheduler.coordinator.jobs.hosted_job import JobFactory
from gradsum.scheduler.coordinator.jobs.service_core import ServiceCore
from gradsum.scheduler.coordinator.jobs.service_limits import ServiceLimits
from gradsum.scheduler.coordinator.members.job_settings import Config
from gradsum.scheduler.plan.policy import Policy
from gradsum.worker.session.session import Session
from tests.scheduler.driver import spec
from tests.sim import threads
from tests.sim.cluster import Hang
from tests.sim.network import Clock, Faults, Network
from tests.sim.oracle import Box, digits, encoded, payload
from tests.sim.service import CoordinatorPort, Server, simulate_sessions

GRADIENT = spec("gradient", 48)
FINAL = spec("final", 48)._replace(policy=Policy(kind="broadcast", root=1))
START_TIMEOUT = 40.0
LIMIT = 120.0
RANKS = 2


class ServicePort(CoordinatorPort):
    """The process of a coordinator with ``--jobs``. It has no journal."""

    def __init__(self, config, clock, jobs):
        self._jobs = jobs
        super().__init__(config, clock)

    def _start(self):
        factory = JobFactory(
            "c",
            "the simulator",
            lambda workers: replace(self.config, workers=workers),
            lambda: b"%016d" % next(self._tokens),
        )
        limits = ServiceLimits(self._jobs, self.config.servers)
        self.core = ServiceCore(limits, "c", factory.begin)
        self.core.preview_registration = lambda event: None


class PoolServer(Server):
    """A server of the operator, or with ``owner`` one of a launcher."""

    def __init__(self, index, coordinator, machine, owner, **common):
        super().__init__(index, coordinator, machine, **common)
        pulse = b"%*d" % (PULSE_BYTES, index) + RELEASE.encode()
        self._protocol.hello = self._protocol.hello.with_owner(owner)._replace(pulse=pulse)
        self._protocol.outbox[:] = [self._protocol.hello]

    def stop(self):
        """Leave as after SIGINT, without a drain."""
        self._protocol.leave()
        self._link.send(self._protocol.outbox)
        self.kill()
        self._link.close()


class Worker:
    """One process. ``exit`` is "done", "killed" or its error, once it has ended."""

    def __init__(self, job, rank, machine, owner):
        self.job = job
        self.rank = rank
        self.step = 0
        self.exit = None
        settings = replace(
            job.service.network.settings,
            coordinator="127.0.0.1:1",
            transport="tcp",
            start_timeout=START_TIMEOUT,
            job=job.name,
            rank=rank,
            world_size=RANKS,
            owner=owner,
            extend_lease=job.is_patient,
        )
        self.session = Session(settings)
        self.session.io_thread.move_to(machine)
        self._thread = threads.Thread(job.service.clock, self._run)

    def kill(self):
        self.exit = self.exit or "killed"
        self.session.io_thread.kill()
        self._thread.kill()

    def _run(self):
        try:
            self._train()
            outcome = "done"
        except GradsumError as error:
            outcome = error
            self.session.abort(error.message)
        self.session.close()
        self.exit = outcome

    def _train(self):
        job = self.job
        self.session.connect()
        (key,) = self.session.register([GRADIENT])
        while self.step < job.steps:
            threads.sleep(job.pace * job.service.rng.uniform(0.5, 1.5))
            self._thread.wait(lambda: not job.is_idle, float("inf"))
            self._sum(key, self.step + 1)
            self.step += 1
            self.session.pass_fence_point()
        self._thread.wait(lambda: self.rank or not job.lingers, float("inf"))
        if job.ends_with_broadcast:
            self._broadcast()

    def _broadcast(self):
        (key,) = self.session.register([FINAL])
        values = payload(FINAL, key, 1, 1)
        box = Box(FINAL)
        if self.rank == 1:
            handle = self.session.submit(key, 1, memoryview(encoded(FINAL, values)), None)
        else:
            handle = self.session.submit(key, 1, None, box)
        self._thread.wait(handle.done, 60.0)
        assert handle.done(), "the broadcast is lost"
        handle.wait()

    def _sum(self, key, version):
        source = encoded(GRADIENT, payload(GRADIENT, key, self.rank, version))
        box = Box(GRADIENT)
        handle = self.session.submit(key, version, memoryview(source), box)
        self._thread.wait(handle.done, float("inf"))
        handle.wait()
        for value in box.values[::2]:
            assert list(digits(value, RANKS)) == [1] * RANKS, (self.job.name, value)


class Job:
    """A job with a machine for each rank. With ``serves``, their launchers bring servers.

    Attributes:
        is_idle: While it is set, the ranks neither sum nor pass a fence.
        lingers: While it is set, rank 0 stays after its last step.
        is_patient: Its workers ask for a long lease, as under ``gradsum run``.
    """

    def __init__(self, service, name, serves, place=""):
        self.service = service
        self.name = name
        self.steps = float("inf")
        self.pace = service.rng.choice((0.1, 0.4))
        self.is_idle = False
        self.ends_with_broadcast = False  # of rank 1, which exits before rank 0 reads it
        self.lingers = False
        self.is_patient = False
        self.machines = [f"{place or name}{rank}" for rank in range(RANKS)]
        self.owners = [f"launcher of {machine}" if serves else None for machine in self.machines]
        self.servers = []
        self.workers = []

    def start_servers(self):
        for machine, owner in zip(self.machines, self.owners, strict=True):
            if owner:
                self.servers.append(self.service.start_server(machine, owner))

    def start_workers(self):
        self.steps = float("inf")
        self.workers = []
        for rank in self.service.rng.sample(range(RANKS), RANKS):
            self.workers.append(Worker(self, rank, self.machines[rank], self.owners[rank]))
            self.service.workers.append(self.workers[-1])
            self.service.sleep(self.service.rng.random() * 0.5)

    def vanish(self):
        """Switch the machines off, so that no connection to the coordinator closes."""
        self.service.cut.update(self.machines)
        for process in (*self.workers, *self.servers):
            process.kill()

    @property
    def core(self):
        """The job's state machine in the coordinator, or None."""
        core = self.service.coordinator.core
        cores = [hosted.core for hosted in core.active] if self.service.has_jobs else [core]
        return next((each for each in cores if each.members.job == self.name), None)

    def list_summing(self):
        """Return the machines whose servers are in the job's plan."""
        if self.core is None or self.core.job is None:
            return set()
        plan = self.core.job.plans.current
        lost = {number for number, *_ in plan.lost}
        return {it.machine for it in plan.servers if it.incarnation and it.number not in lost}

    def train(self):
        """Wait until all ranks have taken further steps."""
        goal = max(worker.step for worker in self.workers) + 2
        self.service.until(lambda: all(w.step >= goal or w.exit for w in self.workers))
        assert [worker.exit for worker in self.workers] == [None] * RANKS

    def end_training(self):
        self.steps = max(worker.step for worker in self.workers) + 2
        self.service.until(lambda: all(w.step == self.steps or w.exit for w in self.workers))

    def finish(self):
        """Let the job train to its end, and require that everybody counts it as done."""
        if self.steps == float("inf"):
            self.end_training()
        self.lingers = False
        self.service.until(lambda: all(w.exit for w in self.workers) and self.core is None)
        assert [worker.exit for worker in self.workers] == ["done"] * RANKS
        outcomes = [each for each in self.service.coordinator.outcomes if each.job == self.name]
        assert outcomes[-1].state == "done"


class SharedService:
    """A coordinator, and the operator's servers on the machines cpu0, cpu1 and so on."""

    def __init__(self, seed, jobs, servers, config):
        self.rng = rng = random.Random(seed)
        self.clock = Clock()
        faults = {name: Faults(breaks=rng.choice((0.0, 0.01))) for name in ("pushes", "sums")}
        faults["control"] = Faults(delay=rng.choice((0.001, 0.03)), late=0.05, lateness=0.4)
        self.network = Network(self.clock, rng, faults)
        self.config = Config(RANKS, servers, slice_bytes=24, start_timeout=START_TIMEOUT, **config)
        self.has_jobs = bool(jobs)
        if jobs:
            self.coordinator = ServicePort(self.config, self.clock, jobs)
        else:
            self.coordinator = CoordinatorPort(self.config, self.clock)
        self.common = {"clock": self.clock, "network": self.network, "rng": rng}
        self.cut = set()  # machines that cannot talk to the coordinator
        self.coordinator.is_cut = self.cut.__contains__
        self.workers = []
        self._indices = itertools.count()

    def start_server(self, machine, owner=None):
        return PoolServer(next(self._indices), self.coordinator, machine, owner, **self.common)

    def start_job(self, name, *, serves=False, is_patient=False, place=""):
        job = Job(self, name, serves, place)
        job.is_patient = is_patient
        job.start_servers()
        self.sleep(self.rng.random() * 2)
        job.start_workers()
        return job

    def heal(self, within):
        """Let the machines that are cut off reach the coordinator again, one after the other."""
        for machine in sorted(self.cut):
            self.clock.after(self.rng.random() * within, partial(self.cut.discard, machine))
        self.sleep(within)

    def sleep(self, seconds):
        self.clock.run(self.clock.now + seconds)

    def until(self, condition):
        if not self.clock.run(self.clock.now + LIMIT, condition):
            raise Hang("the condition is never met")

    def said(self, text):
        return any(text in line for line in self.coordinator.log)


@contextmanager
def run_shared(seed, *, jobs=3, servers=1, machines=1, **config):
    """Yield a service that needs ``servers`` for each job, and has ``machines`` of its own."""
    service = SharedService(seed, jobs, servers, config)
    with simulate_sessions(service.coordinator, **service.common):
        try:
            service.servers = [service.start_server(f"cpu{n}") for n in range(machines)]
            yield service
            assert not service.said("this is a bug")
        except Exception as error:
            ranks = [f"{w.job.name}{w.rank}: step {w.step}, {w.exit}" for w in service.workers]
            error.add_note("\n".join([f"seed {seed}", *service.coordinator.log[-40:], *ranks]))
            raise
        finally:
            for worker in service.workers:
                worker.kill()
