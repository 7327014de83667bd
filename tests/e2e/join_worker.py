"""Three ranks train on uneven data with ``join()`` in every epoch, and compare with one process.

Once two ranks wait in the first ``join()``, the third creates the file ``waiting`` and pauses until
the file ``go`` exists. With ``manual``, no optimizer is wrapped.
"""

import sys
import time
from pathlib import Path

import torch

import gradsum
from tests.e2e.models import mlp, seeded, square_loss

folder, manual = Path(sys.argv[1]), "manual" in sys.argv[2:]
gradsum.init()
rank, size = gradsum.rank(), gradsum.size()
model, alone = seeded(mlp), seeded(mlp)
momentum = 0.0 if manual else 0.9
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=momentum)
plain = torch.optim.SGD(alone.parameters(), lr=0.05, momentum=momentum)
if not manual:
    optimizer = gradsum.DistributedOptimizer(optimizer, model.named_parameters())


def pause() -> None:
    (folder / "waiting").touch()
    deadline = time.monotonic() + 90
    while not (folder / "go").exists():
        assert time.monotonic() < deadline
        time.sleep(0.01)


for epoch in range(size):
    batches = [4 * ((each + epoch) % size) + 2 for each in range(size)]
    for step in range(max(batches)):
        active = [each for each in range(size) if step < batches[each]]
        plain.zero_grad()
        for each in active:
            (square_loss(alone, each, step) / size).backward()
        plain.step()
        if rank in active:
            if (epoch, step) == (0, max(batches) - 2):
                pause()
            optimizer.zero_grad()
            square_loss(model, rank, step).backward()
            if manual:
                gradsum.push_pull_inplace([p.grad for p in model.parameters()], name="gradients")
            optimizer.step()
    assert gradsum.join(model) == batches.index(max(batches))
    torch.testing.assert_close(model.state_dict(), alone.state_dict(), atol=1e-5, rtol=0)
    gradsum.assert_in_sync(model)
    assert gradsum.push_pull(torch.tensor(rank + 1), False, "total").item() == 6
print("done")
