"""Simulated spot machines, each with a real launcher core and a real coordinator's rendezvous.

A tick is a heartbeat. Reports and replies take up to two, in order. Each machine has one worker.
"""

import random
from collections import Counter
from itertools import count
from types import SimpleNamespace as Values

from gradsum.deploy.failover import core as failover_core
from gradsum.deploy.failover.core import Action, FailoverCore, Phase
from gradsum.deploy.failover.reporter import OwnCoordinator, Reporter
from gradsum.errors import GradsumError
from gradsum.proto.control import JobStage, LauncherReport, LauncherState
from gradsum.scheduler.coordinator.failover import FailoverRendezvous
from gradsum.scheduler.coordinator.members.job_settings import Config
from gradsum.scheduler.coordinator.members.member import MemberState
from tests.sim.spot_disks import Run, Training, save

LEASE, START_TIMEOUT = 10, 40
LOST = Values(
    has_lost_job=True,
    has_missed_start=False,
    has_failed_in_node=False,
    cause="lost",
    describe_failure=lambda: "lost",
)


class Rendezvous(FailoverRendezvous):
    def _find_expired_limit(self, now):  # these workers have no timeouts of their own
        return START_TIMEOUT if now >= self._deadline else 0.0


class Worker:
    """A process, which is importing, waiting, training, saving or exporting."""

    def __init__(self, machine, seat, restart, due):
        self.machine, self.seat, self.rank, self.due = machine, seat, seat.rank, due
        self.hello = Values(launcher=machine.name, restart=restart, node_rank=0, node_size=1)
        self.present, self.closed, self.state = True, None, MemberState.JOINING
        self.doing, self.coordinator, self.heard, self.has_state = "importing", None, due, False


class Coordinator:
    """The members and the job of one coordinator. It stands in for its ``Membership``."""

    stopped, servers, server_count = False, (0,), 1
    has_enough_servers = True
    relays = Values(list_served=list)

    def __init__(self, machine):
        self.machine, self.cluster, self.workers = machine, machine.cluster, {}
        self.sealed, self.training, self.due = False, None, 0
        size, least, _ = self.cluster.sizes
        config = Config(size, 1, min_workers=least, lease=LEASE, start_timeout=START_TIMEOUT)
        self.rendezvous = Rendezvous(config, "", self, None, machine.name)
        self.launchers = self.rendezvous.launchers

    @property
    def size(self):
        return self.cluster.sizes[0]

    def count_servers(self):
        return len(self.servers)

    @property
    def complete(self):
        return len(self.workers) == self.size

    @property
    def members(self):
        return [w for _, w in sorted(self.workers.items()) if w.state is MemberState.ACTIVE]

    @property
    def stage(self):
        if not self.sealed:
            return JobStage.WAITING if self.workers else JobStage.NONE
        return JobStage.SHORT if len(self.members) < self.cluster.sizes[1] else JobStage.RUNNING

    def answer(self, report, now):
        self.launchers.record(report, now)
        is_outdated = self.stage is JobStage.SHORT and self.launchers.may_be_ahead(report)
        if self.workers and (self.launchers.is_standby or is_outdated):
            self.cluster.events["merge"] += self.stage is JobStage.RUNNING
            self.end_job()
        return self.launchers.answer(report, self.stage)

    def register(self, worker, now):
        if self.launchers.owner and not self.launchers.is_standby:
            if not self.workers:
                self.rendezvous.open(now)
            if self.workers.setdefault(worker.rank, worker) is worker:
                worker.doing, worker.coordinator, worker.heard = "waiting", self, now

    def end_job(self):
        self.launchers.record_job()
        self.workers, self.sealed, self.training = {}, False, None

    def tick(self, now):
        cluster = self.cluster
        for rank, worker in list(self.workers.items()):
            is_gone = worker.machine.worker is not worker or worker.doing == "saving"
            if now - worker.heard > LEASE or (is_gone and self.machine.reaches(worker.machine)):
                del self.workers[rank]
        is_whole = all(self.machine.reaches(w.machine) for w in self.members)
        if not self.sealed:
            starters = self.rendezvous.choose_starters(now) if self.workers else []
            if starters and all(self.machine.reaches(each.machine) for each in starters):
                self.sealed, self.due = True, now + cluster.rng.choice((1, 2, 6))  # it loads
                self.launchers.record_job()
                machines = [each.machine for each in starters]
                trained = next((each.run for each in machines if each.run), None)
                self.run = cluster.runs.setdefault(self.launchers.run, trained or Run(machines))
                for worker in starters:
                    worker.state, worker.doing = MemberState.ACTIVE, "training"
        elif not self.members or (self.stage is JobStage.SHORT and not cluster.waits):
            self.end_job()
        elif is_whole and now >= self.due:
            self.train(now)

    def train(self, now):
        cluster = self.cluster
        if self.training is None:
            starters = [each.machine for each in self.members]
            self.training = Training(f"job {next(cluster.numbers)}", starters, self.run)
            cluster.events["start"] += 1
            cluster.events["unlisted host"] += self.machine.address not in cluster.listed
        for worker in self.workers.values():
            if worker.state is MemberState.JOINING and self.machine.reaches(worker.machine):
                worker.state, worker.doing = MemberState.ACTIVE, "training"
                self.training.admit(worker.machine)
            worker.has_state = worker.state is MemberState.ACTIVE
        machines = [each.machine for each in self.members]
        cluster.log(f"{self.training.name} at {len(self.training.model)}: {machines}")
        if self.stage is JobStage.RUNNING and cluster.may_finish:
            self.training.run.require_descent(self.training.model)
            cluster.finished.append(self.training.run)
            self.end_job()
            self.export_model(machines)
        elif self.stage is JobStage.RUNNING and cluster.rng.random() < self.machine.speed:
            self.training.take_step(machines)

    def export_model(self, machines):
        """End the scripts. The leader's may fail, and then the next machine may take over."""
        cluster, is_due = self.cluster, True
        for machine in machines:
            machine.leads = is_due
            if not is_due:
                machine.worker = None
                continue
            fails = cluster.rng.random() < cluster.export_failures
            is_due = fails and cluster.rng.random() < 0.5
            machine.worker.doing, machine.worker.fails = "exporting", fails
            machine.worker.due = cluster.now + (0 if is_due else cluster.rng.choice((0, 1, 5)))
            cluster.exporters.append(machine)


