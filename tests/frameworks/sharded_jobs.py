"""Runs a worker's cases on two machines on loopback, under ``gradsum run`` and under torchrun.

A case is a function that trains and returns tensors. A sum of two numbers does not depend on their
order, so both launchers must give the same bits.
"""

import os
import sys
import zlib
from contextlib import closing
from typing import NamedTuple

import torch
import torch.distributed as dist

from gradsum.proto.transport.keys import generate
from gradsum.proto.transport.ports import find_lasting_port
from tests.support import ROOT
from tests.support.polling import until
from tests.support.processes import Processes

LIMIT = 900.0
TIMEOUT = 2 * LIMIT + 60
"""Seconds for a job, and for a test that runs one with each launcher."""

_uncounted = {}


class Job(NamedTuple):
    """By machine: the results of the cases, and the launcher's stderr."""

    results: list[dict]
    logs: list[str]


def run_job(folder, worker, *cases, collectives=None, gpus=("", ""), **env):
    """Run a module of this package in a new folder. Without ``collectives``, torchrun does."""
    folder.mkdir()
    launcher = ["torch.distributed.run"]
    if collectives:
        generate(folder / "keys")
        launcher = ["gradsum", "run", "--collectives", collectives, "--keys", "keys"]
    words = [sys.executable, "-m", *launcher, "--nnodes=2", f"--master-port={find_lasting_port()}"]
    script = ["-m", f"tests.frameworks.{worker}", *cases]
    paths = [env.get("PYTHONPATH"), str(ROOT), os.environ.get("PYTHONPATH")]
    env |= {"PYTHONPATH": os.pathsep.join(filter(None, paths)), "OMP_NUM_THREADS": "1"}
    env |= {"GLOO_SOCKET_IFNAME": "lo", "TORCHINDUCTOR_CACHE_DIR": str(folder / "compiled")}
    with closing(Processes(folder, **env)) as machines:
        machines.logs_to_files = True
        nodes = [
            machines.spawn([*words, f"--node-rank={rank}", *script], CUDA_VISIBLE_DEVICES=gpu)
            for rank, gpu in enumerate(gpus)
        ]

        def has_ended():
            codes = [node.poll() for node in nodes]
            return any(codes) or None not in codes

        def describe():
            return "\n".join(node.tail for node in nodes)

        try:
            until(has_ended, LIMIT, describe)
        finally:
            codes = [node.stop(60) for node in nodes]
        assert codes == [0, 0], describe()
    results = [torch.load(folder / f"results-{rank}.pt") for rank in range(2)]
    return Job(results, [node.err for node in nodes])


def require_same_bits(job, stock, case):
    for ours, theirs in zip(job.results, stock.results, strict=True):
        assert theirs[case]["plain"] == 0
        torch.testing.assert_close(ours[case]["values"], theirs[case]["values"], rtol=0, atol=0)


def require_savings(job, case, least_bytes, largest_share):
    """Each machine had ``least_bytes`` for the other, and sent at most that share of its bytes."""
    for results in job.results:
        plain, sent = results[case]["plain"], results[case]["sent"]
        print(f"{case}: {plain} bytes took {sent}")
        assert plain >= least_bytes, f"only {plain} of {least_bytes} bytes were carried"
        assert 0 < sent <= largest_share * plain, f"{plain} bytes took {sent}"


def require_all_carried(job):
    for log in job.logs:
        assert "shards: this machine's" in log, log
        assert "takes the general path" not in log and "Traceback" not in log, log


def run_cases(cases):
    """In a worker: run the cases that its arguments name, and save what each returned and sent."""
    results = {}
    for name in sys.argv[1:]:
        torch.manual_seed(zlib.crc32(name.encode()))  # no case finds its weights in the cache
        reset_counts()
        values = cases[name]()
        results[name] = {key: count - _uncounted[key] for key, count in _count_bytes().items()}
        results[name]["values"] = values
    torch.save(results, f"results-{dist.get_rank()}.pt")
    dist.barrier()
    dist.destroy_process_group()


def reset_counts():
    """In a worker: leave the bytes so far out of a case's result."""
    _uncounted.update(_count_bytes())


def _count_bytes():
    notes = {}
    if dist.is_initialized() and dist.group.WORLD.name() == "gradsum":
        from gradsum.worker.session.global_session import default

        notes = default.client.session.notes
    return {key: notes.get(f"shards_{key}", 0) for key in ("plain", "sent")}
