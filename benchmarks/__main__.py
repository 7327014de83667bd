"""Measure rows of benchmarks/rows.py, write one result file, and print it.

Each figure comes from jobs that took turns. Beside each time stand the CPU seconds of
all processes per GB on the wire. Unless a title says otherwise, sums with a link rate have 4
workers and 4 servers and 32 MB; the others have 2 workers and 1 server over loopback TCP.
Rows beside Python or launches, at 1 Gbit/s, and ``far`` have 2 of each. Shaped links need root.

``--peer COMMAND`` runs ``COMMAND WORKERS SERVERS MB ROUNDS`` after the sums with default settings.
It must print a JSON object with the seconds of a median round as ``median_round_s``.

The exit code is 1 if a job has failed, if a plot or costs could not be written, or if a figure is
worse than its guard: the published figure on this kind of processor, with a margin for noise.
"""

from __future__ import annotations

import argparse
import json
import signal
import sys
from collections.abc import Sequence
from contextlib import nullcontext
from fnmatch import fnmatch
from functools import partial
from pathlib import Path
from typing import Any, Final

from benchmarks import manual
from benchmarks.driver import Options, measure_rows
from benchmarks.gpu.rows import shrink_row
from benchmarks.guards import check_guards, name_processor, update_guards
from benchmarks.harness.checkout import check_out
from benchmarks.harness.errors import Failed, Unavailable
from benchmarks.harness.gpus import describe_gpus
from benchmarks.harness.results import (
    Result,
    describe_run,
    drop_samples,
    merge_results,
    read_results,
    write_results,
)
from benchmarks.report import NAME_WIDTH, format_row
from benchmarks.row import Row
from benchmarks.rows import (
    COST_ROWS,
    CUDA_ROWS,
    GPU_RATE_ROWS,
    GPU_SPEED_ROWS,
    HEADLINES,
    ROWS,
    SCALE_ROWS,
    SHORT_ROWS,
)
from benchmarks.scale.costs import KINDS
from benchmarks.scale.machines import Machine, parse_machine
from benchmarks.scale.rows import create_row
from tests.scheduler.simulator.costs import MEASURED

SKIPPED: Final = 77  # the exit code of skipped tests in Automake and Meson
_CITED: Final = manual.list_cited_rows()
_EMULATED: Final = (*CUDA_ROWS, *SCALE_ROWS)
_REAL: Final = (*GPU_SPEED_ROWS, *GPU_RATE_ROWS)
_PAPER: Final = [
    row
    for row in ROWS
    if (row.name in _CITED or row.target is not None or row.claim)
    and row not in (*_EMULATED, *_REAL)
]
SUITES: Final[dict[str, tuple[str, Sequence[Row]]]] = {
    "run": ("any rows; by default all", ROWS),
    "short": ("the data plane against its targets", SHORT_ROWS),
    "paper": ("all figures and targets but those on GPUs, with plots", _PAPER),
    "cuda": ("steps on emulated GPUs against NCCL; use make bench-cuda", _EMULATED),
    "gpu-fast": ("calls and steps on a real GPU against NCCL; use make gpu", GPU_SPEED_ROWS),
    "gpu-rates": ("the rates that the models assume; use make gpu", GPU_RATE_ROWS),
    "costs": ("the simulator's CPU costs", list(COST_ROWS.values())),
}


