"""The common arguments and the result file of the programs that benchmarks/ runs on each rank."""

from __future__ import annotations

import argparse
import json
import os
from pathlib import Path
from typing import Any


def arguments(description: str | None) -> argparse.ArgumentParser:
    """Return a parser with the arguments that benchmarks/place.py passes to all programs."""
    found = argparse.ArgumentParser(description=description)
    found.add_argument("--warmup", type=int, required=True, help="steps that are not timed")
    found.add_argument("--steps", type=int, required=True, help="timed steps")
    found.add_argument("--result", type=Path, required=True, metavar="FILE", help="the result file")
    return found


def publish(file: Path, result: dict[str, Any]) -> None:
    """Write the result file, on rank 0 only."""
    if os.environ["RANK"] == "0":
        file.write_text(json.dumps({"usage": {}} | result), encoding="utf-8")
