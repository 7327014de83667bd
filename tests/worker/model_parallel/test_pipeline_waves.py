"""Wave synchronous parallel, against a serial simulation of delayed updates and averages."""

import threading
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from gradsum.errors import GradsumError, MismatchError, UsageError
from gradsum.worker.elastic.checkpoint.directory import load_checkpoint, save_checkpoint
from gradsum.worker.elastic.checkpoint.state_dict import gather_state_dict
from tests.worker.model_parallel.wave_runs import (
    Counter,
    assert_close,
    make_data,
    make_model,
    make_pipeline,
    simulate,
    train,
)
from tests.worker.naive import LIMIT, NaiveCluster

UNEQUAL = {"stages": [[0, 1], [3, 2]], "cut": [[1], [3]]}


@pytest.mark.parametrize(
    ("cut", "in_flight", "autocast"), [([], 2, False), ([2], 4, True), ([1, 2, 3], 2, False)]
)
def test_one_pipeline_is_bit_equal_to_delayed_updates(cut, in_flight, autocast):
    model, data = make_model(torch.float32), make_data([8, 8, 1, 0, 8])
    options = {"in_flight": in_flight, "autocast": autocast}
    expected, losses = simulate(model, data, **options)
    work = partial(train, model=model, data=data, cut=cut or None, **options)
    for weights, returned in NaiveCluster(len(cut) + 1).run(work):
        assert_close(weights, expected)
        second = sum(losses[0, tick + 1] for tick in range(in_flight)) / in_flight
        assert returned[:2] == pytest.approx([losses[0, 0], second])


@pytest.mark.parametrize(
    ("layout", "options"),
    [
        (UNEQUAL, {"in_flight": 2, "max_grad_norm": 0.5}),
        ({"stages": [3, 1], "cut": [[1, 2], []]}, {"in_flight": 4, "slack": 2}),
    ],
)
def test_unequal_pipelines_match_the_simulation(layout, options):
    model, data = make_model(), make_data([8, 8, 8, 1, 8], [12, 4, 0, 12, 12])
    work = partial(train, model=model, data=data, **layout, **options)
    for weights, _ in NaiveCluster(4, late=True).run(work):
        assert_close(weights, simulate(model, data, **options)[0], 1e-12)


