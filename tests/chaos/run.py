"""``make chaos``: real jobs under real faults, until so many have happened or time is over.

Each job gets some faults one after the other. After each, every rank that is left must go on within
GO_ON seconds; at the end every element of every sum is judged, and everybody who was not made to
fail must end with 0. A seed replays the same faults on the same members, as far as processes can
be made to do the same twice.
"""

from __future__ import annotations

import argparse
import json
import random
import shutil
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Collection
from pathlib import Path
from typing import Any, Final

import pytest

from tests.chaos.cluster import Cluster
from tests.chaos.faults import GOOD, Fault
from tests.chaos.kinds import KINDS, SLOW, leaving

BAD: Final = Fault(drop=0.01, repeat=0.02, late=0.05, by=0.02)
FAULTS_A_JOB: Final = 12
JOBS_A_CLUSTER: Final = 5
MOST_SERVERS: Final = 4


class Run:
    """Counts what has happened. ``quick``: faults are short, and nobody is silent for a lease;
    ``machines``: so many with relays, else some clusters have two; ``kinds``: no others happen."""

    def __init__(
        self,
        seed: int,
        faults: int,
        seconds: float,
        quick: bool = False,
        machines: int | None = None,
        kinds: Collection[str] = KINDS,
    ) -> None:
        self.machines = machines
        self.kinds = kinds
        self.seed = seed
        self.quick = quick
        self.faults = faults
        self.until = time.monotonic() + seconds
        self.done: dict[str, list[float]] = defaultdict(list)  # kind: seconds until all went on
        self.steps = 0
        self.trouble = ""

    @property
    def count(self) -> int:
        return sum(map(len, self.done.values()))

    @property
    def over(self) -> bool:
        return bool(self.trouble) or self.count >= self.faults or time.monotonic() > self.until

    def go(self, folder: Path) -> None:
        """Clusters one after the other; stops at the first that does wrong."""
        while not self.over:
            self._cluster(folder / str(self.seed))
            self.seed += 1

    def _cluster(self, folder: Path) -> None:
        rng = random.Random(self.seed)
        folder.mkdir()
        cluster = Cluster(
            folder,
            self.seed,
            rng.choice((3, 4)),
            rng.choice((2, 3)),
            least=2,
            pace=0.25 if self.quick else 1.0,
            machines=rng.choice((0, 2)) if self.machines is None else self.machines,
        )
        try:
            for _ in range(JOBS_A_CLUSTER):
                if not self.over:
                    self._job(cluster, rng)
            cluster.close()
        except (Exception, pytest.fail.Exception) as error:
            self.trouble = f"seed {self.seed}: {type(error).__name__}: {error}"
            cluster.record()
        finally:
            cluster.kill()

    def _job(self, cluster: Cluster, rng: random.Random) -> None:
        cluster.begin(rng.choice(("auto", "tcp")), rng.choice((GOOD, BAD)))
        for _ in range(FAULTS_A_JOB):
            if self.over:
                break
            name = rng.choices(*self._possible(cluster))[0]
            print(f"{self.count + 1}: {name}: ", end="", flush=True)
            print(KINDS[name].do(cluster, rng), end="; ", flush=True)
            seconds = cluster.require_progress()
            self.done[name].append(seconds)
            print(f"all went on in {seconds:.2f} s", flush=True)
        spare = len(cluster.alive(cluster.workers)) > cluster.least
        if spare and rng.random() < 0.3 and not self.over:
            leaving(cluster, rng)
            self.done["worker dies when it should leave"].append(0.0)
        self.steps += cluster.end()

    def _possible(self, cluster: Cluster) -> tuple[list[str], list[int]]:
        workers, servers = map(len, map(cluster.alive, (cluster.workers, cluster.servers)))
        there = {
            "": True,
            "worker": workers > cluster.least,
            "server": servers > 1,
            "place for a worker": workers < cluster.size,
            "place for a server": servers < MOST_SERVERS,
            "relay": bool(cluster.alive(list(cluster.relays.values()))),
            "machine": bool(cluster.spare_machines),
        }
        slow = SLOW if self.quick else ()
        kinds = {
            name: kind.weight
            for name, kind in KINDS.items()
            if there[kind.needs] and name in self.kinds and name not in slow
        }
        return list(kinds), list(kinds.values())

    def report(self) -> dict[str, Any]:
        """Figures, by kind: how many, and the longest time until all went on."""
        kinds = {name: (len(s), round(max(s), 2)) for name, s in sorted(self.done.items())}
        return {"faults": self.count, "steps": self.steps, "kinds": kinds, "trouble": self.trouble}


def main(words: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.run", description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--faults", type=int, default=1000)
    parser.add_argument("--minutes", type=float, default=120.0)
    parser.add_argument("--quick", action="store_true", help="short faults")
    parser.add_argument("--json", type=Path, help="a file for the figures")
    parser.add_argument("--machines", type=int, help="machines with relays, else 0 or 2")
    parser.add_argument("--kind", action="append", choices=KINDS, help="of faults, else all")
    options = parser.parse_args(words)
    run = Run(
        options.seed,
        options.faults,
        60 * options.minutes,
        options.quick,
        options.machines,
        options.kind or KINDS,
    )
    folder = Path(tempfile.mkdtemp(prefix="gradsum-chaos-"))
    run.go(folder)
    for name, value in run.report().items():
        print(f"{name}: {value}")
    if options.json:
        options.json.write_text(json.dumps(run.report()))
    if run.trouble:
        quick = " --quick" * options.quick
        print(f"logs: {folder}\nagain: python -m tests.chaos.run --seed {run.seed - 1}{quick}")
    else:
        shutil.rmtree(folder)
    return int(bool(run.trouble))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
