"""Pipelines with the models, collators and adapters of transformers, TRL and peft."""

import copy

import peft
import pytest
import torch
import transformers
from torch import nn
from torch.nn import functional as F
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText
from trl.trainer.dpo_trainer import DataCollatorForPreference
from trl.trainer.sft_trainer import DataCollatorForLanguageModeling

from gradsum import Microbatches
from gradsum.worker.elastic.checkpoint.state_dict import gather_state_dict
from tests.worker.naive import NaiveCluster
from tests.worker.pipelines import assert_same, make_pipe, make_sgd, train_whole

IMAGE = 31
TEXT = {"vocab_size": 32, "hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2}
TEXT |= {"num_attention_heads": 2, "num_key_value_heads": 2, "head_dim": 8, "pad_token_id": 0}
TEXT |= {"bos_token_id": 1, "eos_token_id": 2, "use_cache": False}
TOWER = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 2, "patch_size": 2}
TOWER |= {"num_attention_heads": 2, "image_size": 4}
PATCHES = {"depth": 1, "hidden_size": 8, "intermediate_size": 8, "num_heads": 1, "patch_size": 2}
PATCHES |= {"out_hidden_size": 16, "temporal_patch_size": 1, "window_size": 8}
ROPE = {"rope_type": "default", "rope_theta": 1e4, "mrope_section": [2, 1, 1]}
FAMILIES = {
    "llava": {
        "text_config": TEXT | {"model_type": "llama"},
        "vision_config": TOWER | {"model_type": "clip_vision_model"},
        "image_token_index": IMAGE,
    },
    "gemma3": {
        "text_config": TEXT,
        "vision_config": TOWER | {"vision_use_head": False},
        "image_token_index": IMAGE,
        "mm_tokens_per_image": 4,
    },
    "qwen2_5_vl": {
        "text_config": TEXT | {"rope_parameters": ROPE},
        "vision_config": PATCHES,
        "image_token_id": IMAGE,
    },
}


def make_vlm(family):
    torch.manual_seed(0)
    config = AutoConfig.for_model(family, **copy.deepcopy(FAMILIES[family]))
    model = AutoModelForImageTextToText.from_config(config).train()
    for parameter in model.parameters():
        parameter.data += 0.05 * torch.randn_like(parameter)
    return model


def draw_images(family, counts):
    """Qwen's second image in a sample is smaller than the first."""
    ids, grids = torch.randint(3, 28, (len(counts), 14)), []
    for row, count in enumerate(counts):
        for index in range(count):
            tokens = 2 if index and family == "qwen2_5_vl" else 4
            ids[row, 1 + 6 * index :][:tokens] = IMAGE
            grids.append([1, 4, tokens])
    batch = {"input_ids": ids, "labels": ids.masked_fill(ids == IMAGE, -100)}
    if family == "gemma3":
        batch["token_type_ids"] = (ids == IMAGE).long()
    if family == "qwen2_5_vl":
        batch["mm_token_type_ids"] = (ids == IMAGE).int()
    if grids and family == "qwen2_5_vl":
        batch["image_grid_thw"] = grid = torch.tensor(grids)
        batch["pixel_values"] = torch.randn(grid.prod(1).sum(), 12)
    elif grids:
        batch["pixel_values"] = torch.randn(len(grids), 3, 4, 4)
    return batch


def make_llama():
    torch.manual_seed(0)
    return AutoModelForCausalLM.from_config(AutoConfig.for_model("llama", **TEXT)).train()


def add_lora(model):
    config = peft.LoraConfig(r=2, target_modules="all-linear", init_lora_weights=False)
    return peft.get_peft_model(model, config)


def compare(model, wholes, given=None, example=None, **options):
    """Train one process on ``wholes``, and two stages on ``given``."""
    whole, given, losses = copy.deepcopy(model), given or wholes, []
    optimizer = make_sgd(whole.parameters())
    for batch in wholes:
        optimizer.zero_grad()
        (loss := whole(**batch)["loss"]).backward()
        optimizer.step()
        losses.append(loss.detach())

    def script(client):
        pipe = make_pipe(client, model, example or given[0], cut=[1], **options)
        assert_same(pipe.evaluate(given[0]).loss, losses[0])
        found = [pipe.step(batch) for batch in given]
        return found, dict(gather_state_dict(client, pipe.model, False))

    for found in NaiveCluster(2).run(script):
        assert_same(found, (losses, dict(whole.state_dict())))


