"""Checkpoints of pipelines under other cuts and as the plain model. Ranks are threads."""

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.optim.lr_scheduler import LambdaLR, SequentialLR, StepLR
from torch.testing import assert_close

from gradsum.worker.elastic.checkpoint.directory import load_checkpoint, save_checkpoint
from gradsum.worker.elastic.checkpoint.state_dict import gather_state_dict
from gradsum.worker.elastic.state import State
from gradsum.worker.model_parallel.pipeline.pipeline import Pipeline
from tests.worker.sharded_experts import run_ranks

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is", "ignore:The epoch param")
CLOSE = {"atol": 1e-9, "rtol": 0}


class Model(nn.Module):
    """Has a tied head, buffers, an unused layer, a frozen block and a block without weights."""

    def __init__(self, seed):
        super().__init__()
        self.embed, self.unused = nn.Embedding(7, 4), nn.Linear(2, 2)
        frozen = nn.BatchNorm1d(4).eval().requires_grad_(False)
        self.blocks = nn.ModuleList([nn.Linear(4, 4), nn.Tanh(), frozen, nn.Linear(4, 4)])
        self.head = nn.Linear(4, 7)
        self.head.weight = self.embed.weight
        generator = torch.Generator().manual_seed(seed)
        for tensor in (*self.double().parameters(), frozen.running_mean):
            tensor.data.normal_(generator=generator)

    def forward(self, ids):
        hidden = self.embed(ids)
        for block in self.blocks:
            hidden = block(hidden)
        return self.head(hidden)


def make_optimizer(parameters):
    """Return an optimizer whose groups and learning rates differ between stages."""
    return torch.optim.AdamW([{"params": [p], "lr": 0.2 / p.numel()} for p in parameters])


def make_batch(step, replica=0, replicas=1):
    data = torch.randint(7, (2, 8), generator=torch.Generator().manual_seed(step))
    return tuple(data[:, replica::replicas])


def list_parts(model, optimizer):
    phases = [StepLR(optimizer, 1, 0.9), LambdaLR(optimizer, lambda step: 1 / (step + 1))]
    scheduler = SequentialLR(optimizer, phases, [3])
    return {"model": model, "optimizer": optimizer, "scheduler": scheduler}


def train_plain(steps, seed=0):
    model = Model(seed)
    parts = list_parts(model, make_optimizer(list(model.parameters())))
    for ids, labels in map(make_batch, range(steps)):
        model.zero_grad()
        cross_entropy(model(ids), labels).backward()
        parts["optimizer"].step()
        parts["scheduler"].step()
    return parts


def make_pipeline(client, model, **options):
    pipe = Pipeline(
        client,
        model,
        make_optimizer,
        example=make_batch(0),
        loss_fn=cross_entropy,
        **options,
    )
    return pipe, list_parts(pipe.model, pipe.optimizer)


def train(pipe, parts, steps, shard=True):
    for step in steps:
        pipe.step(*make_batch(step, pipe.replica, pipe.replicas) if shard else make_batch(step))
        parts["scheduler"].step()


def test_training_continues_under_other_cuts_and_as_the_plain_model(tmp_path):
    def work(client):
        pipe, parts = make_pipeline(client, Model(1), stages=stages, cut=cut, microbatches=2)
        start = load_checkpoint(client, tmp_path, parts)["step"]
        train(pipe, parts, range(start, start + 2))
        save_checkpoint(client, tmp_path, parts | {"step": start + 2})
        return gather_state_dict(client, pipe.model, False)

    save_checkpoint(None, tmp_path, train_plain(2) | {"step": 2})
    layouts = [([[1, 0]], [2]), ([[2, 0, 1, 3]], [1, 2, 3]), ([[0, 2], [1]], [[3], []])]
    for index, (stages, cut) in enumerate(layouts):  # noqa: B007 - work() reads them
        expected, plain = train_plain(4 + 2 * index), train_plain(0, seed=2)
        for found in run_ranks(sum(map(len, stages)), work):
            assert_close(found, expected["model"].state_dict(), **CLOSE)
        load_checkpoint(None, tmp_path, plain)
        assert plain["model"].head.weight is plain["model"].embed.weight
        for name in ("model", "optimizer"):
            assert_close(plain[name].state_dict(), expected[name].state_dict(), **CLOSE)


@pytest.mark.long
@pytest.mark.parametrize("options", [{}, {"in_flight": 2}], ids=["flush", "waves"])
def test_a_rollback_and_a_resume_repeat_the_run(tmp_path, options):
    def work(client):
        first, second = (make_pipeline(client, Model(s), cut=[[1], []], **options) for s in (0, 1))
        train(*first, range(2))
        save_checkpoint(client, tmp_path, first[1])
        found = []
        for pipe, parts in (first, first, second):
            if found:
                load_checkpoint(client, tmp_path, parts)
            train(pipe, parts, range(2, 4))
            found.append(gather_state_dict(client, pipe.model, False))
            train(pipe, parts, [4])  # leaves minibatches in flight
        second[0].flush()
        return found

    for expected, *others in run_ranks(3, work):
        assert_close(others, [expected] * 2, **CLOSE)


@pytest.mark.long
def test_waves_and_a_scheduler_inside_a_state_load_under_another_cut(tmp_path):
    """The pipelines get equal data, since only one's optimizer state loads under another cut."""

    def work(client):
        found = []
        for seed, cut in enumerate(([[1], []], [[], [3]])):
            pipe, parts = make_pipeline(client, Model(seed), cut=cut, in_flight=2)
            saved = {"model": pipe.model, "optimizer": pipe.optimizer, "run": State(client, parts)}
            train(pipe, parts, range(0 if seed else 2), shard=False)
            (load_checkpoint if seed else save_checkpoint)(client, tmp_path, saved)
            train(pipe, parts, range(2, 5), shard=False)
            found.append(gather_state_dict(client, pipe.model, False))
        return found

    assert_close(*run_ranks(3, work)[0], atol=1e-6, rtol=0)
