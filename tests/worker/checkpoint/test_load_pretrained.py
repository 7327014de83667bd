"""load_pretrained and full_state_dict against transformers' own loading. Ranks are threads."""

import copy
import os

import pytest
import torch
from torch.testing import assert_close

import gradsum
from gradsum.errors import MismatchError, UsageError
from gradsum.worker.elastic.checkpoint.directory import save_checkpoint
from gradsum.worker.elastic.checkpoint.pretrained import load_pretrained
from gradsum.worker.elastic.checkpoint.state_dict import gather_state_dict
from gradsum.worker.model_parallel.moe.shard import shard_model
from gradsum.worker.tensors.holders import Holders, get_holders, set_holders
from tests.worker.model_parallel.moe_configs import COMMON, FAMILIES
from tests.worker.sharded_experts import run_ranks

EXACT = {"atol": 0, "rtol": 0}
long = pytest.mark.long


def build(family, device="cpu", head="ForCausalLM", dtype=torch.float32, **options):
    transformers = pytest.importorskip("transformers", minversion="5")
    config = transformers.AutoConfig.for_model(
        family, **COMMON | FAMILIES.get(family, {}) | options
    )
    with torch.device(device):
        return getattr(transformers, f"AutoModel{head}").from_config(config, dtype=dtype)


def get_tensors(model):
    return dict([*model.named_parameters(), *model.named_buffers()])


@pytest.mark.parametrize(
    "family", [f if f == "mixtral" else pytest.param(f, marks=long) for f in FAMILIES]
)
def test_ranks_load_their_experts_and_export_the_whole_model(tmp_path, family):
    options = {"tie_word_embeddings": True} | ({"num_experts": 13} if "qwen3" in family else {})
    source = build(family, **options)
    for tensor in source.state_dict().values():
        tensor.normal_()
    source.save_pretrained(tmp_path, max_shard_size="30KB")
    whole = type(source).from_pretrained(tmp_path, dtype=torch.bfloat16)
    parts = [build(family, "meta", dtype=torch.bfloat16, **options) for _ in range(4)]
    run_ranks(4, lambda client: shard_model(client, parts[client.session.rank]))
    expected = get_tensors(whole)
    for rank, part in enumerate(parts):
        assert load_pretrained(rank, part, str(tmp_path)) == []
        assert get_tensors(part).keys() == expected.keys()
        for name, tensor in get_tensors(part).items():
            rows = slice(*holders.rows[:2]) if (holders := get_holders(tensor)) else ...
            assert_close(tensor, expected[name][rows], **EXACT)
            assert tensor.requires_grad == expected[name].requires_grad

    def export(client):
        save_checkpoint(client, tmp_path / "checkpoint", {"model": parts[client.session.rank]})
        return gather_state_dict(client, parts[client.session.rank], True)

    for partial in (None, parts[0].state_dict(), copy.deepcopy(parts[0].state_dict())):
        with pytest.raises(UsageError, match="full_state_dict"):
            parts[0].save_pretrained(tmp_path / "out", state_dict=partial)
    parts[0].save_pretrained(tmp_path / "out", state_dict=run_ranks(4, export)[0])
    assert_close(get_tensors(type(source).from_pretrained(tmp_path / "out")), expected, **EXACT)
    gradsum.load_checkpoint(tmp_path / "checkpoint", source)
    assert_close(source.state_dict(), whole.float().state_dict(), **EXACT)


@long
@pytest.mark.parametrize("family", ["gpt2", "llama", "bert", "mixtral"])
@pytest.mark.parametrize("device", ["meta", "cpu"])
def test_the_base_model_prefix_and_missing_heads(tmp_path, family, device):
    base, model = build(family, head=""), build(family, device, "ForSequenceClassification")
    base.save_pretrained(tmp_path)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    missing = gradsum.load_pretrained(model, tmp_path, "cpu")
    assert missing in (["score.weight"], ["classifier.weight", "classifier.bias"])
    assert 0.05 < model.get_parameter(missing[0]).std() < 0.2
    assert_close(get_tensors(model.base_model), get_tensors(base), **EXACT)
    model(torch.tensor([[3, 4]])).logits.sum().backward()
    assert optimizer.param_groups[0]["params"][0].grad.any()
    model.save_pretrained(tmp_path)
    assert gradsum.load_pretrained(again := build(family, device, ""), tmp_path) == []
    assert_close(get_tensors(again), get_tensors(base), **EXACT)


def test_a_last_stage_loads_its_head_from_the_tied_embedding(tmp_path):
    whole, stage = (build("mixtral", each, tie_word_embeddings=True) for each in ("cpu", "meta"))
    whole.save_pretrained(tmp_path)
    del stage.model.embed_tokens
    set_holders(stage.model.norm, "weight", Holders("model.norm.weight", (0,), 1))
    assert load_pretrained(1, stage, str(tmp_path)) == []
    assert torch.equal(stage.lm_head.weight, whole.lm_head.weight)
    assert stage.model.norm.weight.untyped_storage().nbytes() == 4


def test_unsuitable_checkpoints_are_refused(tmp_path):
    def refuse(error, message, **options):
        with pytest.raises(error, match=message):
            gradsum.load_pretrained(build("mixtral", "meta", **options), tmp_path)

    refuse(FileNotFoundError, "has no model.safetensors")
    build("mixtral").save_pretrained(tmp_path)
    refuse(MismatchError, r"shape \(8, 32\) in the model, but \(4, 32\)", num_local_experts=8)
    refuse(MismatchError, "is tied here", tie_word_embeddings=True)
    os.truncate(tmp_path / "model.safetensors", 50_000)
    refuse(UsageError, "model.safetensors is truncated")
    (tmp_path / "config.json").write_text('{"quantization_config": {"quant_method": "fp8"}}')
    refuse(UsageError, "is quantized")
