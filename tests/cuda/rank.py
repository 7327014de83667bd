"""The script of every rank. It runs cases, and records each in the file CASE.RANK.json."""

import argparse
import faulthandler
import functools
import json
import os
import time
import traceback
from importlib import import_module
from pathlib import Path

import torch
import torch.distributed as dist

from tests.cuda.cases import observations
from tests.cuda.cases.common import DEVICE, RANK, count_crossing_bytes, list_contexts

CASE_SECONDS = float(os.environ.get("CASE_SECONDS", 240))
"""After this time in one case, a rank prints its stacks and exits."""
TOLERANCE = 1e-4


def import_case(name):
    """Return the function of "MODULE.FUNCTION-WORD-WORD...", with the words as its arguments."""
    path, *words = name.split("-")
    module, function = path.split(".")
    case = getattr(import_module(f"tests.cuda.cases.{module}"), function)
    return functools.update_wrapper(functools.partial(case, *words), case)


def run_case(case):
    if torch.__version__ < getattr(case, "oldest_torch", "0"):
        return {"skipped": f"needs torch {case.oldest_torch}"}
    start = time.monotonic()
    crossed = count_crossing_bytes()
    first = observations.count_launches()
    try:
        value = case()
    except Exception:
        traceback.print_exc()
        return {"error": traceback.format_exc()}
    return {
        "value": value,
        "tolerance": getattr(case, "tolerance", TOLERANCE),
        "crossing_bytes": count_crossing_bytes() - crossed,
        "launches": observations.list_launches(first),
        "seconds": time.monotonic() - start,
    }


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("cases", nargs="+")
    parser.add_argument("--backend")
    parser.add_argument("--device-id", action="store_true")
    options = parser.parse_args()
    faulthandler.enable(all_threads=False)  # reading the stack of a running thread can crash
    cases = {name: import_case(name) for name in options.cases}
    if options.backend:
        torch.cuda.set_device(DEVICE)
        backend = None if options.backend == "default" else options.backend
        dist.init_process_group(backend, device_id=DEVICE if options.device_id else None)
    contexts = []
    for name, case in cases.items():
        faulthandler.dump_traceback_later(CASE_SECONDS, exit=True)
        record = run_case(case)
        record["new_contexts"] = [gpu for gpu in list_contexts() if gpu not in contexts]
        contexts += record["new_contexts"]
        Path(f"{name}.{RANK}.json").write_text(json.dumps(record))
    faulthandler.dump_traceback_later(CASE_SECONDS, exit=True)
    if options.backend and dist.is_initialized():
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
