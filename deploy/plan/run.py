"""``gradsum plan`` without ``--strategy``: estimates a step for different numbers of CPU servers.

Steps with gradsum are simulated (scheduler/estimator), with the real queue, flow control and
slicing. They are compared with lower bounds (scheduler/estimator/fluid_model.py), which no
implementation can beat, so the comparison is conservative. The output names its assumptions.
Unequal links and sites have a report of their own (network.py).
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import signal
from collections.abc import Iterator, Mapping
from concurrent.futures import ProcessPoolExecutor
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Final

from gradsum.deploy.plan.costs import MEASURED, count_cores, read_costs
from gradsum.deploy.plan.machine import estimate_machine
from gradsum.deploy.plan.network import describe_network, estimate_network
from gradsum.deploy.plan.network_options import describes_network, read_topology
from gradsum.deploy.plan.options import DEFAULT_ROWS, LATENCY_US
from gradsum.deploy.plan.relay_note import describe_relay
from gradsum.deploy.plan.report import PlanReport, StepEstimate, ahead, describe
from gradsum.deploy.progress import counted
from gradsum.errors import ConfigError, UsageError
from gradsum.scheduler.estimator.cluster import ADDS, Cluster
from gradsum.scheduler.estimator.costs import Processors
from gradsum.scheduler.estimator.fluid_model import all_reduce, fifo, optimum, service_cost
from gradsum.scheduler.estimator.link_bytes import UNCONDENSED, Encoding
from gradsum.scheduler.estimator.profiles import Profile, parse, profile
from gradsum.scheduler.estimator.rates import GOODPUT as GOODPUT
from gradsum.scheduler.estimator.run import simulate
from gradsum.system import textfile
from gradsum.system.parent_death import end_with_parent

BYTES_PER_GBIT: Final = 1e9 / 8 * GOODPUT
"""Bytes of payload in a gigabit on the link."""

KNEE_TOLERANCE: Final = 1.02
"""The recommended number of servers (the knee) is the smallest one whose step takes at most this
factor times the best step."""

MAX_SERIAL_ROWS: Final = 4
"""Maximum number of rows to compute serially; starting a process pool would take longer."""

MAX_PROFILE_SECONDS: Final = 60.0
"""Maximum total of a profile's times that is taken for seconds. Larger ones are proportions, such
as counts of multiplications."""


@dataclass(frozen=True, slots=True)
class PlanInputs:
    """The inputs shared by all simulations, in seconds and bytes per second.

    Attributes:
        shape: the model's compute times, and its layers' sizes after compression.
        all_reduce: the step time with an ideal ring all-reduce.
    """

    shape: Profile
    workers: int
    rate: float
    latency: float
    processors: Processors
    all_reduce: float
    per_machine: int
    encoding: Encoding

    def row(self, servers: int) -> StepEstimate:
        """Estimate the step times for the given number of servers."""
        shape, workers, rate = self.shape, self.workers, self.rate
        ratios = self.cluster(servers).ratios
        seconds = self._step(servers, relays=True)
        flat = self._step(servers, relays=False) if self.per_machine > 1 else seconds
        return StepEstimate(
            servers,
            seconds,
            optimum(shape, workers, servers, rate, ratios),
            fifo(shape, workers, servers, rate, ratios),
            self.all_reduce / seconds,
            shape.nbytes * service_cost(workers, servers, rate, ratios) / seconds,
            flat,
        )

    def _step(self, servers: int, *, relays: bool) -> float:
        return simulate(self.shape, self.cluster(servers, relays=relays)).seconds

    def cluster(self, servers: int, *, relays: bool = True) -> Cluster:
        """Build the simulated cluster with the given number of servers."""
        return Cluster.equal(
            self.workers,
            servers,
            self.rate,
            latency=self.latency,
            processors=self.processors,
            per_machine=self.per_machine,
            relays=relays,
            encoding=self.encoding,
        )


def answer(
    shape: Profile,
    workers: int,
    gbps: float,
    servers: tuple[int, ...],
    step: float | None,
    latency: float = LATENCY_US / 1e6,
    costs: Mapping[bool, Processors] | None = None,
    per_machine: int = 1,
    *,
    encrypted: bool = False,
    encoding: Encoding = UNCONDENSED,
) -> PlanReport:
    """Simulate each server count and recommend one.

    Args:
        step: the compute time in seconds; None assumes the time that plain gradients take with one
            server per worker.
        costs: CPU costs, keyed by whether data is encrypted; None uses the built-in ones.
        encoding: the form in which gradsum sends the gradients. The ring sends them as they are.
    """
    costs = costs or {each: read_costs(encrypted=each) for each in (False, True)}
    processors = costs[encrypted]
    rate = gbps * 1e9 / 8 * GOODPUT
    payloads = _resize(shape, encoding.payload_bits)
    shape = _resize(shape, encoding.gradient_bits)
    compute = step
    if compute is None:
        compute = shape.nbytes * service_cost(workers, workers, rate)
    paced = shape.paced(compute)
    ring = all_reduce(paced, workers, 0, rate)
    # A ring enters and leaves each machine once, whatever the number of its workers.
    flat_ring = all_reduce(paced, workers * per_machine if workers > 1 else 1, 0, rate)
    inputs = PlanInputs(
        payloads.paced(compute), workers, rate, latency, processors, ring, per_machine, encoding
    )
    rows = list(counted(_rows(inputs, servers), len(servers), "simulated"))
    best = min(row.seconds for row in rows)
    knee = min(row.servers for row in rows if row.seconds <= KNEE_TOLERANCE * best)
    cluster = inputs.cluster(knee)
    size, ratios = cluster.slice_bytes(payloads.nbytes), cluster.ratios
    machine = estimate_machine(cluster, payloads.nbytes, processors, costs.get(False, processors))
    costs = {key: each.include_condensing(ratios, cluster.senders) for key, each in costs.items()}
    return PlanReport(
        shape.name,
        shape.nbytes,
        workers,
        rate,
        latency,
        processors.frame,
        compute,
        step is None,
        ring,
        knee,
        tuple(rows),
        per_machine,
        flat_ring,
        ADDS,
        ahead(inputs.shape, cluster),
        encrypted,
        processors,
        size,
        count_cores(costs, rate, size * ratios.mean),
        encoding,
        payloads.nbytes * ratios.push,
        payloads.nbytes * ratios.sum,
        machine,
    )


def _resize(shape: Profile, bits: float) -> Profile:
    """Return the profile with as many bytes as its numbers have at ``bits`` each."""
    return shape if bits == 32 else shape.shrunk(round(shape.nbytes * bits / 32))


def spread(workers: int) -> tuple[int, ...]:
    """Return up to DEFAULT_ROWS server counts, evenly spaced from 0 to ``workers``."""
    rows = min(workers, DEFAULT_ROWS - 1)
    return tuple(round(workers * row / rows) for row in range(rows + 1))


def _rows(inputs: PlanInputs, servers: tuple[int, ...]) -> Iterator[StepEstimate]:
    if len(servers) <= MAX_SERIAL_ROWS:
        yield from map(inputs.row, servers)
        return
    count = min(os.cpu_count() or 1, len(servers))
    context = multiprocessing.get_context("fork")  # other methods add an intermediate process
    with ProcessPoolExecutor(count, context, end_with_parent, (os.getpid(),)) as pool:
        try:
            # A pool that is interrupted while it starts would finish all rows. Its processes keep
            # this mask, so the signal of a terminal is for this one alone.
            signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
            try:
                rows = [pool.submit(inputs.row, each) for each in servers]
            finally:
                signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
            for row in rows:  # not pool.map: it cancels rows, on which a killed pool's thread fails
                yield row.result()
        except BaseException:  # such as Ctrl-C: the pool would finish all rows first
            for child in multiprocessing.active_children():
                child.kill()
            raise


def run(args: argparse.Namespace) -> int:
    """Print the table and return 0. Raises ConfigError for a file that cannot be read or
    written."""
    if describes_network(args):
        _print_network(args)
        return 0
    figure = _figure() if args.plot else None  # before minutes of work
    shape, step = _read_model(args)
    costs = {each: _choose_processors(args, encrypted=each) for each in (False, True)}
    if args.workers_per_machine > 1 and not args.json:
        print("\n".join(describe_relay(args, shape, step)), flush=True)
    servers = args.servers or spread(args.workers)
    found = answer(
        shape,
        args.workers,
        args.gbps[0],
        servers,
        step,
        args.latency_us / 1e6,
        costs,
        args.workers_per_machine,
        encrypted=args.encrypted,
        encoding=Encoding(args.precision, args.compression, not args.no_condense, args.divide_last),
    )
    if args.plot:
        _plot(figure, found, args.plot)
    print(json.dumps(asdict(found), indent=2) if args.json else "\n".join(describe(found)))
    return 0


def _print_network(args: argparse.Namespace) -> None:
    network = read_topology(args, BYTES_PER_GBIT)
    shape, step = _read_model(args)
    encoding = Encoding(args.precision, args.compression, not args.no_condense, args.divide_last)
    round_trip = max(2 * args.latency_us / 1e6, (args.site_rtt_ms or 0.0) / 1e3)
    shape = _resize(shape, encoding.gradient_bits)
    found = estimate_network(shape, network, encoding, step, round_trip)
    if args.json:
        print(json.dumps(asdict(found), indent=2))
    else:
        print("\n".join(describe_network(found, BYTES_PER_GBIT)))


def _read_model(args: argparse.Namespace) -> tuple[Profile, float | None]:
    """Return the model, and the seconds of its computation if they are known."""
    shape = profile(args.model) if args.model else _read(args.profile)
    step = None if args.step_ms is None else args.step_ms / 1e3
    if step is None and args.profile and shape.seconds <= MAX_PROFILE_SECONDS:
        step = shape.seconds
    return shape, step


def _choose_processors(args: argparse.Namespace, *, encrypted: bool) -> Processors:
    frame = args.frame_us / 1e6
    if args.costs == "none":
        found = Processors.per_frame(frame)
    else:
        found = read_costs(args.costs or MEASURED, encrypted=encrypted)
    roles = [found.worker, found.server]
    if "--frame-us" in args.given:
        roles = [replace(role, protocol=replace(role.protocol, frame=frame)) for role in roles]
    return Processors(
        roles[0], roles[1], args.shards, args.io_threads, args.cores, condensing=found.condensing
    )


def _read(path: Path) -> Profile:
    try:
        text = textfile.read(path)
    except (OSError, ValueError) as error:
        raise ConfigError(f"cannot read {path}: {error}", hint="see --profile") from None
    return parse(text, path.name)


def _figure() -> Any:
    try:
        from matplotlib.figure import Figure
    except ImportError:
        raise UsageError(
            "--plot needs matplotlib, which is not installed", hint="pip install 'gradsum[plot]'"
        ) from None
    return Figure()


def _plot(figure: Any, found: PlanReport, path: Path) -> None:
    axes = figure.subplots()
    servers = [row.servers for row in found.rows]
    axes.plot(servers, [row.seconds * 1e3 for row in found.rows], marker=".", label="gradsum")
    axes.plot(servers, [row.best_seconds * 1e3 for row in found.rows], label="best possible")
    axes.plot(servers, [row.fifo_seconds * 1e3 for row in found.rows], label="without scheduling")
    axes.axhline(found.all_reduce * 1e3, linestyle="--", color="gray", label="all-reduce")
    axes.set(xlabel="CPU servers", ylabel="ms per step", ylim=(0, None), title=found.model)
    axes.legend()
    try:
        figure.savefig(path)
    except (OSError, ValueError) as error:
        raise ConfigError(
            f"cannot write {path}: {error}", hint="use a writable image path, such as plan.png"
        ) from None
