"""Pipelines that are cut again while they train, against one process. Ranks are threads."""

import copy
import itertools

import pytest
import torch
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

from gradsum.errors import GradsumError
from gradsum.worker.elastic.checkpoint.directory import load_checkpoint, save_checkpoint
from gradsum.worker.elastic.sampler import ElasticSampler
from gradsum.worker.model_parallel.pipeline.microbatch_search import MicrobatchSearch
from gradsum.worker.model_parallel.pipeline.partition import Costs, Device, Weight
from gradsum.worker.model_parallel.pipeline.plan import Request, build_plan
from gradsum.worker.model_parallel.pipeline.replanning import ADAPTABLE, Replanner, discount_frozen
from gradsum.worker.session.global_session import default
from tests.worker.model_parallel.transition_runs import (
    DATA,
    FROZEN,
    Model,
    by_kind,
    make_pipe,
    make_scheduler,
    train_pipe,
    train_whole,
)
from tests.worker.pipelines import assert_same
from tests.worker.sharded_experts import run_ranks

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is", "ignore:The epoch param")


def long(*values):
    return pytest.param(*values, marks=pytest.mark.long)


def by_tensor(parameters):
    """Return an optimizer whose groups differ between stages."""
    return torch.optim.AdamW([{"params": [p], "lr": 0.2 / p.numel()} for p in parameters])


@pytest.mark.parametrize(("size", "make_optimizer"), [(2, by_tensor), long(4, by_kind)])
def test_freed_ranks_become_replicas(size, make_optimizer):
    expected = train_whole(Model(), make_optimizer)
    for found, cuts in run_ranks(size, lambda client: train_pipe(client, Model(), make_optimizer)):
        assert_same(found, expected, 1e-7)
        assert cuts == [([[4]] * (size // 2), 4), ([[]] * size, 1)]


@pytest.mark.long
@pytest.mark.parametrize("make_optimizer", [by_kind, by_tensor])
def test_tied_weights_follow_any_layout(make_optimizer):
    moves = {1: {"stages": [[2, 0], [1]]}, 4: {"stages": 1}, 6: {"stages": [[1, 2, 0]]}}

    def work(client):
        return train_pipe(client, Model(tied=True), make_optimizer, moves, cut=[1, 2])[0]

    assert_same(run_ranks(3, work), [train_whole(Model(tied=True), make_optimizer)] * 3, 1e-7)


def test_timing_micro_batches_changes_no_result():
    def work(client):
        return train_pipe(client, Model(), microbatches="auto")

    for found, cuts in run_ranks(2, work):
        assert_same(found, train_whole(Model()), 1e-7)
        assert cuts == [([[4]], 2), ([[], []], 1)]


def test_all_ranks_keep_the_fastest_number_of_micro_batches(monkeypatch):
    record = MicrobatchSearch.record
    monkeypatch.setattr(  # 6 is the fastest, whatever the speed of this machine
        MicrobatchSearch, "record", lambda self, time: record(self, time * (self.current != 6))
    )

    def work(client):
        pipe, used = make_pipe(client, microbatches="auto"), []
        for _ in range(21):
            used.append(pipe.microbatches)
            pipe.step(*DATA[:2])
        return used

    assert run_ranks(2, work) == [[2, *[2, 4, 6, 8, 10, 12] * 3, 6, 6]] * 2


def test_the_search_ignores_the_first_step_and_an_outlier():
    search, times = MicrobatchSearch([2, 4]), [99, 2, 3, 50, 3, 2, 3]
    for seconds in times:
        assert not search.is_done
        search.record(seconds)
    assert (search.is_done, search.current) == (True, 2)


def list_state(pipe):
    state = pipe.optimizer.state
    return copy.deepcopy({n: state[p] for n, p in pipe.model.named_parameters() if p in state})


@pytest.mark.parametrize("options", [{}, long({"in_flight": 2, "slack": 1})])
def test_replicas_get_all_state_and_each_sample_once(options):
    def work(client):
        pipe, seen = make_pipe(client, **options), []
        loader = DataLoader(DATA, 4, sampler=ElasticSampler(DATA))
        for batch in pipe.batches(loader, grow=True):
            pipe.step(*batch)
            seen.append(batch[0].tolist() if pipe.stage == 0 else [])
            if len(seen) == 2:
                if not options and pipe.stage == 1:  # only the holder knows of these changes
                    pipe.model.blocks[4].eval().requires_grad_(False)[1].running_var.fill_(3)
                pipe.rebalance(0, stages=1)
                block, state = pipe.model.blocks[4], list_state(pipe)
                assert options or not (block[2].training or block[0].weight.requires_grad)
                assert len(state) == len(list(pipe.model.parameters()))
                assert {int(each["step"]) for each in state.values()} == {4 if options else 2}
        pipe.flush()
        assert len(seen) == 5 and loader.sampler.epoch == 1
        return seen, state, dict(pipe.model.state_dict())

    (seen, *first), (others, *second) = run_ranks(2, work)
    assert sorted(itertools.chain(*seen, *others)) == list(range(25))
    assert_same(first, second, 0)


@pytest.mark.parametrize("is_early", [False, True])
def test_a_length_from_before_the_pipeline_is_named(is_early, monkeypatch, caplog):
    def work(client):
        loader = DataLoader(DATA, 2, sampler=ElasticSampler(DATA))
        if not client.session.rank:
            monkeypatch.setattr(default, "client", client)
            if is_early:
                len(loader)
        pipe = make_pipe(client)
        if not client.session.rank:
            len(loader)
            pipe.batches(loader)

    run_ranks(2, work)
    assert ("by 2 ranks instead of 1 pipelines" in caplog.text) == is_early


def test_the_stages_of_a_pipeline_get_the_same_samples_in_a_plain_loop(monkeypatch):
    def work(client):
        return client, make_pipe(client).replica

    for client, replica in run_ranks(4, work):
        monkeypatch.setattr(default, "client", client)
        sampler = ElasticSampler(range(8), shuffle=False)
        assert len(sampler) == 4
        assert list(sampler) == list(range(replica, 8, 2))


def test_duplicate_data_is_refused():
    def work(client):
        pipe = make_pipe(client)
        pipe.rebalance(0, stages=1)
        pipe.step(*DATA[:4])

    with pytest.raises(GradsumError, match="ranks 0 and 1 passed the same batch"):
        run_ranks(2, work)


@pytest.mark.long
@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda pipe: pipe.rebalance(2), "first 2 blocks, but requires a gradient"),
        (lambda pipe: pipe.rebalance(pipe.stage), r"rebalance\(0.* but .*rebalance\(1"),
        (lambda pipe: pipe.rebalance(0, stages=1), "scheduler lacks its parameter group"),
    ],
)
def test_mistakes_are_named(mistake, message):
    def work(client):
        pipe = make_pipe(client)
        _scheduler = lr_scheduler.LambdaLR(pipe.optimizer, lambda step: 1 + step * pipe.stage)
        mistake(pipe)

    with pytest.raises(GradsumError, match=message):
        run_ranks(2, work)


