"""The result file of a run, which is all that reports and plots read.

It is a JSON object with the ``machine``, ``commit``, ``command`` and ``date``, and ``rows``, a list
of ``Result``. ``resumed`` lists the first four again for each continuation. Times are in seconds.
In the manual's file, a row that comes from another run has these fields of its own, as ``run``.
"""

from __future__ import annotations

import hashlib
import json
import os
import platform
import re
import statistics
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import asdict
from datetime import UTC, datetime
from importlib import metadata
from pathlib import Path
from typing import Any, Final, TypedDict

import psutil

from benchmarks.harness.spec import ROOT, Spec
from benchmarks.harness.turns import Timing
from gradsum import __version__

_AMD_GENERATIONS: Final = {"26": "Zen 5"}  # by family; earlier ones have several generations
PACKAGES: Final = ("torch", "transformers", "deepspeed", "torchrec", "torchft")


class JobResult(TypedDict):
    """The measurements of one job."""

    spec: dict[str, Any]  # the fields that differ from their defaults
    rounds: int
    slice_bytes: int
    cpu_seconds: float  # of all processes in a median round
    wire_gb: float  # that they send in it; 0 if unknown
    samples: dict[str, list[float]]  # by quantity and round
    spread: dict[str, dict[str, float]]  # by quantity: min, q1, median, q3 and max
    summary: dict[str, Any]


class Result(TypedDict, total=False):
    """One row. If it was ``skipped`` or has ``failed``, the fields after these are absent."""

    name: str
    title: str
    section: str  # its subject in benchmarks/rows.py
    relation: str  # between the figure and its target
    target: float | None
    claim: dict[str, str] | None  # the texts of its plot
    skipped: str
    failed: str
    turns: int
    figure: float | None  # None if it is undefined, as without a peer
    figures: list[float]  # of all runs, if there were several
    reached: bool
    seconds: dict[str, float]  # of each contender, ours first, then the calculated times
    values: dict[str, float]  # further figures
    calls: dict[str, dict[str, float]]  # if it compares many: the seconds of each, ours first
    contenders: dict[str, list[JobResult]]  # the variants of each, fastest first
    missing: list[str]  # contenders that are not installed
    run: dict[str, Any]  # what has measured it, if not the file's run


def describe_job(timing: Timing) -> JobResult:
    """Return a job's entry in the file."""
    fields, defaults = asdict(timing.spec), asdict(Spec())
    spec = {name: value for name, value in fields.items() if value != defaults[name]}
    return JobResult(
        spec=spec | {name: dict(spec[name]) for name in ("options", "settings") if name in spec},
        rounds=len(timing.samples["seconds"]),
        slice_bytes=timing.slice_bytes,
        cpu_seconds=timing.cpu_seconds,
        wire_gb=timing.wire_gb,
        samples={name: list(values) for name, values in timing.samples.items()},
        spread={name: _compute_spread(values) for name, values in timing.samples.items()},
        summary=dict(timing.summary),
    )


def _compute_spread(values: Sequence[float]) -> dict[str, float]:
    q1, median, q3 = (
        statistics.quantiles(values, method="inclusive") if len(values) > 1 else [values[0]] * 3
    )
    return {"min": min(values), "q1": q1, "median": median, "q3": q3, "max": max(values)}


def describe_run(command: Sequence[str]) -> dict[str, Any]:
    """Return the machine, commit, command and date of a run that starts now."""
    machine = {
        "processor": describe_processor(Path("/proc/cpuinfo").read_text()),
        "cores": len(os.sched_getaffinity(0)),
        "memory": psutil.virtual_memory().total,
        "load": os.getloadavg()[0],
        "kernel": platform.release(),
        "python": platform.python_version(),
        "gradsum": __version__,
    }
    for name in PACKAGES:
        with suppress(metadata.PackageNotFoundError):
            machine[name] = metadata.version(name)
    date = datetime.now(UTC).isoformat(timespec="seconds")
    words = [Path(word).name if Path(word).is_absolute() else word for word in command]
    return {"machine": machine, "commit": _read_commit(), "command": words, "date": date}


