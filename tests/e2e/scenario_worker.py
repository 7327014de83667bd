"""One worker process of a runner (``runner.py``): runs the scenarios that it is given.

A scenario arrives as the file ``task.RANK`` and is answered by ``result.RANK``. This process has no
time limits: the runner reads ``progress.RANK`` and kills it when the scenario stalls.
"""

from __future__ import annotations

import contextlib
import faulthandler
import json
import os
import sys
import threading
import time
import traceback
from importlib import import_module
from pathlib import Path
from typing import Any

from tests.e2e.doorbell import Doorbell
from tests.support.frozen_heap import freezing_imports, frozen_heap

with frozen_heap():
    import torch
    import torch._dynamo  # the first optimizer would import it

    import gradsum
    from gradsum.worker.session.global_session import default
    from tests.e2e.stage import DUMP_STACKS, Meeting, Place, Stage, publish, read_counters


def report_progress(file: int, parent: int) -> None:
    """Keep the bytes of sums received so far in a file. Exit if the test process has died."""
    while os.getppid() == parent:
        with contextlib.suppress(AttributeError):  # between jobs, or in local mode
            os.pwrite(file, b"%20d" % read_counters(default.client.session)["pulled"], 0)
        time.sleep(0.2)
    os._exit(1)


def run_scenario(task: dict[str, Any], rank: int, meeting: Meeting) -> Any:
    """Run one scenario as a job of its own, and return its value."""
    acts = vars(import_module(task["module"])).values()
    known = {each.name: each for act in acts for each in getattr(act, "scenarios", ())}
    what = known[task["name"]]
    stage = Stage(what, rank, Place(*task["place"]), meeting, 0)
    stage.meet()
    stage.enter()
    value = what.act(stage)
    gradsum.shutdown()
    return value


def main(folder: Path, rank: int, parent: int) -> None:
    """Run this rank's tasks until the file ``end`` exists or a scenario fails."""
    torch.set_num_threads(1)
    faulthandler.enable()
    faulthandler.register(DUMP_STACKS, chain=True)
    progress = os.open(folder / f"progress.{rank}", os.O_WRONLY | os.O_CREAT, 0o644)
    threading.Thread(target=report_progress, args=(progress, parent), daemon=True).start()
    inbox, outbox = folder / f"task.{rank}", folder / f"result.{rank}"
    task_bell, result_bell = (Doorbell(Path(f"{file}.bell")) for file in (inbox, outbox))
    while not (folder / "end").exists():
        if not inbox.exists():
            task_bell.wait(5.0)
            continue
        task = json.loads(inbox.read_text())
        inbox.unlink()
        try:
            with freezing_imports():
                value = run_scenario(task, rank, Meeting(Path(task["folder"]), rank))
            publish(outbox, value)
            result_bell.ring()
        except BaseException:
            traceback.print_exc()
            sys.stdout.flush()
            os._exit(1)  # an orderly exit could wait for the other ranks


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(os.environ["RANK"]), int(sys.argv[2]))
