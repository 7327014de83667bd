"""One of three ranks that use the exchange. Rank 0 acts as argv[1] says."""

import os
import signal
import sys
import time

import torch
import torch.distributed as dist

import gradsum
from gradsum.worker.exchange import open_exchange
from gradsum.worker.exchange.backends import Backends
from gradsum.worker.exchange.group import INLINE_BYTES
from gradsum.worker.session.global_session import default


def main(act, where=""):
    if act == "slow":
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    gradsum.init()
    exchange, rank = open_exchange(default.get()), gradsum.rank()
    exchange.labels[0] = "stage 0"
    model = torch.nn.Linear(2, 2)
    if act in ("step", "slow"):
        gradsum.broadcast_parameters(model.state_dict())
        optimizer = gradsum.DistributedOptimizer(
            torch.optim.SGD(model.parameters(), lr=0.1), named_parameters=model.named_parameters()
        )
        session = default.get().session  # train until the gradients are packed
        while min(session.gather("epochs", session.io_thread.core.plan.epoch).values()) < 2:
            model(torch.ones(2)).sum().backward()
            optimizer.step()

    def forward():
        rows = torch.full((3, INLINE_BYTES // 4), float(rank))  # large enough for Gloo
        found = exchange.group().all_to_all(rows, [1] * 3, [1] * 3, "the forward pass of 'experts'")
        assert found[:, -1].tolist() == [0, 1, 2]

    misbehave = {
        "kill": lambda: os.kill(os.getpid(), signal.SIGKILL),
        "stop": lambda: os.kill(os.getpid(), signal.SIGSTOP),
        "raise": lambda: 1 / 0,
        "exit": sys.exit,
        "step": lambda: optimizer.step(),
        "barrier": gradsum.barrier,
        "join": gradsum.join,
        "push_pull": lambda: gradsum.push_pull(torch.ones(1), name="loss"),
        "slow": lambda: time.sleep(3),
    }[act]
    if where != "connect":
        forward()
    gradsum.barrier()
    print("ready", file=sys.stderr, flush=True)
    if rank == 0 and where:
        Backends.run = lambda *args: misbehave()
    elif rank == 0:
        misbehave()
    if act == "slow":  # rank 2 waits for rank 1, which waits in a sum that only rank 0 delays
        handle = gradsum.push_pull_async(torch.ones(1), name="loss")
        if rank == 2:
            exchange.group().recv(1, "cpu", "a receive")
        gradsum.synchronize(handle)
        if rank == 1:
            exchange.group().send([], 2, "a send")
    forward()


if __name__ == "__main__":
    main(*sys.argv[1:])
