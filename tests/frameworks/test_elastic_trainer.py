"""The elastic Trainer in one process: what it refuses, and what it computes for a larger job."""

import copy
import dataclasses
import json
import pickle
import signal
import sys

import datasets
import lightning
import peft
import pytest
import torch
import transformers
import trl
from torch.nn.utils import parameters_to_vector
from transformers import Trainer, TrainingArguments

import gradsum
from gradsum.errors import MismatchError, UsageError
from gradsum.huggingface import elastic
from gradsum.worker.compat.library_versions import TESTED
from gradsum.worker.huggingface.checkpoints import find_checkpoint, list_candidates
from gradsum.worker.huggingface.progress import digest_dataset
from tests.promises.models import flatten
from tests.samples.v0_4_0 import make_trainer, make_trainer_stream
from tests.support import ROOT


@pytest.fixture
def node(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    gradsum.torch.init_node_group()
    yield
    torch.distributed.destroy_process_group()
    gradsum.shutdown()


class Recording(Trainer):
    def training_step(self, model, inputs, num_items_in_batch=None):
        self.seen += inputs["input_ids"][:, 0].tolist()
        self.counts.append((int((inputs["labels"][:, 1:] >= 0).sum()), float(num_items_in_batch)))
        return super().training_step(model, inputs, num_items_in_batch)


def build(cls, *callbacks, **options):
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=40, num_hidden_layers=1, **sizes)
    rows = [list(range(i, i + 6)) for i in range(29)]
    data = [{"input_ids": r, "labels": [-100] * (n := 1 + r[0] % 4) + r[n:]} for r in rows]
    defaults = {"per_device_train_batch_size": 2, "optim": "sgd", "learning_rate": 0.1}
    args = TrainingArguments("run", use_cpu=True, **defaults | options)
    model = transformers.LlamaForCausalLM(config)
    trainer = cls(model, args, train_dataset=data, callbacks=list(callbacks))
    trainer.seen, trainer.counts = [], []
    return trainer


