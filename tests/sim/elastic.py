"""An elastic job under a seed: nodes start, join, drain and die around the real coordinator.

Each worker runs the calls of a loop over a State that saves in ``finally``, on a real Session.
"""

import random
import zlib
from collections import defaultdict
from contextlib import contextmanager
from dataclasses import replace

from gradsum.errors import GradsumError, PeerLost
from gradsum.scheduler.coordinator.members.job_settings import Config
from gradsum.worker.session.session import Session
from tests.scheduler.driver import spec
from tests.sim import threads
from tests.sim.cluster import Hang
from tests.sim.network import Clock, Faults, Network
from tests.sim.oracle import Box, digits, encoded, payload
from tests.sim.service import CoordinatorPort, Server, simulate_sessions

GRADIENT = spec("gradient", 12)
START_TIMEOUT = 20.0
LIMIT = 90.0


class Worker:
    """One process. ``exit`` is "done", "left", "killed" or its error, once it has ended."""

    def __init__(self, job, rank):
        self.job, self.rank = job, rank
        self.step = self.weights = self.saved = self.exit = None
        self.history = {}  # the weights after each step
        self.session = Session(
            replace(
                job.network.settings,
                coordinator="127.0.0.1:1",
                transport="tcp",
                start_timeout=START_TIMEOUT + LIMIT,
                rank=rank,
                local_rank=rank % job.size,
                local_size=job.size,
            )
        )
        if job.has_machines:
            self.session.io_thread.move_to(f"m{rank // job.size}")
        self._fence = None
        self._thread = threads.Thread(job.clock, self._run)

    def kill(self):
        self.exit = self.exit or "killed"
        self.session.io_thread.kill()
        self._thread.kill()

    def _run(self):
        try:
            self._train()
            outcome = "done"
        except SystemExit:
            outcome = "left"
        except GradsumError as error:
            outcome = error
        try:
            if self.step is not None:
                steps = self.session.gather("save", self.step)
                assert set(steps.values()) == {self.step}, f"a torn checkpoint: {steps}"
                self.saved = self.step
        except SystemExit, GradsumError:
            pass
        if isinstance(outcome, GradsumError):
            self.session.abort(outcome.message)
        self.session.close()
        self.exit = outcome

    def _train(self):
        session = self.session
        session.connect()
        session.declare_node(self.job.size)
        (key,) = session.register([GRADIENT])
        if session.outside:
            session.enter()
        else:
            session.loop()
            self.step = self.weights = 0
        self._hand_over()
        assert session.begun(key) == self.step
        while self.step < self.job.steps:
            threads.sleep(self.job.pace * self.job.rng.uniform(0.5, 1.5))
            self._sum(key, self.step + 1)
            session.pass_fence_point()
            self._hand_over()

    def _sum(self, key, version):
        source, box = encoded(GRADIENT, payload(GRADIENT, key, self.rank, version)), Box(GRADIENT)
        handle = self.session.submit(key, version, memoryview(source), box)
        self._thread.wait(handle.done, float("inf"))
        handle.wait()
        for value, members in zip(box.values[::2], box.members[::2], strict=True):
            counts = digits(value, self.job.config.places)
            assert (counts[self.rank], max(counts), sum(counts)) == (1, 1, members), counts
        self.step, self.weights = version, zlib.crc32(box.values.tobytes(), self.weights)
        self.history[version] = self.weights

    def _hand_over(self):
        if (fence := self.session.roster.fence) != self._fence:
            self._fence = fence
            seen = self.session.gather(f"ranks at fence {fence}", (self.step, self.weights))
            if not (states := set(seen.values()) - {(None, None)}):
                raise PeerLost("all ranks that held the job's state were lost")
            assert len(states) == 1, f"ranks differ at fence {fence}: {seen}"
            self.step, self.weights = states.pop()


