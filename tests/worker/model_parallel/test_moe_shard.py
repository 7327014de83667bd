"""Sharded experts against a single process. Ranks are threads."""

import copy
from contextlib import nullcontext

import pytest
import torch
from torch import nn
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint

from gradsum.errors import MismatchError, UsageError
from gradsum.moe import stats
from gradsum.worker.data_parallel.optimizer.distributed import wrap
from gradsum.worker.model_parallel.moe import whole_copies
from gradsum.worker.model_parallel.moe.layer_trial import compare_layers
from gradsum.worker.model_parallel.moe.placement import list_expert_tensors
from gradsum.worker.model_parallel.moe.shard import shard_model
from gradsum.worker.tensors.holders import Holders, get_holders
from tests.worker.sharded_experts import (
    WIDTH,
    Block,
    Experts,
    compare,
    local_rows,
    make_model,
    run_ranks,
)


@pytest.mark.parametrize(
    "experts, top_k, tokens, replicas, held",
    [
        (4, 2, [5], 1, [4]),
        (4, 1, [9, 2], 1, [2, 2]),
        (4, 2, [0, 7], 1, [2, 2]),
        (4, 2, [0, 1], 2, [4, 4]),
        (7, 3, [4, 1, 6], 1, [3, 2, 2]),
        (2, 2, [3, 0, 5, 2], 1, [1, 0, 1, 0]),
        (3, 2, [0, 0, 5, 2], 2, [2, 1, 2, 1]),
    ],
)
def test_outputs_and_gradients(experts, top_k, tokens, replicas, held):
    parts = compare(make_model(experts, top_k), tokens, replicas)
    assert [len(part[0].experts.weight) for part in parts] == held


@pytest.mark.parametrize("reentrant", [None, False, True])
def test_all_tokens_on_one_expert_with_checkpointing(reentrant):
    def call(model, x):
        return model(x) if reentrant is None else checkpoint(model, x, use_reentrant=reentrant)

    model = make_model(top_k=1)
    model[0].bias[0] = model[1].bias[3] = 9
    parts = compare(model, [3, 0, 4], call=call)
    assert parts[1][0].experts.weight.grad.count_nonzero() == 0
    assert stats(parts[2]) == {"0.experts": ([4, 0, 0, 0], 0), "1.experts": ([0, 0, 0, 4], 0)}


@pytest.mark.parametrize(
    "frozen, input_grad",
    [("experts", [False, False]), ("gate", [False, False]), ("", [True, False])],
)
def test_frozen_parameters_and_inputs(frozen, input_grad):
    model = make_model(experts=1, top_k=1)
    for block in model:
        block.get_submodule(frozen).requires_grad_(False)
    compare(model, [3, 4], input_grad=input_grad)


@pytest.mark.parametrize(
    "dtype, atol", [(torch.bfloat16, 4e-2), (torch.float16, 4e-3), (torch.float64, 1e-14)]
)
def test_dtypes(dtype, atol):
    compare(make_model(top_k=3)[:1].to(dtype), [5, 0, 4], atol=atol)


def test_autocast():
    def call(model, x):
        with torch.autocast("cpu", torch.bfloat16):
            return model(x)

    compare(make_model(experts=2)[:1], [5, 3, 4], call=call, atol=1e-2)


@pytest.mark.long
def test_compile():
    compare(make_model(), [5, 3], call=lambda m, x: torch.compile(m, backend="aot_eager")(x))


def test_a_norm_that_all_experts_share_is_replicated():
    model = make_model(experts=2)[:1]
    model[0].experts.post_expert_norm = nn.LayerNorm(WIDTH)
    parts = compare(model, [5, 3, 2], atol=1e-5)
    assert get_holders(parts[0][0].experts.post_expert_norm.weight) is None


class ScaledExperts(Experts):
    """Multiplies each expert's output by ``scale(self, expert, weights)``."""

    def __init__(self, count, scale, shape=(1,)):
        super().__init__(count)
        self.scale = scale
        self.post_expert_norm.weight = nn.Parameter(torch.rand(shape))

    def forward(self, hidden, top_k_index, top_k_weights):
        rows = torch.einsum("ti,tkij->tkj", hidden, self.weight[top_k_index])
        rows = rows * self.scale(self, top_k_index, top_k_weights)
        return (rows * top_k_weights[..., None]).sum(1)


def select_rows(experts, index, _):
    return experts.post_expert_norm.weight[index].view(*index.shape, -1)


@pytest.mark.parametrize(
    "scale, shape, is_split",
    [
        (select_rows, (WIDTH, WIDTH), True),
        (select_rows, (WIDTH,), True),
        (lambda experts, *_: experts.post_expert_norm.weight, (WIDTH,), False),
        (lambda experts, *_: experts.post_expert_norm.weight.sum(0), (WIDTH, WIDTH), False),
    ],
)
def test_values_decide_whether_a_norm_has_a_row_for_each_expert(scale, shape, is_split):
    model = make_model(experts=WIDTH)
    for block in model:
        block.experts = ScaledExperts(WIDTH, scale, shape)
    parts = compare(model, [5, 3], atol=1e-5)
    assert bool(get_holders(parts[1][1].experts.post_expert_norm.weight)) == is_split


