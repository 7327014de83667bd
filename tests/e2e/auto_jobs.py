"""Runs auto_worker.py on machines that are network namespaces, with small token buckets."""

import json
import os
import sys
from contextlib import ExitStack, closing
from typing import NamedTuple

from benchmarks.harness.links import Lab
from benchmarks.harness.spec import Network
from gradsum.proto.transport.keys import generate
from tests.support import ROOT
from tests.support.daemons import START, Daemons

BUCKET = 256 << 10
WORKER = "tests.e2e.auto_worker"


class Job(NamedTuple):
    """Each letter is a machine. Workers have the ranks of their order."""

    mbit: float
    workers: str = "abcd"
    servers: str = "abcd"
    relays: str = ""
    rates: tuple = ()  # (machine, Mbit/s) for those that differ
    sites: tuple = ()  # (machine, name)
    options: tuple = ()  # of the coordinator
    is_launched: bool = False  # by ``gradsum launch --serve`` on each machine with workers


def run_job(folder, job, is_probed):
    """Return what each rank has found."""
    nodes = sorted({*job.workers, *job.servers})
    network = Network(job.rates, burst=BUCKET, switch_burst=BUCKET)
    generate(folder / "keys")
    with ExitStack() as stack:
        lab = stack.enter_context(Lab(nodes, job.mbit, network=network))
        address = f"{lab.address('a')}:7700"
        env = {
            "PYTHONPATH": os.pathsep.join([str(ROOT), str(ROOT / "src")]),
            "OMP_NUM_THREADS": "1",
            "GRADSUM_KEYS": str(folder / "keys"),
            "GRADSUM_COORDINATOR": address,
            "GRADSUM_JOB": "auto",
        }
        processes = stack.enter_context(closing(Daemons(folder, **env)))

        def start(node, *words, **env):
            if node in job.relays:
                env["GRADSUM_LOCAL"] = "relay"
            if site := dict(job.sites).get(node):
                env["GRADSUM_SITE"] = site
            command = lab.command(node, [sys.executable, "-m", *map(str, words)])
            return processes.spawn(command, **env)

        options = [*job.options] if is_probed else [*job.options, "--no-probe-links"]
        if job.is_launched:
            options += ["--serve", "--coordinator", address, "--nnodes", len(nodes)]
            workers = [
                start(
                    node,
                    *("gradsum", "launch", *options, "--node-rank", index),
                    *("--nproc-per-node", job.workers.count(node)),
                    *("--", sys.executable, "-m", WORKER, folder),
                )
                for index, node in enumerate(nodes)
            ]
        else:
            options += ["--workers", len(job.workers), "--servers", len(job.servers)]
            start("a", "gradsum", "coordinator", "--bind", address, *options)
            for node in job.servers:
                start(node, "gradsum", "server", "--bind", lab.address(node))
            for node in job.relays:
                start(node, "gradsum", "server", "--relay", "--bind", lab.address(node))
            workers = [
                start(node, WORKER, folder, RANK=str(rank), WORLD_SIZE=str(len(job.workers)))
                for rank, node in enumerate(job.workers)
            ]
        for worker in workers:
            assert worker.wait(2 * START) == 0, worker.tail
    files = [folder / f"{rank}.json" for rank in range(len(job.workers))]
    return [json.loads(file.read_text()) for file in files]
