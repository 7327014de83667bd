"""AutoFreeze: its rule, and equality with freezing by hand."""

import copy
import pickle
from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

import gradsum
from gradsum.errors import MismatchError, UsageError
from gradsum.worker.calls import join_call
from gradsum.worker.data_parallel.optimizer.distributed import wrap
from gradsum.worker.elastic.checkpoint.directory import load_checkpoint, save_checkpoint
from gradsum.worker.elastic.checkpoint.state_dict import gather_state_dict
from gradsum.worker.elastic.state import State
from gradsum.worker.freezing.rule import Rule
from gradsum.worker.model_parallel.moe.shard import shard_model
from tests.worker import sharded_experts
from tests.worker.freezing.helpers import (
    Encoder,
    assert_equal,
    auto_freeze,
    make_adamw,
    make_batch,
    train,
    train_by_hand,
    train_with_overflows,
)
from tests.worker.freezing.rank_runs import (
    make_gloo_group,
    make_pipe,
    run_ranks,
    set_up,
    train_pipe,
)
from tests.worker.naive import NaiveCluster

FALLING = range(12, 0, -1)


@pytest.mark.parametrize(
    ("alpha", "schedule", "norms", "expected"),
    [
        (1 / 3, "geometric", (), [4, 7, 9, 10, 11, 11, 12]),
        (1 / 2, "geometric", (), [6, 9, 11, 12]),
        (1 / 5, "geometric", (), [3, 5, 6, 8, 9, 9, 10]),
        (1 / 3, None, FALLING, [4, 7, 9, 10, 11, 11, 11]),
        (1 / 3, None, FALLING[::-1], [0, 0]),
        (1 / 3, None, [0, 9, 9, 0, 9, 1, *[9] * 6], [4, 5, 5]),
        (1 / 3, None, [0] * 12, [0]),
        (1 / 3, [0, 8], (), [0, 8, 8]),
        (1 / 3, {25: 9, 3: 1}, (), [1, 1, 9]),
    ],
)
def test_the_rule_chooses_the_number_of_frozen_blocks(alpha, schedule, norms, expected):
    rule, frozen = Rule(12, 12, alpha, 10, schedule), 0
    assert [
        frozen := rule.decide(10 * t, frozen, norms) for t, _ in enumerate(expected, 1)
    ] == expected


def test_a_late_decision_is_bounded_and_few_steps_are_measured():
    rule = Rule(12, 12, 1 / 3, 25, None)
    assert rule.decide(250, 3, FALLING) == 6
    assert [step for step in range(1, 41) if rule.measures_at(step, 0)] == [5, 15, 25, 30, 40]


@pytest.mark.parametrize("closure", [False, True])
def test_one_process_equals_freezing_by_hand(closure):
    model = Encoder()
    gradsum.AutoFreeze(model, every=2)  # no job, no optimizer yet, and no reference
    optimizer = make_adamw(model.parameters())
    for step in range(7):
        if closure:
            optimizer.zero_grad()
            optimizer.step(model(*make_batch(step)).backward)
        else:
            train(model, optimizer, [step])
    assert_equal(model.state_dict(), train_by_hand(Encoder()))
    assert set(optimizer.state) == {*model.layers[3:].parameters(), *model.head.parameters()}


@pytest.mark.parametrize("tie", [None, "shared", "functional"])
def test_the_prefix_has_untied_embeddings_and_stays_in_eval_mode(tie):
    model = Encoder(tie=tie, dropout=0.1)
    model.layers[5].dropout = model.layers[0].dropout
    model, optimizer, _ = set_up(model, schedule=[2])
    twin = pickle.loads(pickle.dumps(model))
    train(model, optimizer, range(3))
    assert all(p.requires_grad for p in twin.parameters())
    for each in (model, copy.deepcopy(model), pickle.loads(pickle.dumps(model))):
        each.eval().train()
        assert each.embedding.weight.requires_grad == bool(tie)
        assert each.head.weight.requires_grad and not each.position.requires_grad
        assert [layer.training for layer in each.layers] == [False] * 2 + [True] * 4
        assert not each.dropout.training and not each.layers[1].dropout.training
        assert each.head_dropout.training and each.layers[5].dropout.training


