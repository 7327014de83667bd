"""A job on machines with given rates, as the real coordinator sees it on virtual time."""

import random
from collections import Counter

from gradsum.proto.control import Heartbeat, MemberReport, Probe, Probed
from gradsum.proto.plans import (
    AtFence,
    Consume,
    Consumed,
    Fence,
    FenceAck,
    Go,
    PlanAck,
    PlanMessage,
)

from .driver import CoreDriver, hello, spec

MB = 1e6
RATE = 50 * MB
GRADIENTS = 16 * MB
TICK = 0.125


class UnequalJob:
    """Each letter of ``homes`` runs a worker, and each of ``hosts`` a server.

    Attributes:
        rates: Of each machine's link. Others have ``RATE``.
        processors: The bytes/s that a server can sum. Others are busy a tenth of the time.
        between: Returns the rate of the path between two machines.
        noise: A probe or a heartbeat loses up to this part of its rate.
        late: Seconds by which the first rank computes for longer than the others.
        busy: Whether a probe's sender and its server report a busy processor.
        ceiling: The bytes/s that any probe reaches at most.
        beside: The part of its rate that a probe reaches beside the job's traffic.
        paused: The seconds for which the ranks have waited at fences.
        disturbed: The seconds for which probes have run beside the job's traffic.
    """

    def __init__(self, homes, hosts, rates=None, *, driver=CoreDriver, seed=0, name="", **options):
        self.rates, self.processors = dict(rates or {}), {}
        self.between = options.pop("between", lambda one, other: float("inf"))
        self.noise, self.late, self.sum_ratio = options.pop("noise", 0.0), 0.0, 1.0
        self.unreachable = options.pop("unreachable", "")
        self.busy, self.ceiling = options.pop("busy", (False, False)), options.pop("ceiling", 1e12)
        self.beside, self.disturbed = options.pop("beside", 1.0), 0.0
        self.load = 1.0 if any(self.busy) else 0.5
        self.report = options.pop("report", MemberReport())
        self.probe_seconds, self.memory = (
            options.pop("probe_seconds", 0.0),
            options.pop("memory", {}),
        )
        numbers = options.pop("numbers", 4_000_000)
        self.driver = driver(workers=len(homes), servers=len(hosts), **options)
        self.machines, self.counters, self.plan = {}, {}, None
        self.step, self.fences, self.probes, self.paused = 1, 0, 0, 0.0
        self._random, self._name = random.Random(seed), name
        self._fence, self._progress, self._probing = None, 0.0, []
        self._probed_at = 0.0
        for host in hosts:
            self.add_server(host)
        for rank, home in enumerate(homes):
            self._greet(b"w%d" % rank, home, hello("worker", rank))
        begin = self.driver.now
        while self.plan is None:
            self.run(TICK)
            assert self.driver.now < begin + 15, "the job does not start"
        self.startup = self.driver.now - begin
        for peer in self.workers:
            self.driver.register(peer, 1, spec("a", numbers))

    @property
    def workers(self):
        return [peer for peer in self.machines if peer.startswith(b"w")]

    @property
    def shares(self):
        found = Counter()
        for server in self.plan.servers:
            if server.incarnation:
                found[server.machine] += server.weight
        return dict(found)

    @property
    def cost(self):
        """The seconds that probes have cost since the start. One takes half of a used link."""
        return self.paused + self.disturbed / 2

    @property
    def _is_training(self):
        return self.plan is not None and (self._fence is None or self.step < self._fence.step)

    def describe(self, machine):
        entries = self.driver.core.status()["shares"]["machines"]
        return next(entry for entry in entries if entry["machine"] == machine)

    def add_server(self, machine):
        index = sum(peer.startswith(b"s") for peer in self.counters)
        address = f"tcp://192.0.2.{index + 1}:5000"
        self._greet(b"s%d" % index, machine, hello("server", index, data=address, control=address))

    def kill_server(self, machine):
        peer = next(p for p, m in self.machines.items() if m == machine and p.startswith(b"s"))
        del self.machines[peer]
        self.driver.close(peer)

    def _greet(self, peer, machine, greeting):
        self.machines[peer], self.counters[peer] = machine, Counter()
        greeting = greeting._replace(memory=int(self.memory.get(machine, 0)))
        self.driver.send(peer, greeting._replace(host=self._name or machine, machine=machine))

    def compute_time(self, shares=None):
        """Return the seconds of a step's transfers, from the bytes on each link."""
        shares, ratio = shares or self.shares, self.sum_ratio
        homes = {self.machines[peer] for peer in self.workers}
        sent, received = Counter(), Counter()
        for home in homes:
            for host, share in shares.items():
                if host != home:
                    sent.update({home: share, host: share * ratio})
                    received.update({home: share * ratio, host: share})
        times = [max(sent[m], received[m]) / self.rates.get(m, RATE) for m in sent]
        times += [len(homes) * shares.get(m, 0) / rate for m, rate in self.processors.items()]
        return GRADIENTS * max(times, default=1e-10)

    def run(self, seconds):
        for _ in range(round(seconds / TICK)):
            self.driver.wait(TICK)
            if self._probing and self._is_training:
                self.disturbed += TICK
            if self.driver.now >= self._probed_at + self.probe_seconds:
                probing, self._probing = self._probing, []
                for peer, result in probing:
                    self.driver.send(peer, result)
            if self.plan is not None:
                self._train()
            if self.driver.now % 0.5 < TICK:
                for peer in self.machines:
                    info = dict(self.counters[peer]) | {"load": self.load}
                    step = self.step if peer in self.workers and self.plan else 0
                    epoch = self.plan.epoch if self.plan else 0
                    token = self.driver.tokens[peer]
                    self.driver.send(
                        peer, Heartbeat(token, step, epoch, 0, b"", 0.0, info, self.report)
                    )
            while any(self.driver.inbox.values()):
                for peer in list(self.driver.inbox):
                    for message in self.driver.inbox.pop(peer):
                        if peer in self.machines:
                            self._receive(peer, message)

    def _train(self):
        if not self._is_training:
            self.paused += TICK
            for peer in self.workers:
                self.driver.send(peer, AtFence(self._fence.number, {0: self.step}))
            return
        transfer = self.compute_time() / self._draw_noise()
        steps = TICK / (transfer + self.late)
        self._progress += steps
        self.step, self._progress = self.step + (self._progress >= 1), self._progress % 1
        shares, nbytes, n = self.shares, steps * GRADIENTS, len(self.workers)
        for peer, machine in self.machines.items():
            if peer in self.workers:
                seconds = steps * transfer if peer == b"w0" else TICK
                self.counters[peer].update(sending_bytes=nbytes, sending_seconds=seconds)
            else:
                summed = n * nbytes * shares.get(machine, 0)
                busy = summed / self.processors.get(machine, 10 * RATE)
                out = summed * self.sum_ratio
                self.counters[peer].update(bytes_in=summed, bytes_out=out, busy_seconds=busy)

    def _draw_noise(self):
        return 1 - self.noise * self._random.random() ** 3

    def _receive(self, peer, message):
        is_worker, send = peer.startswith(b"w"), self.driver.send
        match message:
            case Probe() if is_worker:
                self.probes, self._probed_at = self.probes + 1, self.driver.now
                ends = self.machines[peer], message.server.machine
                link = min(*(self.rates.get(end, RATE) for end in ends), self.between(*ends))
                echo = 2.5 * self.processors.get(ends[1], float("inf"))
                rate = min(link, echo, self.ceiling) * self._draw_noise()
                rate *= self.beside if self._is_training else 1.0
                busy = self.busy[0], self.busy[1] or echo < link
                if ends[1] not in self.unreachable:
                    self._probing.append((peer, Probed(message.token, rate, *busy)))
            case PlanMessage() if not is_worker:
                send(peer, PlanAck(message.epoch))
            case PlanMessage():
                self.plan = message
            case Fence():
                self.fences += self._fence is None
                self._fence = message
                send(peer, FenceAck(message.number, True, self.step))
            case Consume():
                send(peer, Consumed(message.number))
            case Go():
                self.plan, self._fence = message.plan, None


class CrowdedJob(UnequalJob):
    """All links share one limit, so a probe is the faster the fewer others run with it."""

    def __init__(self, homes, hosts, seed, **options):
        super().__init__(homes, hosts, seed=seed, noise=0.6, probe_seconds=0.25, **options)

    def compute_time(self, shares=None):
        return len(self.workers) * super().compute_time(shares)

    def _receive(self, peer, message):
        before = len(self._probing)
        super()._receive(peer, message)
        count = len(self._probing)
        for index, (sender, result) in enumerate(self._probing if count > before else ()):
            part = (before if index < before else 1) / count
            self._probing[index] = sender, result._replace(rate=part * result.rate)