class ShortEpochs(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        control.should_epoch_stop = state.global_step % 2 == 0


@pytest.mark.parametrize(
    ("callbacks", "options"),
    [
        ((), {"num_train_epochs": 1.5, "data_seed": 7}),
        ((), {"max_steps": 7, "train_sampling_strategy": "sequential"}),
        ((ShortEpochs,), {"logging_strategy": "epoch"}),
    ],
)
def test_one_rank_does_the_work_of_three(node, callbacks, options):
    stock = build(Recording, *callbacks, gradient_accumulation_steps=3, **options)
    own = build(elastic(Recording, workers=3), *callbacks, **options)
    expected, output = stock.train(), own.train()
    assert len(own.get_train_dataloader()) == 5
    assert (own.seen, output.global_step) == (stock.seen, expected.global_step)
    for key in "train_loss", "total_flos", "epoch":
        assert output.metrics[key] == pytest.approx(expected.metrics[key])
    torch.testing.assert_close(*(parameters_to_vector(t.model.parameters()) for t in (own, stock)))


def test_a_loss_that_ignores_the_token_count_keeps_its_scale(node):
    stock = build(Trainer, gradient_accumulation_steps=3, max_steps=2)
    own = build(elastic(Trainer, workers=3), max_steps=2)
    for trainer in stock, own:
        trainer.compute_loss_func = lambda outputs, labels, **_: outputs.logits.square().mean()
    assert own.train().training_loss == pytest.approx(stock.train().training_loss)


def test_other_data_may_be_resumed_but_not_mixed_with_that_of_the_job(node, caplog):
    class Receiver(transformers.TrainerCallback):
        def on_step_begin(self, *_, **__):
            progress = trainer.elastic_run.progress
            sent.append(progress.state_dict())
            with pytest.raises(MismatchError, match="other samples here than in the job"):
                progress.load_state_dict(sent[-1] | {"data": "of a node without a seed"})

    sent = []
    for steps, order in (1, 1), (2, -1):
        trainer = build(elastic(Trainer), Receiver, max_steps=steps)
        trainer.train_dataset = datasets.Dataset.from_list(trainer.train_dataset[::order])
        assert trainer.train(True).global_step == steps
    assert sent[0]["data"] != sent[1]["data"] and "other samples" not in caplog.text


def test_samples_that_differ_at_each_read_are_not_compared():
    class Noisy(list):
        def __getitem__(self, index):
            return torch.rand(4)

    assert digest_dataset([1, 2]) and not digest_dataset(Noisy([1, 2]))


def test_without_averaging_each_rank_of_the_full_job_counts_its_own_tokens(node):
    options = {"average_tokens_across_devices": False, "gradient_accumulation_steps": 2}
    trainer = build(elastic(Recording, workers=2), max_steps=1, **options)
    trainer.train()
    own, told = zip(*trainer.counts, strict=True)
    assert told == (own[0] + own[2], own[1] + own[3]) * 2 and told[0] != told[1]


def test_drop_last_drops_what_the_full_job_would(node):
    options = {"dataloader_drop_last": True, "gradient_accumulation_steps": 3}
    trainer = build(elastic(Recording, workers=3), num_train_epochs=2, **options)
    assert (trainer.train().global_step, len(trainer.seen), trainer.state.epoch) == (4, 48, 2)


@pytest.mark.parametrize("strategy", ["random", "group_by_length"])
@pytest.mark.parametrize("steps", [1, 2])
def test_resuming_with_another_global_batch_trains_each_sample_once(node, strategy, steps):
    options = {"num_train_epochs": 1, "save_steps": 2, "train_sampling_strategy": strategy}
    first = build(elastic(Recording, workers=2), **options)
    first.train()
    second = build(elastic(Recording), gradient_accumulation_steps=steps, **options)
    second.train("run/checkpoint-4")
    assert sorted(first.seen[:16] + second.seen) == list(range(29))


def test_a_subclass_that_seeks_in_its_data_does_not_skip_twice(node):
    class Seeking(Recording):
        def get_resumed_dataloader(self, dataloader, num_batches):
            rows = self.train_dataset
            rows[:] = rows[2 * num_batches :] + rows[: 2 * num_batches]
            return dataloader

    options = {"max_steps": 6, "save_steps": 4, "train_sampling_strategy": "sequential"}
    build(Recording, **options).train()
    for cls in Seeking, elastic(Seeking):
        resumed = build(cls, **options | {"save_strategy": "no"})
        resumed.train("run/checkpoint-4")
        assert resumed.seen == [8, 9, 10, 11]


def test_a_stock_trainer_resumes_an_elastic_checkpoint(node):
    first = build(elastic(Recording), max_steps=6, save_steps=4)
    first.train()
    second = build(Recording, max_steps=6, restore_callback_states_from_checkpoint=True)
    second.train("run/checkpoint-4")
    assert second.seen == first.seen[8:]
    third = build(elastic(Recording), max_steps=7)
    third.train(True)
    assert len({*first.seen, *third.seen}) == 14


def test_a_checkpoint_of_release_0_4_0_resumes_with_its_global_batch(node, caplog):
    trainer = make_trainer.build(seed=1)
    assert trainer.train(str(make_trainer.SAMPLE)).global_step == 8
    expected = json.loads(make_trainer.EXPECTED.read_text())
    torch.testing.assert_close(flatten(trainer.model), torch.tensor(expected))
    assert "other samples" not in caplog.text


def test_a_checkpoint_of_release_0_4_0_seeks_in_its_stream(node, caplog):
    trainer = make_trainer_stream.build(seed=1)
    assert trainer.train(str(make_trainer_stream.SAMPLE)).global_step == 6
    expected = json.loads(make_trainer_stream.EXPECTED.read_text())
    torch.testing.assert_close(flatten(trainer.model), torch.tensor(expected))
    assert trainer.train_dataset.position < 1024, "only a copy is read, from the stored position"
    assert "other samples" not in caplog.text


def test_a_survivors_checkpoint_of_release_0_5_0_resumes(node, caplog):
    resumed, whole = make_trainer.build(seed=1), make_trainer.build(seed=0)
    assert resumed.train(str(ROOT / "tests/samples/v0_5_0/trainer")).global_step == 24
    whole.train()
    torch.testing.assert_close(flatten(resumed.model), flatten(whole.model))
    assert "other samples" not in caplog.text


def test_incomplete_checkpoints_are_skipped(node, tmp_path):
    assert find_checkpoint(list_candidates("run", True, joins=False), True) is None
    for step, text in {2: "{}", 10: "{}", 11: '{"epo', 12: "{}", 13: ""}.items():
        (folder := tmp_path / f"run/checkpoint-{step}").mkdir(parents=True)
        (folder / "trainer_state.json").write_text(text)
    wanted = True, "run/checkpoint-11/", "run/checkpoint-7", False
    lists = [list_candidates("run", each, joins=False) if each else [] for each in wanted]
    found = list(map(find_checkpoint, lists, wanted, strict=True))
    assert found == ["run/checkpoint-12", "run/checkpoint-10", "run/checkpoint-7", None]


class Penalized(Trainer):
    """Computes a second gradient in the way that ``habit`` names."""

    def training_step(self, model, inputs, num_items_in_batch=None):
        return self.run_step(model, inputs, num_items_in_batch)

    def run_step(self, model, inputs, items):
        weight = self.model.lm_head.weight
        if self.habit == "only":
            (loss := model(**inputs).loss).backward()
            return loss.detach()
        if self.habit in ("assigned", "only assigned"):
            (weight.grad,) = torch.autograd.grad(loss := model(**inputs).loss, weight)
        if self.habit == "only assigned":
            return loss.detach()
        if self.habit == "function":
            torch.autograd.backward([model(**inputs).loss])
        if self.habit in ("before", "cleared", "zeroed"):
            weight.square().sum().backward()
        if self.habit in ("cleared", "zeroed"):
            model.zero_grad(set_to_none=self.habit == "cleared")
        if self.habit == "twice":
            torch.autograd.grad(model(**inputs).loss, weight)
            self.accelerator.backward(weight.square().sum())
        loss = super().training_step(model, inputs, items)
        if self.habit == "after" and self.state.global_step == 1:
            weight.square().sum().backward()
        if self.habit == "masked":
            weight.grad[0] = 0
        if self.habit == "put aside":
            kept = self.model.model.norm.weight.grad
            self.model.model.norm.weight.grad = None
            self.accelerator.backward(weight.square().sum())
            self.model.model.norm.weight.grad = kept
        return loss


class Penalty(transformers.TrainerCallback):
    def on_pre_optimizer_step(self, args, state, control, model, **_):
        model.lm_head.weight.square().sum().backward()


@pytest.mark.parametrize(
    ("habit", "step"),
    [("only", 1), ("only assigned", 1), ("function", 1), ("before", 1), ("after", 2)],
)
def test_gradients_that_bypass_the_accelerator_are_never_applied(node, habit, step):
    class Weights(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, model, **_):
            begun.append(flatten(model))

    begun = []
    trainer = build(elastic(Penalized, workers=2), Weights, max_steps=3, save_strategy="no")
    trainer.habit = habit
    with pytest.raises(UsageError, match=f"step {step} has gradients that did not come through"):
        trainer.train()
    assert len(begun) == step and torch.equal(flatten(trainer.model), begun[-1])


@pytest.mark.parametrize("habit", ["cleared", "zeroed", "twice", "masked", "assigned", "put aside"])
def test_only_an_assigned_gradient_is_doubted(node, caplog, habit):
    trainer = build(elastic(Penalized, workers=2), max_steps=3, save_strategy="no")
    trainer.habit = habit
    assert trainer.train().global_step == 3
    assert caplog.text.count("has assigned the gradient") == (habit in ("assigned", "put aside"))


def test_a_callback_may_run_its_own_backward_pass(node):
    stock = build(Trainer, Penalty, gradient_accumulation_steps=2, max_steps=2)
    own = build(elastic(Trainer, workers=2), Penalty, max_steps=2)
    for trainer in stock, own:
        trainer.train()
    torch.testing.assert_close(flatten(own.model), flatten(stock.model))


@pytest.mark.parametrize("reentrant", [False, True])
def test_gradient_checkpointing_gives_the_stock_result(node, caplog, reentrant):
    options = {"max_steps": 2, "gradient_checkpointing": True}
    options["gradient_checkpointing_kwargs"] = {"use_reentrant": reentrant}
    stock = build(Trainer, gradient_accumulation_steps=3, **options)
    own = build(elastic(Trainer, workers=3), **options)
    assert own.train().training_loss == pytest.approx(stock.train().training_loss)
    torch.testing.assert_close(*(parameters_to_vector(t.model.parameters()) for t in (own, stock)))
    assert "accelerator.backward()" not in caplog.text


@pytest.mark.parametrize("on_each_node", [False, True])
def test_should_save_follows_the_writer_and_leaves_no_trace_in_copies(node, on_each_node):
    trainer = build(elastic(Trainer), save_on_each_node=on_each_node)
    args = trainer.args
    with trainer.leadership.write_on(1):
        assert (args.should_save, trainer.is_world_process_zero()) == (on_each_node, False)
        stored = pickle.dumps(args)
    assert args.should_save is True and b"gradsum" not in stored
    for other in pickle.loads(stored), copy.deepcopy(args), dataclasses.replace(args):
        assert type(other) is TrainingArguments and other.to_dict() == args.to_dict()


class Preempted(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        if state.global_step == 2:  # as its timer does
            signal.getsignal(signal.SIGTERM).__self__.is_checkpoint_requested = True


@pytest.mark.parametrize("strategy", ["no", "best"])
def test_a_jit_checkpoint_is_of_the_end_of_a_step(node, tmp_path, strategy):
    handler = signal.getsignal(signal.SIGTERM)
    options = {"save_strategy": strategy, "metric_for_best_model": "loss", "eval_steps": 1}
    trainer = build(elastic(Trainer), Preempted, max_steps=9, enable_jit_checkpoint=True, **options)
    trainer.args.eval_strategy, trainer.eval_dataset = "steps", trainer.train_dataset[:2]
    trainer.args.learning_rate = 0.0  # so the first evaluation stays the best one
    assert trainer.train().global_step == 3
    assert {path.name for path in tmp_path.glob("run/checkpoint-[2-9]")} == {"checkpoint-3"}
    assert signal.getsignal(signal.SIGTERM) == handler


def test_a_newer_transformers_warns_once(node, monkeypatch, caplog):
    assert f"transformers=={TESTED['transformers']}\n" in (ROOT / "constraints.txt").read_text()
    for version in TESTED["transformers"], "5.100.0.dev0":
        monkeypatch.setattr(sys.modules["transformers"], "__version__", version)
        build(elastic(Trainer))
    (text,) = [text for text in caplog.messages if "is newer than" in text]
    assert text.startswith("transformers 5.100.0.dev0")


class OwnSampler(Trainer):
    def _get_train_sampler(self, dataset):
        return torch.utils.data.WeightedRandomSampler([1.0] * 29, 29)


@pytest.mark.parametrize(
    ("cls", "options", "name"),
    [
        (trl.GRPOTrainer, {}, "GRPOTrainer, whose get_train_dataloader"),
        (lightning.Trainer, {}, "Lightning"),
        (dict, {}, "dict"),
        (OwnSampler, {}, "WeightedRandomSampler"),
        (Trainer, {"train_sampling_strategy": "batch_rebalance"}, "BatchRebalanceSampler"),
        (Trainer, {"auto_find_batch_size": True}, "auto_find_batch_size"),
        (Trainer, {"optim": "adalomo"}, "LOMO"),
        (Trainer, {"accelerator_config": {"split_batches": True}}, "split_batches"),
    ],
)
def test_what_cannot_work_is_refused_by_name(node, cls, options, name):
    with pytest.raises(UsageError, match=name):
        build(elastic(cls), **options).train()


def test_deepspeed_and_features_of_gradsum_are_refused(node):
    trainer = build(elastic(Trainer))
    trainer.args.deepspeed = "zero2.json"
    with pytest.raises(UsageError, match="DeepSpeed"):
        trainer.train()
    trainer = build(elastic(Trainer))
    optimizer = torch.optim.SGD(trainer.model.parameters())
    trainer.optimizer = gradsum.DistributedOptimizer(optimizer, model=trainer.model)
    with pytest.raises(UsageError, match="elastic Trainer does not support DistributedOptimizer"):
        trainer.train()


def test_a_missing_node_group_and_an_old_release_are_named(monkeypatch):
    with pytest.raises(UsageError, match="init_node_group"):
        build(elastic(Trainer))
    monkeypatch.setattr(sys.modules["transformers"], "__version__", "4.57.1")
    with pytest.raises(UsageError, match=r"needs transformers 5\.\d+\.0 or newer.*4\.57\.1"):
        elastic(Trainer)


@pytest.mark.parametrize(
    ("owner", "attribute", "value", "name"),
    [
        ("", "hp_search_backend", "optuna", "hyperparameter_search"),
        ("", "is_fsdp_enabled", True, "FSDP1"),
        ("model", "_tp_size", 2, "tensor parallelism"),
        ("args", "_n_gpu", 2, "the node's process group"),
        ("model", "peft_config", {"default": peft.AdaLoraConfig(total_step=9)}, "AdaLoRA"),
    ],
)
def test_what_only_a_built_trainer_shows_is_refused_too(node, owner, attribute, value, name):
    trainer = build(elastic(Trainer))
    setattr(getattr(trainer, owner, trainer), attribute, value)
    with pytest.raises(UsageError, match=name):
        trainer.train()
