"""Wrappers, unfreezing, shared stems and buffers have their documented results."""

import pytest
import torch
from torch import nn

from gradsum.errors import UsageError
from gradsum.worker.data_parallel.optimizer.distributed import wrap
from gradsum.worker.freezing.feature_cache import FeatureCache
from tests.worker.freezing import cache_runs, scripts
from tests.worker.freezing.helpers import (
    assert_equal,
    auto_freeze,
    train,
)
from tests.worker.freezing.rank_runs import run_ranks, set_up
from tests.worker.freezing.scripts import Run, make_wrapper
from tests.worker.naive import NaiveCluster

RESULTS = {
    "wrapper": 25.233015,
    "wrapper_by_norms": 98.015125,
    "wrapper_that_never_freezes": 25.288143,
    "unfreeze": 18.952594,
    "unfreeze_after_close": 18.574192,
    "unfreeze_after_close_without_dropout": 21.834737,
    "cache_after_close": 4,
    "siamese": 25.167469,
    "projector": 22.726872,
}


@pytest.mark.parametrize("name", RESULTS)
def test_a_correct_script_has_its_result_without_a_warning(name, caplog):
    assert vars(scripts)[name]() == pytest.approx(RESULTS[name], 1e-5)
    assert "WARNING" not in caplog.text


@pytest.mark.parametrize("blocks", ["", None])  # the wrapper's children, or the backbone's layers
@pytest.mark.parametrize("padding", [0, 4])  # with 4, both kinds of state have 6 blocks
def test_a_saved_state_keeps_its_blocks(blocks, padding):
    def make():
        return make_wrapper().extend(nn.Identity() for _ in range(padding))

    run = Run(make, schedule="geometric", blocks=blocks)
    freezer = auto_freeze(model := make(), schedule="geometric")
    freezer.load_state_dict(run.freezer.state_dict())
    assert freezer.state_dict() == run.freezer.state_dict()
    assert sum(p.requires_grad for p in model.parameters()) == (6 if blocks is None else 2)


def test_frozen_buffers_are_those_of_the_first_rank(caplog):
    def script(client, model, rank):
        model.layers[0].register_buffer("own", torch.tensor(rank))
        model, optimizer, _ = set_up(model, client=client, schedule=[1, 2])
        train(model, wrap(client, optimizer, model=model), range(4), rank)
        return model.layers[0].own.item()

    assert run_ranks(script, cluster=NaiveCluster(2)) == [0, 0]
    assert "WARNING" not in caplog.text


def test_the_hits_of_detached_features(tmp_path):
    cache = FeatureCache(model := cache_runs.Encoder(), tmp_path, adaptive=False)
    for batch in [*cache_runs.make_batches(0, 4)] * 6:
        model(**batch).detach()
    cache.close()
    assert cache.stats.hits == 9


@pytest.mark.parametrize("order", [1, -1])
def test_a_wrapper_and_its_backbone_may_each_have_a_cache(order, tmp_path):
    model, batch = make_wrapper(), torch.randn(4, 8)
    model[0][:2].requires_grad_(False).eval()
    expected = model(batch)
    caches = [FeatureCache(m, tmp_path, adaptive=False) for m in (model, model[0])[::order]]
    assert_equal([model(batch) for _ in range(3)], [expected] * 3)
    for module in model, model[0]:
        with pytest.raises(UsageError, match="already has a feature cache"):
            FeatureCache(module, tmp_path)
    for cache in caches:
        cache.close()
    assert [cache.stats.hits for cache in caches[::order]] == [0, 8]
