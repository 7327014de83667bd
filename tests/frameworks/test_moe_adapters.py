"""LoRA on sharded experts against a single process. Ranks are threads."""

import contextlib
import copy

import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from torch import nn
from torch.testing import assert_close

import gradsum.moe
from gradsum.errors import MismatchError, UsageError
from gradsum.worker.compat.library_versions import is_older
from gradsum.worker.data_parallel.optimizer.distributed import wrap
from gradsum.worker.elastic.checkpoint.directory import load_checkpoint, save_checkpoint
from gradsum.worker.elastic.checkpoint.state_dict import gather_state_dict
from gradsum.worker.model_parallel.moe.shard import shard_model
from tests.frameworks.tiny_moe import UNUSUAL, make_model, make_tokens, seeded
from tests.worker.sharded_experts import run_ranks, shard_on

STACKS = ["experts.gate_up_proj", "experts.down_proj"]
TARGETS = {
    "all-linear": {"target_modules": "all-linear"},
    "stacks": {"target_modules": [], "target_parameters": STACKS},
    "copy of experts": {"target_modules": ["q_proj"], "modules_to_save": ["experts"]},
    "copy of block": {"target_modules": ["q_proj"], "modules_to_save": ["mlp"]},
}
if is_older("peft", "0.19.0"):  # its "all-linear" leaves the experts out
    TARGETS["all-linear"]["target_parameters"] = STACKS


@pytest.fixture(autouse=True)
def no_cache_of_parametrizations(monkeypatch):
    """All threads would share this cache of torch."""
    monkeypatch.setattr(nn.utils.parametrize, "cached", contextlib.nullcontext)


def make_config(targets="all-linear", r=2):
    return LoraConfig(r=r, init_lora_weights=False, **copy.deepcopy(TARGETS[targets]))


def adapt(model, targets="all-linear"):
    return seeded(get_peft_model, model, make_config(targets))


def make_optimizer(model, client=None):
    optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)
    return wrap(client, optimizer, model.named_parameters()) if client else optimizer


def train(model, optimizer, batches):
    has_loss = model.config.model_type != "longcat_flash"
    for x in batches:
        optimizer.zero_grad()
        model(input_ids=x, labels=x, output_router_logits=has_loss).loss.backward()
        optimizer.step()


def assert_same_weights(client, model, whole):
    assert_close(gather_state_dict(client, model, False), whole.state_dict(), atol=2e-5, rtol=0)


@pytest.mark.parametrize(
    "family, experts, targets, is_early, size, replicas",
    [
        ("qwen3_moe", 4, "all-linear", True, 2, 1),
        ("qwen3_moe", 3, "all-linear", False, 2, 1),
        ("mixtral", 2, "stacks", False, 3, 1),
        ("gpt_oss", 3, "stacks", True, 4, 2),
        ("gpt_oss", 4, "stacks", False, 2, 2),
        ("llama4_text", 3, "stacks", False, 2, 1),
        ("longcat_flash", 3, "stacks", False, 2, 1),
        ("gpt_oss", 4, "copy of experts", True, 2, 1),
        ("qwen3_moe", 4, "copy of experts", False, 4, 2),
        ("qwen3_moe", 4, "copy of block", False, 2, 1),
    ],
)
def test_training(family, experts, targets, is_early, size, replicas):
    names = {"qwen3_moe": "num_experts", "longcat_flash": "n_routed_experts"}
    changes = UNUSUAL.get(family, {}) | {names.get(family, "num_local_experts"): experts}
    base, batches = make_model(family, **changes), make_tokens(2, size, 3)
    base.gradient_checkpointing_enable()
    whole = adapt(copy.deepcopy(base), targets)
    train(whole, make_optimizer(whole), batches)

    def count_trained(model):
        return sum(
            p.numel() for n, p in model.named_parameters() if "experts" in n and p.requires_grad
        )

    def work(client):
        model, rank = copy.deepcopy(base), client.session.rank
        model = adapt(model, targets) if is_early else model
        shard_model(client, model, replicas)
        model = model if is_early else adapt(model, targets)
        train(model, make_optimizer(model, client), batches[:, rank, None])
        assert_same_weights(client, model, whole)
        return count_trained(model)

    assert sum(run_ranks(size, work)) == count_trained(whole) * replicas > 0


def test_training_and_generating_with_tokens_sent_by_machine(monkeypatch):
    monkeypatch.setattr(torch.nn.utils.parametrize, "cached", contextlib.nullcontext)
    base, batches = make_model(), make_tokens(2, 3, 3)
    base.gradient_checkpointing_enable()
    whole = adapt(copy.deepcopy(base))
    train(whole, make_optimizer(whole), batches)

    def generate(model, rank):
        return model.eval().generate(batches[0, rank, None], max_new_tokens=1 + 2 * rank)

    def work(client):
        model, rank = copy.deepcopy(base), client.session.rank
        shard_on("aab", client, model, by_machine=True)
        model = adapt(model)
        train(model, make_optimizer(model, client), batches[:, rank, None])
        assert_same_weights(client, model, whole)
        return generate(model, rank)

    assert_close(run_ranks(3, work), [generate(whole, rank) for rank in range(3)])


