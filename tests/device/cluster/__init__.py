"""Real launchers as several machines of simulated GPUs, on loopback and with keys.

A job runs many cases (cases.py), and each rank leaves a file for each. To run one by hand:

    python -m tests.device.cluster FOLDER LAUNCHER GPUS CASE...
"""

import fcntl
import json
import os
import sys
from pathlib import Path
from typing import NamedTuple

from gradsum.proto.transport.keys import generate
from gradsum.proto.transport.ports import find_lasting_port
from tests.device.build import build_libraries
from tests.support import ROOT, forks
from tests.support.polling import until
from tests.support.processes import Processes

MACHINES = 2
LAYERS, WIDTH = 8, 1024
GRADIENT_BYTES = 2 * LAYERS * WIDTH**2
"""M: the size of the large model, which has square layers in bfloat16."""
STAGING_BYTES = GRADIENT_BYTES // 4

_TORCHRUN = "--master-addr 127.0.0.1 --master-port {port}"
LAUNCHERS = {
    "run": f"run {_TORCHRUN} -m",
    "group": f"run --local group {_TORCHRUN} -m",
    "relay": f"run --local relay {_TORCHRUN} -m",
    "fixed": f"run --deterministic {_TORCHRUN} -m",
    "gather": f"run --collectives gather --no-encrypt {_TORCHRUN} -m",  # NCCL scatters
    "all": f"run --collectives all {_TORCHRUN} -m",
    "attach": f"launch --serve --no-encrypt {_TORCHRUN} -- {{python}} -m",  # with torch's NCCL
    "encrypted-attach": f"launch --serve {_TORCHRUN} -- {{python}} -m",
    "nodes": "launch --serve --min-workers {gpus} -- {python} -m",
    "nodes-again": "launch --serve --min-workers {gpus} --max-restarts 1 -- {python} -m",
    "nodes-often": "launch --serve --min-workers {gpus} --max-restarts 3 -- {python} -m",
}


class Job(NamedTuple):
    """The folder of a job that has ended."""

    folder: Path
    gpus: int

    @property
    def log(self):
        files = sorted([*self.folder.glob("*.out"), *self.folder.glob("*.err")])
        return "".join(file.read_text(errors="replace") for file in files)

    @property
    def exit_codes(self):
        return json.loads((self.folder / "exit codes").read_text())

    def read(self, case):
        """Return each rank's result of a case. Fail if it lacks one, or has caused a fault."""
        files = [self.folder / f"{case}.{rank}.json" for rank in range(MACHINES * self.gpus)]
        assert all(map(Path.exists, files)), f"{case} has not ended:\n{self.log[-8000:]}"
        results = [json.loads(file.read_text()) for file in files]
        assert not [each["faults"] for each in results if each["faults"]]
        return results


def run_job(folder, launcher, gpus, cases, limit=500.0, *, encrypts=True):
    """Run ``cases`` under a launcher on each machine, for at most ``limit`` seconds."""
    build_libraries()
    folder.mkdir(parents=True)
    generate(folder / "keys")
    path = [Path(__file__).with_name("site"), ROOT, os.environ.get("PYTHONPATH")]
    processes = Processes(
        folder,
        PYTHONPATH=os.pathsep.join(map(str, filter(None, path))),
        OMP_NUM_THREADS="1",
        GLOO_SOCKET_IFNAME="lo",
        SIM_DEVICES=str(gpus),
        GRADSUM_STAGING_BYTES=str(STAGING_BYTES),
        GRADSUM_SLICE_BYTES=str(256 << 10),  # all ranks wait for a change of the size
        GRADSUM_LEASE="120",  # the ranks share few cores
        **forks.WITH_DEVICE,
    )
    processes.logs_to_files = True
    values = {"port": find_lasting_port(), "gpus": gpus, "python": sys.executable}
    command, *options = (word.format(**values) for word in LAUNCHERS[launcher].split())
    shared = f"--nnodes {MACHINES} --nproc-per-node {gpus} --keys keys"
    shared += f" --coordinator 127.0.0.1:{find_lasting_port()}"
    if not encrypts:  # as the capture of a call between machines requires
        shared += " --no-encrypt"
    nodes = []
    try:
        for node in range(MACHINES):
            words = [command, *shared.split(), "--node-rank", str(node), *options]
            words += [f"{__name__}.rank", launcher, *cases]
            visible = ",".join(map(str, range(node * gpus, (node + 1) * gpus)))
            variables = {"SIM_MACHINE": str(node), "CUDA_VISIBLE_DEVICES": visible}
            nodes.append(processes.gradsum(*words, **variables))
        until(lambda: not any(node.running for node in nodes), limit, "the launchers exit")
    finally:
        codes = [node.stop(20.0) if node.running else node.returncode for node in nodes]
        (folder / "exit codes").write_text(json.dumps(codes))
        processes.close()
    return Job(folder, gpus)


def share_job(request, tmp_path_factory, launcher, gpus, cases):
    """Return a launcher's job, which runs once, also among several pytest workers."""
    base = tmp_path_factory.getbasetemp()
    shared = base.parent if hasattr(request.config, "workerinput") else base
    folder = shared / f"cluster-{launcher}-{gpus}"
    with open(f"{folder}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            run_job(folder, launcher, gpus, cases, 250.0 * gpus)
    return Job(folder, gpus)