@pytest.mark.parametrize("target", ["cpu", "meta", torch.bfloat16])
@pytest.mark.parametrize(
    "scale",
    [
        lambda _, index, weights: 1.0 + index[..., None],
        lambda _, index, weights: 1 / weights.sum(1)[:, None, None],
        lambda experts, *_: 1 / experts.num_experts,
    ],
    ids=["number", "other choices", "count"],
)
def test_experts_whose_shards_compute_something_else_are_refused(scale, target):
    model = make_model()
    model[1].experts = ScaledExperts(4, scale)
    model.to(target)

    def work(client):
        with pytest.raises(UsageError, match="'1.experts'.* outputs of its shards differ"):
            shard_model(client, part := copy.deepcopy(model))
        assert [len(block.experts.weight) for block in part] == [4, 4]

    run_ranks(2, work)


@pytest.mark.parametrize("shape", [(4, WIDTH), (4,)])
def test_random_experts_are_judged_by_their_shapes(shape):
    model = make_model()[:1]
    model[0].experts = ScaledExperts(4, lambda *_: torch.randn(WIDTH), shape)
    state = torch.get_rng_state()
    if len(shape) == 1:
        with pytest.raises(UsageError, match="whether its experts share"):
            compare_layers({"experts": model[0].experts}, {"experts": model[0]}, 2)
    else:
        compare_layers({"experts": model[0].experts}, {"experts": model[0]}, 2)
        assert "post_expert_norm.weight" in dict(list_expert_tensors(model[0].experts))
    assert torch.equal(torch.get_rng_state(), state)