def parse_arguments(words: Sequence[str]) -> argparse.Namespace:
    """Parse the command line, exiting with code 2 if it is invalid."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks")
    commands = parser.add_subparsers(dest="command", required=True)
    for name, (summary, rows) in SUITES.items():
        add = commands.add_parser(
            name,
            help=summary,
            description=__doc__,
            epilog="rows:\n" + "\n".join(f"  {row.name:{NAME_WIDTH}}{row.title}" for row in rows),
            formatter_class=argparse.RawDescriptionHelpFormatter,
        ).add_argument
        match = partial(_match_rows, rows, by_claim=name == "paper")
        words_help = "names; patterns: 'sim*'; summary: the headlines; manual: all it shows"
        add("rows", nargs="*", type=match, metavar="ROW", help=words_help)
        add("--before", metavar="COMMIT", help="compare with this commit, or a checkout directory")
        add("--peer", metavar="COMMAND", help="compare with another system")
        add("--turns", type=int, help="turns of each job (default 7; fewer if rounds are long)")
        add("--runs", type=int, help="runs of each row, whose median counts (default 1 or 3)")
        add("--costs", type=Path, default=MEASURED, metavar="FILE", help="the simulator's costs")
        add("--set", action="append", default=[], metavar="NAME=VALUE", help="a setting of gradsum")
        add("--results", type=Path, default=f"build/{name}.json", help="default: %(default)s")
        add("--resume", action="store_true", help="keep the rows that the file has already")
        if name == "paper":
            add("--out", type=Path, default="build/paper", help="the directory for the plots")
        elif name == "cuda":
            summary = "another machine for the scale model, such as 4x40,link=100,compute=2"
            add("--machine", type=_parse_machine, metavar="[NAME,]FIELD=VALUE,...", help=summary)
            add("--kind", action="append", choices=KINDS, help="what it trains (default fsdp)")
        elif name.startswith("gpu-"):
            add("--tiny", action="store_true", help="measure with little data, to rehearse")
        elif name == "costs":
            add("--out", type=Path, metavar="FILE", help="write the costs for --costs")
    add = commands.add_parser("show", help="print a result file again").add_argument
    add("results", type=Path, metavar="FILE")
    add("--out", type=Path, metavar="DIRECTORY", help="also draw its plots")
    summary = "write the rows of result files into the manual and the guards; other rows stay"
    add = commands.add_parser("publish", help=summary).add_argument
    add("results", type=Path, metavar="FILE", nargs="*", default=[manual.RESULTS])
    summary = "why this row, or the rows of this pattern, lost a guard; guards.json keeps it"
    add("--reason", nargs=2, action="append", default=[], metavar=("ROW", "TEXT"), help=summary)
    args = parser.parse_args(words)
    if args.command == "cuda":
        if args.kind and not args.machine:
            parser.error("--kind needs --machine; select published rows as in 'scale-*-ddp'")
        if args.machine and (args.rows or args.resume):
            parser.error("--machine takes neither rows nor --resume; select its rows with --kind")
    return args


def _parse_machine(text: str) -> Machine:
    try:
        return parse_machine(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _match_rows(rows: Sequence[Row], pattern: str, *, by_claim: bool) -> list[str]:
    names = [row.name for row in rows if fnmatch(row.name, pattern)]
    chosen = {"summary": HEADLINES, "manual": _CITED}.get(pattern, ())
    names += [row.name for row in rows if row.name in chosen]
    if by_claim:
        system = pattern.lower()
        names += [row.name for row in rows if row.claim and row.claim.system.lower() == system]
    if names:
        return names
    choices = ", ".join(row.name for row in rows)
    raise argparse.ArgumentTypeError(f"no row {pattern!r}; choose from {choices}")


def select_rows(args: argparse.Namespace) -> list[Row]:
    """Return the rows that a suite's command line asks for."""
    if machine := vars(args).get("machine"):
        kinds = args.kind or ["fsdp"]
        return [create_row("custom", machine, kind) for kind in KINDS if kind in kinds]
    selected = {name for names in args.rows for name in names}
    rows = [row for row in SUITES[args.command][1] if not selected or row.name in selected]
    return list(map(shrink_row, rows)) if vars(args).get("tiny") else rows


def _run_suite(args: argparse.Namespace, words: Sequence[str]) -> None:
    """Measure the selected rows, and print each group as soon as it is in the file."""
    rows = select_rows(args)
    settings = tuple((k.upper(), v) for k, _, v in (text.partition("=") for text in args.set))
    run, results = describe_run(words), list[Result]()
    if args.command.startswith("gpu-"):
        run["machine"] |= describe_gpus()
    if args.resume and args.results.exists():
        earlier = read_results(args.results)
        if name_processor(earlier) != name_processor(run):
            origin = f"{args.results} was measured on {name_processor(earlier)}"
            raise Failed(f"{origin}; measure the other rows with --results FILE, and publish both")
        results = [row for row in earlier.pop("rows") if "seconds" in row]
        run = earlier | {"resumed": [*earlier.get("resumed", ()), run]}
        rows = [row for row in rows if all(row.name != kept["name"] for kept in results)]
        origin = f"the run of {earlier['date']} at commit {earlier['commit']}"
        print(f"benchmarks: keeping {len(results)} rows of {origin}", file=sys.stderr)
    with check_out(args.before) if args.before else nullcontext() as before:
        options = Options(before, args.peer, args.turns, args.costs, settings, args.runs)
        write_results(args.results, run, results)  # or --resume could continue an older run
        for group in measure_rows(rows, options):
            results += group
            write_results(args.results, run, results)
            _print_rows(read_results(args.results)["rows"][-len(group) :])


def _print_rows(rows: Sequence[Result]) -> None:
    for row in rows:
        print("\n".join(format_row(row)), flush=True)
    for message in dict.fromkeys(row["failed"] for row in rows if "failed" in row):
        print(f"benchmarks: {message}", file=sys.stderr, flush=True)