class Machine:
    """A launcher with its worker, its disk and, if it has the key, its coordinator."""

    def __init__(self, cluster, address, rank, listed, disk, has_key):
        self.cluster, self.address, self.rank, self.disk = cluster, address, rank, disk
        self.name, self.listed, self.side = f"m{next(cluster.numbers)}", listed, 0
        self.speed = cluster.rng.choice((0.3, 1, 1))
        report = LauncherReport(self.name, self.name, "job", "c", listed, cluster.sizes, 1, rank)
        self.reporter = Reporter(report, listed, cluster.settings, self.note, cluster.now)
        self.core = FailoverCore(
            self.reporter, cluster.settings, self.note, cluster.now, joins=False
        )
        self.coordinator = self.worker = self.run = self.record = self.exit_at = None
        if has_key or address in listed:
            entry = listed.index(address) if address in listed else None
            self.coordinator = Coordinator(self)
            self.reporter.coordinator = OwnCoordinator(address, entry, cluster.sizes)
        self.state, self.model, self.replies = LauncherState.ACTIVE, (), []
        self.restarts = self.failures = 0
        self.has_joined = self.is_closed = False
        self.leads = self.has_failed_export = self.reports_failure = False

    def __repr__(self):
        return self.name

    def note(self, text):
        self.cluster.log(f"{self.name}: {text}")

    def reaches(self, other):
        return self.cluster.machines.get(other.address) is other and other.side == self.side

    def describe(self):
        has_workers = self.worker is not None
        return failover_core.Machine(
            self.state, has_workers, True, self.has_joined, self.failures, True, self.leads
        )

    def tick(self, now):
        reporter, cluster = self.reporter, self.cluster
        while self.replies and self.replies[0][0] <= now:
            reporter.receive(*self.replies.pop(0)[1:], now)
        if self.record:
            reporter.report = reporter.report._replace(progress=(0, len(self.model), 0))
            reporter.add_origins([self.record.origin] if self.record.origin else [])
        if job := self.worker and self.worker.coordinator:
            is_welcome = job.workers.get(self.worker.rank) is self.worker
            self.has_joined |= job.sealed and is_welcome and self.reaches(job.machine)
            self.has_joined |= self.worker.has_state  # it leaves its marker before that
        self.core.observe(self.describe(), now)
        host, run = reporter.election.host, cluster.runs.get(reporter.report.run)
        if self.core.phase is Phase.JOINING and host and any(host.reply.progress) and run:
            run.founders = [each for each in run.founders if each is not self]
        if self.worker:
            self.run_worker(self.worker, now)
        try:
            while self.state is LauncherState.ACTIVE and self.act(now):
                pass
        except GradsumError as error:
            self.note(error.message)
            self.shut_down(LauncherState.LEFT)
        arrival = now + cluster.rng.choice((1, 1, 1, 2))
        for number, address in reporter.contacts.list_due(now).items():
            other = cluster.machines.get(address)
            if other and other.is_closed and other is not self:
                continue
            if other and other.coordinator and other.side == self.side:
                if reply := other.coordinator.answer(reporter.report, now):
                    self.replies.append((arrival, number, reply))
        if self.coordinator:
            self.coordinator.tick(now)
        if self.exit_at is not None and now >= self.exit_at:
            cluster.remove(self)

    def act(self, now):
        action = self.core.decide(self.describe())
        if action is Action.START_WORKERS:
            seat, self.has_joined = self.core.find_seat(), False
            self.core.begin_start(seat, self.reporter.election.host, self.restarts)
            self.worker = Worker(self, seat, self.restarts, now + self.cluster.rng.randint(3, 9))
        elif action is Action.KILL_WORKERS:
            assert not (self.worker and self.worker.has_state), "it kills a worker that may save"
            self.worker = None
        elif action in (Action.COUNT_RESTART, Action.COUNT_FREE_RESTART):
            self.restarts += 1
            self.failures += action is Action.COUNT_RESTART
        elif action is not Action.WAIT:
            self.reports_failure = self.has_failed_export and not self.core.has_other_leader
            self.shut_down(LauncherState.LEFT if action is Action.FAIL else LauncherState.FINISHED)
        return action is not Action.WAIT

    def run_worker(self, worker, now):
        coordinator, rng = worker.coordinator, self.cluster.rng
        if worker.doing == "importing":
            host = self.cluster.machines.get(worker.seat.address)
            if now >= worker.due and host and host.coordinator and self.reaches(host):
                host.coordinator.register(worker, now)
        elif worker.doing == "exporting":
            if now >= worker.due:
                self.end_export(worker, now)
        elif worker.doing != "saving":
            is_reached = self.reaches(coordinator.machine)
            if is_reached and coordinator.workers.get(worker.rank) is worker:
                worker.heard = now
            elif is_reached or now - worker.heard > LEASE:
                worker.doing, worker.due = "saving", now + rng.choice((1, 2, 12))
        elif now >= worker.due:
            if worker.has_state and rng.random() < 0.85:  # else its optimizer had stepped
                save(self)
            self.worker = None
            assert self.core.accept_exit(LOST, [LOST])

    def end_export(self, worker, now):
        self.worker, self.leads, self.has_failed_export = None, not worker.fails, worker.fails
        if worker.fails:
            self.note("fails in its export")
            self.restarts, self.failures = self.restarts + 1, self.failures + 1
            self.worker, self.has_joined = Worker(self, worker.seat, self.restarts, now + 5), False
            self.core.repeat_start(self.restarts)

    def shut_down(self, state):
        self.note(f"shuts down as {state}")
        if self.worker and self.worker.has_state:
            save(self)
        self.state, self.worker, self.exit_at = state, None, self.cluster.now + 3