def test_a_sequential_keeps_its_head_and_its_frozen_statistics():
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2), nn.Linear(2, 2), nn.Tanh())
    model, optimizer, freezer = set_up(model, alpha=0.9, schedule="geometric")
    for _ in range(4):
        model.train()(torch.randn(4, 2)).sum().backward()
        optimizer.step()
    assert freezer.frozen == model[1].num_batches_tracked == 2


@pytest.mark.parametrize("fused", [False, True])
def test_skipped_steps_do_not_count_and_norms_are_unscaled(fused):
    assert train_with_overflows("cpu", fused)[0] == [0, 0, 0, 0, 2, 2, 2, 3]
    model = Encoder()
    train(model, make_adamw(model.parameters()), [0, 2, 4, 5, 6])
    squares = [sum(p.grad.square().sum().item() for p in m.parameters()) for m in model.layers]
    _, state = train_with_overflows("cpu", fused, every=15)
    assert (state["steps"], state["squares"]) == (6, pytest.approx(squares, rel=1e-4))


@pytest.mark.parametrize("cross_barrier", [False, True])
def test_ranks_equal_one_process_and_send_no_frozen_gradients(cross_barrier, caplog):
    def script(client, model, rank):
        model, optimizer, _ = set_up(model, client=client)
        wrap(client, optimizer, model=model, cross_barrier=cross_barrier)
        train(model, optimizer, range(7), rank)
        optimizer.flush()
        return model.state_dict()

    cluster = NaiveCluster(2)
    assert_equal(run_ranks(script, cluster=cluster), [train_by_hand(Encoder(), 2)] * 2)
    pushes = [cluster.pushes[f"opt0/layers.{index}.linear.weight"] for index in range(6)]
    assert pushes == [4, 4, 8, 14, 14, 14]
    assert "cross_barrier" not in caplog.text


def test_a_rank_that_ran_out_of_data_does_not_block_decisions():
    def script(client, model, rank):
        model, optimizer, freezer = set_up(model, client=client)
        wrap(client, optimizer, model=model)
        train(model, optimizer, range(5 if rank else 1), rank)
        join_call.join(client, ())
        return freezer.frozen, model.state_dict()

    first, second = run_ranks(script)
    assert_equal(second, (3, first[1]))


@pytest.mark.parametrize("option", [None, "gradient_as_bucket_view", "static_graph"])
def test_ddp_over_gloo_sends_only_active_gradients(option, gloo):
    store = dist.HashStore()

    def script(_, model, rank):
        def hook(group, bucket):
            sent.append(bucket.buffer().numel())
            return default_hooks.allreduce_hook(group, bucket)

        sent, group = [], make_gloo_group(store, rank)
        model, optimizer, _ = set_up(model)
        ddp = DistributedDataParallel(
            model, process_group=group, **{option: True} if option else {}
        )
        ddp.register_comm_hook(group, hook)
        train(ddp, optimizer, range(7), rank)
        assert sent == [712] * 2 + [432] * 2 + [360] * 3
        return model.state_dict()

    assert_equal(run_ranks(script), [train_by_hand(Encoder(), 2)] * 2)


@pytest.mark.long
def test_norms_include_the_experts_of_all_ranks():
    def script(client, model, rank):
        if client:
            shard_model(client, model)
        model, optimizer, freezer = set_up(model, client=client, every=11)
        if client:
            wrap(client, optimizer, model=model)
        for step in range(13):
            optimizer.zero_grad()
            hidden = 4 * model[0](inputs.chunk(2)[rank] if client else inputs)
            (model[1](hidden) / 8 + hidden).square().mean().backward()
            optimizer.step()
            if step == 0:
                squares = freezer.state_dict()["squares"]
        assert freezer.frozen == 1 and model[0].experts.weight not in optimizer.state
        return squares, model[0].gate.weight, model[1].gate.weight

    model, inputs = sharded_experts.make_model().double(), torch.randn(16, 5).double()
    assert_equal(run_ranks(script, model), [script(None, model, 0)] * 2, 1e-8)