@pytest.mark.long
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_llama_does_not_depend_on_the_cut(dtype):
    transformers = pytest.importorskip("transformers")
    torch.manual_seed(0)
    sizes = {"vocab_size": 20, "hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 3}
    config = transformers.LlamaConfig(**sizes, num_attention_heads=2, tie_word_embeddings=True)
    model = transformers.LlamaForCausalLM(config).to(dtype)
    model.gradient_checkpointing_enable()
    texts = [torch.randint(20, (2, 4, length)) for length in (6, 9, 5, 7)]

    def work(client, **layout):
        example = {"input_ids": texts[0][0], "labels": texts[0][0]}
        pipe = make_pipeline(
            client, model, example=example, loss_fn=None, in_flight=2, slack=1, **layout
        )
        for ids in (text[pipe.replica] for text in texts):
            pipe.step(input_ids=ids, labels=ids.masked_fill(ids < 4, -100))
        return gather_state_dict(client, pipe.model, False)

    whole = NaiveCluster(2).run(partial(work, stages=1))[0]
    assert_close(NaiveCluster(4).run(partial(work, stages=2, cut=[[1], [2]]))[0], whole)
    assert not any(whole[name].equal(value) for name, value in model.state_dict().items())


def test_one_minibatch_without_slack_is_the_synchronous_schedule():
    work = partial(train, model=make_model(), data=make_data([4, 4], [2, 6]), stages=1)
    both = NaiveCluster(2).run(lambda c: (work(c, in_flight=1), work(c, microbatches=1)))
    assert_close(*both[0])


@pytest.mark.parametrize(
    ("n", "slack"),
    [(2, 1)]
    + [
        pytest.param(*case, marks=pytest.mark.long)
        for case in [(1, 1), (1, 4), (2, 0), (2, 4), (4, 0), (4, 1), (4, 4)]
    ],
)
def test_staleness_reaches_its_bounds_and_no_update_is_lost(n, slack):
    waves = 6 if (n, slack) == (2, 1) else 200 // n
    model, cluster, ahead = nn.Sequential(Counter(), Counter()), NaiveCluster(4), threading.Event()

    def work(client):
        batch = torch.zeros(n, 2), torch.eye(2)[[client.session.rank // 2] * n]
        pipe = make_pipeline(
            client,
            model,
            partial(torch.optim.SGD, lr=1),
            example=batch,
            loss_fn=lambda out, target: -(out * target).sum(1).mean(),
            stages=[[0, 1], [2, 3]],
            cut=[1],
            in_flight=n,
            slack=slack,
        )
        block, seen, seen_backward = pipe.model[pipe.stage], [], []

        def observe(block, _, out):
            weight = block.weight
            seen.append(weight.tolist())
            out.register_hook(lambda _: seen_backward.append(weight.tolist()))

        pipe.step(batch[0], 0 * batch[1])  # the first step traces the model
        pipe.flush()
        block.register_forward_hook(observe)
        for wave in range(waves):
            if wave == 1 + slack and client.session.rank == 0:
                ahead.set()
            if wave == 1 and pipe.replica == 1:  # a straggler does not delay `slack` more waves
                assert ahead.wait(LIMIT)
            pipe.step(*batch)
        pipe.flush()
        assert block.weight.tolist() == [waves * n / 2] * 2
        assert seen_backward == seen and len(seen) == waves * n
        missing = [tick - 2 * weight[1 - pipe.replica] for tick, weight in enumerate(seen)]
        assert max(missing) == (slack + 1) * n + n - 2 == pipe.staleness
        assert max(tick - sum(weight) for tick, weight in enumerate(seen)) == n - 1
        assert sum(client.session.notes["missing_steps"]) == (1 + waves) * n

    cluster.run(work)
    for rank in range(4):
        pushed = [name for r, name, *_ in cluster.handed if r == rank and ".delta" in name]
        sizes = [cluster.table[cluster.table.key(name)].nbytes for name in pushed]
        assert sizes == [8] * (1 + waves)


@pytest.mark.long
def test_logistic_regression_reaches_the_synchronous_loss():
    torch.manual_seed(0)
    model, x = nn.Sequential(nn.Linear(8, 3), nn.Identity()), torch.randn(2, 50, 32, 8)
    y = torch.distributions.Categorical(logits=x @ torch.randn(8, 3)).sample()

    def run(client, rows, **options):
        batch = x[client.session.rank].flatten(0, 1), y[client.session.rank].flatten()
        sgd = partial(torch.optim.SGD, lr=0.1)
        pipe = make_pipeline(client, model, sgd, example=batch, stages=1, **options)
        for part in zip(*(each.split(rows) for each in batch), strict=True):
            pipe.step(*part)
        return float(pipe.evaluate(*batch).loss)

    waves = NaiveCluster(2).run(partial(run, rows=32, in_flight=4, slack=4))
    assert waves == pytest.approx(NaiveCluster(2).run(partial(run, rows=8, in_flight=1)), rel=0.02)


def test_checkpoints_and_evaluation_flush_and_resume_exactly(tmp_path):
    model, data = make_model(), make_data([8] * 4, [4] * 4)

    def work(client):
        pipe = make_pipeline(client, model, in_flight=2, slack=1, **UNEQUAL)
        parts, runs = {"model": pipe.model, "optimizer": pipe.optimizer}, []
        for action in (save_checkpoint, load_checkpoint):
            pipe.step(*data[pipe.replica][0])
            for part in parts.values():
                for call in (part.state_dict, partial(part.load_state_dict, {})):
                    with pytest.raises(UsageError, match="in flight"):
                        call()
            action(client, tmp_path, parts)
            saved = gather_state_dict(client, pipe.model, False)
            for batch in data[pipe.replica][1:]:
                pipe.step(*batch)
            loss = pipe.evaluate(*data[0][0]).loss
            runs.append((gather_state_dict(client, pipe.model, False), loss))
        assert_close(*runs)
        other = make_pipeline(client, model, stages=4)
        load_checkpoint(client, tmp_path, {"model": other.model, "optimizer": other.optimizer})
        assert_close(gather_state_dict(client, other.model, False), saved)
        return runs[0]

    weights, loss = NaiveCluster(4).run(work)[0]
    model.load_state_dict(weights)
    assert_close(loss, F.cross_entropy(model.eval()(data[0][0][0]), data[0][0][1]), 1e-12)


def test_an_overflow_in_one_stage_skips_the_update_in_all_stages():
    model, (batches,) = make_model(torch.float32), make_data([8] * 4)

    def run(client, scaler):
        pipe = make_pipeline(client, model, cut=[2], in_flight=2, scaler=scaler, max_grad_norm=1)
        factors = iter([1, 1, torch.inf, torch.inf, 1, 1, 1, 1])
        if scaler and pipe.stage == 0:
            pipe.model[1].bias.register_hook(lambda grad: grad * next(factors))
        for wave, batch in enumerate(batches):
            pipe.step(*(batch if scaler or wave != 1 else ()))
        return gather_state_dict(client, pipe.model, False)

    def work(client):
        scaler = torch.amp.GradScaler("cpu", 64.0, growth_factor=8.0, growth_interval=3)
        assert_close(run(client, scaler), run(client, None))
        assert scaler.get_scale() == 64 / 2 * 8

    NaiveCluster(2).run(work)


def test_deltas_are_cast_for_the_network():
    model, data, cluster = make_model(), make_data([8] * 3, [4] * 3), NaiveCluster(2)
    options = {"stages": 1, "compression": "fp16", "count_fn": lambda x, _: len(x) * 1e7}
    found = cluster.run(partial(train, model=model, data=data, in_flight=2, **options))
    assert_close(found[0][0], simulate(model, data, 2)[0], 2e-4)
    names = [name for name in cluster.pushes if ".delta" in name]
    size = 2 * sum(parameter.numel() for parameter in model.parameters())
    assert [cluster.table[cluster.table.key(name)].nbytes for name in names] == [size]


def test_freezing_needs_a_flush():
    model, ((batch,),), checked = make_model(), make_data([8]), []

    def work(client):
        pipe = make_pipeline(client, model, cut=[1], in_flight=2)
        pipe.step(*batch)
        before = gather_state_dict(client, pipe.model, False)
        pipe.model[0].requires_grad_(False)
        pipe.step(*batch)
        after = gather_state_dict(client, pipe.model, False)
        assert [k for k in after if after[k].equal(before[k])] == ["0.weight", "3.weight"]
        checked.append(client.session.rank)
        client.session.barrier()
        for _ in range(2):
            pipe.step(*batch)
            pipe.model.requires_grad_(True)

    with pytest.raises(GradsumError, match="frozen or unfrozen"):
        NaiveCluster(2).run(work)
    assert sorted(checked) == [0, 1]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"in_flight": 0}, "in_flight"),
        ({"in_flight": 2, "slack": -1}, "slack"),
        ({"slack": 1}, "slack requires in_flight"),
        ({"in_flight": 2, "compression": "int8"}, "compression='int8'"),
    ],
)
def test_unsupported_options_are_refused(options, message):
    with pytest.raises((UsageError, ValueError), match=message):
        NaiveCluster(1).run(partial(make_pipeline, model=make_model(), **options))


def test_ranks_must_agree_on_slack():
    model = make_model()
    with pytest.raises(MismatchError, match="slack: 0 on rank 0"):
        NaiveCluster(2).run(lambda c: make_pipeline(c, model, in_flight=2, slack=c.session.rank))


def test_a_flush_on_one_rank_is_an_error():
    model, ((batch,),) = make_model(), make_data([8])

    def work(client):
        pipe = make_pipeline(client, model, cut=[2], in_flight=2)
        for _ in range(2):
            pipe.step(*batch)
            if client.session.rank == 0:
                pipe.flush()

    with pytest.raises(MismatchError, match=r"deadlock.*Pipeline\.flush"):
        NaiveCluster(2).run(work)


def test_a_mask_that_the_example_hides_is_refused():
    def masked(out, target):
        return (out.square().sum(1) * (target < 7)).sum() / (target < 7).sum()

    model = make_model()
    with pytest.raises(UsageError, match="divided by 2, 1"):
        NaiveCluster(1).run(
            lambda client: make_pipeline(client, model, loss_fn=masked, in_flight=2).step(
                torch.arange(4), torch.tensor([0, 1, 2, 7])
            )
        )