def describe_processor(cpuinfo: str) -> str:
    """Return a processor's name and generation. Virtual machines give only a name such as EPYC."""
    fields = dict(re.findall(r"^(\w[\w ]*?)\s*: (.*)", cpuinfo, re.MULTILINE))
    if "cpu family" not in fields:
        return platform.machine()
    family = fields["cpu family"]
    generation = _AMD_GENERATIONS.get(family, f"family {family}, model {fields['model']}")
    return f"{fields['model name']}, {generation}"


def _read_commit() -> str | None:
    words = ["git", "describe", "--always", "--dirty", "--abbrev=40", "--exclude=*"]
    try:
        return subprocess.check_output(words, cwd=ROOT, text=True, timeout=30).strip()
    except OSError, subprocess.SubprocessError:  # not a clone
        return None


def write_results(path: Path, run: Mapping[str, Any], rows: Sequence[Result]) -> None:
    """Replace the file atomically, so that an interrupted run keeps its finished rows."""
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_name(f"{path.name}.partial")
    partial.write_text(json.dumps({**run, "rows": rows}, indent=1, default=str) + "\n", "utf-8")
    partial.replace(path)


def read_results(path: Path) -> dict[str, Any]:
    """Return the content of a result file."""
    return dict(json.loads(path.read_text("utf-8")))


def merge_results(
    earlier: Mapping[str, Any], later: Mapping[str, Any], names: Sequence[str]
) -> dict[str, Any]:
    """Return the named rows of both files, preferring ``later``. Each row keeps its run."""
    run = {key: value for key, value in later.items() if key != "rows"}
    new = {row["name"]: row for row in later["rows"] if row["name"] in names}
    kept = {row["name"]: row for row in earlier["rows"] if row["name"] not in new}
    if any(name in kept for name in names):
        new = {name: {"run": run} | row for name, row in new.items()}
        run = dict(earlier)
    rows = kept | new
    return run | {"rows": [rows[name] for name in names if name in rows]}


def drop_samples(row: Result) -> Result:
    """Return a row without the times of single rounds and layers. It keeps their spread."""
    smaller = deepcopy(row)
    for jobs in smaller["contenders"].values():
        for job in jobs:
            job["samples"] = {}
            job["spec"].pop("tree", None)  # the path of --before
            job["summary"].pop("layers", None)
    return smaller


def digest_rows(rows: Sequence[Result]) -> str:
    """Return a hash of the times in these rows."""
    return hashlib.sha256(json.dumps([row["seconds"] for row in rows]).encode()).hexdigest()


def judge_speedup(speedup: float) -> str:
    """Return "wins", "ties" or "loses". A printed speedup from 0.95 to 1.05 is a tie."""
    if round(speedup, 2) > 1.05:
        return "wins"
    return "loses" if round(speedup, 2) < 0.95 else "ties"


def state_verdict(row: Result) -> str:
    """Return one line that compares the first contender with its baseline and its fastest peer."""
    seconds = row["seconds"]
    own = next(iter(seconds.values()))
    fastest = min(list_peers(list(seconds)), key=seconds.__getitem__)
    peer = (row.get("claim") or {}).get("baseline") or fastest
    speedup = seconds[peer] / own
    outcome = {"wins": "Faster", "ties": "A tie", "loses": "Slower"}[judge_speedup(speedup)]
    text = f"{outcome}: {speedup:.2f} times the speed of {peer}"
    if peer != fastest:
        text += f", {seconds[fastest] / own:.2f} times that of {fastest}"
    spreads = (row["contenders"][label][0]["spread"] for label in (next(iter(seconds)), peer))
    losses = [f"{spread['loss']['median']:.2g}" for spread in spreads if "loss" in spread]
    return f"{text}, at a loss of {' against '.join(losses)}" if len(set(losses)) > 1 else text


def list_peers(labels: Sequence[str]) -> list[str]:
    """Return the labels of what ours, which is the first, is compared with."""
    others = ("gradsum", "before", "limit")
    return [label for label in labels[1:] if not label.startswith(others)]


def compute_speedup(seconds: Mapping[str, float], label: str) -> float:
    """Return the time of the fastest peer, divided by that of ``label``."""
    return min(seconds[peer] for peer in list_peers(list(seconds))) / seconds[label]