@pytest.mark.long
@pytest.mark.parametrize("way", ["state_dict", "State", "save_checkpoint"])
def test_resuming_and_rolling_back_are_exact(way, tmp_path):
    def script(client, initial, rank):
        def start():
            model, optimizer, freezer = set_up(copy.deepcopy(initial), client=client, every=11)
            wrap(client, optimizer, model=model, compression="topk:0.25+ef")
            parts = {"model": model, "optimizer": optimizer}
            return (
                model,
                optimizer,
                freezer,
                {"all": State(client, parts)} if way == "State" else parts,
            )

        model, optimizer, freezer, parts = first = start()
        train(model, optimizer, range(20), rank)
        state, saved = freezer.state_dict(), copy.deepcopy([p.state_dict() for p in parts.values()])
        if way == "save_checkpoint":
            save_checkpoint(client, tmp_path, parts)
        train(model, optimizer, range(20, 23), rank)
        expected = copy.deepcopy(model.state_dict())
        assert (state["frozen"], any(state["squares"]), freezer.frozen) == (2, True, 3)
        for model, optimizer, freezer, parts in (first, start()):
            if way == "save_checkpoint":
                load_checkpoint(client, tmp_path, parts)
            else:
                for part, each in zip(parts.values(), copy.deepcopy(saved), strict=True):
                    part.load_state_dict(each)
            assert freezer.state_dict() == state and model.layers[2].training
            train(model, optimizer, range(20, 23), rank)
            assert_equal(model.state_dict(), expected)

    run_ranks(script)


def test_a_pipeline_equals_one_process():
    def script(client, model, _):
        auto_freeze(pipe := make_pipe(client, model), client=client)
        train_pipe(pipe, range(7))
        assert pipe.frozen == 3
        assert not pipe.model.dropout.training and pipe.model.head_dropout.training
        return gather_state_dict(client, pipe.model, False)

    assert_equal(
        run_ranks(script, Encoder().double()), [train_by_hand(Encoder().double())] * 2, 1e-9
    )


@pytest.mark.long
def test_a_pipeline_resumes_with_the_saved_layout(tmp_path):
    def script(client, model, _):
        results = []
        for resume in (False, True):
            pipe = make_pipe(client, model, cut=[5])
            auto_freeze(pipe, client=client, schedule=[5])
            parts = {"model": pipe.model, "optimizer": pipe.optimizer}
            if resume:
                load_checkpoint(client, tmp_path, parts)
            else:
                train_pipe(pipe, range(3))
                save_checkpoint(client, tmp_path, parts)
            assert (pipe.frozen, pipe.replicas) == (5, 2)
            train_pipe(pipe, range(3, 6))
            results.append(gather_state_dict(client, pipe.model, False))
        assert_equal(*results)
        with pytest.raises(UsageError, match="in_flight"):
            auto_freeze(make_pipe(client, model, in_flight=2))
        with pytest.raises(UsageError, match="model of a Pipeline"):
            auto_freeze((pipe := make_pipe(client, model)).model, pipe.optimizer)

    run_ranks(script)


def test_a_cache_changes_no_result(tmp_path):
    results = []
    for cache in (None, tmp_path):
        model, optimizer, freezer = set_up(cache=cache)
        train(model, optimizer, [0, 1] * 4)
        results.append(model.state_dict())
    assert freezer.cache.stats.hits
    freezer.cache.close()
    assert_equal(*results, 1e-6)


def test_the_first_step_after_resuming_hits(tmp_path, caplog):
    model, optimizer, freezer = set_up(cache=tmp_path, schedule=[2])
    train(model, optimizer, [0] * 3)
    freezer.cache.close()
    resumed, resumed_optimizer, freezer = set_up(cache=tmp_path, schedule=[2])
    resumed.load_state_dict(model.state_dict())
    resumed_optimizer.load_state_dict(optimizer.state_dict())
    train(resumed, resumed_optimizer, [0])
    freezer.cache.close()
    assert freezer.cache.stats.hits == 8
    assert "feature cache" not in caplog.text


