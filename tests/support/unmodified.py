"""Launches scripts that do not know gradsum, and finds out what the servers have summed."""

import json
import os
import sys
from collections import Counter
from contextlib import ExitStack

from tests.support import ROOT, clean_environment
from tests.support.held_port import held_port
from tests.support.processes import Process

NOTE = "no worker joined the job"
PATH = os.pathsep.join([str(ROOT / "src"), str(ROOT)])
_held_ports = ExitStack()  # until the worker exits


def launch(folder, *words, **variables):
    """Run ``gradsum launch``. Return its exit code, stdout and stderr."""
    env = clean_environment() | {"OMP_NUM_THREADS": "1", "PYTHONPATH": PATH}
    env |= {"GLOO_SOCKET_IFNAME": "lo"} | variables  # Gloo warns if the host name does not resolve
    command = [sys.executable, "-m", "gradsum", "launch", *map(str, words)]
    return Process("launch", command, folder, env).finish(400)


def count_sums(folder):
    """Return how many sums of each size in bytes have run on servers, or in one hop on rank 0."""
    files = [*folder.glob("server-*.json"), *folder.glob("worker-0-*.json")]
    events = [event for file in files for event in json.loads(file.read_text())["traceEvents"]]
    return Counter(it["args"]["bytes"] for it in events if it.get("cat") in ("gather", "hop"))


def destroy_group():
    """In a worker: destroy the default group, and choose a new port for the next one."""
    import torch.distributed as dist

    port = [_held_ports.enter_context(held_port())]
    dist.broadcast_object_list(port)
    os.environ["MASTER_PORT"] = str(port[0])
    dist.barrier()
    dist.destroy_process_group()
