"""The ways to compute a row's figure from its jobs."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from statistics import mean, stdev
from typing import Final

from benchmarks.harness.spec import Spec
from benchmarks.harness.turns import Timing
from benchmarks.predictions import (
    compute_best_gain,
    fit_costs,
    predict_gain,
    predict_round,
    simulate_step,
)
from benchmarks.row import Comparison, Figure, Measure
from gradsum.deploy.plan.estimator.rates import GOODPUT

LEAST_GAIN: Final = 1.02  # a share of a smaller predicted speedup would be noise
UNTIMED: Final = 0.03  # the noise of bytes, losses and other figures that are not times


def _divide_by_peer(quantity: Callable[[Timing], float]) -> Measure:
    return Measure(lambda jobs: Figure(quantity(jobs.ours) / quantity(jobs.peer)))


def _rate_job(quantity: Callable[[Timing], float]) -> Measure:
    """Return the measure of a quantity of our job. That of ``--before`` is reported beside it."""

    def compute(jobs: Comparison) -> Figure:
        values = {}
        if "before" in jobs.timings:
            values["figure_before"] = quantity(jobs.timings["before"])
        return Figure(quantity(jobs.ours), values=values)

    return Measure(compute)


def reduce_samples(reduce: Callable[[Sequence[float]], float], first: str, *more: str) -> Measure:
    """Return the measure that reduces our samples of a quantity, and reports ``more`` beside it."""

    def compute(jobs: Comparison) -> Figure:
        samples = jobs.ours.samples
        return Figure(reduce(samples[first]), values={name: reduce(samples[name]) for name in more})

    return Measure(compute)


def average_loss(first: str, *more: str) -> Measure:
    """Return the measure that averages our samples of a loss, and reports ``more`` beside it."""
    return reduce_samples(mean, first, *more)._replace(noise=UNTIMED)


def reduce_summary(reduce: Callable[[Iterable[float]], float]) -> Measure:
    """Return the measure that reduces all values of our summary."""
    return Measure(lambda jobs: Figure(reduce(jobs.ours.summary.values())), noise=0.05)


def select_shares(prefix: str = "") -> Measure:
    """Return the measure of the layouts with this prefix in our summary: their largest share."""

    def compute(jobs: Comparison) -> Figure:
        summary = jobs.ours.summary
        shares = {name: summary[prefix + name] for name in summary if name[0].isdigit()}
        return Figure(max(shares.values()), values=shares)

    return Measure(compute, noise=UNTIMED)


def count_per_second(quantity: str) -> Measure:
    """Return the measure that divides our total of a quantity by the seconds of all rounds."""

    def compute(jobs: Comparison) -> Figure:
        samples = jobs.ours.samples
        return Figure(sum(samples[quantity]) / sum(samples["seconds"]))

    return Measure(compute, ">=")


def compare_calls(*names: str) -> Measure:
    """Return the measure of the smallest speedup among these calls of ``calls.Calls``."""

    def compute(jobs: Comparison) -> Figure:
        ours, peer = jobs.ours.compute_median, jobs.peer.compute_median
        speedups = {name: peer(name) / ours(name) for name in names}
        worst = min(names, key=speedups.__getitem__)
        values = {"ms": 1e3 * ours(worst), "peer_ms": 1e3 * peer(worst)}
        return Figure(speedups[worst], values=values | speedups if len(names) > 1 else values)

    return Measure(compute, ">=")


def compare_jobs(calls: Mapping[str, tuple[str, str]]) -> Measure:
    """Return the measure of the smallest speedup over Gloo among calls that several jobs time.

    Each call has the suffix of its contenders "gradsum" and "Gloo", and its quantity in their jobs.
    """

    def compute(jobs: Comparison) -> Figure:
        seconds = {}
        for name, (suffix, quantity) in calls.items():
            timings = {label: jobs.timings[label + suffix] for label in ("gradsum", "Gloo")}
            if "before" in jobs.timings and timings["gradsum"] is jobs.ours:
                timings["before"] = jobs.timings["before"]
            seconds[name] = {label: job.compute_median(quantity) for label, job in timings.items()}
        worst = min(times["Gloo"] / times["gradsum"] for times in seconds.values())
        return Figure(worst, calls=seconds)

    return Measure(compute, ">=", noise=0.25)  # a round's spread hides that of its short calls


def ask_simulator(spec: Spec, model: str, compute: float) -> Measure:
    """Return the measure that runs no job: the simulated step, divided by the best possible."""

    def compute_figure(jobs: Comparison) -> Figure:
        step, best = simulate_step(spec, model, compute, jobs.costs)
        return Figure(step / best, {"gradsum": step, "best": best})

    return Measure(compute_figure, noise=UNTIMED)


def _compare_cpu_per_rank(jobs: Comparison) -> Figure:
    """Return our CPU seconds for each GB of one rank's tensors, divided by the peer's."""
    ours, peer = (
        1e9 * job.cpu_seconds / job.spec.workers / job.nbytes for job in (jobs.ours, jobs.peer)
    )
    return Figure(ours / peer, values={"s_per_gb": ours, "peer_s_per_gb": peer})


def _compare_with_prediction(jobs: Comparison) -> Figure:
    predicted = predict_round(jobs.ours.spec, jobs.costs)
    return Figure(predicted / jobs.ours.seconds, {"predicted": predicted})


def _compare_with_predicted_gain(jobs: Comparison) -> Figure:
    speedup, predicted = jobs.peer.seconds / jobs.ours.seconds, predict_gain(jobs.peer, jobs.costs)
    share = (speedup - 1) / (predicted - 1) if predicted > LEAST_GAIN else math.nan
    return Figure(share, values={"speedup": speedup, "predicted": predicted})


def _compare_with_best_gain(jobs: Comparison) -> Figure:
    speedup, best = jobs.peer.seconds / jobs.ours.seconds, compute_best_gain(jobs.peer)
    share = (speedup - 1) / (best - 1) if best > LEAST_GAIN else math.nan
    return Figure(share, values={"gain": speedup, "best": best})


def _compare_with_bound(jobs: Comparison) -> Figure:
    spec = jobs.ours.spec
    best = spec.nbytes / (spec.mbit * 1e6 / 8) + 2 * spec.delay  # one copy and one round trip
    return Figure(jobs.ours.seconds / best, {"best": best})


def _fit_costs(jobs: Comparison) -> Figure:
    costs = fit_costs(list(jobs.timings.values()))
    return Figure(costs["worker.protocol.us_per_frame"], values=costs)


def _compare_accuracy(jobs: Comparison) -> Figure:
    ours, full = jobs.ours.samples, jobs.peer.samples
    points = [a - b for a, b in zip(ours["accuracy"], full["accuracy"], strict=True)]
    values = {"points": mean(points)}
    if len(points) > 1:
        values["standard_error"] = stdev(points) / len(points) ** 0.5
    return Figure(sum(full["seconds"]) / sum(ours["seconds"]), values=values)


def _compare_epochs(jobs: Comparison) -> Figure:
    early = sum(jobs.peer.summary["epochs"][:4]) / sum(jobs.ours.summary["epochs"][:4])
    return Figure(jobs.peer.seconds / jobs.ours.seconds, values={"4 epochs": early})


def _compute_last_share(jobs: Comparison) -> Figure:
    rates = [jobs.ours.summary[name] for name, _ in jobs.ours.spec.tenants]
    return Figure(rates[-1] / sum(rates))


def _compare_join_pause(jobs: Comparison) -> Figure:
    pause, transfer = map(jobs.ours.compute_median, ("join_pause_s", "transfer_s"))
    return Figure(pause / (1.3 * transfer + 1), values={"pause": pause, "transfer": transfer})


def _compare_longest_step(jobs: Comparison) -> Figure:
    return Figure(jobs.ours.summary["longest_step_s"] / jobs.peer.seconds)


def _compare_link_bytes(jobs: Comparison) -> Figure:
    ours, peer = (mean(job.samples["link_bytes"]) for job in (jobs.ours, jobs.peer))
    return Figure(peer / ours, values={"kb": ours / 1e3, "peer_kb": peer / 1e3})


def _count_copies(jobs: Comparison) -> Figure:
    ours, peer = (job.compute_median("copies") for job in (jobs.ours, jobs.peer))
    return Figure(ours, values={"peer_copies": peer})


def _compute_link_share(job: Timing) -> float:
    """Return the bytes on rank 0's link, divided by one plain copy in each direction.

    With two machines, or with only CPU servers, neither depends on the servers' shares.
    """
    return job.compute_median("two_way_bytes") / (2 * job.nbytes)


def _compare_with_plain_transfer(job: Timing) -> float:
    """Return the speedup over the time that all plain pushes take on the only server's link."""
    seconds = job.spec.workers * job.nbytes / (job.spec.mbit * 1e6 / 8 * GOODPUT)
    return seconds / job.seconds


