"""Runs the stages of CI so that they keep two cores busy, and reports the time of each."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

Lane = Sequence[str]

# Without root and Debian, the tests that need these tools are skipped.
INSTALL_TOOLS = (
    "tests/support/install_debian.sh nftables openssh-server openssh-client; "
    "tests/platforms/install.sh compiler; true"
)

STEPS: Sequence[Sequence[Lane]] = (
    (["make test"],),
    (
        ["make .venv/.installed-frameworks bytecode"],
        ["make device-library fake-cuda"],
        [INSTALL_TOOLS],
    ),
    (["make test-jobs"],),
    (["make test-cuda"], ["PER_CORE=0.5 make test-device"]),
)
"""The lanes of a step run side by side, and the commands of a lane one after the other."""

LIMIT = 85 * 60  # seconds
TIMED_OUT = 124  # the exit code of timeout(1)

_running: list[subprocess.Popen[str]] = []


class Stage(NamedTuple):
    command: str
    code: int
    seconds: float
    loop_seconds: float
    output: str


def time_loop() -> float:
    """Return the processor seconds of a fixed loop, by which hosts can be compared."""
    start = time.thread_time()
    total = 0
    for number in range(5_000_000):
        total += number % 7
    return time.thread_time() - start


def run_stage(command: str, deadline: float, is_live: bool) -> Stage:
    """Run a shell command. With ``is_live``, print its output as it comes."""
    loop_seconds = time_loop()
    start = time.monotonic()
    words = ["timeout", "--kill-after=30", f"{max(deadline - start, 1):.0f}", "sh", "-xc", command]
    lines = []
    with subprocess.Popen(
        words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace"
    ) as process:
        _running.append(process)
        for line in process.stdout or ():
            lines.append(line)
            if is_live:
                print(line, end="", flush=True)
    seconds = time.monotonic() - start
    return Stage(command, process.returncode, seconds, loop_seconds, "".join(lines))


def run_lane(lane: Lane, deadline: float, is_live: bool) -> list[Stage]:
    """Run commands until one fails."""
    stages = []
    for command in lane:
        stages.append(run_stage(command, deadline, is_live))
        if stages[-1].code:
            break
    return stages


def run_step(lanes: Sequence[Lane], deadline: float) -> list[Stage]:
    """Run lanes side by side. The output of the others follows that of the first."""
    with ThreadPoolExecutor() as pool:
        first = pool.submit(run_lane, lanes[0], deadline, True)
        others = [pool.submit(run_lane, lane, deadline, False) for lane in lanes[1:]]
        try:
            live = first.result()
            beside = [stage for future in others for stage in future.result()]
        finally:
            for process in _running:  # each has its own process group, which Ctrl-C does not reach
                process.terminate()
    for stage in beside:
        print(stage.output, end="", flush=True)
    return live + beside


def print_report(stages: Sequence[Stage], seconds: float) -> None:
    """Print the times, and then pytest's closing lines."""
    print("\nseconds  fixed loop  exit code")
    for stage in stages:
        print(f"{stage.seconds:7.0f} {stage.loop_seconds:11.2f} {stage.code:10}  {stage.command}")
    print(f"{seconds:7.0f} in all; some stages run side by side")
    for stage in stages:
        if stage.code == TIMED_OUT:
            print(f"CI reached its time limit in {stage.command}")
        for line in re.findall(r"^\d+ (?:passed|failed|error).*", stage.output, re.MULTILINE):
            print(line)


def run_steps(steps: Sequence[Sequence[Lane]], limit: float) -> int:
    """Run steps until one fails or ``limit`` seconds have passed, and return the exit code."""
    start = time.monotonic()
    stages: list[Stage] = []
    for lanes in steps:
        stages += run_step(lanes, start + limit)
        if any(stage.code for stage in stages):
            break
    print_report(stages, time.monotonic() - start)
    return next((stage.code for stage in stages if stage.code), 0)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the stages end too
    sys.exit(run_steps(STEPS, LIMIT))
