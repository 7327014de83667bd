"""Measures rows: runs the jobs of each group in turns, and computes the figures."""

from __future__ import annotations

import json
import math
import shlex
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from itertools import groupby
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks.harness.errors import Failed, Unavailable
from benchmarks.harness.job import preload_modules
from benchmarks.harness.kept_jobs import KeptJobs
from benchmarks.harness.results import Result, describe_job, list_peers
from benchmarks.harness.series import time_in_series
from benchmarks.harness.spec import Spec
from benchmarks.harness.turns import Timing, time_in_turns
from benchmarks.row import Comparison, Figure, Row
from tests.scheduler.simulator.costs import MEASURED

WITHIN: Final = 120  # seconds for the program of ``--peer``


class Options(NamedTuple):
    """The command line's options that apply to all rows."""

    before: Path | None = None
    peer: str | None = None
    turns: int | None = None
    costs: Path = MEASURED
    settings: tuple[tuple[str, str], ...] = ()
    runs: int | None = None


def measure_rows(rows: Sequence[Row], options: Options) -> Iterator[list[Result]]:
    """Yield the results of one group after the other. A group's failure does not end the run."""
    preload_modules(spec for row in rows for jobs in row.list_jobs().values() for spec in jobs)
    with closing(KeptJobs()) as kept:
        for _, members in groupby(rows, lambda row: row.group or row.name):
            group = list(members)
            try:
                count = options.runs or max(row.runs for row in group)
                runs = [_measure_group(group, options, kept) for _ in range(count)]
                yield [_choose_median(results) for results in zip(*runs, strict=True)]
            except Unavailable as why:
                yield [_describe_row(row) | Result(skipped=str(why)) for row in group]
            except Failed as error:
                yield [_describe_row(row) | Result(failed=str(error)) for row in group]


def _choose_median(runs: Sequence[Result]) -> Result:
    """Return the run of a row that has the median figure, or the worse of the middle two."""
    figures = [run["figure"] for run in runs if run["figure"] is not None]
    if len(runs) == 1 or len(figures) < len(runs):
        return runs[0]
    ranked = sorted(figures, reverse=runs[0]["relation"] == ">=")
    return runs[figures.index(ranked[len(ranked) // 2])] | Result(figures=figures)


def _measure_group(rows: Sequence[Row], options: Options, kept: KeptJobs) -> list[Result]:
    turns = options.turns or max(row.turns for row in rows)
    specs = [spec for row in rows for jobs in _choose_jobs(row, options).values() for spec in jobs]
    specs.sort(key=lambda spec: spec.tree == options.before)
    if any(spec.gpu for spec in specs):
        timings = kept.time_jobs(specs, turns)
    else:
        kept.close()
        time_jobs = time_in_series if any(spec.fake_cuda for spec in specs) else time_in_turns
        timings = time_jobs(specs, turns) if specs else {}
    return [compute_result(row, timings, options) | Result(turns=turns) for row in rows]


def _choose_jobs(row: Row, options: Options) -> dict[str, list[Spec]]:
    """Return the jobs of the installed contenders. Raise Unavailable if ours is not among them."""
    chosen: dict[str, list[Spec]] = {}
    for label, jobs in row.list_jobs().items():
        if not (missing := jobs[0].find_missing_packages()):
            chosen[label] = [spec.with_settings(**dict(options.settings)) for spec in jobs]
        elif not chosen:
            raise Unavailable(f"{missing[0]} is not installed")
    if options.before and chosen:
        chosen["before"] = [replace(next(iter(chosen.values()))[0], tree=options.before)]
    return chosen


def compute_result(row: Row, timings: Mapping[Spec, Timing], options: Options) -> Result:
    """Return a row's entry in the result file."""
    ranked = {
        label: sorted((timings[spec] for spec in jobs), key=lambda timing: timing.seconds)
        for label, jobs in _choose_jobs(row, options).items()
    }
    fastest = {label: variants[0] for label, variants in ranked.items()}
    comparison = Comparison(fastest, options.costs, options.before)
    missing = [label for label in row.contenders if label not in ranked]
    has_lost_all_peers = missing and not list_peers(list(ranked))
    figure = Figure(math.nan) if has_lost_all_peers else row.measure.compute(comparison)
    seconds = {label: timing.seconds for label, timing in fastest.items()} | dict(figure.seconds)
    if row.claim and row.claim.compute_limit:
        seconds["limit"] = row.claim.compute_limit(comparison)
    if options.peer and fastest and comparison.ours.spec == Spec(comparison.ours.nbytes):
        seconds["peer"] = _time_peer(options.peer, comparison.ours.spec)
    result = _describe_row(row) | Result(
        figure=None if math.isnan(figure.value) else figure.value,
        reached=row.measure.meets_target(figure.value, row.target),
        seconds=seconds,
        values=dict(figure.values),
        contenders={label: list(map(describe_job, jobs)) for label, jobs in ranked.items()},
        missing=missing,
    )
    if figure.calls:
        result["calls"] = {name: dict(times) for name, times in figure.calls.items()}
    return result


def _describe_row(row: Row) -> Result:
    texts = ("system", "text", "emulated", "limit", "baseline")
    return Result(
        name=row.name,
        title=row.title,
        section=row.section,
        relation=row.measure.relation,
        target=row.target,
        claim={name: getattr(row.claim, name) for name in texts} if row.claim else None,
    )


def _time_peer(command: str, spec: Spec) -> float:
    rounds = 12 if spec.nbytes > 1e7 else 300
    words = [*shlex.split(command), "2", "1", f"{spec.nbytes / 1e6:g}", str(rounds)]
    try:
        return float(json.loads(subprocess.check_output(words, timeout=WITHIN))["median_round_s"])
    except (OSError, subprocess.SubprocessError, ValueError, KeyError) as error:
        raise Failed(f"{shlex.join(words)}: {error}") from None