@pytest.mark.long
@pytest.mark.parametrize(
    "way",
    [
        "Trainer",
        "Trainer bf16",
        "gradient_as_bucket_view",
        "static_graph",
        "find_unused_parameters",
    ],
)
def test_a_cache_changes_no_result_of_bert(way, tmp_path, request, caplog):
    transformers = pytest.importorskip("transformers")
    pytest.importorskip("accelerate")
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2}
    config = transformers.BertConfig(vocab_size=16, num_hidden_layers=4, **sizes)
    data = [
        {"input_ids": make_batch(i)[0][: 3 + i % 5].clamp(1), "labels": i % 2} for i in range(8)
    ]

    def collate(rows):
        ids = nn.utils.rnn.pad_sequence([row["input_ids"] for row in rows], batch_first=True)
        labels = torch.tensor([row["labels"] for row in rows])
        return {"input_ids": ids, "attention_mask": ids.sign(), "labels": labels}

    def run(is_cached):
        torch.manual_seed(0)
        model = transformers.BertForSequenceClassification(config)
        cache = gradsum.FeatureCache(model, tmp_path, adaptive=False) if is_cached else None
        gradsum.AutoFreeze(model, schedule={2: 1, 6: 3}, cache=cache)
        optimizer = torch.optim.SGD(model.parameters(), 0.5)
        if "Trainer" in way:
            arguments = transformers.TrainingArguments(
                str(tmp_path),
                max_steps=12,
                save_steps=5,
                eval_strategy="epoch",
                per_device_train_batch_size=2,
                gradient_accumulation_steps=2,
                bf16="bf16" in way,
                use_cpu=True,
                report_to=[],
                gradient_checkpointing=True,
                gradient_checkpointing_kwargs={"use_reentrant": False},
            )
            transformers.Trainer(
                model, arguments, collate, data, data, optimizers=(optimizer, None)
            ).train()
        else:
            request.getfixturevalue("gloo")
            ddp = DistributedDataParallel(model, **{way: True})
            for _ in range(6):
                for batch in torch.utils.data.DataLoader(data, 4, True, collate_fn=collate):
                    optimizer.zero_grad()
                    ddp(**batch).loss.backward()
                    optimizer.step()
        if cache:
            cache.close()
            assert cache.stats.hits >= 32, cache.stats
        return model.state_dict()

    assert_equal(run(True), run(False), 1e-3 if "bf16" in way else 1e-5)
    assert "feature cache" not in caplog.text


def test_state_may_be_loaded_before_the_freezer_exists():
    model, optimizer, freezer = set_up()
    train(model, optimizer, range(3))
    resumed = make_adamw((model := Encoder()).parameters())
    resumed.load_state_dict(optimizer.state_dict())
    assert auto_freeze(model, resumed).state_dict() == freezer.state_dict()
    assert not model.embedding.weight.requires_grad
    with pytest.raises(MismatchError, match="another model"):
        auto_freeze(Encoder(5)).load_state_dict(freezer.state_dict())


def test_closing_ends_the_decisions():
    model, optimizer, freezer = set_up()
    train(model, optimizer, range(3))
    with pytest.raises(UsageError, match="already has"):
        auto_freeze(model)
    freezer.close()
    train(model, optimizer, range(3))
    assert freezer.frozen == 2
    auto_freeze(model)


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("alpha", [0, 1, -0.5, float("nan"), "0.3", None]),
        ("every", [0, 2.5]),
        ("schedule", ["linear", 3, [3, 2], [7], [-1], [1.5], {0: 1}]),
        ("cache", [True]),
        ("optimizer", [torch.optim.SGD]),
    ],
)
def test_bad_arguments_are_refused(name, values):
    for value in values:
        with pytest.raises((ValueError, TypeError, UsageError), match=f"(?i){name}"):
            auto_freeze(Encoder(), **{name: value})


def test_unsuitable_models_are_refused():
    with pytest.raises(UsageError, match="has no blocks"):
        auto_freeze(nn.Linear(2, 2))
    with pytest.raises(UsageError, match="no trainable"):
        auto_freeze(Encoder().requires_grad_(False))
    model = Encoder()
    with pytest.raises(UsageError, match=r"lacks the trainable parameter 'layers\.0"):
        auto_freeze(model, make_adamw(model.layers[1:].parameters()))
    model.layers[4].forward = partial(checkpoint, model.layers[4].forward, use_reentrant=True)
    with pytest.raises(UsageError, match="reentrant"):
        train(*set_up(model)[:2], [0])


def test_ranks_must_have_the_same_options():
    def script(client, model, rank):
        train(*set_up(model, client=client, schedule=[1 + rank])[:2], range(2))

    with pytest.raises(MismatchError, match="same arguments"):
        run_ranks(script)


