"""Jobs at the rates and sizes of real machines, on the simulator's virtual time."""

import math
from dataclasses import dataclass, replace
from functools import cache
from types import SimpleNamespace

from gradsum.deploy.plan.estimator.link_bytes import Encoding, Ratios
from gradsum.deploy.plan.estimator.rates import GOODPUT
from gradsum.scheduler.transfer.queue_presets import SCHEDULES
from gradsum.scheduler.tuning.slice_controller import SliceController
from gradsum.scheduler.tuning.slice_size import choose_first_size
from tests.scheduler.simulator.cluster import Cluster
from tests.scheduler.simulator.costs import Cost, ProcessCosts, Processors, read_costs
from tests.scheduler.simulator.profiles import Layer, Profile
from tests.scheduler.simulator.run import simulate

BUCKET = 25 << 20  # of DDP
BUCKETS = 16
LATENCY = 150e-6
BEAT = 0.5  # seconds between heartbeats
DECIDING = 4  # heartbeats until a sender stops condensing plain float32
SETTLING = 240  # heartbeats, which exceed the slice controller's memory

# With keys on an AMD EPYC (Zen 3), a slice costs 50 µs on the protocol's thread and 35 µs on
# ZeroMQ's, and a worker of four takes 0.45 s in all for each GB of autocast gradients.
EPYC = ProcessCosts(protocol=Cost(25e-6, 0.17e-9), io=Cost(17.5e-6, 0.22e-9))
CORES = {
    "fast": Processors(EPYC, EPYC, condensing=0.09e-9),
    "slow": read_costs(encrypted=True),  # the simulator's own
}

UNUSUAL = {"float32": Ratios(27.3 / 32, 27.3 / 32), "zeros": Ratios(0.01, 0.01)}


@dataclass(frozen=True)
class Case:
    """Machines that train with DDP. With several senders, the GPUs of a machine sum first.

    ``unusual`` is a key of UNUSUAL, and describes the last bucket of each step.
    """

    gbit: float
    machines: int
    senders: int
    precision: str
    cores: str
    unusual: str = ""
    condense: bool = True

    def __str__(self):
        shape = f"{self.gbit}g-{self.machines}x{self.senders}-{self.precision}-{self.cores}"
        return f"{shape}-{self.unusual or 'usual'}"

    @property
    def rate(self):
        return self.gbit * 1e9 / 8 * GOODPUT

    @property
    def cluster(self):
        processors = replace(CORES[self.cores], shards=max(self.senders, 2))
        cluster = Cluster.equal(
            self.machines,
            0,
            self.rate,
            latency=LATENCY,
            per_machine=self.senders,
            processors=processors,
            encoding=Encoding(self.precision, condense=self.condense),
        )
        return replace(cluster, sums_first=True)

    @property
    def profile(self):
        """The buckets of one sender. They are computed in a quarter of their time on the link."""
        bucket = Layer("bucket", (BUCKET // 4 // self.senders,), 1, 2)
        return Profile("ddp", (bucket,) * BUCKETS).paced(BUCKETS * BUCKET / self.rate / 4)

    @property
    def layer_ratios(self):
        if self.unusual and self.condense:
            return {0: UNUSUAL[self.unusual]}
        return {}

    @property
    def ratios(self):
        """How the pushes and the sums of a whole step shrink, if all of them are condensed."""
        buckets = [self.layer_ratios.get(layer, self.cluster.ratios) for layer in range(BUCKETS)]
        return Ratios(*(sum(each) / BUCKETS for each in zip(*buckets, strict=True)))


@cache
def run_steps(case, slice_bytes, window=None, **options):
    """Simulate steps with this slice size, and a fixed ``window`` of slices if there is one."""
    schedule = SCHEDULES["fifo"]._replace(slices=window)  # DDP's buckets have one priority
    return simulate(
        case.profile,
        case.cluster,
        schedule,
        barrier=True,
        slice_bytes=slice_bytes,
        pack_bytes=0,
        layer_ratios=case.layer_ratios,
        **{"warmup": 2, "steps": 1} | options,
    )


def run_with_rule(case, slice_bytes):
    """Simulate steps after the senders have had the heartbeats to decide about plain float32."""
    warmup = math.ceil(DECIDING * BEAT / run_steps(case, slice_bytes).seconds)
    return run_steps(case, slice_bytes, heartbeat=BEAT, warmup=warmup)


def settle_slices(case):
    """Let the coordinator's controller follow the job, and return its last slice size."""
    controller = SliceController()
    size = choose_first_size(case.rate, case.machines)
    nbytes = case.profile.nbytes
    count = case.machines * case.senders
    machines = [str(rank // case.senders) for rank in range(count)]
    pushed = 0
    busy = 0.0
    for beat in range(1, SETTLING):
        found = run_steps(case, size)
        pushed += round(nbytes * BEAT / found.seconds)
        busy += found.busy * BEAT / found.seconds
        info = {**found.heartbeat, "pushed_plain": pushed, "busy_seconds": busy}
        send_rate = info["uplink"] or info["burst"]
        member = SimpleNamespace(
            uplink=info["uplink"], send_rate=send_rate, load=0.3, pushed_plain=pushed, info=info
        )
        senders = [member] * count
        servers = [member] * (case.machines * case.cluster.cpu.shards)
        proposed = controller.propose_size(
            senders,
            servers,
            size,
            BUCKET * BUCKETS,
            beat * BEAT,
            machines,
            probed=case.rate,
            pushed=nbytes,
        )
        size = proposed or size
    return size


def find_best(seconds, start, least, most):
    """Halve and double a setting from ``start`` while that gains, and return the best time."""
    best = seconds(start)
    for factor in 2, 0.5:
        value = int(start * factor)
        while least <= value <= most and seconds(value) < best:
            best = seconds(value)
            value = int(value * factor)
    return best


def measure_losses(case):
    """Return by rule how many times longer a step takes than with its best fixed setting."""
    size = settle_slices(case)

    def time_slices(nbytes):
        return run_steps(case, nbytes).seconds

    def time_window(slices):
        return run_steps(case, size, slices).seconds

    best = {
        "slice size": find_best(time_slices, size, 64 << 10, 32 << 20),
        "window": find_best(time_window, 4 * case.machines, case.machines, 512),
    }
    return {rule: time_slices(size) / seconds for rule, seconds in best.items()}
