"""Run everything that needs a real GPU, in three parts of at most eight minutes each.

  right  gradsum doctor --device, the GPU tests, and training against torchrun's weights
  fast   collectives and training steps on two emulated machines, against the real NCCL
  rates  the bus, payload threads, connections, and three machines with CPU servers

Each part writes a file of its name as it goes. One that fails or hangs does not stop the next.
The exit code is 1 if any has. One GPU is enough. The emulated machines need root.
"""

from __future__ import annotations

import argparse
import math
import os
import signal
import sys
import time
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from benchmarks.harness.errors import Unavailable
from benchmarks.harness.gpus import TIME_FACTOR, list_gpus
from benchmarks.harness.links import Lab
from benchmarks.harness.spec import ROOT, Tcp

FILES: Final = {"right": "right.jsonl", "fast": "fast.json", "rates": "rates.json"}
LIMIT: Final = 8 * 60 * TIME_FACTOR  # seconds for each part

_PACKAGES: Final = "gradsum pytest xdist pytest_timeout hypothesis accelerate transformers".split()
_CORES_PER_TEST: Final = 2


def parse_arguments(words: Sequence[str]) -> argparse.Namespace:
    """Parse the command line, exiting with code 2 if it is invalid."""
    parser = argparse.ArgumentParser(
        "python -m benchmarks.gpu",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("parts", nargs="*", choices=list(FILES), help="by default all")
    add("--out", type=Path, default="build/gpu", help="the results' folder (default %(default)s)")
    add("--tiny", action="store_true", help="measure with little data, to rehearse")
    return parser.parse_args(words)


def check_machine(parts: Sequence[str]) -> None:
    """Raise Unavailable, with the remedy, if the parts cannot run here."""
    install = f"run {sys.executable} -m pip install -e '.[test]', or set PYTHON="
    if missing := [name for name in _PACKAGES if find_spec(name) is None]:
        raise Unavailable(f"this Python lacks {', '.join(missing)}: {install}")
    if not list((ROOT / "proto/kernels").glob("_native*.so")):
        raise Unavailable(f"this clone has no C kernels: with a C compiler, {install}")
    try:
        list_gpus()
    except Unavailable as error:
        remedy = "on a machine with a GPU, set PYTHON= to a Python whose torch has CUDA"
        raise Unavailable(f"{error}: {remedy}") from None
    # The links need root and some tools. Only those with a rate need the kernel's token buckets.
    mbit = math.inf if set(parts) == {"right"} else 1000
    with Lab(["w0"], mbit, tcp=Tcp(small_buffers=False)):
        pass


def list_commands(part: str, results: Path, *, is_tiny: bool) -> list[list[str]]:
    """Return the commands of a part, which write to ``results``."""
    if part != "right":
        words = [sys.executable, "-m", "benchmarks", f"gpu-{part}", f"--results={results}"]
        return [[*words, "--tiny"] if is_tiny else words]
    pytest = [sys.executable, "-m", "pytest", "tests/gpu", "-v", "-rfEs", "-p", "no:cacheprovider"]
    pytest += ["-p", "tests.gpu.outcomes", f"--outcomes={results}"]
    workers = max(len(os.sched_getaffinity(0)) // _CORES_PER_TEST, 1)
    together = ["-m", "gpu and not alone", f"--numprocesses={workers}", "--dist=worksteal"]
    return [[*pytest, *together], [*pytest, "-m", "gpu and alone"]]


def run_parts(parts: Sequence[str], folder: Path, *, is_tiny: bool) -> int:
    """Run parts, print their outcomes, and return the exit code."""
    from benchmarks.gpu.parts import run_part  # it needs what ``check_machine`` looks for

    variables = os.environ | {
        "PYTHONPATH": os.pathsep.join([str(ROOT / "src"), str(ROOT)]),
        "PYTHONUNBUFFERED": "1",
        "OMP_NUM_THREADS": "1",
        "TEST_FORKS": "0",  # a fork cannot use a driver that its parent has started
    }
    folder.mkdir(parents=True, exist_ok=True)
    lines = []
    outcomes = set()
    for part in parts:
        results = folder / FILES[part]
        results.unlink(missing_ok=True)
        commands = list_commands(part, results.resolve(), is_tiny=is_tiny)
        start = time.monotonic()
        outcome = run_part(commands, LIMIT, variables)
        outcomes.add(outcome)
        lines.append(f"make gpu: {part} {outcome} ({time.monotonic() - start:.0f} s, {results})")
    print(*lines, sep="\n")
    return 0 if outcomes == {"passed"} else 1


def main(words: Sequence[str]) -> int:
    """Run the command and return its exit code."""
    args = parse_arguments(words)
    parts = args.parts or list(FILES)
    try:
        check_machine(parts)
        return run_parts(parts, args.out, is_tiny=args.tiny)
    except (Unavailable, OSError) as error:
        print(f"make gpu: {error}", file=sys.stderr)
        return 1


if __name__ == "__main__":
    for number in signal.SIGINT, signal.SIGTERM:  # so that the parts never inherit SIG_IGN
        signal.signal(number, signal.default_int_handler)
    sys.exit(main(sys.argv[1:]))