def test_unsupported_ddp_features_are_refused(gloo):
    ddp, optimizer, _ = set_up(DistributedDataParallel(Encoder()))
    with pytest.raises(UsageError, match="join"), ddp.join():
        train(ddp, optimizer, [0])
    ddp, optimizer, _ = set_up(DistributedDataParallel(Encoder()))
    ddp.register_comm_hook(powerSGD_hook.PowerSGDState(None), powerSGD_hook.powerSGD_hook)
    with pytest.raises(UsageError, match="stateful communication hook"):
        train(ddp, optimizer, [0])


@pytest.mark.long
def test_zero_and_fsdp_are_refused(gloo):
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.optim import ZeroRedundancyOptimizer

    model = Encoder()
    with pytest.raises(UsageError, match="ZeroRedundancyOptimizer"):
        auto_freeze(model, ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam))
    auto_freeze(model)
    fully_shard(model, mesh=dist.init_device_mesh("cpu", (1,)))
    with pytest.raises(UsageError, match="FSDP"):
        model(*make_batch(0))


@pytest.mark.long
@pytest.mark.parametrize("parallel", [False, True])
def test_compiled_model(parallel, gloo):
    model, optimizer, _ = set_up()
    model(*make_batch(0))
    wrapped = DistributedDataParallel(model) if parallel else model
    train(torch.compile(wrapped, backend="aot_eager", fullgraph=not parallel), optimizer, range(7))
    assert_equal(model.state_dict(), train_by_hand(Encoder()), 1e-6)


@pytest.mark.long
def test_trainer_resumes_and_runs_no_backward_pass_in_the_prefix(tmp_path):
    transformers = pytest.importorskip("transformers")
    pytest.importorskip("accelerate")
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2}
    config = transformers.BertConfig(vocab_size=16, num_hidden_layers=4, **sizes)
    data = [{"input_ids": make_batch(i)[0], "labels": i % 2} for i in range(32)]

    def run(resume):
        model = transformers.BertForSequenceClassification(config)
        freezer = gradsum.AutoFreeze(model, every=2, schedule=[1, 3])
        arguments = transformers.TrainingArguments(
            str(tmp_path),
            max_steps=6,
            save_steps=3,
            per_device_train_batch_size=2,
            gradient_accumulation_steps=2,
            weight_decay=0.1,
            use_cpu=True,
            report_to=[],
            gradient_checkpointing=True,
            gradient_checkpointing_kwargs={"use_reentrant": False},
        )
        trainer = transformers.Trainer(model, arguments, train_dataset=data)
        trainer.train(resume)
        assert (freezer.frozen, freezer.state_dict()["steps"]) == (3, 6)
        assert len(trainer.optimizer.state) == 16 + 4
        hidden = model.train()(data[0]["input_ids"][None], output_hidden_states=True).hidden_states
        assert [each.requires_grad for each in hidden] == [False] * 4 + [True]
        assert not model.bert.embeddings.dropout.training and model.dropout.training
        return model.state_dict()

    assert_equal(run(None), run(str(tmp_path / "checkpoint-3")))


@pytest.mark.long
def test_a_pipeline_may_get_its_cache_first(tmp_path, caplog):
    def script(client, model, _):
        pipe = make_pipe(client, model)
        cache = gradsum.FeatureCache(pipe.model, tmp_path, adaptive=False)
        auto_freeze(pipe, client=client, cache=cache, schedule=[2])
        train_pipe(pipe, [0] * 6)
        cache.close()
        return cache.stats.hits

    model = Encoder()  # the analysis runs blocks that change the shape on absent weights
    model.layers[0], model.layers[1] = nn.Linear(8, 4), nn.Linear(4, 8)
    assert any(run_ranks(script, model))
    assert "feature cache" not in caplog.text


@pytest.mark.parametrize("blocks", [None, "towers"])
def test_blocks_that_run_side_by_side_must_be_named(blocks):
    class Towers(nn.Module):
        def __init__(self):
            super().__init__()
            self.towers = nn.ModuleList(nn.Linear(4, 4) for _ in range(3))
            self.head = nn.Linear(4, 1)

        def forward(self, inputs):
            return self.head(sum(tower(inputs) for tower in self.towers))

    model = Towers()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    freezer = gradsum.AutoFreeze(model, optimizer, schedule={1: 1}, blocks=blocks)
    model(torch.ones(2, 4)).sum().backward()
    if blocks is None:
        with pytest.raises(UsageError, match="do not run one after another"):
            optimizer.step()
    else:
        optimizer.step()
    assert freezer.frozen == (0 if blocks is None else 1)
