"""Tuning results as the tune_file stores them: one entry per job fingerprint.

A fingerprint consists of the tensor table's digest and the numbers of workers and servers, since
each of them changes which settings are fastest. One invalid entry makes the whole file invalid. No
I/O: text in, text out.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from gradsum.proto.limits import MAX_INT, MAX_SLICE
from gradsum.scheduler.plan.table import Table, TensorSpec
from gradsum.scheduler.tuning.tuner import WINDOWS, Setting

VERSION: Final = 1  # of the file's format
_BALLOT_NAME: Final = re.compile(r".+\.(rates|\d+ weights)( [0-9a-f]+)?")
"""The names that worker/data_parallel/optimizer/step_checks.py gives its ballots."""


@dataclass(frozen=True, slots=True)
class TuneRecord:
    """The setting that tuning chose for a job, and its step time in seconds."""

    fingerprint: str
    setting: Setting
    seconds: float
    state: str
    points: int  # settings that were tried


def digest_tensors(table: Table) -> bytes:
    """Return the digest of a job's own tensors, without the ballots by which ranks are compared.

    Ballots do not change which settings are fastest, and stored keys do not include them.
    """
    own = Table()
    own.extend(0, (spec for spec in table.since(0) if not _is_ballot(spec)))
    return own.digest


def _is_ballot(spec: TensorSpec) -> bool:
    return spec.dtype == "float64" and _BALLOT_NAME.fullmatch(spec.name) is not None


def fingerprint(digest: bytes, workers: int, servers: int) -> str:
    """Return the key of a job's tuning result. A job with the same key tries that result first."""
    return f"{digest.hex()}-{workers}w-{servers}s"


def dump(records: Mapping[str, TuneRecord]) -> str:
    """Serialize tuning results to the JSON format of a tune_file."""
    jobs = {
        key: {**r.setting._asdict(), "seconds": r.seconds, "state": r.state, "points": r.points}
        for key, r in sorted(records.items())
    }
    return json.dumps({"version": VERSION, "jobs": jobs}, indent=2) + "\n"


def parse(text: str | bytes) -> dict[str, TuneRecord]:
    """Parse the contents of a tune_file. Raise ValueError if they are invalid."""
    try:
        whole = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise ValueError(f"it is not JSON ({error})") from None
    if not isinstance(whole, dict) or whole.get("version") != VERSION:
        raise ValueError(f"it is not a tune_file of version {VERSION}")
    jobs = whole.get("jobs")
    if not isinstance(jobs, dict):
        raise ValueError("it has no jobs")
    return {key: _record(key, entry) for key, entry in jobs.items()}


def _record(key: str, entry: Any) -> TuneRecord:
    match entry:
        case {
            "slice_bytes": int(size),
            "window": int(window),
            "pack_bytes": int(pack),
            "seconds": float(seconds),
            "state": str(state),
            "points": int(points),
        }:
            usable = 1 <= size <= MAX_SLICE and 0 <= pack <= MAX_INT
            if usable and 1 <= window <= max(WINDOWS) and 0 < seconds < math.inf:
                return TuneRecord(key, Setting(size, window, pack), seconds, state, points)
    raise ValueError(f"the entry of job {key[:80]!r} is invalid")
