"""One epoch of the digits CNN with stock DDP. It stays in the job until FOLDER/end exists."""

import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist

from gradsum.examples import digits
from tests.support.polling import until


def main(folder, autocast):
    torch.set_num_threads(1)
    rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    dist.init_process_group("gradsum", f"file://{folder}/store", rank=rank, world_size=size)
    data, model = digits.Data(), torch.nn.parallel.DistributedDataParallel(digits.build_model(1))
    optimizer = digits.build_optimizer(model)
    for shards in digits.batches(1, 1, size):
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.bfloat16, enabled=autocast):
            loss = digits.loss_of(model, data, shards[rank])
        loss.backward()
        optimizer.step()
    until((folder / "end").exists, 300.0, "the test has read the status")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2] == "True")
