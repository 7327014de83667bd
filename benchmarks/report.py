"""Computes the figures of a case from its measurements; cases.py explains them."""

from __future__ import annotations

import json
import statistics
from collections.abc import Sequence
from typing import Any

from benchmarks.cases import COMPUTE, EVERY, Case
from gradsum.deploy.plan.report import ahead
from gradsum.scheduler.estimator.cluster import Cluster
from gradsum.scheduler.estimator.fluid_model import optimum
from gradsum.scheduler.estimator.profiles import Profile, parse, profile
from gradsum.scheduler.estimator.run import simulate
from gradsum.scheduler.plan.placement import shares
from gradsum.scheduler.transfer.queue_presets import SCHEDULES

SHOWN = (
    "ratio",
    "ratio_ddp",
    "share",
    "optimum",
    "predicted",
    "placement",
    "urgent_p99",
    "gain",
    "as_predicted",
    "int8",
    "topk",
    "smaller",
    "rows",
    "wire",
    "faster",
    "waits",
)
SETTLED = 8
"""Number of last steps whose median is the settled time of a step."""

_AT_MOST = ("urgent_p99", "waits", "wire")
"""Figures whose target is an upper limit."""

LATENCY = 0.001
"""Seconds from one process to another in a lab on two cores, for the simulator."""

FRAME = 0.0001
"""Seconds of work per slice in a lab on two cores, for the simulator."""

ROW = 260
"""Bytes that a row of the embedding needs, with its place."""

IDLE = 0.30
"""Idle share of the processors below which they, and not the links, may limit a run in a lab."""


def figures(case: Case, measured: dict[str, Any], warmup: int) -> dict[str, Any]:
    """Return the metrics of one run, with the underlying measurements."""
    timed = {
        name: sorted(found["seconds"][warmup:]) for name, found in measured["contenders"].items()
    }
    median = {name: statistics.median(seconds) for name, seconds in timed.items()}
    found: dict[str, Any] = {
        "case": case.name,
        "median_seconds": median,
        "p90_seconds": {name: s[int(0.9 * (len(s) - 1) + 0.5)] for name, s in timed.items()},
        "rounds": {name: len(seconds) for name, seconds in timed.items()},
        "wrong": sum(each["wrong"] for each in measured["contenders"].values()),
        "idle": measured["idle"],
        "links": sorted(set(measured["links"].values())),
        "usage": measured["usage"],
        "servers": measured["servers"],
        "targets": dict(case.targets),
        "settings": dict(case.settings),
    }
    for other in ("gloo", "ddp"):
        if other in median and "gradsum" in median:
            name = "ratio" if other == "gloo" else "ratio_ddp"
            found[name] = median[other] / median["gradsum"]
    if "link" in measured:
        link = statistics.mean(measured["link"].values())
        found["link_bytes_per_second"] = measured["link"]
        if case.program == "urgent":
            delays = sorted(timed["gradsum"])
            found["urgent_p99"] = delays[min(int(0.99 * len(delays)), len(delays) - 1)]
            found["share"] = measured["backlog"] / link
        elif case.program == "embedding":
            found["rows"] = median["dense"] / median["rows"]
            rows = measured["contenders"]["rows"]
            found["wire"] = rows["sent"] / sum(ROW * own for own, *_ in rows["touched"])
        elif case.program == "compressed":
            each = measured["contenders"]
            found["smaller"] = each["bf16"]["pushed"] / each["topk:0.01+ef"]["pushed"]
            found["int8"] = median["bf16"] / median["int8"]
            found["topk"] = median["bf16"] / median["topk:0.01+ef"]
            found["wire"] = max(
                statistics.median(form["sent"]) / form["pushed"] for form in each.values()
            )
        elif case.program == "local_steps":
            found |= _local_steps(case, measured, link, median)
        elif case.program == "transformer":
            found |= _transformer(case, measured, link, median)
        elif case.later:
            steps = measured["contenders"]["gradsum"]["seconds"][warmup:]
            parts = steps[: case.rounds], steps[case.rounds :]
            found["settled"] = [statistics.median(part[-SETTLED:]) for part in parts]
            found["seconds"] = steps
        elif case.model:
            found |= _training(case, measured, link, median[case.contender])
        else:
            found["share"] = case.best / link / median["gradsum"]
            if "placement" in case.targets:
                rounds = len(measured["contenders"]["gradsum"]["seconds"])
                found["placement"] = _placement(case, measured, rounds)
        found["interfaces"] = measured["interfaces"]
        found["overhead"] = measured.get("overhead")
        found["bound_by_processor"] = measured["idle"] < IDLE
    return found


def _training(case: Case, measured: dict[str, Any], link: float, median: float) -> dict[str, Any]:
    """Compare the step with the shortest possible one, at the goodput that a bulk transfer in the
    same run has reached."""
    bulk = measured.get("bulk")
    rate = case.best / bulk if bulk else link
    shape = profile(case.model).shrunk(case.nbytes).paced(measured["compute"])
    best = optimum(shape, case.workers, case.servers, rate)
    found = {
        "compute_seconds": measured["compute"],
        "bulk_bytes_per_second": rate,
        "optimum_seconds": best,
        "optimum": best / median,
    }
    if case.contender == "gradsum":
        found["predicted"] = _simulated(case, shape, link, barrier=case.barrier) / median
    return found


