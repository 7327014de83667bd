"""Sharded Hugging Face models against a single process. Ranks are threads."""

import copy
import inspect
import sys
import types

import pytest
import torch
from torch.testing import assert_close

from gradsum.worker.data_parallel.optimizer.distributed import wrap
from gradsum.worker.model_parallel.moe.huggingface import _has_usual_formula, uses_grouped_mm
from gradsum.worker.model_parallel.moe.shard import shard_model
from gradsum.worker.steps.clip_grad import clip_grad_norm_
from tests.worker.model_parallel.moe_configs import COMMON, FAMILIES
from tests.worker.naive import NaiveCluster
from tests.worker.sharded_experts import local_rows, run_ranks


def make_model(family, **options):
    transformers = pytest.importorskip("transformers", minversion="5")
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(family, **COMMON, **FAMILIES[family])
    return transformers.AutoModelForCausalLM.from_config(config, **options)


def compare_training(
    whole, size, steps, replicas=1, prepare=lambda model: model, atol=1e-5, autocast=False
):
    batches = torch.randint(3, 64, (steps, size, 8))
    parts = [copy.deepcopy(whole) for _ in range(size)]

    def train(model, optimizer, clip, batches):
        losses = []
        for x in batches:
            optimizer.zero_grad()
            with torch.autocast("cpu", enabled=autocast):
                loss = model(x, labels=x).loss
            loss.backward()
            assert clip(list(model.parameters()), 0.5) > 0.5
            optimizer.step()
            losses.append(loss.item())
        return torch.tensor(losses)

    def work(client):
        rank = client.session.rank
        model = parts[rank]
        shard_model(client, model, replicas)
        optimizer = wrap(client, torch.optim.SGD(model.parameters(), 0.2), model.named_parameters())
        own = batches[:, rank : rank + 1]
        return train(prepare(model), optimizer, lambda *args: clip_grad_norm_(client, *args), own)

    losses = sum(run_ranks(size, work)) / size
    optimizer = torch.optim.SGD(whole.parameters(), 0.2)
    expected = train(whole, optimizer, torch.nn.utils.clip_grad_norm_, batches)
    print(f"largest loss difference: {(losses - expected).abs().max():.1e}")
    assert_close(losses, expected, atol=atol, rtol=0)
    for part in parts:
        for own, full in zip(part.parameters(), whole.parameters(), strict=True):
            assert_close(own, local_rows(full, own), atol=atol, rtol=0)


@pytest.mark.long
@pytest.mark.parametrize("size", [2, 4])
@pytest.mark.parametrize("family", FAMILIES)
def test_fifty_steps_equal_one_process(family, size):
    compare_training(make_model(family), size, 50)


def test_replicated_experts_equal_one_process():
    compare_training(make_model("mixtral"), 4, 2, replicas=2)


def test_the_default_implementation_takes_the_fast_path():
    experts = make_model("mixtral").model.layers[0].mlp.experts
    assert uses_grouped_mm(experts, type(experts).forward)


@pytest.mark.long
@pytest.mark.parametrize("implementation", ["eager", "batched_mm", "grouped_mm"])
def test_experts_implementations(implementation):
    model = make_model("gpt_oss", experts_implementation=implementation)
    experts = model.model.layers[0].mlp.experts
    assert uses_grouped_mm(experts, type(experts).forward) == (implementation == "grouped_mm")
    compare_training(model, 2, 2)


@pytest.mark.long
@pytest.mark.parametrize("reentrant", [False, True])
def test_activation_checkpointing(reentrant):
    model = make_model("olmoe")
    model.gradient_checkpointing_enable(gradient_checkpointing_kwargs={"use_reentrant": reentrant})
    compare_training(model, 4, 2)


@pytest.mark.long
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_mixed_precision(dtype):
    model = make_model("mixtral", dtype=dtype)
    compare_training(model, 2, 1, atol=1e-2, autocast=dtype == torch.float32)


@pytest.mark.long
def test_compile():
    compare_training(
        make_model("mixtral"), 2, 2, prepare=lambda m: torch.compile(m, backend="eager")
    )


