"""Sharded experts: gradsum's own layer, and those of transformers."""

import contextlib
import os
from unittest import mock

import torch
from torch import nn
from torch.nn import functional

import gradsum
import gradsum.moe
import gradsum.torch
from tests.device.run import device_scenario


def train(run, model, compute_loss, waits=1, *, ddp=False, scales=False, balances=False):
    """Take steps on ``compute_loss(model, step)``, and return the weights of all ranks."""
    optimizer = torch.optim.SGD(model.parameters(), 0.1, fused=scales or None)
    if ddp and run.habit.device_type == "cuda":  # Gloo serves no NPU
        run.init_process_group()
        wrapped = nn.parallel.DistributedDataParallel(model, broadcast_buffers=False)  # Gloo waits
        gradsum.torch.attach(wrapped)
    else:
        wrapped, optimizer = model, gradsum.DistributedOptimizer(optimizer, model=model)
    if balances:
        gradsum.moe.LossFreeBalancer(model, optimizer)
    scaler = torch.amp.GradScaler(run.device.type, 64.0, enabled=scales)
    for step in range(4):
        with run.budget("experts", waits, step=step):
            optimizer.zero_grad()
            with run.autocast():
                loss = compute_loss(wrapped, step)
            scaler.scale(loss).backward()
            if scales:
                scaler.unscale_(optimizer)
                gradsum.clip_grad_norm_(model.parameters(), 0.5)
            scaler.step(optimizer)
            scaler.update()
    return list(gradsum.full_state_dict(model).values())


@device_scenario(
    plain={},
    limited={"masks": True, "capacity_factor": 0.9},
    replicas={"masks": True, "replicas": 2},
)
def moe_layer(run, masks=False, replicas=1, **options):
    model = nn.ModuleDict({"moe": gradsum.moe.MoE(32, 4, **options)}).to(run.device)
    gradsum.moe.shard(model, replicas=replicas)

    def compute_loss(model, step):
        mask = run.draw(step, 24, high=4) if masks else None
        output = model.moe(run.draw(step, 24, 32), mask=mask)
        return output.square().mean() + 0.01 * gradsum.moe.balance_loss(model)

    weights = train(run, model, compute_loss, balances=True)
    (stats,) = gradsum.moe.stats(model).values()
    assert bool(stats.dropped) == ("capacity_factor" in options and run.rank == 1)
    return [*weights, torch.tensor([*stats.tokens, stats.dropped])]


