"""``python -m tests.oracle.run``: PyTorch's tests on gloo and on gradsum, and what differs.

Each test is a job of its own on a service that stands, of 8 processes; those that are skipped then
are tried with 4. A result is "passed", "skipped" with torch's
reason, or "failed" with the end of its traceback. Exit code 0: every test that passes with gloo
passes with gradsum, with and without keys, or is in EXCEPTIONS.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
import unittest
from pathlib import Path
from typing import Any, Final

from gradsum.proto.transport.keys import generate
from tests.oracle.exceptions import EXCEPTIONS
from tests.support.daemons import running
from tests.support.frozen_heap import frozen_heap

RANKS: Final = (8, 4)
WITH_KEYS: Final = "gradsum with keys"
"""Each rank counts as a machine of its own, so that every call is encrypted."""


class Results(unittest.TestResult):
    """One line and one entry for each test."""

    def __init__(self) -> None:
        super().__init__()
        self.found: dict[str, list[str]] = {}
        self._since = 0.0

    def startTest(self, test: unittest.TestCase) -> None:
        super().startTest(test)
        self._since = time.monotonic()

    def _note(self, test: unittest.TestCase, how: str, why: str = "") -> None:
        name = test.id().rpartition(".")[2]
        self.found[name] = [how, why]
        seconds = time.monotonic() - self._since
        print(f"{how:8} {seconds:6.1f} s  {name}  {why[-160:]!r}", file=sys.stderr, flush=True)

    def addSuccess(self, test: unittest.TestCase) -> None:
        self._note(test, "passed")

    def addSkip(self, test: unittest.TestCase, reason: str) -> None:
        self._note(test, "skipped", reason)

    def addFailure(self, test: unittest.TestCase, err: Any) -> None:
        self._note(test, "failed", self._exc_info_to_string(err, test)[-1500:])  # type: ignore[attr-defined]

    addError = addFailure


def run_tests(only: list[str]) -> dict[str, list[str]]:
    """Run tests in this process's forks; results by name."""
    with frozen_heap():
        from tests.oracle.suite import Oracle

    names = only or unittest.TestLoader().getTestCaseNames(Oracle)
    results = Results()
    unittest.TestSuite(Oracle(name) for name in names).run(results)
    return results.found


def on(backend: str, only: list[str], ranks: int) -> dict[str, list[str]]:
    """Run tests on a backend, in a process of its own."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "results.json")
        keys = {}
        if backend == WITH_KEYS:
            generate(Path(folder, "keys"))
            backend = "gradsum"
            keys = {"GRADSUM_KEYS": f"{folder}/keys", "ORACLE_MACHINES": f"{folder}/machines"}
        env = os.environ | keys | {"ORACLE_BACKEND": backend, "ORACLE_RANKS": str(ranks)}
        env |= {"GRADSUM_LOG_LEVEL": "ERROR", "OMP_NUM_THREADS": "1"}
        command = [sys.executable, "-m", "tests.oracle.run", "--results", str(file), *only]
        with running(Path(folder), ranks, 2, env=keys) as daemons:
            subprocess.run(command, env=env | {"GRADSUM_COORDINATOR": daemons.address}, check=True)
        found: dict[str, list[str]] = json.loads(file.read_text())
        return found


def on_all(backend: str, only: list[str], ranks: list[int]) -> dict[str, list[str]]:
    """The same with several numbers of processes, each for what no earlier one could run."""
    found: dict[str, list[str]] = {}
    for each in ranks:
        rest = [name for name, (how, _) in found.items() if how == "skipped"] if found else only
        again = on(backend, rest, each) if rest or not found else {}
        found |= {name: it for name, it in again.items() if it[0] != "skipped" or name not in found}
    return found


def compare(gloo: dict[str, list[str]], ours: dict[str, list[str]]) -> list[str]:
    """What passes with gloo and not with gradsum, without a reason."""
    return [
        f"{name}: {ours[name][0]}\n{ours[name][1]}"
        for name, (how, _) in gloo.items()
        if how == "passed" and ours[name][0] != "passed" and name not in EXCEPTIONS
    ]


def counts(found: dict[str, list[str]]) -> str:
    """For people."""
    kinds = [how for how, _ in found.values()]
    return ", ".join(f"{kinds.count(how)} {how}" for how in ("passed", "skipped", "failed"))


def main() -> int:
    """0 when nothing differs without a reason."""
    parser = argparse.ArgumentParser(prog="python -m tests.oracle.run", description=__doc__)
    parser.add_argument("tests", nargs="*", help="names; all by default")
    parser.add_argument(
        "--ranks",
        type=int,
        nargs="+",
        default=list(RANKS),
        metavar="N",
        help="processes of each test",
    )
    parser.add_argument("--results", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("--out", type=Path, metavar="FILE", help="write all results as JSON")
    args = parser.parse_args()
    if args.results:
        args.results.write_text(json.dumps(run_tests(args.tests)))
        return 0
    ours = ("gradsum", WITH_KEYS)
    results = {backend: on_all(backend, args.tests, args.ranks) for backend in ("gloo", *ours)}
    if args.out:
        args.out.write_text(json.dumps(results, indent=1))
    for backend, found in results.items():
        print(f"{backend}: {counts(found)}")
    worse = []
    for backend in ours:
        worse += [f"{backend}: {text}" for text in compare(results["gloo"], results[backend])]
    print("\n".join(worse) or "every test that passes with gloo passes with gradsum")
    return int(bool(worse))


if __name__ == "__main__":
    sys.exit(main())
