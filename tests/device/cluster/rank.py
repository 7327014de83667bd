"""A worker of a cluster: it begins like a script for NCCL, and runs the cases that it is given.

A case is named FUNCTION-WRAPPER[-VARIANT], with the prefix "stock-" if it must not use gradsum.
"""

import gc
import json
import os
import sys
import time
from pathlib import Path

from tests.device import simulator  # isort: split

import torch
import torch._dynamo
import torch.cuda.nccl
import torch.distributed as dist

from tests.device.cluster import cases, frameworks, halves, rules, unlike_nodes, unusual
from tests.device.cluster.models import Place
from tests.device.simulator import costs, nccl

_ATTACHING = ("attach", "encrypted-attach", "nodes")


def main(launcher, *names):
    nccl.install()
    torch.cuda.nccl.version = lambda: (2, 27, 0)
    rank, device = int(os.environ["RANK"]), torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
    if launcher.startswith("nodes"):
        unlike_nodes.init_node(names)
    elif launcher == "attach":  # with a device, torch would split NCCL, which is not simulated
        dist.init_process_group("nccl")
    elif names[0].endswith("-unbound"):
        dist.init_process_group("nccl")
    else:
        dist.init_process_group("nccl", device_id=device)
    functions = vars(unlike_nodes) | vars(unusual) | vars(cases)
    functions = vars(frameworks) | vars(halves) | functions
    if launcher in ("gather", "all"):  # other jobs need not import its libraries
        from tests.device.cluster import sharded

        functions = vars(sharded)
    functions = vars(rules) | functions
    costs.watch()
    gc.freeze()  # or the collection before each case takes a second
    for name in names:
        function, wrapper, *variant = name.removeprefix("stock-").split("-")
        attaches = launcher in _ATTACHING and not name.startswith("stock-")
        gc.collect()
        start = time.process_time()
        result = functions[function](Place(name, rank, wrapper, attaches), *variant)
        torch.cuda.synchronize()
        result["faults"] = dict(simulator.faults)
        result["cpu_seconds"] = time.process_time() - start
        simulator.faults.clear()
        Path(f"{name}.{rank}.json").write_text(json.dumps(result))
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
