"""The setting ``behavior`` selects the results of release 0.2 or 0.3."""

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from gradsum.errors import UsageError
from gradsum.worker.data_parallel.optimizer.distributed import wrap
from gradsum.worker.freezing.feature_cache import FeatureCache
from tests.worker.freezing import cache_runs, earlier_scripts
from tests.worker.freezing.earlier_scripts import Run, make_wrapper
from tests.worker.freezing.helpers import (
    Encoder,
    assert_equal,
    auto_freeze,
    freeze_by_hand,
    make_batch,
    train,
)
from tests.worker.freezing.rank_runs import make_gloo_group, run_ranks, set_up
from tests.worker.naive import NaiveCluster

RESULTS = {  # recorded with 0.2.0 and 0.3.0
    "wrapper": (24.904605, 25.233015),
    "wrapper_by_norms": (97.865363, 98.015125),
    "wrapper_that_never_freezes": (25.288143, 25.288143),
    "unfreeze": (19.032992, 18.952594),
    "unfreeze_after_close": (19.032992, 18.574192),
    "unfreeze_after_close_without_dropout": (21.834737, 21.834737),
    "cache_after_close": (20, 4),
    "siamese": (25.161065, 25.167469),
    "projector": (22.761496, 22.726872),
}


@pytest.fixture(params=[None, "0.2", "0.3", "0.4"])
def behavior(request, monkeypatch, caplog):
    caplog.set_level("INFO", "gradsum.worker")
    if request.param:
        monkeypatch.setenv("GRADSUM_BEHAVIOR", request.param)
    return request.param


def count_reports(caplog):
    return sum(all(f"GRADSUM_BEHAVIOR=0.{n}" in text for n in "24") for text in caplog.messages)


@pytest.mark.parametrize("name", RESULTS)
def test_a_script_has_the_result_of_the_chosen_release(name, behavior, caplog):
    old, new = RESULTS[name]
    assert vars(earlier_scripts)[name]() == pytest.approx(old if behavior == "0.2" else new, 1e-5)
    assert count_reports(caplog) == (behavior is None and old != new)
    assert not behavior or "WARNING" not in caplog.text


def test_a_single_process_reads_the_file_and_survives_a_damaged_one(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for text, frozen in ('behavior = "0.2"', 1), ("[", 4):
        (tmp_path / "gradsum.toml").write_text(text)
        assert Run(make_wrapper, schedule="geometric").freezer.frozen == frozen


@pytest.mark.parametrize("saver", ["0.2", "0.3"])
@pytest.mark.parametrize("padding", [0, 4])  # with 4, both kinds of state have 6 blocks
def test_a_saved_state_keeps_its_blocks(saver, padding, behavior, monkeypatch, caplog):
    def make():
        return make_wrapper().extend(nn.Identity() for _ in range(padding))

    with monkeypatch.context() as patch:
        patch.setenv("GRADSUM_BEHAVIOR", saver)
        run = Run(make, schedule="geometric")
    freezer = auto_freeze(model := make(), schedule="geometric")
    freezer.load_state_dict(run.freezer.state_dict())
    assert freezer.state_dict() == run.freezer.state_dict()
    assert sum(p.requires_grad for p in model.parameters()) == (2 if saver == "0.2" else 6)
    assert not count_reports(caplog)


@pytest.mark.usefixtures("gloo")
def test_ddp_averages_what_a_script_of_0_2_unfreezes():
    def script(client, model, rank):
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        auto_freeze(model, optimizer, client=client, schedule={1: 1, 4: 2})
        ddp = DistributedDataParallel(model, process_group=make_gloo_group(store, rank))
        train(ddp, optimizer, range(2), rank)
        model.requires_grad_(True)
        train(ddp, optimizer, range(2, 6), rank)
        return model.state_dict()

    store, reference = dist.HashStore(), Encoder()
    optimizer = torch.optim.SGD(reference.parameters(), 0.1)
    for step, count in enumerate([0, 1, 0, 0, 2, 2]):
        reference.requires_grad_(True).zero_grad()
        if count:
            freeze_by_hand(reference, count)
        (sum(reference(*make_batch(step, rank)) for rank in range(2)) / 2).backward()
        optimizer.step()
    results = run_ranks(script, cluster=NaiveCluster(2, behavior="0.2"))
    assert_equal(results, [reference.state_dict()] * 2, 1e-6)


def test_frozen_buffers(behavior, caplog):
    def script(client, model, rank):
        model.layers[0].register_buffer("own", torch.tensor(rank))
        model, optimizer, _ = set_up(model, client=client, schedule=[1, 2])
        train(model, wrap(client, optimizer, model=model), range(4), rank)
        return model.layers[0].own.item()

    assert run_ranks(script, cluster=NaiveCluster(2, behavior=behavior)) == [0, behavior == "0.2"]
    assert count_reports(caplog) == 2 * (behavior is None)


def test_the_hits_of_detached_features(behavior, caplog, tmp_path):
    cache = FeatureCache(model := cache_runs.Encoder(), tmp_path, adaptive=False)
    for batch in [*cache_runs.make_batches(0, 4)] * 6:
        model(**batch).detach()
    cache.close()
    assert cache.stats.hits == (20 if behavior == "0.2" else 9)
    assert count_reports(caplog) == (behavior is None)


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
