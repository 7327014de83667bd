"""Prints its sums and its connections. The argument is "nccl", its interface, or "service".

With "hidden", Gloo uses the tunnel, which the exchange does not find.
"""

import json
import os
import sys

import psutil
import torch
import torch.distributed as dist

import gradsum
from gradsum.worker.exchange import Exchange, network
from gradsum.worker.session.global_session import default

rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
total = torch.full([1 << 18], rank + 1.0)
if sys.argv[1] == "service":
    gradsum.init()
    total = gradsum.push_pull(total, name="total", average=False)
    barrier = gradsum.barrier
else:
    if sys.argv[1] == "hidden":
        os.environ["GLOO_SOCKET_IFNAME"] = "wg0"
        network._list_choices = lambda settings, route, _: ([route], [route])
        network.is_loopback = bool
    elif sys.argv[1] != "nccl":
        os.environ["NCCL_SOCKET_IFNAME"] = sys.argv[1]
    interface = os.environ.get("GLOO_SOCKET_IFNAME")
    dist.init_process_group("nccl")
    dist.barrier(dist.new_group(backend="gloo"))
    assert os.environ.get("GLOO_SOCKET_IFNAME") == interface  # for groups with other processes
    shards = torch.empty(size, len(total))
    dist.all_gather_into_tensor(shards.view(-1), total)
    dist.all_reduce(total)
    assert torch.equal(shards.sum(0), total)
    barrier = dist.barrier
sockets = [each for each in psutil.Process().net_connections("tcp") if each.raddr]
store = int(os.environ["MASTER_PORT"])
peers = {each.raddr.ip for each in sockets if store not in (each.raddr.port, each.laddr.port)}
result = {"sums": total.unique().tolist(), "peers": sorted(peers)}
if exchange := default.get().features.find(Exchange):
    result["port"] = exchange.links[0].mailbox.address.port
    result["shards"] = default.get().session.notes.get("shards_plain")
barrier()
with open(f"result-{rank}", "w") as file:
    json.dump(result, file)
