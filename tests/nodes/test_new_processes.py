"""Each launcher trains a stock DDP script like one process, both in forks and in new processes."""

import pytest
import torch

from tests.support.cluster import Cluster

SCRIPT = """
import torch, torch.distributed as dist
dist.init_process_group("gloo")
model = torch.nn.Linear(4, 1, bias=False)  # without a seed, so that only the broadcast aligns ranks
record = {"backend": dist.group.WORLD.name(), "drawn": model.weight.detach().clone()}
record["data"] = torch.randn(3, 5, 4)
ddp = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for batch in record["data"]:
    optimizer.zero_grad()
    ddp(batch).square().mean().backward()
    optimizer.step()
torch.save(record | {"trained": model.weight.detach()}, f"{dist.get_rank()}.pt")
dist.destroy_process_group()
"""


@pytest.mark.parametrize("start", ["forked", pytest.param("new", marks=pytest.mark.fresh)])
@pytest.mark.parametrize(
    ("launcher", "flags"),
    [("gradsum", ""), pytest.param("launch", "--override-backend", marks=pytest.mark.long)],
)
def test_unseeded_ranks_train_like_one_process(tmp_path, start, launcher, flags):
    (tmp_path / "train.py").write_text(SCRIPT)
    with Cluster(tmp_path) as cluster:
        cluster.launch_all(launcher, ["train.py"], flags=flags)
        assert cluster.wait() == [0, 0], cluster.tail
    first, second = (torch.load(tmp_path / f"{rank}.pt") for rank in range(2))
    assert not torch.equal(first["drawn"], second["drawn"])
    weight = first["drawn"].requires_grad_()
    for batch in torch.cat([first["data"], second["data"]], dim=1):
        (gradient,) = torch.autograd.grad((batch @ weight.T).square().mean(), weight)
        weight = weight - 0.1 * gradient
    for record in first, second:
        assert record["backend"] == "gradsum"
        torch.testing.assert_close(record["trained"], weight)