@pytest.mark.long
@pytest.mark.parametrize("cut", [[3], []])
def test_a_fresh_pipeline_resumes_after_a_transition(tmp_path, cut):
    def work(client, resumes):
        pipe = make_pipe(client, None, by_tensor, cut=cut if resumes else [3], max_grad_norm=0.5)
        sampler, scheduler = ElasticSampler(DATA), make_scheduler(pipe.optimizer)
        loader = DataLoader(DATA, 6 // pipe.replicas, sampler=sampler)
        parts = {"model": pipe.model, "optimizer": pipe.optimizer, "lr": scheduler, "data": sampler}
        if resumes:
            load_checkpoint(client, tmp_path, parts)
            pipe.model.freeze(5)
            pipe.rebalance(5)
        while sampler.epoch < 2:
            for batch in pipe.batches(loader):
                pipe.step(*batch)
                scheduler.step()
                if frozen := FROZEN.get(scheduler.last_epoch):
                    pipe.model.freeze(frozen)
                    pipe.rebalance(frozen)
                if scheduler.last_epoch == 4:
                    return save_checkpoint(client, tmp_path, parts)
        return dict(pipe.model.state_dict())

    run_ranks(2, lambda client: work(client, False))
    found = run_ranks(2, lambda client: work(client, True))
    assert_same(found, [train_whole(Model(), by_tensor)[0]] * 2, 1e-7)


def replan(frozen, stages=4, memory=None, adapt=ADAPTABLE, cached=False):
    """Plan 12 equal blocks of 600 bytes with Adam, and 8 micro-batches of 100 bytes per block."""
    devices = (Device("cpu", 0, memory or 10**9, (3.0,) * 12),) * stages
    weights = tuple(Weight((block,), 600, 600, 1200) for block in range(12))
    costs = Costs(devices, weights, (100,) * 12, (0,) * 12, microbatches=8)
    initial = build_plan(costs, Request([stages]))
    costs = discount_frozen(costs, [block >= frozen for block in range(12)], frozen, cached)
    return Replanner(initial, costs, adapt, [bool(memory)] * stages).plan()


@pytest.mark.parametrize(
    ("frozen", "options", "sizes", "microbatches"),
    [
        (7, {}, [4], 8),  # 7 / 6 + 5 blocks exceed two stages of 3
        (8, {}, [2, 2], 3),
        (11, {}, [1] * 4, 1),
        (8, {"stages": 5}, [2, 3], 4),
        (6, {"stages": 2}, [2], 8),
        (6, {"stages": 2, "memory": 18_599}, [2], 8),
        (6, {"stages": 2, "memory": 18_600}, [1, 1], 8),
        (6, {"stages": 2, "memory": 20_400}, [1, 1], 2),
        (11, {"adapt": ["cut", "microbatches"]}, [4], 8),
        (11, {"adapt": ["stages"]}, [1] * 4, 8),
    ],
)
def test_pipelines_shrink_when_the_model_fits(frozen, options, sizes, microbatches):
    plan = replan(frozen, **options)
    assert (list(map(len, plan.stages)), plan.costs.microbatches) == (sizes, microbatches)


def test_only_micro_batches_that_fit_are_timed():
    plan = replan(6, stages=2, memory=20_400)  # needs at least 2
    planner = Replanner(plan, plan.costs, (), ())
    assert planner.list_microbatches(plan) == [2, 3, 4, 5, 6]


@pytest.mark.parametrize(("cached", "frozen_seconds"), [(False, 1), (True, 0.05)])
def test_the_new_cut_is_optimal(cached, frozen_seconds):
    for frozen in range(13):
        seconds = [frozen_seconds] * frozen + [3] * (12 - frozen)
        slowest = {
            cut: max(sum(seconds[a:b]) for a, b in itertools.pairwise((0, *cut, 12)))
            for cut in itertools.combinations(range(1, 12), 3)
        }
        (cut,) = replan(frozen, adapt=["cut"], cached=cached).cut
        assert slowest[tuple(cut)] == pytest.approx(min(slowest.values()))
    assert replan(6, adapt=[]).cut == [[3, 6, 9]]
