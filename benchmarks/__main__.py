"""``python -m benchmarks``: measures cases one by one, and compares the results with targets."""

from __future__ import annotations

import argparse
import json
import platform
import signal
import statistics
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from benchmarks import costs, members, place, report, short, slices
from benchmarks.cases import CASES, Case
from benchmarks.commands import Unavailable
from benchmarks.links import remove_dead, require

SKIPPED = 77  # the exit code of skipped tests in Automake and Meson


def parse(words: Sequence[str] | None) -> argparse.Namespace:
    """Parse the command line, exiting with code 2 if it is invalid."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    running = commands.add_parser("run", help="measure cases")
    running.add_argument("cases", nargs="*", metavar="CASE", help="names or prefixes of names")
    running.add_argument("--all", action="store_true", help="run every case")
    running.add_argument("--repeat", type=int, default=1, help="runs per case; prints the median")
    running.add_argument("--rounds", type=int, help="timed rounds per run")
    running.add_argument(
        "--set",
        action="append",
        default=[],
        metavar="NAME=VALUE[,VALUE]",
        help="a setting, such as slice_bytes=64KiB,1MiB; each value is a run of its own",
    )
    running.add_argument("--out", type=Path, metavar="FILE", help="write all results as JSON")
    running.add_argument("--json", action="store_true", help="print JSON instead of text")
    comparing = commands.add_parser("compare", help="run two cases in turns, compare their times")
    comparing.add_argument("cases", nargs=2, metavar="CASE", choices=list(CASES))
    comparing.add_argument("--repeat", type=int, default=5, help="runs per case")
    comparing.add_argument("--rounds", type=int, help="timed rounds per run")
    short.add_arguments(commands.add_parser("short", help="the data plane against its targets"))
    slices.add_arguments(commands.add_parser("slices", help="automatic against fixed slice sizes"))
    costs.add_arguments(commands.add_parser("costs", help="CPU time of slices"))
    members.add_arguments(commands.add_parser("members", help="coordinator scalability"))
    commands.add_parser("list", help="list the cases and their targets")
    commands.add_parser("clean", help="remove network namespaces that killed runs have left")
    return parser.parse_args(words)


def chosen(args: argparse.Namespace) -> list[Case]:
    """Return the selected cases, expanded over all combinations of the ``--set`` values."""
    names = [n for n in CASES if args.all or any(_names(each, n) for each in args.cases)]
    cases = [CASES[name] for name in names]
    for setting in args.set:
        name, _, values = setting.partition("=")
        cases = [
            case.with_settings(**{name.upper(): value})
            for case in cases
            for value in values.split(",")
        ]
    return cases


def _names(word: str, case: str) -> bool:
    """Return whether ``word`` selects ``case``, by exact name or else as a prefix."""
    return word == case or (word not in CASES and case.startswith(word))


def run(args: argparse.Namespace) -> int:
    """Run the selected cases. Returns 0 if all targets were reached, 1 if not, and SKIPPED if no
    case could run on this machine."""
    found: list[dict[str, Any]] = []
    for case in chosen(args):
        if args.rounds:
            case = replace(case, rounds=args.rounds)
        if case.place == "links":
            try:
                require()
            except Unavailable as why:
                print(f"{case.name}: skipped, {why}", file=sys.stderr, flush=True)
                continue
        runs = []
        for number in range(args.repeat):
            print(
                f"{case.name} {dict(case.settings)} run {number + 1} of {args.repeat}",
                file=sys.stderr,
                flush=True,
            )
            runs.append(report.figures(case, place.measure(case), place.WARMUP))
        found.append(report.merge(runs))
        if not args.json:
            print(report.line(found[-1]), dict(case.settings) or "", flush=True)
    machine = {"kernel": platform.release(), "python": platform.python_version()}
    everything = {"machine": machine, "cases": found}
    if args.json:
        print(json.dumps(everything))
    if args.out:
        args.out.write_text(json.dumps(everything, indent=1), encoding="utf-8")
    if not found:
        return SKIPPED
    return 0 if all(map(report.reached, found)) else 1


def compare(args: argparse.Namespace) -> int:
    """Run two cases alternately, and print their median times and the ratio of these."""
    ratios = []
    for number in range(args.repeat):
        seconds = []
        for name in args.cases[:: 1 if number % 2 else -1]:  # the order affects the times
            case = replace(CASES[name], gloo=False, ddp=False)
            case = replace(case, rounds=args.rounds or case.rounds)
            found = report.figures(case, place.measure(case), place.WARMUP)
            seconds.append(found["median_seconds"]["gradsum"])
            if found["wrong"]:
                raise place.Failed(f"{name}: {found['wrong']} wrong elements")
        first, second = seconds[:: 1 if number % 2 else -1]
        ratios.append(first / second)
        print(f"{first:.4f} s, {second:.4f} s: {first / second:.3f}", flush=True)
    print(f"{args.cases[0]} by {args.cases[1]}: median {statistics.median(ratios):.3f}")
    return 0


def main(words: Sequence[str] | None = None) -> int:
    """Run the command and return its exit code."""
    args = parse(words)
    try:
        if args.command == "list":
            for case in CASES.values():
                print(
                    f"{case.name:28} {case.workers} workers, {case.servers} servers, "
                    f"{case.nbytes / 1e6:g} MB; targets {dict(case.targets)}"
                )
            return 0
        if args.command == "clean":
            print("removed:", *remove_dead())
            return 0
        return {
            "run": run,
            "compare": compare,
            "members": members.run,
            "costs": costs.run,
            "short": short.run,
            "slices": slices.run,
        }[args.command](args)
    except (Unavailable, place.Failed) as error:
        print(f"benchmarks: {error}", file=sys.stderr)
        return SKIPPED if isinstance(error, Unavailable) else 1


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # removes labs and processes
    sys.exit(main())