def test_several_adapters_disabling_and_merging(tmp_path):
    base, x = make_model(num_experts=3), make_tokens(2, 5)
    seeded(get_peft_model, copy.deepcopy(base), make_config(r=3)).save_pretrained(tmp_path)

    def use(model, x):
        model, outputs = adapt(model), []
        seeded(model.load_adapter, tmp_path, "loaded")
        seeded(model.add_adapter, "added", make_config())
        for active in (["loaded"], ["default", "added"]):
            model.base_model.set_adapter(active)
            outputs.append(model(x).logits)
        with model.disable_adapter():
            outputs.append(model(x).logits)
        model.set_adapter("loaded")
        model.delete_adapter("added")
        model.merge_adapter()
        outputs.append(model(x).logits)
        model.unmerge_adapter()
        merged = model.merge_and_unload()
        return merged, torch.stack([*outputs, merged(x).logits])

    whole, expected = use(copy.deepcopy(base), x)

    def work(client):
        model, rank = copy.deepcopy(base), client.session.rank
        shard_model(client, model)
        merged, logits = use(model, x[rank, None])
        assert_close(logits, expected[:, rank, None], atol=1e-4, rtol=0)
        assert_same_weights(client, merged, whole)

    run_ranks(2, work)


@pytest.mark.parametrize("loader", ["peft", "peft on meta", "transformers"])
def test_loading_and_saving_an_adapter(tmp_path, loader):
    base, x = make_model(), make_tokens(2, 5)
    whole = adapt(copy.deepcopy(base))
    whole.save_pretrained(tmp_path / "first")
    expected = whole(x).logits

    def work(client):
        model, rank = copy.deepcopy(base), client.session.rank
        shard_model(client, model)
        if loader == "transformers":
            seeded(model.load_adapter, str(tmp_path / "first"))
        else:
            options = {"low_cpu_mem_usage": loader != "peft"}
            client.session.barrier()  # this option changes all modules of the process
            model = seeded(PeftModel.from_pretrained, model, tmp_path / "first", **options)
            client.session.barrier()
        assert_close(model(x[rank, None]).logits, expected[rank, None])
        with pytest.raises(UsageError, match="full_state_dict"):
            model.save_pretrained(tmp_path / f"part{rank}")
        if weights := gather_state_dict(client, model, True):
            model.save_pretrained(tmp_path / "second", state_dict=weights)

    run_ranks(2, work)
    assert_close(PeftModel.from_pretrained(base, tmp_path / "second")(x).logits, expected)


def test_a_checkpoint_moves_between_whole_and_sharded_adapters(tmp_path):
    base, batches = make_model(num_experts=20), make_tokens(4, 6, 3)
    whole = adapt(copy.deepcopy(base))
    train(whole, make_optimizer(whole), batches)

    def continue_training(step, client=None):
        model = copy.deepcopy(base)
        rank, size = (client.session.rank, client.session.size) if client else (0, 1)
        if client:
            shard_model(client, model)
        model = adapt(model)
        parts = {"model": model, "optimizer": make_optimizer(model, client)}
        if step:
            load_checkpoint(client, tmp_path, parts)
        train(*parts.values(), [batches[step].chunk(size)[rank]])
        save_checkpoint(client, tmp_path, parts)
        return model

    continue_training(0)
    run_ranks(6, lambda client: continue_training(1, client))
    run_ranks(2, lambda client: continue_training(2, client))
    assert_close(continue_training(3).state_dict(), whole.state_dict(), atol=2e-5, rtol=0)


def test_adapters_on_gradsums_own_layers():
    def make(**options):
        return seeded(lambda: nn.Sequential(gradsum.moe.MoE(4, 3, **options)))

    stacked = {"target_modules": [], "target_parameters": ["experts.up_proj"]}
    listed = make(expert=lambda: nn.Sequential(nn.Linear(4, 4)))
    x = torch.randn(2, 5, 4)

    def use(model, targets):
        return seeded(get_peft_model, model, LoraConfig(r=2, init_lora_weights=False, **targets))

    for base, targets in ((make(), stacked), (listed, {"target_modules": r".*experts\.\d\.0"})):
        whole = use(copy.deepcopy(base), targets)
        whole(x).square().mean().backward()
        make_optimizer(whole).step()

        def work(client, base=base, targets=targets, whole=whole):
            model = use(copy.deepcopy(base), targets)
            shard_model(client, model)
            optimizer = make_optimizer(model, client)
            model(x[client.session.rank]).square().mean().backward()
            optimizer.step()
            assert_same_weights(client, model, whole)
            assert [sum(each.tokens) for each in gradsum.moe.stats(model).values()] == [10]
            if base is listed:
                shard_model(client, model := copy.deepcopy(base))
                with pytest.raises(UsageError, match=r"before shard\(\)"):
                    use(model, targets)

        run_ranks(2, work)


def test_combinations_that_are_refused():
    base, x = make_model("gpt_oss"), make_tokens(1, 3)

    def work(client):
        on_bias = {"target_modules": [], "target_parameters": ["experts.down_proj_bias"]}
        with pytest.raises(UsageError, match="'down_proj_bias' is shared by all experts"):
            shard_model(client, get_peft_model(copy.deepcopy(base), LoraConfig(**on_bias)))
        shard_model(client, model := copy.deepcopy(base))
        with pytest.raises(UsageError, match="'down_proj_bias' is shared by all experts"):
            get_peft_model(copy.deepcopy(model), LoraConfig(**on_bias))
        model = adapt(model, "stacks")
        with pytest.raises(UsageError, match="Muon.*lora_A"):
            torch.optim.Muon([p for name, p in model.named_parameters() if "lora_A" in name]).step()
        disabled = model.disable_adapter() if client.session.rank else contextlib.nullcontext()
        with disabled, pytest.raises(MismatchError, match="same active adapters"):
            model(x)

    run_ranks(2, work)
