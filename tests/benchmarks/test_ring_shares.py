"""One process that plays all ranks counts the bytes that the published, real jobs have sent."""

import pytest
import torch
from torch import nn

from gradsum.examples.shard_bytes import ShardLinks, compute_gradients, list_trained
from tests.benchmarks.known_rows import KNOWN_ROWS
from tests.benchmarks.timings import find_row
from tests.kernels.payloads import needs_kernels

pytestmark = [pytest.mark.long, needs_kernels]

HEADERS_KB = 10  # of a real job's step: its calls, acknowledgments and heartbeats


def assert_published(name, kb):
    real = KNOWN_ROWS[name]
    print(f"{name}: {kb:.1f} kB here, {real['values']['kb']:.1f} kB on the link")
    assert kb == pytest.approx(real["values"]["kb"], rel=0.02, abs=HEADERS_KB)


@pytest.mark.parametrize("name", ["bytes-2", "bytes-4", "bytes-2x2", "bytes-lora"])
def test_the_bytes_of_fsdp_are_those_of_a_real_job(name):
    from benchmarks.workloads.sharded import TOKENS, WIDTH, ShardedSteps, _Block

    def compute_loss(gathered, rank):
        inputs, targets = torch.randn(2, TOKENS, WIDTH)
        return nn.functional.mse_loss(gathered(inputs.bfloat16()).float(), targets)

    torch.manual_seed(0)
    row, warmup = find_row(name), ShardedSteps.traits.warmup_rounds
    spec = row.contenders["gradsum"]
    model = nn.Sequential(*(_Block(is_frozen="lora" in name) for _ in range(4)))
    optimizer = torch.optim.AdamW(list_trained(model), ShardedSteps.rate, fused=True)
    links = ShardLinks(spec.machines, spec.per_machine)
    for step in range(warmup + row.turns):
        if step == warmup:
            links.reset_counts()
        compute_gradients(model, links, compute_loss)
        optimizer.step()
    assert_published(name, links.sent / spec.machines / row.turns / 1e3)


@pytest.mark.parametrize(("machines", "divisor"), [(3, 4), (6, 8)])
def test_the_bytes_of_ddp_are_those_of_a_real_job(machines, divisor, monkeypatch, tmp_path):
    from benchmarks.workloads.ddp_steps import DdpSteps
    from benchmarks.workloads.ring_shares import count_ddp_share

    monkeypatch.setattr(nn.parallel, "DistributedDataParallel", lambda model, **_: model)
    name, gradients = f"last-bytes-{machines}", []
    job = DdpSteps(find_row(name).contenders["gradsum"], 0, tmp_path, steps=1, precision="amp")
    job.set_up()
    for _ in range(machines):
        job._time_step()
        gradients.append([[weight.grad for weight in job._weights]])
    ring = 2 * (machines - 1) / machines * job.nbytes
    assert_published(name, count_ddp_share(gradients, 1, divisor) * ring / 1e3)
