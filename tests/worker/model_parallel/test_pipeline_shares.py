"""``stages="auto"`` and ``shares=`` against one process. Ranks are threads with own clocks."""

import copy
import itertools
import threading
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from gradsum import Microbatches
from gradsum.errors import MismatchError, UsageError
from gradsum.worker.elastic.checkpoint.state_dict import gather_state_dict
from gradsum.worker.model_parallel.pipeline import measure
from gradsum.worker.model_parallel.pipeline.pipeline import Pipeline
from tests.worker.pipelines import (
    LanguageModel,
    assert_same,
    call,
    make_points,
    make_sgd,
    make_texts,
    train_whole,
)
from tests.worker.sharded_experts import run_ranks

WIDTH = 64
STATE_BYTES = 3 * 4 * 4 * WIDTH * WIDTH  # of the four large blocks, with gradients and momentum
SMALL = STATE_BYTES * 9 // 10
_device = threading.local()


@pytest.fixture(autouse=True)
def simulated_clock(monkeypatch):
    monkeypatch.setattr(measure, "time", SimpleNamespace(perf_counter=lambda: _device.now))


def advance_clock(module, args):
    if hasattr(_device, "now"):
        _device.now += _device.seconds * len(args[0])


def make_model(*extra):
    torch.manual_seed(0)
    hidden = (nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), *extra) for _ in range(4))
    return nn.Sequential(nn.Linear(4, WIDTH), *hidden, nn.Linear(WIDTH, 3))


def create_pipe(client, model, example, seconds=1.0, **options):
    _device.now, _device.seconds = 0.0, seconds
    model = copy.deepcopy(model)
    for block in getattr(model, "layers", model):
        block.register_forward_pre_hook(advance_clock)
    if not isinstance(model, LanguageModel):
        options.setdefault("loss_fn", F.cross_entropy)
    return Pipeline(client, model, make_sgd, example=example, device="cpu", **options)


def find_rows(pipe, size):
    ends = [round(size * total) for total in itertools.accumulate(pipe.plan.shares, initial=0)]
    return slice(*ends[pipe.replica : pipe.replica + 2])


def take_share(pipe, batch):
    if isinstance(batch, dict):
        return {name: tensor[find_rows(pipe, len(tensor))] for name, tensor in batch.items()}
    return tuple(tensor[find_rows(pipe, len(tensor))] for tensor in batch)


def train(client, pipe, batches, step):
    scheduler, losses = torch.optim.lr_scheduler.ExponentialLR(pipe.optimizer, 0.95), []
    for batch in batches:
        losses.append(step(batch).item())
        scheduler.step()
    return dict(gather_state_dict(client, pipe.model, False)), losses


@pytest.mark.parametrize("kind", ["points", "texts"])
def test_the_chosen_plan_trains_like_one_process_and_can_be_repeated(kind):
    sizes = (48, 48, 5, 31)
    model = make_model() if kind == "points" else LanguageModel(WIDTH)
    batches = make_points(sizes) if kind == "points" else make_texts(sizes)
    expected = train_whole(model, batches, F.cross_entropy if kind == "points" else None)[:2]

    def run(**options):
        def work(client):
            rank = client.session.rank
            device = {"seconds": (1, 2, 2, 4)[rank], "memory": (None, SMALL, SMALL, None)[rank]}
            pipe = create_pipe(client, model, batches[0], **device, **options)
            assert pipe.microbatches == pipe.plan.microbatches[pipe.replica]
            found = train(client, pipe, batches, lambda b: call(pipe.step, take_share(pipe, b)))
            assert_same(found, expected)
            return pipe.plan

        first, *others = run_ranks(4, work)
        assert others == [first] * 3
        return first

    plan = run(stages="auto")
    assert [sorted(ranks) for ranks in plan.stages] == [[0], [1, 2], [3]]
    assert plan.shares == pytest.approx([4 / 9, 4 / 9, 1 / 9], abs=0.04)
    assert plan.microbatches[0] == 1 < plan.microbatches[1]
    arguments = str(plan).splitlines()[-1].removeprefix("To reuse this plan, pass ")
    again = run(**eval(f"dict({arguments.rstrip('.')})"))
    assert (again.pipelines, again.shares) == (plan.pipelines, plan.shares)
    assert again.microbatches == plan.microbatches


def test_ready_made_micro_batches_are_shared_out_whole():
    model, batches = make_model(), make_points((24, 24))
    expected = train_whole(model, batches, F.cross_entropy)[:2]

    def split(batch):
        return list(zip(*(tensor.split(3) for tensor in batch), strict=True))

    def work(client):
        example = Microbatches(split(batches[0]))
        pipe = create_pipe(client, model, example, (1, 3)[client.session.rank], stages="auto")

        def step(batch):
            return pipe.step(Microbatches(split(batch)[find_rows(pipe, 8)]))

        assert_same(train(client, pipe, batches, step), expected)
        return pipe.plan.shares, pipe.plan.microbatches

    assert run_ranks(2, work) == [((0.75, 0.25), (6, 2))] * 2