def _simulated(case: Case, shape: Profile, link: float, *, barrier: bool) -> float:
    """Return the simulated time of a step in seconds."""
    cluster = Cluster.equal(case.workers, case.servers, link, latency=LATENCY, frame=FRAME)
    schedule = SCHEDULES[case.settings.get("SCHEDULE", "gradsum")]
    return simulate(shape, cluster, schedule, barrier=barrier).seconds


def _transformer(
    case: Case, measured: dict[str, Any], link: float, median: dict[str, float]
) -> dict[str, Any]:
    """Return the measured and the simulated gain of ``cross_barrier``."""
    shape = parse(json.dumps(measured["profile"]), "the measured profile")
    steps = [_simulated(case, shape, link, barrier=barrier) for barrier in (True, False)]
    gain, predicted = median["barrier"] / median["gradsum"], steps[0] / steps[1]
    return {
        "compute_seconds": shape.seconds,
        "nbytes": shape.nbytes,
        "simulated_seconds": dict(zip(("barrier", "gradsum"), steps, strict=True)),
        "gain": gain,
        "predicted_gain": predicted,
        "as_predicted": 1 - abs(gain / predicted - 1),
    }


def _local_steps(
    case: Case, measured: dict[str, Any], link: float, median: dict[str, float]
) -> dict[str, Any]:
    """Return DiLoCo's measured and simulated speedup, and its waiting time with overlap."""
    shape = parse(json.dumps(measured["profile"]), "the measured profile").paced(COMPUTE)
    cluster = Cluster.equal(
        case.workers, case.servers, link, latency=LATENCY + 2 * case.delay / 1e3, frame=FRAME
    )
    simulated = {each.setting: each.waiting for each in ahead(shape, cluster)}
    slow = simulate(shape, cluster, barrier=True).seconds
    gain = median["lockstep"] / median["diloco"]
    predicted = slow / (simulated[f"sync_every={EVERY}"] or 1.0)
    pushed = {name: each["pushed"] for name, each in measured["contenders"].items()}
    return {
        "pushed": pushed,
        "faster": gain,
        "as_predicted": 1 - abs(gain / predicted - 1),
        "waits": measured["contenders"]["streaming"]["waited"],
    }


def _placement(case: Case, measured: dict[str, Any], rounds: int) -> float:
    """Return 1 minus the largest relative deviation of a server's load from the optimum."""
    own, extra = shares([1.0] * case.workers, [1.0] * case.servers)
    n, whole = case.workers, case.nbytes * rounds * measured["overhead"]
    wanted = {f"w{rank}": (1 + (n - 2) * part) * whole for rank, part in enumerate(own)}
    wanted |= {f"c{number}": n * part * whole for number, part in enumerate(extra)}
    seen = measured["interfaces"]
    worst = max(
        abs(seen[node][way] / nbytes - 1)
        for node, nbytes in wanted.items()
        for way in ("received", "sent")
    )
    return 1 - float(worst)


def reached(found: dict[str, Any]) -> bool:
    """Return whether all targets were met and all sums were correct."""
    return not found["wrong"] and all(
        name in found and (found[name] <= value if name in _AT_MOST else found[name] >= value)
        for name, value in found["targets"].items()
    )


def _time(run: dict[str, Any]) -> float:
    times: dict[str, float] = run["median_seconds"]
    return times.get("gradsum", max(times.values()))


def merge(runs: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Return the run with the median time, extended with each metric's values and median."""
    ordered = sorted(runs, key=_time)
    chosen = dict(ordered[len(ordered) // 2])
    for name in SHOWN:
        values = sorted(run[name] for run in runs if name in run)
        if values:
            chosen[name] = statistics.median(values)
            chosen[f"{name}_runs"] = [round(value, 3) for value in values]
    chosen["wrong"] = sum(run["wrong"] for run in runs)
    return chosen


def line(found: dict[str, Any]) -> str:
    """Return the result of a case as one line of text."""
    times = "  ".join(f"{n} {s * 1e3:.2f} ms" for n, s in found["median_seconds"].items())
    shown = [
        f"{name} {found[name]:.3f}"
        + (f" (target {found['targets'][name]:g})" if name in found["targets"] else "")
        for name in SHOWN
        if name in found
    ]
    if "settled" in found:
        shown.append("settled " + ", ".join(f"{each * 1e3:.1f} ms" for each in found["settled"]))
    notes = ["" if reached(found) else "NOT REACHED"]
    notes.append(f"{found['wrong']} WRONG ELEMENTS" if found["wrong"] else "")
    notes.append("processor-bound" if found.get("bound_by_processor") else "")
    rest = "  ".join(filter(None, [*shown, f"idle {found['idle']:.0%}", *notes]))
    return f"{found['case']:28} {times}  {rest}"
