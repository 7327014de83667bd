"""Ranks 1 and 2 wait for the other machine as the arguments say, while rank 0 saves."""

import os
import sys
import time
from pathlib import Path

import psutil
import torch
import torch.distributed as dist


def has_ended(rank):
    try:
        return psutil.Process(int(Path(f"pid-{rank}").read_text())).status() == "zombie"
    except psutil.NoSuchProcess:
        return True


def main():
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
    dist.init_process_group("nccl", device_id=device)
    rank, value = dist.get_rank(), torch.ones(4, device=device)
    pair, peer = [dist.new_group([n, n + 3]) for n in range(3)][rank % 3], (rank + 3) % 6
    dist.broadcast(value, max(rank, peer), pair)
    transfer = dist.P2POp(dist.irecv if rank < 3 else dist.isend, value, peer, pair)
    dist.batch_isend_irecv([transfer])[0].wait()
    assert value.sum().item() == 4
    Path(f"pid-{rank}").write_text(str(os.getpid()))
    dist.barrier()
    Path(f"ready-{rank}").touch()
    if rank >= 3:
        time.sleep(900)
    elif rank == 0:
        _pending = dist.broadcast(value, peer, pair, async_op=True)
        while not (has_ended(1) and has_ended(2)):
            time.sleep(0.5)
        time.sleep(3)  # in which torchrun would stop it
        Path("saved").touch()
    else:
        ways = {
            "blocking": lambda: dist.broadcast(value, peer),
            "batch": lambda: dist.batch_isend_irecv([transfer])[0].wait(),
            "async": lambda: dist.broadcast(value, peer, pair, async_op=True).wait(),
            "barrier": lambda: dist.barrier(device_ids=[device.index]),
            "receive": lambda: dist.recv(value, peer),
            "host": lambda: dist.recv(torch.zeros(1), peer),
        }
        ways[sys.argv[rank]]()
        value.sum().item()
        Path("continued").touch()


if __name__ == "__main__":
    main()
