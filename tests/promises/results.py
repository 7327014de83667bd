"""Runs programs on two ranks, and compares their results with recorded ones.

A release records the results of programs.py once:

    PYTHONPATH=$PWD/src:$PWD python -m tests.promises.results > tests/promises/values/VERSION.json

All programs of a call share two processes and one service, but each is a job of its own.
"""

from __future__ import annotations

import json
import math
import os
import sys
import tempfile
from collections.abc import Iterable, Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

from tests.promises.program_rank import encode
from tests.support import PROCESS_LIMIT
from tests.support.daemons import running
from tests.support.polling import until

PROGRAMS = "tests.promises.programs"
RANK_SCRIPT = Path(__file__).with_name("program_rank.py")
RTOL, ATOL = 1e-5, 2e-6
"""Allow for float32 kernels that round differently on other CPUs and in other versions of torch."""


def run_programs(
    module: str, names: Iterable[str], folder: Path, **variables: str
) -> dict[str, list[Any]]:
    """Call functions of a module on two ranks, and return each function's results by rank."""
    names = list(names)
    words = [sys.executable, str(RANK_SCRIPT), module, *names]
    paths = filter(None, [os.environ.get("PYTHONPATH"), str(Path(__file__).parents[2])])
    with running(folder, 2, 2) as daemons:
        for _ in range(2):
            daemons.gradsum("table-server", "--coordinator", daemons.address)
        job = {
            "GRADSUM_COORDINATOR": daemons.address,
            "GRADSUM_STALL_TIMEOUT": str(PROCESS_LIMIT),
            "GLOO_SOCKET_IFNAME": "lo",
            "PYTHONPATH": os.pathsep.join(paths),
            "WORLD_SIZE": "2",
            "LOCAL_WORLD_SIZE": "2",
            **variables,
        }
        ranks = [daemons.spawn(words, RANK=r, LOCAL_RANK=r, **job) for r in "01"]

        def has_ended() -> bool:
            codes = [rank.poll() for rank in ranks]
            return any(codes) or None not in codes

        until(has_ended, 3 * PROCESS_LIMIT, "the programs have ended")
        assert not any(rank.poll() for rank in ranks), "\n".join(r.err[-4000:] for r in ranks)
    results = [json.loads((folder / f"results.{rank}").read_text()) for rank in "01"]
    return {name: [of_rank[name] for of_rank in results] for name in names}


def list_differences(old: Any, new: Any, where: str) -> Iterator[str]:
    """Yield a line for each value that differs. Only floats have a tolerance."""
    if isinstance(old, dict) and isinstance(new, dict) and old.keys() == new.keys():
        for key in old:
            yield from list_differences(old[key], new[key], f"{where}[{key!r}]")
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for index, pair in enumerate(zip(old, new, strict=True)):
            yield from list_differences(*pair, f"{where}[{index}]")
    elif isinstance(old, float) and isinstance(new, float):
        if not math.isclose(old, new, rel_tol=RTOL, abs_tol=ATOL):
            yield f"{where}: was {old}, is {new}"
    elif type(old) is not type(new) or old != new:
        yield f"{where}: was {old!r}, is {new!r}"


def assert_close(expected: Any, found: Any) -> None:
    """Compare results of ``run_programs`` with values of this process, which may be tensors."""
    differences = list(list_differences(encode(expected), found, "result"))
    assert not differences, "\n".join(differences)


def format_results(results: dict[str, list[Any]]) -> str:
    """Return JSON with one line for each program and rank."""
    entries = (
        f"{json.dumps(name)}: [\n" + ",\n".join(f"  {json.dumps(r)}" for r in ranks) + "\n]"
        for name, ranks in results.items()
    )
    return "{" + ",\n".join(entries) + "}\n"


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        results = run_programs(PROGRAMS, import_module(PROGRAMS).NAMES, Path(folder))
    sys.stdout.write(format_results(results))


if __name__ == "__main__":
    main()
