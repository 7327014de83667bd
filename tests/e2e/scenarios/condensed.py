"""Condensing over TCP: fewer bytes, and the same bits as without it."""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch import nn

import gradsum.torch  # noqa: F401  (registers the backend)
from tests.e2e.stage import Stage, equal, scenario
from tests.support.process_groups import process_group

STEPS = 4
PRECISIONS = {  # the dtype of the weights, that of autocast, and the most that remains of a push
    "autocast": (torch.float32, torch.bfloat16, 0.4),
    "float16 autocast": (torch.float32, torch.float16, 0.5),
    "bfloat16": (torch.bfloat16, None, 0.8),
    "float32": (torch.float32, None, 0.9),
}


def train(stage: Stage, precision: str) -> tuple[torch.Tensor, float, float]:
    """Train stock DDP. Return its weights, and the fractions that remain of pushes and sums."""
    dtype, autocast, _ = PRECISIONS[precision]
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(128, 256), nn.Tanh(), nn.Linear(256, 65)).to(dtype)
    ddp = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1, momentum=0.9)
    scaler = torch.amp.GradScaler("cpu", enabled=autocast is torch.float16)
    initial, before = nn.utils.parameters_to_vector(model.parameters()), stage.counters()
    torch.manual_seed(1 + stage.rank)
    for _ in range(STEPS):
        optimizer.zero_grad()
        with torch.autocast("cpu", autocast, enabled=autocast is not None):
            outputs = ddp(torch.randn(8, 128, dtype=dtype))
        scaler.scale((outputs.float() - torch.randn(8, 65)).square().mean()).backward()
        scaler.step(optimizer)
        scaler.update()
    weights = nn.utils.parameters_to_vector(model.parameters()).detach()
    assert weights.isfinite().all() and (weights != initial).float().mean() > 0.5
    counted = {name: count - before[name] for name, count in stage.counters().items()}
    assert counted["pushed_plain"] >= STEPS * weights.nbytes
    return weights, *(counted[name] / counted[f"{name}_plain"] for name in ("pushed", "pulled"))


@scenario(ranks=(2, 3), services=("ordered",))
def condensing_changes_no_bit_of_stock_ddp(stage: Stage) -> None:
    results = {}
    for condense in (False, True):
        stage.again(transport="tcp", condense=condense)
        store = dist.FileStore(str(stage.folder / f"store {condense}"), stage.size)
        with process_group("gradsum", store, stage.rank, stage.size):
            results[condense] = {precision: train(stage, precision) for precision in PRECISIONS}
    for precision, (*_, most) in PRECISIONS.items():
        (expected, *plain), (weights, pushed, pulled) = (results[c][precision] for c in results)
        equal(weights.view(torch.uint8), expected.view(torch.uint8), precision)
        equal(plain, [1.0, 1.0], precision)
        assert pushed < most and pulled < 0.9, (precision, pushed, pulled)
        stage.same(weights)