def divide_by_labels(output, labels):
    return F.cross_entropy(output, labels, reduction="sum") / (labels != -100).sum()


def squeeze_first(output, labels):
    return F.binary_cross_entropy_with_logits(output[:, 0].squeeze(), labels.clamp(0, 1).float())


@pytest.mark.parametrize(
    "loss_fn, options", [(divide_by_labels, {}), (squeeze_first, {"microbatches": 1})]
)
def test_losses_that_some_samples_of_the_example_would_misrepresent(loss_fn, options):
    model, batches = make_model(), make_points((24, 24))
    for _, labels in batches:
        labels[20:] = -100
    expected = train_whole(model, batches, loss_fn)[:2]

    def work(client):
        pipe = create_pipe(client, model, batches[0], stages="auto", loss_fn=loss_fn, **options)
        found = train(client, pipe, batches, lambda batch: pipe.step(*take_share(pipe, batch)))
        assert_same(found, expected)

    run_ranks(2, work)


def test_a_subclass_keeps_its_own_private_names():
    class Subclass(Pipeline):
        def _create_optimizer(self, parameters):
            return make_sgd(parameters)

        def __init__(self, client, model, **options):
            super().__init__(client, model, self._create_optimizer, **options)
            self._sizing = self._in_flight = {"mine": 1}

    model, (batch,) = make_model(), make_points((8,))

    def work(client):
        options = {"example": batch, "loss_fn": F.cross_entropy, "cut": [2], "device": "cpu"}
        pipe = Subclass(client, copy.deepcopy(model), **options)
        pipe.rebalance(0, cut=[1])
        return pipe.plan.cut

    assert run_ranks(2, work) == [[[1]]] * 2


def test_batch_norm_never_gets_a_single_sample():
    model, (batch,) = make_model(), make_points((12,))
    model[1].append(nn.BatchNorm1d(WIDTH))

    def work(client):
        pipe = create_pipe(client, model, batch, memory=SMALL, stages="auto")
        assert pipe.step(*batch).isfinite()
        return pipe.stages, pipe.microbatches

    assert run_ranks(2, work) == [(2, 6)] * 2


def test_freezing_keeps_the_plan(caplog):
    model, (batch,) = make_model(), make_points((12,))

    def work(client):
        pipe = create_pipe(client, model, batch, memory=SMALL, stages="auto")
        plan = pipe.plan
        pipe.model[:3].requires_grad_(False)
        pipe.rebalance(3, **pipe.describe_layout()[1])
        assert (pipe.plan, pipe.frozen) == (plan, 3)
        assert pipe.step(*batch).isfinite()
        with pytest.raises(UsageError, match="rebalance.*stages='auto'"):
            pipe.rebalance(3, stages=1)
        with pytest.raises(UsageError, match=r"batches\(\).*stages='auto'"):
            pipe.batches(None)

    run_ranks(2, work)
    assert caplog.text.count("keeps its plan when blocks are frozen") == 1


@pytest.mark.parametrize(
    "options, message",
    [
        ({"stages": "auto", "cut": [2]}, "stages='auto' cannot be combined with cut="),
        ({"stages": "auto", "in_flight": 2}, "cannot be combined with in_flight="),
        ({"stages": "auto", "grouping": "equal"}, "cannot be combined with grouping="),
        ({"stages": "auto", "shares": [1, 1]}, "cannot be combined with shares="),
        ({"stages": "auto", "rows": 1}, "global batch.*at least 2 micro-batches"),
        ({"stages": "auto", "memory": SMALL // 3}, "no layout.*lacks .* on rank"),
        ({"stages": 1, "shares": [1, 0]}, "positive numbers"),
        ({"stages": 2, "shares": [1, 1]}, "2 entries for 1 pipelines"),
        ({"stages": 1, "shares": [1, 1], "microbatches": [1]}, "microbatches= has 1 entries"),
        ({"stages": 1, "shares": [1, 1], "in_flight": 2}, "shares= cannot be combined"),
        ({"stages": 1, "microbatches": [1, 2]}, "is not an integer"),
    ],
)
def test_refusals(options, message):
    options = dict(options)
    model, (batch,) = make_model(), make_points((options.pop("rows", 8),))

    def work(client):
        with pytest.raises(UsageError, match=message):
            create_pipe(client, model, batch, **options)

    run_ranks(2, work)


def test_ranks_with_different_global_batches():
    model, batches = make_model(), make_points((8, 6))

    def work(client):
        with pytest.raises(MismatchError, match="example.*8 parts.*6 parts"):
            create_pipe(client, model, batches[client.session.rank], stages="auto")

    run_ranks(2, work)
