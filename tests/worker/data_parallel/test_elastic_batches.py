"""Global batches, streams and the length of a loader, in one process."""

import itertools
import logging

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.utils.data import DataLoader, IterableDataset

import gradsum
from gradsum.errors import MismatchError, UsageError
from gradsum.worker.elastic.global_batch import split_batch
from gradsum.worker.session.global_session import default
from tests.worker.naive import NaiveCluster


@pytest.fixture
def warnings(monkeypatch):
    """Start a job of one process, and return the warnings that it logs."""
    logged = []
    logger = logging.getLogger("gradsum.worker")
    gradsum.init()
    monkeypatch.setattr(logger, "warning", lambda text, *args, **_: logged.append(text % args))
    yield logged
    gradsum.shutdown()


def build(stream=False, **options):
    model, data = torch.nn.Linear(1, 1), torch.arange(20.0).view(-1, 1)
    optimizer = gradsum.DistributedOptimizer(torch.optim.SGD(model.parameters(), 1e-3), model=model)
    source = gradsum.ElasticStream(data) if stream else gradsum.ElasticSampler(data, shuffle=False)
    options |= {"dataset": source} if stream else {"dataset": data, "sampler": source}
    state = gradsum.State(model=model, optimizer=optimizer, source=source)
    return state, DataLoader(batch_size=3, **options)


def train_step(state, batch):
    state.optimizer.zero_grad()
    for inputs in batch:
        batch.scale_loss(state.model(inputs).mean()).backward()
    state.optimizer.step()
    return round(state.model.weight.grad.item(), 4)  # the mean of the samples


@given(st.integers(1, 80), st.integers(1, 9), st.integers(1, 9))
def test_every_sample_has_the_same_weight(total, ranks, size):
    shares = [split_batch(list(range(total)), place, ranks, size) for place in range(ranks)]
    assert len(set(map(len, shares))) == 1
    weights = [0.0] * total
    for samples, weight in itertools.chain(*shares):
        assert 0 < len(samples) <= size
        for sample in samples:
            weights[sample] += weight / len(samples) / ranks
    assert weights == pytest.approx([1 / total] * total)


@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.parametrize("stream", [False, True])
def test_a_global_batch_continues_after_a_break_or_a_checkpoint(warnings, stream, drop_last):
    state, loader = build(stream, drop_last=drop_last)
    for batch in state.batches(loader, global_batch=7):
        assert train_step(state, batch) == 3
        assert stream or len(loader) == 3 - drop_last
        saved = state.state_dict()
        break
    for _ in range(2):
        means = [train_step(state, batch) for batch in state.batches(loader, global_batch=7)]
        assert (means, state.step) == (([10], 2) if drop_last else ([10, 16.5], 3))
        state.load_state_dict(saved)
    assert gradsum.is_leader()
    assert not warnings


def test_only_the_last_micro_batch_is_summed_also_with_a_scaler(warnings):
    (state, loader), scaler, deferred = build(), torch.amp.GradScaler("cpu"), []
    for batch in itertools.islice(state.batches(loader, global_batch=7), 1):
        for inputs in batch:
            scaler.scale(batch.scale_loss(state.model(inputs).mean())).backward()
            deferred.append(state.optimizer.is_inside_no_sync())
        scaler.step(state.optimizer)
    assert deferred == [True, True, False]
    assert state.model.weight.grad.item() == pytest.approx(3)


@pytest.mark.parametrize(
    "mistake", ["no backward", "steps before", "are reset", "reset inside", "left early"]
)
def test_a_loop_that_depends_on_the_ranks_is_refused(warnings, mistake):
    state, loader = build()

    def train():
        for batch in state.batches(loader, global_batch=7):
            for inputs in batch:
                loss = state.model(inputs).mean()
                if "reset" in mistake:
                    state.optimizer.zero_grad(set_to_none=mistake == "are reset")
                (loss if mistake == "no backward" else batch.scale_loss(loss)).backward()
                if mistake == "steps before":
                    state.optimizer.step()
                if mistake == "left early":
                    break

    with pytest.raises(UsageError, match=mistake):
        train()
    assert not state.optimizer.is_inside_no_sync()


def test_the_length_is_the_steps_of_a_whole_epoch(warnings):
    state, loader = build()
    assert len(loader) == 7
    assert [len(loader) for _ in state.batches(loader)] == [7] * 7
    assert len(loader) == 7
    state.epoch += 1
    assert [len(loader) for _ in state.batches(loader, global_batch=10)] == [2] * 2
    assert not warnings