def test_balance_loss_with_padding():
    whole = make_model("mixtral")
    parts = [copy.deepcopy(whole) for _ in range(3)]
    x = torch.randint(3, 64, (3, 8))
    mask = (torch.arange(8) < torch.tensor([[8], [0], [3]])).long()
    expected = whole(x, mask).aux_loss
    expected.backward()

    def work(client):
        rank = client.session.rank
        shard_model(client, parts[rank])
        model, inputs = copy.deepcopy(parts[rank]), (x[rank, None], mask[rank, None])
        assert_close(model.forward(*inputs, return_dict=False)[0], expected)
        model(*inputs).aux_loss.backward()
        return torch.stack([layer.mlp.gate.weight.grad for layer in model.model.layers])

    gradients = torch.stack([layer.mlp.gate.weight.grad for layer in whole.model.layers])
    assert_close(sum(run_ranks(3, work)) / 3, gradients, atol=1e-6, rtol=0)
    assert torch.equal(whole(x, mask).aux_loss, expected)


def test_a_loss_function_that_was_imported_by_name_covers_the_global_batch(monkeypatch):
    pytest.importorskip("transformers", minversion="5")
    from transformers.models.mixtral import modeling_mixtral as mixtral

    library = types.ModuleType("kernel_library")
    library.loss = inspect.unwrap(mixtral.load_balancing_loss_func)
    monkeypatch.setitem(sys.modules, library.__name__, library)
    sizes = {"vocab_size": 32, "hidden_size": 64, "intermediate_size": 8, "num_hidden_layers": 1}
    whole, ids = mixtral.MixtralModel(mixtral.MixtralConfig(**sizes)), torch.arange(8).view(2, 1, 4)

    def compute(model, ids):
        logits = model(ids, output_router_logits=True).router_logits
        return library.loss(logits, 8, 2).item()

    def work(client):
        model = copy.deepcopy(whole)
        shard_model(client, model)
        loss = compute(model, ids[client.session.rank])
        client.session.barrier()
        client.close()
        return loss

    assert NaiveCluster(2).run(work) == pytest.approx([compute(whole, ids[:, 0])] * 2, abs=1e-6)


OWN_LOSSES = {
    "values": "sum(each.logsumexp(-1).square().mean() for each in gate_logits)",
    "gradients": "usual(gate_logits, num_experts, top_k, attention_mask).detach()",
    "padding": "usual(gate_logits, num_experts, top_k, None)",
    "noise": "torch.rand(()) * 0 + gate_logits[0].mean()",
}


@pytest.mark.parametrize("formula", OWN_LOSSES.values(), ids=OWN_LOSSES)
def test_a_balance_loss_with_another_formula_is_kept(formula, monkeypatch):
    model, x = make_model("mixtral"), torch.randint(3, 64, (2, 1, 8))
    stock = sys.modules[type(model).__module__].load_balancing_loss_func
    source = types.ModuleType("edited_model")
    vars(source).update(torch=torch, usual=lambda logits, *args: stock(tuple(logits), *args))
    arguments = "gate_logits, num_experts, top_k, attention_mask"
    exec(f"def load_balancing_loss_func({arguments}): return {formula}", vars(source))
    monkeypatch.setitem(sys.modules, source.__name__, source)
    model.__class__ = type("Edited", (type(model),), {"__module__": source.__name__})

    def compute(model, rank):
        logits = model.model(x[rank], output_router_logits=True).router_logits
        return source.load_balancing_loss_func(logits, logits[0].shape[1], 2, None).item()

    def work(client):
        shard_model(client, part := copy.deepcopy(model))
        return compute(part, client.session.rank)

    expected = [compute(model, rank) for rank in range(2)]
    assert run_ranks(2, work) == pytest.approx(expected, abs=1e-5)


def test_the_trial_of_a_loss_draws_no_random_numbers():
    def draw(gate_logits, *_):
        return torch.rand(()) + gate_logits[0].sum()

    state = torch.get_rng_state()
    assert not _has_usual_formula(draw)
    assert torch.equal(torch.get_rng_state(), state)
