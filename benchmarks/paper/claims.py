"""The central claim of each system, and the existing benchmark that measures it."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

from benchmarks import links, place, report
from benchmarks.cases import CASES
from benchmarks.comparison import Comparison
from benchmarks.short_rows import ROWS, in_lab
from benchmarks.turns.spec import ROOT, Spec
from benchmarks.turns.table import ROW_BYTES, draw_ids
from benchmarks.turns.timing import time_in_turns
from gradsum.deploy.plan.run import GOODPUT

_WITHIN: Final = 900.0  # seconds for one launched benchmark


class Claim(NamedTuple):
    """A system's claim, what its measurement emulates, and what its limit means."""

    system: str
    text: str
    emulated: str
    limit: str
    measure: Callable[[], list[Comparison]]


def _time_jobs(jobs: dict[str, Spec], turns: int, nbytes: float) -> Comparison:
    """Time jobs on shaped links. The limit is the time of ``nbytes`` on one link."""
    links.require()
    timings, mbit = time_in_turns(jobs.values(), turns), next(iter(jobs.values())).mbit
    seconds = {name: timings[spec].seconds for name, spec in jobs.items()}
    title = f"{mbit:g} Mbit/s" if mbit < 1000 else f"{mbit / 1000:g} Gbit/s"
    return Comparison(seconds, nbytes / (mbit * 1e6 / 8 * GOODPUT), title)


def _list_jobs(ours: Spec, peer: str) -> dict[str, Spec]:
    return {
        "gradsum": ours,
        "gradsum, keys": replace(ours, keys=True),
        peer: ours.with_gloo(),
    }


def _measure_sums() -> list[Comparison]:
    specs = map(in_lab, (200, 10_000))
    return [_time_jobs(_list_jobs(spec, "Gloo"), 5, spec.nbytes) for spec in specs]


def _measure_scheduling() -> list[Comparison]:
    spec = replace(next(row.ours for row in ROWS if row.name == "gpt2-gain"), keys=False)
    return [_time_jobs(_list_jobs(spec, "DDP over Gloo"), 3, spec.nbytes)]


def _measure_machines() -> list[Comparison]:
    links.require()
    case = CASES["machines-2x4-k2-relay"]
    found = report.figures(case, place.measure(case), place.WARMUP)
    if found["wrong"]:
        raise place.Failed(f"{case.name}: {found['wrong']} wrong elements")
    ours, gloo = (found["median_seconds"][name] for name in ("gradsum", "gloo"))
    return [Comparison({"gradsum": ours, "Gloo": gloo}, found["share"] * ours, "50 Mbit/s")]


def _measure_tables() -> list[Comparison]:
    table = Spec(1 << 30, workload="table", ids=4096, zipf=1.1, workers=4, servers=4, mbit=200)
    jobs = {
        "gradsum, hosted": replace(table, hosted=True),
        "gradsum, hosted, keys": replace(table, hosted=True, keys=True),
        "gradsum, replicated": table,
        "DDP over Gloo": replace(table, system="gloo"),
    }
    return [_time_jobs(jobs, 20, len(np.unique(draw_ids(table, 0, 1))) * ROW_BYTES)]


def _launch(ranks: int, module: str, *words: str) -> list[Comparison]:
    """Run a benchmark under the launcher, and read the result that it writes."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "result.json")
        command = [sys.executable, "-m", "gradsum", "launch", "--standalone"]
        command += [f"--nproc-per-node={ranks}", "--servers=1", "--", sys.executable, "-m", module]
        try:
            subprocess.run(
                [*command, *words, "--out", str(path)],
                cwd=ROOT,
                capture_output=True,
                timeout=_WITHIN,
                check=True,
            )
        except subprocess.SubprocessError as error:
            output = (getattr(error, "stderr", None) or b"").decode(errors="replace")
            raise place.Failed(f"{error}\n{output[-2000:]}") from None
        return [Comparison(**json.loads(path.read_text("utf-8")))]


CLAIMS: Final = (
    Claim(
        "BytePS",
        "Spare CPU machines beat all-reduce: a sum of 32 MB, 4 workers and 4 servers",
        "the links",
        "one copy of the tensor on a link",
        _measure_sums,
    ),
    Claim(
        "ByteScheduler",
        "Priorities hide communication behind computation: a step of a GPT-2 of 16 MB",
        "the links",
        "complete overlap",
        _measure_scheduling,
    ),
    Claim(
        "Herring",
        "Each machine sends one copy: a sum of 16 MB on 2 machines of 4 workers",
        "the machines and links",
        "one copy per machine",
        _measure_machines,
    ),
    Claim(
        "Parallax",
        "Sparse tables belong on servers: a step of a 1 GB table, 4 workers, Zipf ids",
        "the links",
        "a worker's own rows on its link",
        _measure_tables,
    ),
    Claim(
        "HetPipe",
        "Pipelines put small, slow GPUs to use: a step on 8 unequal devices",
        "the devices, by sleeping",
        "all devices always busy",
        partial(_launch, 8, "benchmarks.pipeline", "mixed"),
    ),
    Claim(
        "FastMoE",
        "Expert parallelism is cheap: a step of Mixtral with 64 experts on 2 ranks",
        "nothing",
        "a rank's computation alone",
        partial(_launch, 2, "benchmarks.moe", "--shapes=fine", "--steps=15"),
    ),
    Claim(
        "PipeTransformer",
        "Freezing shrinks a pipeline: 10 epochs of fine-tuning MiniLM on 2 ranks",
        "nothing; the peer is gradsum's own pipeline without freezing",
        "only the active blocks, without a bubble (estimated)",
        partial(_launch, 2, "benchmarks.freezing", "pipeline", "--ends"),
    ),
)