@pytest.mark.parametrize(
    "size, replicas", [(2, 1), (4, 2), pytest.param(6, 1, marks=pytest.mark.long)]
)
def test_training_scales_expert_gradients_and_sums_them_only_over_replicas(size, replicas):
    whole = make_model()[:1]
    parts = [copy.deepcopy(whole) for _ in range(size)]
    batches = torch.randn(50 if size == 2 else 5, size, 4, WIDTH)

    def train(model, optimizer, batches):
        losses = []
        for x in batches:
            optimizer.zero_grad()
            losses.append(model(x).square().mean())
            losses[-1].backward()
            optimizer.step()
        return torch.stack(losses)

    def work(client):
        model = parts[client.session.rank]
        shard_model(client, model, replicas)
        optimizer = wrap(client, torch.optim.SGD(model.parameters(), 0.3), model.named_parameters())
        losses = train(model, optimizer, batches[:, client.session.rank])
        assert any("experts" in name for name in client.session.cluster.pushes) == (replicas > 1)
        return losses

    expected = train(whole, torch.optim.SGD(whole.parameters(), 0.3), batches.flatten(1, 2))
    assert_close(sum(run_ranks(size, work)) / size, expected, atol=1e-5, rtol=0)
    for rank, (part,) in enumerate(parts):
        weight = part.experts.weight
        assert torch.equal(part.gate.weight, parts[0][0].gate.weight)
        assert torch.equal(weight, parts[rank % (size // replicas)][0].experts.weight)
        assert_close(weight, local_rows(whole[0].experts.weight, weight))


def test_meta_device_deepcopy_and_evaluation():
    whole, x = make_model(), torch.randn(2, 3, WIDTH)

    def work(client):
        rank = client.session.rank
        meta = copy.deepcopy(whole).to("meta")
        with torch.device("meta"):
            shard_model(client, meta)
        model = copy.deepcopy(meta).to_empty(device="cpu").eval()
        assert meta[0].experts.weight.is_meta
        rows = 2 * rank, 2 * rank + 2, 4
        assert get_holders(model[1].experts.weight) == Holders(
            "1.experts.weight", (rank,), 0.5, rows
        )
        for name, tensor in model.state_dict().items():
            tensor.copy_(local_rows(whole.state_dict()[name], tensor))
        for mode in (torch.inference_mode, torch.no_grad, torch.enable_grad):
            with mode():
                assert_close(model(x[rank]), whole(x[rank]))
        assert not model.requires_grad_(False)(x[rank]).requires_grad

    run_ranks(2, work)


def test_a_token_is_sent_once_for_each_other_rank_and_counted(monkeypatch):
    whole, x, weights = make_model()[0], torch.randn(4, WIDTH), torch.rand(4, 2)
    index = torch.tensor([[0, 1], [1, 0], [3, 4], [4, 4]])

    def work(client):
        model, sent = copy.deepcopy(whole), []
        shard_model(client, model)
        group = model.experts.sharding.group
        send = group.all_to_all
        monkeypatch.setattr(group, "all_to_all", lambda *a: sent.append(a[1]) or send(*a))
        for _ in range(2):
            output = model.experts(x, top_k_weights=weights, top_k_index=index)
            assert_close(output, whole.experts(x, index, weights))
            counts = stats(model, reset=True)["experts"]
            assert (counts.tokens, counts.drop_rate) == ([2, 2, 0, 1], 3 / 8)
        assert client.session.notes["experts"] == {
            "experts": {"tokens": [4, 4, 0, 2], "dropped": 6}
        }
        return sent

    assert run_ranks(2, work) == [[[0, 1], [0, 2]] * 2, [[2, 0], [1, 0]] * 2]


def test_bad_input_leaves_the_model_unchanged():
    def work(client):
        def refuse(error, message, model, replicas=1):
            before = [id(p) for p in model.parameters()]
            with pytest.raises(error, match=message):
                shard_model(client, model, replicas)
            assert [id(p) for p in model.parameters()] == before

        refuse(UsageError, "Linear has no experts", nn.Linear(2, 2))
        refuse(UsageError, "top_k=5 exceeds the 4 experts", Block(4, 5))
        refuse(UsageError, "replicas", make_model(), 0)
        refuse(UsageError, "replicas=3 must divide", make_model(), 3)
        model = make_model()
        model[1].experts.weight = model[0].experts.weight
        refuse(UsageError, "tied", model)
        model[1].experts.weight = nn.Parameter(torch.ones(8, 3))
        refuse(UsageError, r"'weight' of '1.experts'.*\[8, 3\]", model)
        model = make_model()
        optimizer = torch.optim.SGD(model.parameters())
        refuse(UsageError, r"after the optimizer \(SGD\)", model)
        del optimizer
        shard_model(client, model)
        refuse(UsageError, "already sharded", model)
        with pytest.raises(UsageError, match="expects shapes"):
            model[0].experts(torch.ones(2, WIDTH), torch.zeros(3, 2), torch.ones(3, 2))
        nn.utils.parametrize.register_parametrization(model[0].experts, "weight", nn.Identity())
        with pytest.raises(UsageError, match="adapter"):
            model(torch.ones(1, WIDTH))
        client.session.elastic = True
        refuse(UsageError, "elastic", make_model())

    run_ranks(1, work)


def test_ranks_that_disagree():
    def work(client):
        rank, model, x = client.session.rank, make_model(), torch.ones(2, WIDTH)
        with pytest.raises(MismatchError, match="replicas=1 on rank 0, but replicas=2 on rank 1"):
            shard_model(client, model, 1 + rank)
        with pytest.raises(MismatchError, match="4 experts.*rank 0.*5 experts.*rank 1"):
            shard_model(client, make_model(4 + rank))
        shard_model(client, model)
        with (
            pytest.raises(MismatchError, match="gradients disabled"),
            torch.set_grad_enabled(not rank),
        ):
            model(x)
        model[rank](x)

    with pytest.raises(MismatchError, match=r"forward pass of '0.experts'"):
        run_ranks(2, work)


def test_backward_passes_of_different_batches():
    whole = make_model(experts=2)

    def work(client):
        model = copy.deepcopy(whole)
        shard_model(client, model)
        losses = [model(torch.randn(2, WIDTH)).sum() for _ in range(2)]
        losses[client.session.rank].backward()

    with pytest.raises(MismatchError, match="backward pass of '1.experts'"):
        run_ranks(2, work)


UPDATES = {
    "lerp": (lambda average, own: average.lerp_(own, 0.01), True),
    "data": (lambda average, own: average.data.mul_(0.9).add_(own.data, alpha=0.1), True),
    "formula": (lambda average, own: average.copy_(0.9 * average + 0.1 * own), True),
    "copy": (lambda average, own: average.copy_(own), True),
    "reference": (lambda average, own: None, False),
    "decay": (lambda average, own: average.mul_(0.9), False),
    "training": (lambda average, own: average.add_(average.square()), False),
    "rounding": (lambda average, own: average.copy_(average.bfloat16()), False),
    "zeros": (lambda average, own: average.zero_(), False),
}


@pytest.mark.parametrize("update, is_wrong", UPDATES.values(), ids=UPDATES)
def test_a_whole_copy_is_refused_only_if_it_follows_one_expert(update, is_wrong, caplog):
    whole = make_model(experts=2)
    x = torch.randn(3, WIDTH)
    parts = [copy.deepcopy(whole) for _ in range(2)]
    run_ranks(2, lambda client: shard_model(client, parts[client.session.rank]))
    holder = whole_copies._watches[whole[0].experts].sharded[0]()  # of either thread
    with torch.no_grad():
        update(whole[0].experts.weight, holder.weight)
    for use in whole.state_dict, lambda: whole(x):
        with pytest.raises(UsageError, match="moved toward") if is_wrong else nullcontext():
            use()
    assert "another model" not in caplog.text
