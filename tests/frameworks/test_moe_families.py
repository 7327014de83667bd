"""Generation and unusual families with sharded experts. Ranks are threads."""

import contextlib
import copy

import pytest
import torch
import transformers
from peft import LoraConfig, get_peft_model
from torch.testing import assert_close

from gradsum.errors import UsageError
from gradsum.worker.data_parallel.optimizer.distributed import wrap
from gradsum.worker.elastic.checkpoint.state_dict import gather_state_dict
from gradsum.worker.model_parallel.moe.balance import BiasBalancer
from gradsum.worker.model_parallel.moe.families import find_experts
from gradsum.worker.model_parallel.moe.shard import shard_model
from tests.frameworks.tiny_moe import UNUSUAL, make_model, make_tokens
from tests.worker.sharded_experts import run_ranks


@pytest.mark.parametrize("replicas", [1, 3])
@pytest.mark.parametrize("family", UNUSUAL)
def test_unusual_families_train_and_generate(family, replicas):
    base, x = make_model(family, **UNUSUAL[family]), make_tokens(3, 1, 6)

    def train(model, optimizer, x):
        model(x, labels=x, output_router_logits=family == "dbrx").loss.backward()
        optimizer.step()
        return model.eval()

    whole = copy.deepcopy(base)
    train(whole, torch.optim.SGD(whole.parameters(), 0.1), x[:, 0])

    def work(client):
        model, rank = copy.deepcopy(base), client.session.rank
        shard_model(client, model, replicas)
        optimizer = wrap(client, torch.optim.SGD(model.parameters(), 0.1), model.named_parameters())
        train(model, optimizer, x[rank])
        assert_close(gather_state_dict(client, model, False), whole.state_dict())
        return model.generate(x[rank], max_new_tokens=1 + rank)

    for rank, tokens in enumerate(run_ranks(3, work)):
        assert torch.equal(tokens, whole.generate(x[rank], max_new_tokens=1 + rank))


@pytest.mark.parametrize("device", ["cpu", "meta"])
@pytest.mark.parametrize("family", UNUSUAL)
def test_an_unusual_family_whose_code_has_changed_is_refused(monkeypatch, family, device):
    model = make_model(family, **UNUSUAL[family]).to(device)
    cls = type(next(iter(find_experts(model).values())))
    forward = cls.forward

    def divide_by_size(self, hidden_states, top_k_index=None, top_k_weights=None):
        routing = () if top_k_index is None else (top_k_index, top_k_weights)
        return forward(self, hidden_states, *routing) / len(next(self.parameters()))

    def work(client):
        with pytest.raises(UsageError, match="outputs of its shards differ"):
            shard_model(client, copy.deepcopy(model))

    monkeypatch.setattr(cls, "forward", divide_by_size)
    run_ranks(2, work)


@pytest.mark.parametrize("replicas", [1, 2])
def test_a_block_of_llama_4_with_its_own_code_is_refused(replicas):
    model = make_model("llama4_text", **UNUSUAL["llama4_text"])
    block = model.model.layers[1].feed_forward

    class Residual(type(block)):
        def forward(self, hidden_states):
            output, logits = super().forward(hidden_states)
            return output + hidden_states.view_as(output), logits

    def work(client):
        with pytest.raises(UsageError, match="layers.1.* outputs of its shards differ"):
            shard_model(client, copy.deepcopy(model), replicas)

    block.__class__ = Residual
    run_ranks(2, work)


def test_the_bias_of_identity_experts_is_not_balanced():
    model = make_model("longcat_flash", **UNUSUAL["longcat_flash"])
    optimizer = torch.optim.SGD(model.parameters())
    with pytest.raises(UsageError, match="has no MoE layer|the load of only 2"):
        run_ranks(1, lambda client: BiasBalancer(client, model, optimizer, 0.1))


@pytest.mark.parametrize(
    "family, changes, reason",
    [
        ("jetmoe", {"kv_channels": 8}, r"JetMoeParallelExperts.*forward\(inputs, expert_size\)"),
        ("doge", {"is_moe": True}, "DogeCDMoE.*computes its experts itself"),
        ("switch_transformers", {}, "SwitchTransformersExperts.*separate module"),
        ("nllb-moe", {}, "NllbMoeExperts.*separate module"),
        ("qwen3_moe", {"mlp_only_layers": [0, 1]}, "has no experts"),
    ],
)
def test_the_reason_why_a_model_cannot_be_sharded(family, changes, reason):
    with torch.device("meta"):
        model = make_model(family, transformers.AutoModel, **changes)
    with pytest.raises(UsageError, match=reason):
        run_ranks(1, lambda client: shard_model(client, model))


@pytest.mark.parametrize(
    "options",
    [{}, {"num_beams": 2}, {"prompt_lookup_num_tokens": 2}, {"cache_implementation": "static"}],
    ids=str,
)
@pytest.mark.parametrize("size, replicas, has_adapters", [(2, 1, True), (4, 2, False)])
def test_ranks_generate_different_lengths(monkeypatch, options, size, replicas, has_adapters):
    monkeypatch.setattr(torch.nn.utils.parametrize, "cached", contextlib.nullcontext)
    whole, x = make_model(output_router_logits=not options).eval(), make_tokens(size, 1, 4)
    if has_adapters:
        config = LoraConfig(r=2, target_modules="all-linear", init_lora_weights=False)
        whole = get_peft_model(whole, config)

    def generate(model, rank):
        lengths = 1 + 2 * rank, 2 * size - 2 * rank
        return [model.generate(x[rank], max_new_tokens=each, **options) for each in lengths]

    def work(client):
        shard_model(client, model := copy.deepcopy(whole), replicas)
        return generate(model, client.session.rank)

    assert_close(run_ranks(size, work), [generate(whole, rank) for rank in range(size)])


def test_a_finished_rank_uses_the_autocast_of_the_forward_pass():
    whole, x, dtypes = make_model().eval(), make_tokens(1, 4), []

    def work(client):
        shard_model(client, model := copy.deepcopy(whole))
        model.forward = torch.autocast("cpu")(model.forward)  # as Accelerate does
        experts = model.model.layers[0].mlp.experts
        experts.register_forward_hook(lambda *_: dtypes.append(torch.is_autocast_enabled("cpu")))
        length = 1 + 2 * client.session.rank
        model.generate(x, min_new_tokens=length, max_new_tokens=length)

    run_ranks(2, work)
    assert dtypes == [True] * 6


def test_the_balance_loss_of_a_file_that_is_imported_after_the_forward_pass():
    whole, x = make_model(), make_tokens(2, 1, 4)

    def compute(model, x):
        logits = model.model(x, output_router_logits=True).router_logits
        from transformers.models.flex_olmo.modeling_flex_olmo import load_balancing_loss_func

        return load_balancing_loss_func(logits, 4).item()

    def work(client):
        shard_model(client, model := copy.deepcopy(whole))
        return compute(model, x[client.session.rank])

    assert run_ranks(2, work) == pytest.approx([compute(whole, x[:, 0])] * 2, abs=1e-6)
