"""``make bench-short``: the speed of the data plane against its targets.

Each row is a ratio of medians of jobs that took turns. Beside each time stand the CPU seconds
of all processes per GB on the wire. Rows with a link rate have 4 workers and 4 servers that sum
32 MB, and need root; the others have 2 workers and 1 server over loopback TCP.

``--peer COMMAND`` runs ``COMMAND WORKERS SERVERS MB ROUNDS`` after the rows with default settings.
It must print a JSON object with the seconds of a median round as ``median_round_s``.
"""

from __future__ import annotations

import argparse
import json
import shlex
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from fnmatch import fnmatch
from itertools import groupby
from pathlib import Path
from typing import Final

from benchmarks.commands import Unavailable
from benchmarks.place import Failed
from benchmarks.prediction import predict_round
from benchmarks.short_rows import ROWS, Row
from benchmarks.turns.spec import ROOT, Spec
from benchmarks.turns.timing import Timing, time_in_turns
from gradsum.deploy.plan.costs import MEASURED

WITHIN: Final = 120  # seconds for another program


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of ``python -m benchmarks short``."""
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.description = __doc__
    parser.epilog = "rows:\n" + "\n".join(f"  {row.name:15}{row.title}" for row in ROWS)
    add = parser.add_argument
    add("rows", nargs="*", type=_match_rows, metavar="ROW", help="names, or patterns: 'plan*'")
    add("--before", metavar="COMMIT", help="compare with this commit, or a checkout directory")
    add("--peer", metavar="COMMAND", help="compare with another system")
    add("--turns", type=int, help="turns of each job (default 7; fewer on slow links)")
    add("--costs", type=Path, default=MEASURED, metavar="FILE", help="the planner's costs")
    add("--set", action="append", default=[], metavar="NAME=VALUE", help="a setting of gradsum")


def _match_rows(pattern: str) -> list[Row]:
    if rows := [row for row in ROWS if fnmatch(row.name, pattern)]:
        return rows
    names = ", ".join(row.name for row in ROWS)
    raise argparse.ArgumentTypeError(f"no row {pattern!r}; choose from {names}")


def run(args: argparse.Namespace) -> int:
    """Measure and print the selected rows. A missed target is marked, but is not an error."""
    settings = {name.upper(): value for name, _, value in (s.partition("=") for s in args.set)}
    rows = [
        replace(
            row,
            ours=row.ours.with_settings(**settings),
            others=tuple(other.with_settings(**settings) for other in row.others),
        )
        for row in ROWS
        if not args.rows or any(row in matched for matched in args.rows)
    ]
    with _check_out(args.before) if args.before else nullcontext() as before:
        for _, group in groupby(rows, _group_key):
            _measure_rows(list(group), before, args)
    return 0


def _group_key(row: Row) -> object:
    """Return a key that lets adjacent rows with the same workload and links share jobs."""
    spec = row.ours
    return (spec.mbit, spec.workers, spec.workload, spec.beside) if spec.mbit else row.name


def _measure_rows(rows: Sequence[Row], before: Path | None, args: argparse.Namespace) -> None:
    specs = [spec for row in rows for spec in (row.ours, *row.others)]
    specs += [replace(row.ours, tree=before) for row in rows if before]
    first = specs[0]
    turns = 2 if first.workload == "profile" else 3 if 0 < first.mbit < 1000 else 7
    try:
        timings = time_in_turns(specs, args.turns or turns)
    except Unavailable as why:
        for row in rows:
            print(f"{row.name:14}{row.title:62}skipped: {why}", flush=True)
        return
    for row in rows:
        print("\n".join(describe_row(row, timings, before, args.costs)), flush=True)
        if args.peer and row.ours == Spec(row.ours.nbytes):
            print(f"{'':14}{'peer':10}{_time_peer(args.peer, row.ours) * 1e3:9.3f} ms", flush=True)


def describe_row(
    row: Row, timings: Mapping[Spec, Timing], before: Path | None, costs: Path = MEASURED
) -> Iterator[str]:
    """Yield a line with the row's ratio and target, then a line for each job."""
    ours = timings[row.ours]
    if row.figure == "plan":
        predicted = predict_round(row.ours, costs)
        ratio, compared = predicted / ours.seconds, f"{'predicted':10}{predicted * 1e3:9.3f} ms"
    else:
        other = min((timings[spec] for spec in row.others), key=lambda each: each.seconds)
        ratio = {
            "time": ours.seconds / other.seconds,
            "cpu": ours.cpu_per_gb / other.cpu_per_gb,
            "speedup": other.seconds / ours.seconds,
            "kept": ours.median.kept,
        }[row.figure]
        compared = f"{'plain' if other.spec.system == 'gradsum' else other.spec.system:10}{other}"
    verdict = ""
    if row.target is not None:
        word = "ok" if row.meets_target(ratio) else "MISSED"
        verdict = f"  {row.relation} {row.target:g}  {word}"
    yield f"{row.name:14}{row.title:62}{ratio:5.2f}{verdict}"
    yield f"{'':14}{'gradsum':10}{ours}"
    yield f"{'':14}{compared}"
    if before:
        old = timings[replace(row.ours, tree=before)]
        yield f"{'':14}{'before':10}{old}, {old.seconds / ours.seconds:.2f} times as long"


def _time_peer(command: str, spec: Spec) -> float:
    rounds = 12 if spec.nbytes > 1e7 else 300
    words = [*shlex.split(command), "2", "1", f"{spec.nbytes / 1e6:g}", str(rounds)]
    try:
        return float(json.loads(subprocess.check_output(words, timeout=WITHIN))["median_round_s"])
    except (OSError, subprocess.SubprocessError, ValueError, KeyError) as error:
        raise Failed(f"{shlex.join(words)}: {error}") from None


@contextmanager
def _check_out(commit: str) -> Iterator[Path]:
    """Yield a directory with the files of a commit."""
    if Path(commit, "src", "gradsum").is_dir():
        yield Path(commit).resolve()
        return
    with tempfile.TemporaryDirectory(prefix="gradsum-before-") as folder:
        try:
            files = subprocess.check_output(["git", "archive", commit], cwd=ROOT, timeout=WITHIN)
            subprocess.run(["tar", "-x", "-C", folder], input=files, timeout=WITHIN, check=True)
        except (OSError, subprocess.SubprocessError) as error:
            raise Failed(f"--before {commit}: {error}") from None
        yield Path(folder)
