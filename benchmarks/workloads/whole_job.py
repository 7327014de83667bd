"""Times a short job from the start of its launchers to their exit."""

from __future__ import annotations

import time
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Final, Literal

from benchmarks.harness.spec import Traits
from benchmarks.harness.workload import Workload
from benchmarks.workloads import short_script
from benchmarks.workloads.machines import name_machine, start_python

WITHIN: Final = 150.0  # seconds for a job
_LAUNCHERS: Final = {  # with their first ports; each machine has its own network namespace
    "gradsum": (("gradsum", "run"), 20_000),
    "torchrun": (("torch.distributed.run",), 25_000),
}


@dataclass
class WholeJob(Workload):
    """Each rank stands for a machine, and each round is a new job."""

    traits = Traits(warmup_rounds=1)

    launcher: Literal["gradsum", "torchrun"] = "gradsum"

    def set_up(self) -> None:
        (self.folder / f"address{self.rank}").write_text(name_machine(self.spec))

    def time_round(self) -> float:
        module, port = _LAUNCHERS[self.launcher]
        master = (self.folder / "address0").read_text()
        words = ["-m", *module, f"--nnodes={self.spec.workers}", f"--node-rank={self.rank}"]
        words += [f"--master-addr={master}", f"--master-port={port + 10 * self.round}"]
        words += ["--nproc-per-node=1", "-m", short_script.__name__]
        env = dict.fromkeys(("TMPDIR", "STATE_DIRECTORY"), str(self.folder))
        with ExitStack() as stack:
            start = time.perf_counter()
            self._code = start_python(words, env, stack).wait(WITHIN)
            return time.perf_counter() - start

    def check_round(self) -> int:
        """Count the launcher if it has failed, as it does after a wrong sum."""
        return int(self._code != 0)
