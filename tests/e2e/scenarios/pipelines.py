"""Pipelines through a real service, against one process."""

import copy

import pytest

import gradsum
from gradsum.errors import UsageError
from gradsum.worker.session.global_session import default
from tests.combinations.cases import COMPRESSIONS
from tests.e2e.scenarios.grouped import machines
from tests.e2e.scenarios.holders import join_group
from tests.e2e.stage import scenario
from tests.worker.pipelines import (
    LanguageModel,
    assert_same,
    make_sgd,
    make_texts,
    shard,
    train_pipe,
    train_whole,
)

LAYOUT = {"stages": 2, "cut": [[1], [3]]}


@scenario(ranks=(4,))
@scenario(ranks=(4,), services=("keys relay", "keys group"), long=True, limit=60.0)
def pipelines_train_like_one_process(stage):
    model, batches = LanguageModel(), make_texts([11, 12, 3, 1] * 5)
    options = {"max_grad_norm": 0.5, "scaler": {"growth_interval": 7}, **LAYOUT}
    with machines(stage), join_group(stage, "gloo"):
        found = train_pipe(default.get(), model, batches, **options)
    assert_same(found, train_whole(model, batches, **options))


@scenario(ranks=(4,), long=True, limit=60.0)
def compressed_pipelines_learn_and_resume_exactly(stage):
    (batch,) = make_texts([12])

    def create(compression):
        options = {"example": batch, "device": "cpu", "compression": compression, **LAYOUT}
        model = LanguageModel(width=128)
        # Untied, each sum has two terms, so its bits do not depend on their order of arrival.
        model.head.weight = copy.deepcopy(model.head.weight)
        return gradsum.Pipeline(model, make_sgd, **options)

    def train(pipe):
        return [pipe.step(**shard(pipe, batch)).item() for _ in range(6)]

    exact = train(create("none"))
    for index, compression in enumerate(COMPRESSIONS):
        losses = train(pipe := create(compression))
        assert (losses == exact) == (compression == "none"), compression
        assert losses[0] - losses[-1] > (exact[0] - exact[-1]) / 2, (compression, losses, exact)
        gradsum.assert_in_sync(pipe.model)
        gradsum.save_checkpoint(stage.folder / str(index), pipe.model, pipe.optimizer)
        resumed = create(compression)
        gradsum.load_checkpoint(stage.folder / str(index), resumed.model, resumed.optimizer)
        if "dithering" not in compression:  # its seed depends on the optimizer's number
            assert train(resumed) == train(pipe), compression
    with pytest.raises(UsageError, match="already wrapped"):
        gradsum.DistributedOptimizer(pipe.optimizer)
    with pytest.raises(UsageError, match="split over the ranks"):
        gradsum.LocalSGD(pipe.model, make_sgd(pipe.model.parameters()), 2).__enter__()