def _list_claim_plots() -> dict[str, list[str]]:
    """Return the file of each published system's plot, and the names of its rows."""
    plots: dict[str, list[str]] = {}
    for row in ROWS:
        if row.claim:
            plots.setdefault(f"{row.claim.system.lower()}.png", []).append(row.name)
    return plots


def _draw_plots(rows: Sequence[Result], folder: Path) -> None:
    """Draw each plot whose rows were selected, and raise Failed if one was not measured."""
    from benchmarks.plots import draw_plot  # only this needs matplotlib

    folder.mkdir(parents=True, exist_ok=True)
    selected = {row["name"]: row for row in rows}
    missing = []
    for file, names in (manual.list_plots() | _list_claim_plots()).items():
        panels = [selected[name] for name in names if name in selected]
        if not panels or (not panels[0]["claim"] and len(panels) < len(names)):
            continue
        (folder / file).unlink(missing_ok=True)
        if all("seconds" in row for row in panels):
            draw_plot(panels, folder / file)
            print(f"wrote {folder / file}")
        else:
            missing += [row["name"] for row in panels if "seconds" not in row]
    if missing:
        raise Failed(f"not measured: {', '.join(missing)}")


def _publish(runs: Sequence[dict[str, Any]], reasons: Sequence[Sequence[str]]) -> None:
    """Write the runs' rows into the guards, and the cited ones into the manual. Other rows stay.

    Raises Failed, and changes nothing, if a cited row has failed or is in no file, or if a guard
    is lost without a reason.
    """
    cited, new = manual.list_cited_rows(), {row["name"] for run in runs for row in run["rows"]}
    if not any("seconds" in row for run in runs for row in run["rows"]):
        raise Failed("these files have no measured row")
    names = [row.name for row in ROWS if row.name in cited]
    merged = read_results(manual.RESULTS)
    for run in runs:
        merged = merge_results(merged, run, names)
    rows = [row for row in merged["rows"] if "seconds" in row]
    if missing := cited - {row["name"] for row in rows}:
        target = "bench-cuda" if missing <= {row.name for row in _EMULATED} else "paper"
        raise Failed(f"not measured: {', '.join(sorted(missing))}; run make {target} ARGS=--resume")
    record = read_results(manual.GUARDS)
    latest = {row["name"]: {"run": run} | row for run in runs for row in run["rows"]}
    update_guards(record, {"rows": latest.values()}, reasons)
    pages = {page: manual.fill_page(page.read_text("utf-8"), merged) for page in manual.PAGES}
    outdated = {n for plot in manual.list_plots().values() if new & set(plot) for n in plot}
    if outdated:
        _draw_plots([row for row in rows if row["name"] in outdated], manual.PLOTS)
    write_results(manual.RESULTS, merged, [drop_samples(row) for row in rows])
    manual.GUARDS.write_text(json.dumps(record, indent=1) + "\n", "utf-8")
    for page, text in pages.items():
        page.write_text(text, "utf-8")


def _write_costs(rows: Sequence[Result], path: Path) -> None:
    """Write the file that ``--costs`` reads."""
    measured = {row["name"]: row["values"] for row in rows if "values" in row}
    costs: dict[str, Any] = {}
    for kind, row in COST_ROWS.items():
        if row.name not in measured:
            raise Failed(f"--out needs the row {row.name}")
        for name, value in measured[row.name].items():
            role, thread, unit = name.split(".")
            costs.setdefault(kind, {}).setdefault(role, {}).setdefault(thread, {})[unit] = value
    path.write_text(json.dumps(costs, indent=2) + "\n", encoding="utf-8")


def main(words: Sequence[str]) -> int:
    """Run the command and return its exit code."""
    args = parse_arguments(words)
    try:
        if args.command == "publish":
            _publish([read_results(path) for path in args.results], args.reason)
            return 0
        if args.command == "show":
            _print_rows(read_results(args.results)["rows"])
        else:
            _run_suite(args, words)
        rows = read_results(args.results)["rows"]
        if out := vars(args).get("out"):
            (_write_costs if args.command == "costs" else _draw_plots)(rows, out)
        lost, unguarded = check_guards(read_results(manual.GUARDS), read_results(args.results))
        for message in (*unguarded, *lost):
            print(f"benchmarks: {message}", file=sys.stderr)
        return int(bool(lost) or any("failed" in row for row in rows))
    except (Unavailable, Failed, OSError, json.JSONDecodeError) as error:
        print(f"benchmarks: {error}", file=sys.stderr)
        return SKIPPED if isinstance(error, Unavailable) else 1


def _exit_once(*_: object) -> None:
    """Exit, which removes labs and processes. make may repeat the signal during that."""
    signal.signal(signal.SIGTERM, lambda *_: None)
    sys.exit(143)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, _exit_once)
    sys.exit(main(sys.argv[1:]))