class ElasticJob:
    """A service for ``nodes`` nodes that needs ``least``. The seed draws the rest."""

    def __init__(self, seed, nodes, least, wait, size, has_machines=False, **config):
        self.has_machines, self.servers = has_machines, []
        self.rng = rng = random.Random(seed)
        self.clock = Clock()
        self.size, self.pace = size or rng.choice((1, 2)), rng.choice((0.1, 0.4, 2.0))
        self.steps = float("inf")
        faults = {name: Faults(breaks=rng.choice((0.0, 0.01))) for name in ("pushes", "sums")}
        faults["control"] = Faults(delay=rng.choice((0.001, 0.03)), late=0.05, lateness=0.4)
        self.network = Network(self.clock, rng, faults)
        self.config = Config(
            nodes * self.size,
            rng.choice((1, 2)),
            least * self.size,
            slice_bytes=24,
            start_timeout=START_TIMEOUT,
            min_workers_wait=wait,
            **config,
        )
        self.coordinator = CoordinatorPort(self.config, self.clock)
        self.workers = []

    @property
    def live(self):
        return [worker for worker in self.workers if worker.exit is None]

    @property
    def step(self):
        return max(worker.step or 0 for worker in self.workers)

    def list_node(self, node):
        return [worker for worker in self.live if worker.rank // self.size == node]

    def start_rank(self, rank):
        self.workers.append(Worker(self, rank))

    def start_server(self, machine=""):
        common = {"clock": self.clock, "network": self.network, "rng": self.rng}
        self.servers.append(Server(len(self.servers), self.coordinator, machine, **common))

    def start(self, *nodes):
        for node in nodes:
            for _ in range(self.rng.choice((1, 2)) if self.has_machines else 0):
                self.start_server(f"m{node}")
            for local in range(self.size):
                self.start_rank(node * self.size + local)

    def kill(self, node):
        for worker in self.list_node(node):
            worker.kill()

    def drain(self, node):
        for worker in self.list_node(node):
            worker.session.leave_soon()

    def sleep(self, seconds):
        self.clock.run(self.clock.now + seconds)

    def until(self, condition):
        if not self.clock.run(self.clock.now + LIMIT, condition):
            raise Hang(f"open gathers: {self.coordinator.core.status().get('gathers')}")

    def train(self):
        """Wait until all live workers have taken further steps."""
        goal = self.step + 2
        self.until(lambda: all((worker.step or 0) >= goal for worker in self.live))

    def wait_for_end(self):
        self.until(lambda: not self.live and self.coordinator.outcomes)
        return self.coordinator.outcomes[0].state

    def finish(self):
        """Let all live workers train to a last step, which they must save."""
        workers = self.live
        self.train()
        self.steps = self.step + 2
        assert self.wait_for_end() == "done"
        assert {(worker.exit, worker.saved) for worker in workers} == {("done", self.steps)}

    def said(self, text):
        return any(text in line for line in self.coordinator.log)


@contextmanager
def run_elastic(seed, nodes=3, least=2, wait=0.0, size=0, has_machines=False, **config):
    """Yield a job without workers, and check afterwards that all had the same weights.

    With ``has_machines``, each node has a machine and brings its own servers.
    """
    job = ElasticJob(seed, nodes, least, wait, size, has_machines, **config)
    common = {"clock": job.clock, "network": job.network, "rng": job.rng}
    with simulate_sessions(job.coordinator, **common):
        try:
            for _ in range(0 if has_machines else job.config.servers):
                job.start_server()
            yield job
            weights = defaultdict(set)
            for worker in job.workers:
                for step, value in worker.history.items():
                    weights[step].add(value)
            assert all(len(values) == 1 for values in weights.values())
        except Exception as error:
            ranks = [f"rank {w.rank}: step {w.step}, {w.exit}" for w in job.workers]
            error.add_note("\n".join([f"seed {seed}", *job.coordinator.log[-40:], *ranks]))
            raise
        finally:
            for worker in job.workers:
                worker.kill()
