"""peft's adapters on models that load only a rank's part of a checkpoint. Ranks are threads."""

import copy

import peft
import pytest
import torch
import transformers
from torch import nn
from torch.testing import assert_close

from gradsum.errors import MismatchError, UsageError
from gradsum.worker.elastic.checkpoint.pretrained import load_pretrained
from gradsum.worker.elastic.checkpoint.state_dict import gather_state_dict
from gradsum.worker.model_parallel.moe.shard import shard_model
from gradsum.worker.model_parallel.pipeline.pipeline import Pipeline
from tests.support.rng_state import SEEDING
from tests.worker.pipelines import make_sgd, make_texts
from tests.worker.sharded_experts import run_ranks

BATCH = make_texts([4])[0]
SIZES = {"vocab_size": 16, "hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 2}


def build(device, family="llama", **options):
    heads = {"num_attention_heads": 2, "num_key_value_heads": 2, "initializer_range": 0.2}
    config = transformers.AutoConfig.for_model(family, **SIZES, **heads, **options)
    with torch.device(device):
        return transformers.AutoModelForCausalLM.from_config(config)


def wrap(model, **options):
    return peft.get_peft_model(model, peft.LoraConfig(r=2, **options))


def add(model, **options):
    model.add_adapter(peft.LoraConfig(r=2, **options))
    return model


def cut(client, model, **options):
    return Pipeline(client, model, make_sgd, example=BATCH, cut=[1], device="cpu", **options)


@pytest.mark.parametrize("device", ["meta", "cpu"])
@pytest.mark.parametrize("adapt", [wrap, add])
@pytest.mark.parametrize(
    "options",
    [
        {"target_modules": "all-linear"},
        {"target_modules": ["q_proj", "embed_tokens"], "use_dora": True},
        {"target_modules": ["v_proj"], "modules_to_save": ["lm_head"]},
    ],
)
def test_adapters_train_on_the_pretrained_weights(tmp_path, device, adapt, options):
    tie = {"tie_word_embeddings": "modules_to_save" in options}
    (base := build("cpu", **tie)).save_pretrained(tmp_path)
    models = [adapt(build(device, **tie), **options) for _ in range(2)]

    def work(client):
        pipe = cut(client, models[client.session.rank], pretrained=tmp_path)
        start = gather_state_dict(client, pipe.model, False)
        return start, pipe.step(**BATCH), gather_state_dict(client, pipe.model, False)

    start, loss, end = run_ranks(2, work)[0]
    assert_close(loss, base(**BATCH).loss)
    whole = adapt(base, **options)
    whole.load_state_dict(start)
    whole(**BATCH).loss.backward()
    make_sgd([p for p in whole.parameters() if p.requires_grad]).step()
    assert_close(end, whole.state_dict())
    assert any(not end[key].equal(start[key]) for key in end if "lora_B" in key)


@pytest.mark.parametrize("targets", [["q_proj"], "all-linear"])
def test_adapters_on_a_model_with_sharded_experts(tmp_path, targets):
    (base := build("cpu", "mixtral", num_local_experts=4)).save_pretrained(tmp_path)
    models = [build("meta", "mixtral", num_local_experts=4) for _ in range(2)]
    models = [wrap(each, target_modules=targets) for each in models]

    def work(client):
        shard_model(client, model := models[client.session.rank])
        assert load_pretrained(client.session.rank, model, str(tmp_path)) == []
        assert all(p.isfinite().all() for p in model.parameters())
        return model(**BATCH).loss

    assert_close(run_ranks(2, work), [base(**BATCH).loss] * 2)


def test_no_pretrained_weight_is_replaced_or_used_before_it_is_loaded(tmp_path):
    build("cpu").save_pretrained(tmp_path)
    with pytest.raises(UsageError, match="(?s)init_lora_weights='pissa'.*the base model first"):
        load_pretrained(0, wrap(build("cpu"), init_lora_weights="pissa"), str(tmp_path))
    for change in (nn.Sequential, nn.utils.parametrizations.spectral_norm):
        mlp = (model := build("cpu")).model.layers[0].mlp
        mlp.up_proj = change(mlp.up_proj)
        with pytest.raises(MismatchError, match="has 'model.layers.0.mlp.up_proj.weight', but no"):
            load_pretrained(0, model, str(tmp_path))


def test_a_trained_adapter_stays_when_the_base_weights_are_loaded(tmp_path):
    (base := build("cpu")).save_pretrained(tmp_path / "base")
    trained = wrap(base, use_dora=True, modules_to_save=["lm_head"])
    for parameter in trained.parameters():
        parameter.data += 0.1 * torch.randn_like(parameter) * parameter.requires_grad
    trained.save_pretrained(tmp_path / "adapter")
    model = peft.PeftModel.from_pretrained(build("cpu"), tmp_path / "adapter", is_trainable=True)
    assert load_pretrained(0, model, str(tmp_path / "base")) == []
    assert_close(model.state_dict(), trained.state_dict())


def test_a_head_that_the_script_has_untied_is_loaded(tmp_path):
    saved, model = (build("cpu", tie_word_embeddings=True) for _ in range(2))
    for each in (saved, model):
        each.lm_head.weight = nn.Parameter(torch.randn(16, 16))
        each.config.tie_word_embeddings = False
    saved.save_pretrained(tmp_path)
    load_pretrained(0, model, str(tmp_path))
    assert_close(model.state_dict(), saved.state_dict())


def test_an_adapter_of_a_pipeline_is_saved_whole_or_refused(tmp_path):
    base = build("cpu")
    model = wrap(copy.deepcopy(base), init_lora_weights=False)

    def work(client):
        pipe = cut(client, copy.deepcopy(model))
        return pipe.model, gather_state_dict(client, pipe.model, False)

    stage, weights = run_ranks(2, work)[0]
    with pytest.raises(UsageError, match="full_state_dict"):
        stage.save_pretrained(tmp_path / "safe")
    with pytest.raises(UsageError, match="full_state_dict"):
        stage.save_pretrained(tmp_path / "pickled", safe_serialization=False)
    # Earlier releases wrote this file.
    stage.peft_config["default"].save_pretrained(tmp_path / "pickled")
    torch.save(peft.get_peft_model_state_dict(stage), tmp_path / "pickled" / "adapter_model.bin")
    half = peft.PeftModel.from_pretrained(copy.deepcopy(base), tmp_path / "pickled")
    with pytest.raises(UsageError, match="another pipeline stage"):
        half(**BATCH)
    with pytest.raises(UsageError, match="full_state_dict"):
        half.merge_and_unload().save_pretrained(tmp_path / "merged")
    stage.save_pretrained(tmp_path / "whole", state_dict=weights)
    opened = peft.PeftModel.from_pretrained(base, tmp_path / "whole")
    assert_close(opened(**BATCH).loss, model(**BATCH).loss)


def test_ignoring_mismatched_sizes_keeps_the_adapters_of_sharded_experts(tmp_path):
    base = build("cpu", "mixtral", num_local_experts=4)
    trained = wrap(copy.deepcopy(base), target_modules="all-linear", init_lora_weights=False)
    trained.save_pretrained(tmp_path)

    def work(client):
        shard_model(client, model := copy.deepcopy(base))
        with SEEDING:
            model = peft.PeftModel.from_pretrained(model, tmp_path, ignore_mismatched_sizes=True)
        return model(**BATCH).loss

    assert_close(run_ranks(2, work), [trained(**BATCH).loss] * 2)