def _compute_server_rate(job: Timing) -> float:
    """Return the Gbit of plain pushes for each CPU second of the servers."""
    return 8e-9 * job.spec.workers * job.nbytes / job.compute_median("servers_cpu")


def _compare_sharded_steps(jobs: Comparison) -> Figure:
    """Return the speedup, and the time of a ring's bytes at the link's full rate beside it."""
    ours, peer, hybrid = jobs.ours.seconds, jobs.peer.seconds, jobs.timings["gradsum, HSDP"].seconds
    ring = jobs.ours.summary["ring_bytes"] / (jobs.ours.spec.mbit * 1e6 / 8)
    return Figure(peer / ours, values={"ring_ms": 1e3 * ring, "hsdp_ms": 1e3 * hybrid})


def _compare_long_events(jobs: Comparison) -> Figure:
    """Return the largest growth of an event that takes over a second in the larger job."""
    ours, smaller = jobs.ours.summary, jobs.peer.summary
    events = [name for name in ours if name.endswith("_s") and ours[name] > 1]
    return Figure(max((ours[name] / smaller[name] for name in events), default=1.0))


SPEEDUP: Final = Measure(lambda jobs: Figure(jobs.peer.seconds / jobs.ours.seconds), ">=")
TIME: Final = _divide_by_peer(lambda job: job.seconds)
CPU_PER_GB: Final = _divide_by_peer(lambda job: job.cpu_seconds / job.wire_gb)
WORKER_CPU: Final = _divide_by_peer(lambda job: job.compute_median("workers_cpu"))
CPU_PER_RANK: Final = Measure(_compare_cpu_per_rank)
PUSH_BITS: Final = _divide_by_peer(lambda job: job.summary["push"])._replace(
    relation="1 +-", noise=UNTIMED
)
STEPS: Final = _divide_by_peer(lambda job: job.compute_median("steps_per_s"))._replace(
    relation=">="
)
LINK_BYTES: Final = Measure(_compare_link_bytes, ">=", noise=UNTIMED)
COPIES: Final = Measure(_count_copies, noise=UNTIMED)
LINK_SHARE: Final = _rate_job(_compute_link_share)._replace(noise=UNTIMED)
PLAIN_SPEEDUP: Final = _rate_job(_compare_with_plain_transfer)._replace(relation=">=")
SERVER_RATE: Final = _rate_job(_compute_server_rate)._replace(relation=">=")
SHARDED_SPEEDUP: Final = Measure(_compare_sharded_steps, ">=")
JOIN_PAUSE: Final = Measure(_compare_join_pause)
LONGEST_STEP: Final = Measure(_compare_longest_step)
KEPT_SPEED: Final = Measure(lambda jobs: Figure(jobs.ours.compute_median("kept")), ">=")
SECONDS: Final = Measure(lambda jobs: Figure(jobs.ours.seconds))
MILLISECONDS: Final = Measure(lambda jobs: Figure(1e3 * jobs.ours.seconds))
PREDICTION: Final = Measure(_compare_with_prediction, "1 +-")
PREDICTED_GAIN: Final = Measure(_compare_with_predicted_gain, ">=", noise=0.25, least_scale=1)
BEST_GAIN: Final = Measure(_compare_with_best_gain, ">=", noise=0.25, least_scale=1)
BOUND: Final = Measure(_compare_with_bound)
COSTS: Final = Measure(_fit_costs)
ACCURACY: Final = Measure(_compare_accuracy, ">=")
EPOCHS: Final = Measure(_compare_epochs, ">=")
LAST_SHARE: Final = Measure(_compute_last_share, noise=0.05)
LARGEST_LOAD: Final = Measure(
    lambda jobs: Figure(max(jobs.ours.summary["rows_fetched"])), noise=UNTIMED
)
EVENT_GROWTH: Final = Measure(_compare_long_events)
STEADY_CORES: Final = Measure(lambda jobs: Figure(jobs.ours.summary["cores"]))
