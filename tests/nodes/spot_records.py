"""For the workers of spot_machines.py, which import it as ``spot_records``."""

import json
import os
import time
from pathlib import Path

import gradsum

FOLDER, MACHINE = Path(os.environ["SPOT_FOLDER"]), os.environ.get("SPOT_MACHINE", "")
PACE = float(os.environ.get("SPOT_PACE", 0.2))  # seconds of a step, until the file "finish" exists


def report(event, **values):
    values |= {"event": event, "machine": MACHINE, "pid": os.getpid(), "time": time.monotonic()}
    with open(FOLDER / "records.jsonl", "a") as file:
        file.write(json.dumps(values) + "\n")


def is_finishing():
    return (FOLDER / "finish").exists()


def end_step(step):
    report("step", step=step, size=gradsum.size(), coordinator=os.environ["GRADSUM_COORDINATOR"])
    time.sleep(0 if is_finishing() else PACE)


def reach(moment):
    """Stay at a moment for as long as the test has a file of that name, to lose a machine then."""
    if (FOLDER / moment).exists():
        report(moment)
        deadline = time.monotonic() + 150
        while (FOLDER / moment).exists() and time.monotonic() < deadline:
            time.sleep(0.02)
