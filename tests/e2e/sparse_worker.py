"""Trains a table on three ranks, and checks the mean gradient of every step.

With ``RANK:STEP:STAGE:PID`` as an argument, that rank kills the process in the middle of that stage
of a sparse sum. PID 0 is the worker itself.
"""

import os
import signal
import sys
from pathlib import Path

import torch
from torch import nn

import gradsum
from gradsum.worker.calls.row_sums import RowSums
from tests.e2e.stage import digest

ROWS, WIDTH, RANKS = 100_000, 64, 3


def make_gradient(rank: int, step: int) -> torch.Tensor:
    """Each rank has columns of its own. Two and three ranks can divide the values."""
    dice = torch.Generator().manual_seed(10 * step + rank)
    ids = torch.randperm(ROWS // 4, generator=dice)[: 2000 + 900 * (step % 3)] * 4
    values = torch.zeros(len(ids), WIDTH)
    values[:, rank::RANKS] = 6.0 * (1 + ids[:, None] % 7)
    return torch.sparse_coo_tensor(ids[None], values, (ROWS, WIDTH), check_invariants=True)


def check_mean(mean: torch.Tensor, step: int, lost: set[int]) -> None:
    """Without a loss the mean is exact. Else each element lacks a lost rank, or has it whole."""
    parts = [make_gradient(rank, step).to_dense() for rank in range(RANKS)]
    found, total = mean.to_dense(), sum(parts)
    right = found == total / RANKS
    if lost:
        right |= found == (total - sum(parts[rank] for rank in lost)) / (RANKS - len(lost))
    assert right.all(), f"step {step}: {int((~right).sum())} wrong elements"


def main() -> None:
    gradsum.init()
    kills = [word.split(":") for word in sys.argv[1:]]
    lost = {int(rank) for rank, _, _, pid in kills if pid == "0"}
    table = nn.Embedding.from_pretrained(torch.zeros(ROWS, WIDTH), freeze=False, sparse=True)
    optimizer = torch.optim.SGD(table.parameters(), lr=1.0, momentum=0.5)
    gradsum.DistributedOptimizer(optimizer, model=table, sparse_gradients=True)
    state = gradsum.State(model=table, optimizer=optimizer, whole=0)
    start_parts, victim = RowSums._start_parts, not Path("killed").exists()

    def start_and_kill(self, kind, *args):
        handles = start_parts(self, kind, *args)
        for rank, when, stage, pid in kills if victim else ():
            if (int(rank), int(when), stage) == (gradsum.rank(), step, kind):
                Path("killed").touch()
                os.kill(int(pid) or os.getpid(), signal.SIGKILL)
        return handles

    RowSums._start_parts = start_and_kill
    for step in state.steps(5000):
        if state.whole == 4:
            break
        state.whole += step > 5 and gradsum.size() == RANKS
        table.weight.grad = make_gradient(gradsum.rank(), step)
        optimizer.step()
        check_mean(table.weight.grad, step, lost if step > 2 and state.whole < 2 else set())
    print(state.whole, digest(table.weight))
    gradsum.shutdown()


if __name__ == "__main__":
    main()