@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize("microbatches", [1, 3])
def test_samples_have_any_number_of_images(family, microbatches):
    model, steps = make_vlm(family), [(2, 0, 1, 1), (0, 0, 0), (0, 1, 0), (2, 2, 1)]
    compare(model, [draw_images(family, each) for each in steps], microbatches=microbatches)


def test_lora_on_a_vision_language_model_whose_example_has_no_image():
    model = add_lora(make_vlm("llava"))
    compare(model, [draw_images("llava", each) for each in [(0, 0, 0), (1, 2, 0)]])


def test_only_one_pipeline_has_images_and_both_are_cut_again():
    model = make_vlm("llava")
    parts = [draw_images("llava", each) for each in [(0, 0), (1, 2)]]
    batch = parts[1] | {key: torch.cat([each[key] for each in parts]) for key in parts[0]}
    expected = train_whole(model, [batch, parts[0], batch])[0]

    def script(client):
        own = parts[client.session.rank == 2]
        pipe = make_pipe(client, model, own, stages=[[0, 1], [2]], cut=[[1], []])
        scheduler = torch.optim.lr_scheduler.ExponentialLR(pipe.optimizer, 0.95)
        for each in (own, {} if pipe.replica else own):
            pipe.step(**each)
            scheduler.step()
        pipe.rebalance(0, stages=[[0], [2, 1]], cut=[[], [1]])
        pipe.step(**parts[pipe.replica])
        return dict(gather_state_dict(client, pipe.model, False))

    assert_same(NaiveCluster(3).run(script)[0], expected)


def test_multimodal_positions_are_split_by_samples():
    model, batch = make_vlm("qwen2_5_vl"), draw_images("qwen2_5_vl", (1, 1, 1))
    compare(model, [batch | {"position_ids": torch.randint(9, (3, 3, 14)).cumsum(2)}])


@pytest.mark.parametrize(
    "collate",
    [
        transformers.DataCollatorWithFlattening(return_flash_attn_kwargs=True, return_seq_idx=True),
        DataCollatorForLanguageModeling(0, padding_free=True),
        DataCollatorForLanguageModeling(0),
    ],
    ids=["flattening", "padding_free", "padded"],
)
def test_collators_with_lora(collate):
    model = add_lora(make_llama())
    rows = [{"input_ids": torch.randint(3, 32, (n,)).tolist()} for n in (5, 9, 3, 7, 4)]
    compare(model, [collate(rows)])
    compare(model, [collate(rows)], [Microbatches([collate(rows[:2]), collate(rows[2:])])])


def test_lora_with_chosen_pipelines():
    model, ids = add_lora(make_llama()), torch.randint(3, 32, (8, 6))
    whole = copy.deepcopy(model)
    (loss := whole(input_ids=ids, labels=ids).loss).backward()
    make_sgd(whole.parameters()).step()

    def script(client):
        pipe = make_pipe(client, model, {"input_ids": ids, "labels": ids}, stages="auto")
        own = ids.split([round(len(ids) * share) for share in pipe.plan.shares])[pipe.replica]
        found = pipe.step(input_ids=own, labels=own)
        return [found], dict(gather_state_dict(client, pipe.model, False))

    for found in NaiveCluster(2).run(script):
        assert_same(found, ([loss.detach()], dict(whole.state_dict())))


class Preference(nn.Module):
    def __init__(self):
        super().__init__()
        self.policy = add_lora(make_llama())

    def forward(self, input_ids, attention_mask, completion_mask):
        logits = self.policy(input_ids=input_ids, attention_mask=attention_mask).logits
        scores = logits[:, :-1].log_softmax(-1).gather(2, input_ids[:, 1:, None])[..., 0]
        chosen, rejected = (scores * completion_mask[:, 1:]).sum(1).chunk(2)
        return {"loss": -F.logsigmoid(0.1 * (chosen - rejected)).mean()}


def test_preference_pairs_of_trl(caplog):
    model, collate = Preference(), DataCollatorForPreference(0)
    keys = ("prompt_ids", "chosen_ids", "rejected_ids")
    rows = [
        {key: torch.randint(3, 32, (2 + (row + i) % 3,)).tolist() for i, key in enumerate(keys)}
        for row in range(6)
    ]
    compare(model, [collate(rows)], [Microbatches([collate(rows[:2]), collate(rows[2:])])])
    compare(model, [collate(rows)], microbatches=1)
    options = {"count_fn": lambda input_ids, **_: len(input_ids) / 2}
    NaiveCluster(1).run(lambda client: make_pipe(client, model, collate(rows), **options))
    assert "pairs rows by their positions" in caplog.text and "its own mask" not in caplog.text