class Cluster:
    def __init__(self, seed):
        self.rng = rng = random.Random(seed)
        size = rng.choice((2, 2, 3, 3, 4))
        self.sizes, self.waits = (size, rng.choice((1, 1, 2)), 0), rng.random() < 0.3
        self.listed = tuple(f"10.0.0.{n + 1}:7700" for n in range(rng.randint(1, size)))
        self.settings = Values(heartbeat=1, suspect=2, lease=LEASE, stall_warning=60)
        self.settings.start_timeout, self.settings.stall_timeout = START_TIMEOUT, 1800
        self.now, self.numbers, self.lines, self.events = 100, count(), [], Counter()
        self.machines, self.stopped, self.runs, self.finished = {}, [], {}, []
        self.may_finish = False
        self.export_failures, self.exporters = 0, []  # their probability, and who has tried

    def log(self, text):
        self.lines.append(f"{self.now} {text}")

    def boot(self, address, rank, listed, disk, has_key=True):
        machine = self.machines[address] = Machine(self, address, rank, listed, disk, has_key)
        steps = [len(each.model) for each in disk.saves]
        machine.note(f"boots at {address} as rank {rank} with {listed}, {has_key=}, {steps=}")
        return machine

    def remove(self, machine):
        machine.note("is gone")
        self.stopped.append(self.machines.pop(machine.address))

    def list_jobs(self):
        coordinators = (each.coordinator for each in self.machines.values() if each.coordinator)
        return [each for each in coordinators if each.training and each.stage is JobStage.RUNNING]

    def run(self, ticks, until=lambda: False):
        for _ in range(ticks):
            self.now += 1
            for machine in self.rng.sample([*self.machines.values()], len(self.machines)):
                machine.tick(self.now)
            if until():
                return True
        return False