@device_scenario(ranks=3)
def moe_by_machine(run):
    layer = gradsum.moe.MoE(32, 6, top_k=3, by_machine=True)
    model = nn.ModuleDict({"moe": layer}).to(run.device)
    with mock.patch("gradsum.worker.model_parallel.moe.shard.machine", lambda: str(run.rank // 2)):
        gradsum.moe.shard(model)
    assert layer.experts.sharding.machines

    def compute_loss(model, step):
        return model.moe(run.draw(step, 24, 32)).square().mean()

    # Two ranks share a device, so that each of the eight all-to-alls passes through the host.
    return train(run, model, compute_loss, waits=9)


@device_scenario(plain={}, replicas={"replicas": 2}, ddp={"ddp": True, "scales": True})
def mixtral(run, replicas=1, **options):
    from transformers import MixtralConfig, MixtralForCausalLM

    sizes = {"vocab_size": 64, "hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1}
    heads = {"num_attention_heads": 2, "num_key_value_heads": 2}
    config = MixtralConfig(**sizes, **heads, num_local_experts=4, use_cache=False)
    if run.rank == 0:
        MixtralForCausalLM(config).save_pretrained(run.folder / "mixtral")
    run.stage.meet()
    with torch.device("meta"):
        model = gradsum.moe.shard(MixtralForCausalLM(config), replicas=replicas)
    gradsum.load_pretrained(model, str(run.folder / "mixtral"), run.device)
    # Without a mask, transformers itself waits for the device to look for packed sequences.
    model.set_attn_implementation("eager")

    def compute_loss(model, step):
        tokens = run.draw(step, 2, 8, high=64)
        mask = torch.ones_like(tokens)
        return model(tokens, attention_mask=mask, labels=tokens, output_router_logits=True).loss

    # Clipping and GradScaler each wait once, for a value that all ranks must agree on.
    return train(run, model, compute_loss, 3 if options.get("scales") else 1, **options)


def make_experts(family):
    from transformers import GptOssConfig, MixtralConfig
    from transformers.models.gpt_oss.modeling_gpt_oss import GptOssExperts
    from transformers.models.mixtral.modeling_mixtral import MixtralExperts

    if family == "gradsum":
        return gradsum.moe.MoE(16, 8).experts
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_local_experts": 8}
    is_mixtral = family != "gpt_oss"
    config = (MixtralConfig if is_mixtral else GptOssConfig)(**sizes)
    config._experts_implementation = "grouped_mm"
    experts = (MixtralExperts if is_mixtral else GptOssExperts)(config)
    experts.has_unknown_feature = family == "unknown"  # leaves the work to transformers
    for parameter in experts.parameters():
        nn.init.normal_(parameter, std=0.2)
    return experts


@contextlib.contextmanager
def simulate_capability(major):
    """Choose the capability, and collect the offsets that ``grouped_mm`` gets on the device.

    The simulator lacks the single kernel of capabilities 9 and 10, so a batched product stands in.
    """
    original, offsets = functional.grouped_mm, []

    def grouped_mm(rows, weight, *, offs):
        if rows.is_cpu:
            return original(rows, weight, offs=offs)
        offsets.append(offs)
        if major not in (9, 10) or rows.dtype != torch.bfloat16:
            return original(rows, weight, offs=offs)
        experts = (torch.arange(len(rows), device=rows.device)[:, None] >= offs).sum(1)
        with torch.autocast(rows.device.type, enabled=False):
            return rows[:, None].bmm(weight.index_select(0, experts))[:, 0]

    def histc(values, count=torch.histc, **options):  # the CPU's kernel takes no integers
        return count(values.float(), **options)

    with (
        mock.patch.object(torch, "histc", histc),
        mock.patch.dict(os.environ, SIM_CAPABILITY=str(major)),
        mock.patch.object(functional, "grouped_mm", grouped_mm),
    ):
        yield offsets


@device_scenario(tolerance=0.03)
def idle_experts(run):
    results = []
    for family, dtype, major, chosen in [
        ("gradsum", torch.bfloat16, 10, [0, 2, 5, 6]),
        ("mixtral", torch.bfloat16, 10, [0, 2, 5, 6]),
        ("gpt_oss", torch.bfloat16, 9, [0, 2, 5, 6]),
        ("unknown", torch.bfloat16, 10, [0, 2, 5, 6]),
        ("mixtral", torch.bfloat16, 8, [1, 7]),
        ("mixtral", torch.float16, 7, [0, 1, 2, 4, 5, 6]),
        ("gpt_oss", torch.float32, 9, [0, 1, 2, 4, 5, 6]),
    ]:
        model = nn.ModuleDict({"experts": make_experts(family)}).to(run.device, dtype)
        gradsum.moe.shard(model)
        index = torch.tensor(chosen, device=run.device).repeat(24 // len(chosen)).view(12, 2)
        for step in (0, 2):
            hidden = run.draw(step, 12, 16).to(dtype).requires_grad_()
            weights = run.draw(step + 1, 12, 2).to(dtype).softmax(1)
            with simulate_capability(major) as offsets, run.budget("experts", step=step):
                output = model.experts(hidden, index, weights)
                output.float().square().sum().backward()
        if run.device.type == "cuda":
            assert bool(offsets) == (major >= 9 and dtype == torch.bfloat16)
            assert all(ends[0] > 0 and ends.diff().all() for ends in offsets), family
        results += [output, hidden.grad, *(p.grad for p in model.parameters())]
    return results
