"""Discrete-event simulation of a model's training step on a cluster.

Queueing, flow control, slicing, placement and bandwidth measurement use the production code.
Machines, links and computation are modeled (network.py, members.py). Without latency and CPU costs,
the difference from the fluid model is the cost of slicing.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import inf
from typing import Final

from gradsum.deploy.plan.estimator.link_bytes import Ratios
from gradsum.scheduler.transfer.queue_presets import DEFAULT_SCHEDULE, Schedule
from tests.scheduler.simulator.clock import VirtualClock
from tests.scheduler.simulator.cluster import ADDS, Cluster
from tests.scheduler.simulator.job import SimulatedJob, build_job
from tests.scheduler.simulator.members import (
    SimulatedClient,
    SimulatedRelay,
    SimulatedServer,
    SimulatedWorker,
)
from tests.scheduler.simulator.network import Network, SimulatedMachine
from tests.scheduler.simulator.port import Port
from tests.scheduler.simulator.profiles import Profile
from tests.scheduler.simulator.threads import Cores, SimulatedThread

WARMUP: Final = 2  # steps until the state is steady
TIMED: Final = 3  # steps after that, which are measured
PACK: Final = 1 << 20  # bytes of a buffer of packed tensors


@dataclass(frozen=True, slots=True)
class Simulated:
    """The result of a simulation.

    Attributes:
        seconds: Step time of the slowest worker.
        waited: Seconds per step spent waiting for sums.
        carried: Bytes on the link of each machine per step, out and in, worker machines first.
        slice_bytes: The slice size used.
        ratios: How far the workers' pushes and the servers' sums have shrunk between machines.
        heartbeat: What the first worker would report of its links at the end.
        busy: Seconds per step for which the most loaded thread of a worker or server works.
    """

    seconds: float
    waited: float
    carried: tuple[tuple[float, float], ...]
    slice_bytes: int
    ratios: Ratios
    heartbeat: Mapping[str, float]
    busy: float


def simulate(
    profile: Profile,
    cluster: Cluster,
    schedule: Schedule = DEFAULT_SCHEDULE,
    *,
    barrier: bool = False,
    slice_bytes: int | None = None,
    pack_bytes: int = PACK,
    warmup: int = WARMUP,
    steps: int = TIMED,
    layer_ratios: Mapping[int, Ratios] | None = None,
    heartbeat: float = 0.0,
) -> Simulated:
    """Simulate training and return the steady-state step time and traffic.

    ``slice_bytes`` defaults to the preset's size, or else to the best size for the cluster.
    ``layer_ratios`` has the layers whose gradients shrink otherwise than the cluster's, by number.
    With a ``heartbeat`` in seconds, the senders follow their rule for plain float32.
    """
    size = slice_bytes or schedule.slice_bytes or cluster.slice_bytes(profile.nbytes)
    workers, extras = cluster.groups()
    job = build_job(
        profile,
        schedule,
        barrier=barrier,
        slice_bytes=int(size * cluster.scale),
        pack_bytes=pack_bytes,
        frame_bytes=size,
        weights=tuple(group.part * group.count for group in (*workers, *extras)),
        trip=2 * cluster.latency,
        ratios=cluster.ratios,
        layer_ratios=layer_ratios,
    )
    clock = VirtualClock()
    machines = [SimulatedMachine(group.rate, group.count) for group in (*workers, *extras)]
    replicas, servers = _members(job, clock, cluster, machines, len(workers))
    senders = [replica.client.port for replica in replicas]
    threads = [port.thread for port in (*senders, *servers)]
    for replica in replicas:
        replica.begin()
    if heartbeat:
        _beat(clock, heartbeat, [*senders, *servers])
    clock.run(lambda: all(len(replica.begins) > warmup for replica in replicas))
    before = [(machine.up.carried, machine.down.carried) for machine in machines]
    waited = [replica.waited for replica in replicas]
    worked = [thread.worked for thread in threads]
    clock.run(lambda: all(len(replica.begins) > warmup + steps for replica in replicas))
    spans = [each.begins[warmup + steps] - each.begins[warmup] for each in replicas]
    return Simulated(
        round(max(spans) / steps, 12),  # without the rounding errors of the clock
        max(r.waited - past for r, past in zip(replicas, waited, strict=True)) / steps,
        tuple(
            ((machine.up.carried - up) / steps, (machine.down.carried - down) / steps)
            for machine, (up, down) in zip(machines, before, strict=True)
        ),
        size,
        Ratios(_measure_ratio(senders), _measure_ratio(servers)),
        senders[0].links.describe(),
        max(each.worked - past for each, past in zip(threads, worked, strict=True)) / steps,
    )


def _beat(clock: VirtualClock, seconds: float, ports: Sequence[Port]) -> None:
    for port in ports:
        port.observe()
    clock.at(clock.now + seconds, lambda: _beat(clock, seconds, ports))


def _measure_ratio(ports: Sequence[Port]) -> float:
    """Return the bytes that these processes have put on their links, for each plain byte."""
    totals = zip(*(port.links.savings.totals for port in ports), strict=True)
    sent, plain, shared = map(sum, totals)
    if plain == shared:
        return 1.0
    return float((sent - shared) / (plain - shared))


def _create_server_thread(clock: VirtualClock, cluster: Cluster, cores: Cores) -> SimulatedThread:
    """Create one simulated thread that is as fast as all processes of a server together."""
    cpu = cluster.cpu
    costs, shards = cpu.server, cpu.shards
    pools = (Cores(shards * cpu.io_threads), costs.io, inf), (cores, costs.total, ADDS)
    own = costs.protocol.scale(1 / shards)
    return SimulatedThread(clock, own, ADDS * shards, pools)


def _create_worker_thread(clock: VirtualClock, cluster: Cluster, cores: Cores) -> SimulatedThread:
    """Create a simulated worker's thread, which uses CPU time for all workers of its machine."""
    costs, count = cluster.cpu.worker, cluster.per_machine
    together = costs.total.scale(count)
    pools = (Cores(cluster.cpu.io_threads), costs.io, inf), (cores, together, inf)
    return SimulatedThread(clock, costs.protocol, pools=pools)


def _members(
    job: SimulatedJob,
    clock: VirtualClock,
    cluster: Cluster,
    machines: list[SimulatedMachine],
    workers: int,
) -> tuple[list[SimulatedWorker], list[Port]]:
    """Connect the job's processes, and return its workers and the ports of its servers."""
    network = Network(clock, cluster.latency)
    cpu = cluster.cpu
    cores = [Cores(cpu.cores or inf) for _ in machines]
    if cpu.shared:
        cores = [Cores((cpu.cores or inf) / cluster.scale)] * len(machines)
    servers = [_create_server_thread(clock, cluster, each) for each in cores]
    replicas: list[SimulatedWorker] = []
    clients: list[SimulatedClient] = []
    for rank, machine in enumerate(machines[:workers]):
        thread, count = _create_worker_thread(clock, cluster, cores[rank]), cluster.per_machine
        if cluster.relayed:
            inside = Network(clock, 0.0), SimulatedMachine(inf)
            replica = SimulatedWorker(0, clock, *inside, job, thread, count)
            relay = SimulatedRelay(
                rank, clock, network, machine, job, servers[rank], replica.client
            )
            clients.append(relay.upstream)
        else:
            replica = SimulatedWorker(rank, clock, network, machine, job, thread, count)
            clients.append(replica.client)
        replicas.append(replica)
    ports = [
        SimulatedServer(number, clock, network, machine, job, servers[number], clients, share).port
        for number, (machine, share) in enumerate(zip(machines, job.weights, strict=True))
    ]
    return replicas, ports