def test_the_length_before_the_loop_is_that_of_one_rank(monkeypatch, caplog):
    caplog.set_level("INFO", "gradsum.worker")

    def work(client):
        if client.session.rank:
            return None
        loader = DataLoader(range(20), 3, sampler=gradsum.ElasticSampler(range(20)))
        with monkeypatch.context() as patch:
            patch.setattr(default, "client", client)
            patch.setattr(client.session, "elastic", True)
            before = len(loader)
            loader.sampler.divide(0, 2)  # as the loop does
            return before, len(loader)

    assert NaiveCluster(2).run(work)[0] == (4, 4)
    assert not caplog.messages


class Counting(IterableDataset):
    def __iter__(self):
        return ({"id": i} for i in range(3000))


def open_dataset(kind):
    if kind == "plain":
        return Counting()
    rows = pytest.importorskip("datasets").Dataset.from_dict({"id": range(3000)})
    data = rows.to_iterable_dataset(num_shards=5)
    return data.shuffle(seed=1, buffer_size=50) if kind == "shuffled" else data


@pytest.mark.parametrize("kind", ["plain", "hugging face", "shuffled"])
def test_a_stream_repeats_no_sample_when_ranks_change(warnings, kind):
    saved, seen = None, []
    for ranks, steps in (2, 6), (1, 10), (3, 99):
        for place in range(ranks):
            stream = gradsum.ElasticStream(open_dataset(kind))
            state = gradsum.State(stream=stream, epoch=1)
            if saved:
                state.load_state_dict(saved)
            state.sync()
            stream.divide(place, ranks)
            for batch in itertools.islice(
                state.batches(DataLoader(stream, 100, num_workers=place)), steps
            ):
                seen += batch["id"].tolist()
            assert bool(stream._seek_mark()) == (kind == "hugging face" and bool(saved))
        saved = state.state_dict()
    assert sorted(seen) == list(range(3000))
    state.epoch += 1
    assert len(list(state.batches(DataLoader(stream, None)))) == 1000
    assert not warnings


def test_a_stream_that_would_repeat_samples_is_reported(warnings, monkeypatch):
    stream = gradsum.ElasticStream(range(0, 20, 2))
    stream.load_state_dict(gradsum.ElasticStream(range(1, 20, 2)).state_dict() | {"cursor": 2})
    next(gradsum.State(stream=stream).batches(DataLoader(stream)))
    assert "starts with other samples" in warnings.pop()
    with pytest.raises(UsageError, match="iterated directly"):
        list(DataLoader(stream))
    with pytest.raises(UsageError, match="ElasticStream"):
        next(gradsum.State().batches(DataLoader(Counting())))
    data = Counting()
    data.state_dict, data.load_state_dict = dict, print
    monkeypatch.setattr(type(default.get().session), "elastic", True)
    gradsum.State(data=data).sync()
    assert "'data' is an IterableDataset" in warnings.pop()


class Augmented(torch.utils.data.IterableDataset):
    def __iter__(self):
        return (torch.rand(1) + index for index in range(10))


def test_streams_that_begin_differently_are_refused_unless_they_are_random(warnings):
    stream = gradsum.ElasticStream(range(0, 20, 2))
    stream.load_state_dict(gradsum.ElasticStream(range(1, 20, 2)).state_dict())
    with pytest.raises(MismatchError, match="starts with other samples"):
        next(gradsum.State(stream=stream).batches(DataLoader(stream)))
    stream = gradsum.ElasticStream(Augmented())
    stream.load_state_dict(gradsum.ElasticStream(Augmented()).state_dict())
    batches = gradsum.State(stream=stream).batches(DataLoader(stream))
    assert list(map(int, batches)) == list(range(10))
    assert "starts with other samples" in warnings.pop()


def test_an_empty_stream_is_refused(warnings):
    stream = gradsum.ElasticStream([])
    with pytest.raises(UsageError, match="has no samples in epoch 0"):
        list(gradsum.State(stream=stream).batches(DataLoader(stream)))


def test_gradients_may_be_reset_in_the_only_micro_batch(warnings):
    state, loader = build()
    for batch in state.batches(loader, global_batch=2):
        for inputs in batch:
            state.optimizer.zero_grad()
            batch.scale_loss(state.model(inputs).mean()).backward()
        state.optimizer.step()
    assert state.step > 1
    assert not warnings
