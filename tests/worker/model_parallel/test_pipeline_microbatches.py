"""Batches that a pipeline must not split, and ready-made micro-batches."""

import copy

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F

from gradsum import Microbatches
from gradsum.errors import UsageError
from gradsum.worker.elastic.checkpoint.state_dict import gather_state_dict
from tests.worker.naive import NaiveCluster
from tests.worker.pipelines import (
    LanguageModel,
    assert_same,
    make_mlp,
    make_pipe,
    make_points,
    make_sgd,
    make_texts,
)


class Documents(nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(8, 8)

    def forward(self, hidden, offsets):
        mixed, bounds = hidden.clone(), offsets.tolist()
        for start, stop in zip(bounds, bounds[1:], strict=False):
            mixed[:, start:stop] = hidden[:, start:stop].cumsum(1)
        return self.linear(mixed).tanh()


class Packed(nn.Module):
    """Takes one row of documents."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.embedding, self.head = nn.Embedding(16, 8), nn.Linear(8, 16)
        self.layers = nn.ModuleList([Documents(), Documents()])

    def forward(self, offsets, tokens, labels):
        hidden = self.embedding(tokens)
        for layer in self.layers:
            hidden = layer(hidden, offsets)
        return {"loss": F.cross_entropy(self.head(hidden)[0], labels[0])}


def pack(*lengths):
    generator = torch.Generator().manual_seed(sum(lengths))
    tokens, labels = torch.randint(16, (2, 1, sum(lengths)), generator=generator)
    return {"offsets": torch.tensor([0, *lengths]).cumsum(0), "tokens": tokens, "labels": labels}


class Pairs(nn.Module):
    """Takes the chosen rows, then the rejected ones. Its loss starts at log 2 for any pairing."""

    def __init__(self):
        super().__init__()
        self.layers = make_mlp()

    def forward(self, rows):
        scores = self.layers(rows).sum(1)
        chosen, rejected = (scores - scores.detach()).chunk(2)
        return {"loss": -F.logsigmoid(chosen - rejected).mean()}


def draw_pairs(count):
    return {"rows": torch.randn(2 * count, 4, generator=torch.Generator().manual_seed(count))}


def check_step(model, parts, counts, size, script):
    """Compare with one process that weights the losses of ``parts`` by ``counts``."""
    whole = copy.deepcopy(model)
    loss = sum(whole(**p)["loss"] * n for p, n in zip(parts, counts, strict=True)) / sum(counts)
    loss.backward()
    make_sgd(whole.parameters()).step()

    def run(client):
        pipe, found = script(client)
        return found, dict(gather_state_dict(client, pipe.model, False))

    for found in NaiveCluster(size).run(run):
        assert_same(found, (loss.detach(), dict(whole.state_dict())))


@pytest.mark.parametrize("count_fn", [None, lambda labels, **_: labels.numel()])
def test_a_packed_row_is_not_split_by_its_offsets(count_fn, caplog):
    model, batch = Packed(), pack(3, 5, 2, 4)

    def script(client):
        pipe = make_pipe(client, model, pack(2, 3, 4), cut=[1], count_fn=count_fn)
        return pipe, pipe.step(**batch)

    check_step(model, [batch], [1], 2, script)
    assert "gradsum.Microbatches" in caplog.text


def test_a_shared_tensor_does_not_prevent_the_split():
    model, (batch,) = LanguageModel(), make_texts([6])
    batch["attention_mask"] = batch["attention_mask"][:1]

    def script(client):
        pipe, sizes = make_pipe(client, model, batch), []
        pipe.model.head.register_forward_hook(lambda _, args, output: sizes.append(len(output)))
        pipe.step(**batch)
        return sizes

    assert NaiveCluster(1).run(script) == [[2, 2, 2]]


@pytest.mark.parametrize(
    "kind, parts, counts",
    [
        (Packed, [pack(3, 5), pack(2, 2, 7), pack(4)], [8, 11, 4]),
        (Pairs, [draw_pairs(2), draw_pairs(3), draw_pairs(1)], [2, 3, 1]),
    ],
    ids=["packed", "pairs"],
)
def test_ready_made_microbatches_are_weighted_by_their_terms(kind, parts, counts):
    model = kind()

    def script(client):
        options = {"stages": [[0, 1], [2]], "cut": [[1], []]}
        pipe = make_pipe(client, model, Microbatches(parts[:2]), **options)
        own = Microbatches(parts[2:] if pipe.replica else parts[:2])
        loss, outputs = pipe.evaluate(own)
        assert outputs is None if client.session.rank == 0 else len(outputs) == len(own)
        assert_same(pipe.step(own), loss)
        assert pipe.step(Microbatches()).isnan()
        return pipe, loss

    check_step(model, parts, counts, 3, script)


def test_one_microbatch_is_never_split():
    model, (batch,), sizes = make_mlp(), make_points([6]), set()

    def loss_fn(output, target):
        sizes.add(len(output))
        return output.square().sum()

    def script(client):
        pipe = make_pipe(client, model, batch, loss_fn=loss_fn, microbatches=1)
        assert_same(pipe.step(*batch), loss_fn(model(batch[0]), None))
        assert sizes == {6}
        whole = pipe.evaluate(*batch).loss
        pipe.rebalance(0, microbatches=2)
        assert_same(pipe.evaluate(*batch).loss, whole)  # the loss is now known to be a sum

    NaiveCluster(1).run(script)


def test_pairs_that_are_arranged_for_each_microbatch_train_with_a_warning(caplog):
    model, batch = Pairs(), draw_pairs(6)

    def script(client):
        pipe = make_pipe(client, model, batch, cut=[2], count_fn=lambda rows: len(rows) / 2)
        return pipe, pipe.step(**batch)

    check_step(model, [{"rows": rows} for rows in batch["rows"].chunk(3)], [2] * 3, 2, script)
    assert caplog.text.count("pairs rows by their positions") == 1


def test_a_loss_with_a_constant_denominator_is_averaged_over_the_pipelines():
    def loss_fn(output, labels):
        return F.cross_entropy(output, labels, reduction="sum") / 6

    model, (batch,) = make_mlp(), make_points([6])
    options = {"loss_fn": loss_fn, "microbatches": 1, "stages": 1}
    cluster = NaiveCluster(2)
    for loss in cluster.run(lambda c: make_pipe(c, model, batch, **options).step(*batch)):
        assert_same(loss, loss_fn(model(batch[0]), batch[1]))


def test_one_row_with_many_targets_is_not_split():
    model, batch, sizes = make_mlp(), (torch.randn(1, 4), torch.randn(6, 3)), []

    def loss_fn(output, targets):
        sizes.append(len(targets))
        return (output - targets).square().mean()

    cluster = NaiveCluster(1)
    (loss,) = cluster.run(lambda c: make_pipe(c, model, batch, loss_fn=loss_fn).step(*batch))
    assert sizes[-1] == 6
    assert_same(loss, loss_fn(model(batch[0]), batch[1]))


def test_pairs_in_halves_are_refused_on_all_ranks():
    model = Pairs()

    def script(client):
        with pytest.raises(UsageError, match=r"(?s)cannot split.*gradsum\.Microbatches"):
            make_pipe(client, model, draw_pairs(6), cut=[2])

    NaiveCluster(2).run(script)


def test_low_precision_does_not_hide_that_rows_are_time_steps():
    class Recurrent(nn.Linear):
        def forward(self, hidden):
            return super().forward(hidden.cumsum(0))

    torch.manual_seed(0)
    model, batch = nn.Sequential(Recurrent(4, 4), nn.Linear(4, 3)), make_points([6])[0]
    model[1].weight.data *= 0.01

    def script(client):
        with torch.autocast("cpu"), pytest.raises(UsageError, match="not independent samples"):
            make_pipe(client, model, batch, loss_fn=F.cross_entropy)

    NaiveCluster(1).run(script)


def test_a_contrastive_loss_with_count_fn_still_trains(caplog):
    def loss_fn(output, _):
        return (output @ output.T).logsumexp(1).mean()

    model, (batch,) = make_mlp(), make_points([6])
    expected = sum(loss_fn(model(part), None) for part in batch[0].chunk(3)) / 3
    options = {"loss_fn": loss_fn, "count_fn": lambda x, y: len(x)}
    (loss,) = NaiveCluster(1).run(lambda c: make_pipe(c, model, batch, **options).step(*batch))
    assert_same(loss, expected)


def compare_neighbors(output, _):
    return F.cross_entropy(output @ output.T, torch.arange(len(output)) ^ 1)


def add_noise(output, _):
    return (output - float(np.random.rand())).square().mean()


@pytest.mark.parametrize("loss_fn", [compare_neighbors, add_noise])
def test_count_fn_declares_that_a_loss_may_be_split(loss_fn, caplog):
    model, (batch,) = make_mlp(), make_points([12])
    options = {"loss_fn": loss_fn, "count_fn": lambda x, y: len(x)}
    (loss,) = NaiveCluster(1).run(lambda c: make_pipe(c, model, batch, **options).step(*batch))
    assert loss.isfinite() and not caplog.text


def test_a_denominator_that_may_ignore_masks_is_not_guessed():
    def loss_fn(output, labels):
        return F.cross_entropy(output, labels, reduction="sum") / len(labels)

    model, ((inputs, labels),) = make_mlp(), make_points([6])

    def script(client):
        pipe = make_pipe(client, model, Microbatches([(inputs, labels)] * 2), loss_fn=loss_fn)
        with pytest.raises(UsageError, match="has masked labels"):
            pipe.step(Microbatches([(inputs, labels.where(labels > 0, -100))] * 2))

    NaiveCluster(1).run(script)


def test_gradients_that_underflow_without_the_loss_scale_refuse_nothing():
    torch.manual_seed(0)
    model, inputs = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 64)), torch.randn(4, 1024, 4)
    targets = model(inputs).detach() + 0.003 * torch.randn(4, 1024, 64)

    def script(client):
        with torch.autocast("cpu", torch.float16):
            options = {"loss_fn": F.mse_loss, "scaler": torch.amp.GradScaler("cpu")}
            return make_pipe(client, model, (inputs, targets), **options).step(inputs, targets)

    assert NaiveCluster(1).run(script)[0].item() == pytest.approx(0.003**2, rel=0.1)


def test_misuses_of_microbatches_are_named():
    model, parts = Packed(), Microbatches([pack(3, 5)] * 3)
    with pytest.raises(TypeError, match="list of batches"):
        Microbatches(parts[0])
    with pytest.raises(UsageError, match="only argument"):
        NaiveCluster(1).run(lambda c: make_pipe(c, model, parts).step(parts, flag=True))
    with pytest.raises(UsageError, match="at most in_flight"):
        NaiveCluster(1).run(lambda c: make_pipe(c, model, parts, in_flight=2).step(parts))
    with pytest.raises(UsageError, match="'auto'"):
        NaiveCluster(1).run(lambda c: make_pipe(c, model, parts, microbatches="auto"))
