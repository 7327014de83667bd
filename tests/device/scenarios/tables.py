"""Hosted tables whose anchors and outputs are on the device."""

import pytest
import torch
from torch import nn

import gradsum
from tests.device.run import device_scenario


@device_scenario(
    plain={},
    cpu_ids={"where": "cpu", "clips": True},
    scaler={"scales": True, "clips": True},
    fused={"scales": True, "fused": True},
)
def hosted(run, where=None, clips=False, scales=False, fused=None):
    table = gradsum.HostedEmbeddingBag("items", 500, 16, padding_idx=3, partitions=1)
    model = nn.Sequential(table, nn.Linear(16, 4)).to(run.device)
    inner = torch.optim.SGD(model.parameters(), 0.5, fused=fused)
    optimizer = gradsum.DistributedOptimizer(inner, model=model)
    scaler = torch.amp.GradScaler(run.device.type, enabled=scales)
    batches = [run.draw(step, 8, 4, high=40, device=where) for step in range(6)]
    offsets = torch.tensor([0, 5, 20], device="cpu")
    for step in range(5):
        with run.budget("hosted_lookup", 0 if where else 3, step=step):
            optimizer.zero_grad()
            with run.autocast():
                bags = torch.cat([table(batches[step]), table(batches[0].flatten().int(), offsets)])
                loss = model[1](bags).float().square().mean()
            table.prefetch(batches[step + 1])
            overflows = scales and (step, run.rank) == (3, 1)
            scaler.scale(loss * (torch.inf if overflows else 1)).backward()
        if clips:
            with run.budget("hosted_clipping", step=step):
                scaler.unscale_(optimizer)
                gradsum.clip_grad_norm_(model.parameters(), 0.1)
        with run.budget("hosted_step", 1 + scales, step=step):
            scaler.step(optimizer)
            scaler.update()
        if step == 0:
            gradsum.save_checkpoint(run.folder / "checkpoint", model, optimizer)
            saved = table.fetch_weight()
    results = [table.fetch_weight(), *(p.clone() for p in model[1].parameters())]
    run.stage.meet()
    gradsum.load_checkpoint(run.folder / "checkpoint", model, optimizer)
    assert torch.equal(table.fetch_weight(), saved) and not torch.equal(results[0], saved)
    results.append(table(batches[0]))
    table.close()
    return results


@device_scenario()
def hosted_refusals(run):
    """The checks of the anchor do not wait for the device, but still notice."""
    table = gradsum.HostedEmbedding("items", 50, 4, partitions=1).to(run.device)
    optimizer = torch.optim.SGD(table.parameters(), 0.1)
    ids = run.draw(0, 6, high=50, device="cpu")
    table.anchor.data.fill_(1)
    with pytest.raises(gradsum.GradsumError, match="was overwritten"):
        table(ids).sum().backward()
        optimizer.step()
    table.load(torch.ones(50, 4, device="cpu"))
    optimizer.zero_grad()
    (table(ids).sum() + table.anchor.sum()).backward()
    with pytest.raises(gradsum.GradsumError, match="depends on the anchor"):
        optimizer.step()
    results = [table.fetch_weight(), table(run.draw(0, 0, high=50))]
    table.close()
    return results
