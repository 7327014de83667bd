"""Common fine-tuning recipes for transformers models, against one process."""

import copy

import pytest
import torch
from torch import nn

from gradsum.errors import GradsumError
from gradsum.worker.elastic.checkpoint.state_dict import gather_state_dict
from gradsum.worker.model_parallel.pipeline.pipeline import Pipeline
from tests.worker.naive import NaiveCluster
from tests.worker.pipelines import assert_same, call, make_sgd, make_texts, shard

pytestmark = pytest.mark.long


def build(family, task="CausalLM", **options):
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 16, "intermediate_size": 16, "hidden_dim": 16, "head_dim": 8}
    counts = {"num_hidden_layers": 3, "num_attention_heads": 2, "num_key_value_heads": 2}
    config = transformers.AutoConfig.for_model(
        family, vocab_size=16, pad_token_id=0, initializer_range=0.2, **sizes, **counts, **options
    )
    for key in vars(config):
        if key.endswith(("dropout", "dropout_prob", "pdrop")):
            setattr(config, key, 0.0)
    torch.manual_seed(0)
    return getattr(transformers, f"AutoModelFor{task}").from_config(config)


def texts():
    return make_texts([6, 9, 7])


def compare(model, batches, optimize=None, before=None, tolerance=2e-5, **options):
    """``before(model, step)`` runs before each step."""
    optimize = optimize or (lambda _, parameters: make_sgd(parameters))
    before, loss_fn = before or (lambda *_: None), options.get("loss_fn")
    whole, expected = copy.deepcopy(model), []
    optimizer = optimize(whole, list(whole.parameters()))
    for step, batch in enumerate(batches):
        before(whole, step)
        optimizer.zero_grad()
        loss = loss_fn(whole(*batch[:-1]), batch[-1]) if loss_fn else whole(**batch).loss
        loss.backward()
        nn.utils.clip_grad_norm_(whole.parameters(), 1.0)
        optimizer.step()
        expected.append(loss.item())
    options |= {"stages": [[0, 1], [2]], "cut": [[2], []], "microbatches": 2, "max_grad_norm": 1.0}

    def train(client):
        own, losses = copy.deepcopy(model), []
        pipe = Pipeline(
            client, own, lambda p: optimize(own, p), example=batches[0], device="cpu", **options
        )
        for step, batch in enumerate(batches):
            before(own, step)
            losses.append(call(pipe.step, shard(pipe, batch)).item())
            call(pipe.evaluate, shard(pipe, batch))
        return losses, dict(gather_state_dict(client, own, False))

    for found in NaiveCluster(3).run(train):
        assert_same(found, (expected, dict(whole.state_dict())), tolerance)


@pytest.mark.parametrize("family", ["gpt_neox", "gemma", "gemma2", "gemma3_text"])
def test_left_padding_and_position_ids(family):
    batches = [{key: value.flip(1) for key, value in batch.items()} for batch in texts()]
    for batch in batches[1:]:
        batch["position_ids"] = (batch["attention_mask"].cumsum(1) - 1).clamp(min=0)
    compare(build(family, sliding_window=3), batches)


@pytest.mark.parametrize(
    "family, task", [("distilbert", "TokenClassification"), ("roberta", "MaskedLM")]
)
def test_encoders_with_changes_of_mode(family, task):
    compare(build(family, task, num_labels=16), texts(), before=lambda m, step: m.train(step != 1))


def test_question_answering():
    batches = texts()
    for batch in batches:
        start = torch.randint(3, batch.pop("labels").shape[:1])
        batch.update(start_positions=start, end_positions=start + 1)
    compare(build("distilbert", "QuestionAnswering"), batches)
    batches[1]["start_positions"][-1] = batches[1]["end_positions"][-1] = 99  # a truncated answer
    with pytest.raises(GradsumError, match="pass count_fn"):
        compare(build("distilbert", "QuestionAnswering"), batches)


def test_class_weights_and_label_smoothing():
    batches = [(b["input_ids"], b["attention_mask"], b["input_ids"][:, 0] % 2) for b in texts()]
    loss = nn.CrossEntropyLoss(torch.tensor([0.2, 3.0]), label_smoothing=0.1)
    model = build("gpt_neox", "SequenceClassification")
    compare(model, batches, loss_fn=lambda output, labels: loss(output.logits, labels))


def test_weight_decay_groups_made_from_the_names_of_the_whole_model():
    def optimize(model, _):
        groups = [{"params": [], "weight_decay": 0.5}, {"params": [], "weight_decay": 0.0}]
        for name, parameter in model.named_parameters():
            groups["norm" in name]["params"].append(parameter)
        return torch.optim.AdamW(groups, lr=0.01, eps=1e-3)

    compare(build("gemma"), texts(), optimize)


def test_bfloat16_weights():
    compare(build("gemma").bfloat16(), texts(), tolerance=2e-2)


@pytest.mark.parametrize("reentrant", [False, True])
@pytest.mark.parametrize("trained", ["", "q_proj"])
def test_checkpointing_with_frozen_weights(reentrant, trained):
    model = build("gemma")
    for name, parameter in model.named_parameters():
        parameter.requires_grad_(trained in name)
    model.gradient_checkpointing_enable({"use_reentrant": reentrant})
    model.enable_input_require_grads()
    compare(model, texts())


def test_unfreezing_and_checkpointing_after_the_cut():
    def before(model, step):
        if step == 1:
            model.requires_grad_().gradient_checkpointing_enable()

    model = build("gpt_neox")
    model.base_model.requires_grad_(False)
    compare(model, texts(), before=before)
