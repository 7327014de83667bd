"""The copies of sends and receives between machines of two ranks, under gradsum alone."""

from contextlib import suppress
from unittest.mock import patch

import torch
import torch.distributed as dist

from gradsum.worker.tensors.lanes import Lanes
from tests.cuda.cases.common import DEVICE, RANK
from tests.cuda.cases.sealed import FAR


def largest_pinned_buffer():
    """Return its bytes while 40 MB travel with ``send`` and ``recv``."""
    tensor = torch.full((10_000_000,), float(RANK), device=DEVICE)
    options = {"autospec": True, "side_effect": Lanes.allocate_pinned}
    with patch.object(Lanes, "allocate_pinned", **options) as allocate:
        (dist.send if RANK < FAR else dist.recv)(tensor, FAR)
    assert tensor.eq(min(RANK, FAR)).all()
    return max(call.args[1] for call in allocate.call_args_list)


def failed_upload():
    """Rank 2 cannot upload what rank 0 has sent, and only polls. This ends the job."""
    tensor = torch.ones(4, device=DEVICE)
    dist.barrier()
    if RANK == 0:
        dist.send(tensor, 2)
    elif RANK == 2:
        with patch.object(Lanes, "run_upload", side_effect=MemoryError("planted")):
            work = dist.irecv(tensor, 0)
            while not work.is_completed():  # rank.py has the deadline
                pass
    try:
        dist.broadcast(tensor, 2)
    finally:
        with suppress(MemoryError):  # or torchrun would wait five minutes for the failed machine
            dist.destroy_process_group()
