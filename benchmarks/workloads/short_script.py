"""An unedited script that verifies one sum. It imports only torch, since its start is timed."""

from __future__ import annotations

import sys

import torch
import torch.distributed as dist


def main() -> int:
    """Return the exit code."""
    dist.init_process_group("gloo")
    total, size = torch.tensor([dist.get_rank() + 1.0]), dist.get_world_size()
    dist.all_reduce(total)
    dist.barrier()
    dist.destroy_process_group()
    return int(total.item() != size * (size + 1) / 2)


if __name__ == "__main__":
    sys.exit(main())
