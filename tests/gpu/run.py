"""The GPU tests and benchmarks, with all results in one file. `make gpu` starts this.

It takes fourteen minutes at most, and exits with 1 if there is no CUDA device, or if a test or a
benchmark has failed.
"""

from __future__ import annotations

import argparse
import importlib.util
import json
import os
import signal
import subprocess
import sys
import tempfile
import xml.etree.ElementTree as xml
from pathlib import Path
from typing import Any

FOLDER = Path(__file__).parent
NEEDED = (
    "torch",
    "zmq",
    "msgpack",
    "uvloop",
    "psutil",
    "webencodings",
    "numpy",
    "pytest",
    "pytest_timeout",
    "hypothesis",
)
TIME_FACTOR = float(os.environ.get("GPU_TIME_FACTOR", 1))
"""Stretches the time limits, for a device or a machine that is much slower than usual."""
DOCTOR, TESTS, BENCHMARK = (TIME_FACTOR * seconds for seconds in (210, 350, 115))
"""Seconds for `gradsum doctor --device`, for all tests, and for each model."""
GRACE = 10.0
"""Seconds to stop what has taken longer."""
MODELS = ("resnet50", "gpt2")


def obstacle() -> str | None:
    """Why nothing can run here, with the remedy."""
    missing = [name for name in NEEDED if not importlib.util.find_spec(name)]
    if missing:
        return f"{sys.executable} lacks {', '.join(missing)}: install them, or set PYTHON="
    import torch

    if not torch.cuda.is_available():
        return (
            f"torch {torch.__version__} of {sys.executable} sees no CUDA device: on a machine with "
            "a GPU set PYTHON= to a Python whose torch has CUDA"
        )
    return None


def run(words: list[str], limit: float) -> tuple[int, str]:
    """The exit code and the output, which is also shown. 124: it did not end in time."""
    child = subprocess.Popen(words, stdout=subprocess.PIPE, text=True, start_new_session=True)
    try:
        said, _ = child.communicate(timeout=limit)
        code = child.returncode
    except subprocess.TimeoutExpired:
        said, code = _stop(child) + f"\nnot finished after {limit:g} s\n", 124
    print(said, end="", flush=True)
    return code, said


def _stop(child: subprocess.Popen[str]) -> str:
    """Ask a process to end, so that a launcher ends its job, and kill it if it does not."""
    child.terminate()
    try:
        return child.communicate(timeout=GRACE)[0]
    except subprocess.TimeoutExpired:
        os.killpg(child.pid, signal.SIGKILL)
        return child.communicate()[0]


def doctor() -> dict[str, Any]:
    """The report of `gradsum doctor --device`, which also describes the machine."""
    words = ["-m", "gradsum", "doctor", "--device", "--json", "--deadline", str(DOCTOR)]
    code, said = run([sys.executable, *words], DOCTOR + 3 * GRACE)
    found: dict[str, Any] = json.loads(said) if said.startswith("{") and code != 124 else {}
    return found | {"exit_code": code}


def tests() -> dict[str, Any]:
    """Names of the tests by outcome."""
    found: dict[str, Any] = {"passed": [], "failed": [], "skipped": []}
    with tempfile.TemporaryDirectory() as folder:
        report = Path(folder) / "tests.xml"
        words = ["-m", "pytest", "-q", "-m", "gpu", str(FOLDER), "-p", "no:cacheprovider"]
        code, _ = run([sys.executable, *words, f"--junitxml={report}"], TESTS)
        cases = xml.parse(report).iter("testcase") if report.exists() else ()
        for case in cases:
            outcome = {child.tag for child in case}
            kind = "skipped" if "skipped" in outcome else "failed" if outcome else "passed"
            found[kind].append(case.get("name"))
    return found | {"exit_code": code}


def benchmark(model: str, ranks: int, nbytes: int | None = None) -> dict[str, Any]:
    """Step times in milliseconds."""
    launcher = ["-m", "gradsum", "launch", "--standalone", "--servers", "2"]
    script = [sys.executable, str(FOLDER / "bench_rank.py"), "--model", model]
    if nbytes is not None:
        script += ["--bytes", str(nbytes)]
    code, said = run(
        [sys.executable, *launcher, "--nproc-per-node", str(ranks), "--", *script], BENCHMARK
    )
    lines = [line[line.index("{") :] for line in said.splitlines() if '{"bytes"' in line]
    found: dict[str, Any] = json.loads(lines[0]) if lines else {}
    return found | {"exit_code": code}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, default=Path("gpu.json"), help="the file of results")
    parser.add_argument("--bytes", type=int, help="shrink the benchmarks' models to this size")
    args = parser.parse_args()
    reason = obstacle()
    if reason is not None:
        print(f"make gpu: {reason}", file=sys.stderr)
        return 1
    import torch

    gpus = [torch.cuda.get_device_name(i) for i in range(torch.cuda.device_count())]
    found = {"torch": torch.__version__, "cuda": torch.version.cuda, "gpus": gpus}
    print(json.dumps(found), flush=True)
    found["doctor"] = doctor()
    found["tests"] = tests()
    found["benchmarks"] = {
        model: benchmark(model, max(2, len(gpus)), args.bytes) for model in MODELS
    }
    args.out.write_text(json.dumps(found, indent=2) + "\n")
    parts = [found["doctor"], found["tests"], *found["benchmarks"].values()]
    failed = any(part["exit_code"] for part in parts)
    print(f"make gpu: {'FAILED' if failed else 'passed'}, results in {args.out}")
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
