"""The cache holds what training gathers, on traces of jobs. A few numbers stand for each MiB."""

import numpy as np
import pytest

from gradsum.worker.data_parallel.sharded import cache, samples
from gradsum.worker.data_parallel.sharded.cache import Kind, Owner

PIECE = 1 << 20
NUMBERS = 160
RATE = 2e-5
FROZEN_OR_NOT = pytest.mark.parametrize("rate", [0, RATE])


@pytest.fixture(autouse=True)
def no_memory(monkeypatch):
    monkeypatch.setattr(cache, "_allocate", lambda nbytes: None)


@pytest.fixture(params=[(8, 1), pytest.param((80, 8), marks=pytest.mark.long)], ids=str)
def shape(request):
    """The layers of a model, and the pieces in a shard of each."""
    return request.param


class Trace:
    """An owner with room for some copies of a model. Sizes are counted in such copies."""

    def __init__(self, shape, rate=RATE, room=100):
        self.rng, self.rate, self.peak = np.random.default_rng(0), rate, 0
        self.model, self.nbytes = self.draw(*shape), shape[0] * shape[1] * PIECE
        self.owner = Owner(int(2 * room * self.nbytes))

    @property
    def size(self):
        return self.owner.nbytes / self.nbytes

    def draw(self, shards, pieces):
        return 0.02 * self.rng.standard_normal((shards, pieces, NUMBERS), np.float32)

    def gather(self, shards, width=2, length=0):
        """Return the number of pieces that had no base. ``length`` sets a kind of shards apart."""
        if width == 2:
            shards = (shards.view(np.uint32) >> 16).astype(np.uint16)
        whole = 0
        for shard in shards.view(np.uint8):
            self.owner.begin_gather()
            for number, data in enumerate(shard):
                kind = Kind("", (1,), width, len(shard) * PIECE + length, number * PIECE, PIECE)
                entry = self.owner.choose_entry(kind, data)
                whole += entry is None or entry.version == 1
            self.peak = max(self.peak, self.size)
        return whole

    def train(self, steps=1, passes=2, after_layer=lambda: None):
        """Return the number of the model's pieces that had no base in each step."""
        whole = [0] * steps
        for step in range(steps):
            for number in range(passes):
                for layer in self.model[:: -1 if number % 2 else 1]:
                    whole[step] += self.gather(layer[None])
                    after_layer()
            self.model += self.rate / 0.02 * self.draw(*self.model.shape[:2])
        return whole


@FROZEN_OR_NOT
@pytest.mark.parametrize(("passes", "whole"), [(1, [8, 8, 0]), (2, [16, 0, 0]), (32, [16, 0, 0])])
def test_a_model_is_sent_whole_twice(rate, passes, whole):
    assert Trace((8, 1), rate).train(3, passes) == whole


@FROZEN_OR_NOT
@pytest.mark.parametrize(
    ("width", "pauses"), [(2, [12]), (2, [12, 0, 0]), (2, [12, 1]), (4, [4]), (4, [6, 1, 1, 0])]
)
def test_saves_and_exports_add_at_most_a_quarter(shape, rate, width, pauses):
    trace = Trace(shape, rate, room=2)
    state = trace.draw(3 * shape[0], shape[1])
    trace.gather(state, width, 1)
    trace.train(4)
    for steps in pauses * 4:
        assert not any(trace.train(steps))
        trace.gather(state, width, 1)
    assert trace.peak <= (1 if pauses == [12] else 1.25) and not trace.owner.needed


@FROZEN_OR_NOT
def test_saves_that_looked_like_a_second_model_leave_soon(shape, rate):
    trace = Trace(shape, rate)
    state = trace.draw(3 * shape[0], shape[1])
    for steps in 6, 1, 1:
        trace.train(steps)
        trace.gather(state, length=1)
    assert not any(trace.train(7)) and trace.size == 1


@FROZEN_OR_NOT
@pytest.mark.parametrize("decay", [0, 0.95, 0.99])
def test_a_gathered_momentum_adds_at_most_a_quarter(shape, rate, decay):
    trace = Trace(shape, rate)
    momentum = trace.draw(*shape)
    for step in range(12):
        assert trace.train() == [0] or not step
        momentum = decay * momentum + (1 - decay**2) ** 0.5 * trace.draw(*shape)
        trace.gather(momentum, length=1)
    assert trace.peak <= 1.25


@pytest.mark.parametrize("passes", [1, 2])
def test_weights_that_change_much_are_cached(passes):
    assert Trace((8, 1), 1.5e-3).train(12, passes)[2:] == [0] * 10


@FROZEN_OR_NOT
@pytest.mark.parametrize("form", ["varying", "sparse", "zero", "constant", "drifting", "twice"])
def test_activations_neither_fill_the_cache_nor_keep_weights_out(rate, form):
    trace = Trace((24, 1), rate)
    constant = trace.draw(1, 1)

    def gather_activations():
        new = trace.draw(1, 1)
        if form == "drifting":
            constant[:] += 0.01 * new
        forms = {"varying": new, "sparse": new.clip(0), "zero": np.zeros_like(new)}
        forms["twice"] = new.repeat(2, 0)
        length = trace.rng.integers(1000) if form in ("varying", "zero") else 1
        trace.gather(forms.get(form, constant), length=length)

    assert trace.train(7, after_layer=gather_activations)[3:] == [0] * 4
    assert (trace.size if form == "twice" else trace.peak) <= 1.25


@pytest.mark.parametrize(
    ("rate", "passes", "period"), [(0, 2, 5), (RATE, 1, 8), (RATE, 2, 8), (RATE, 12, 4)]
)
def test_a_teacher_that_recurs_every_few_steps_stays(shape, rate, passes, period):
    trace, whole = Trace(shape, rate, room=2), []
    teacher = trace.draw(*shape)
    for _ in range(5):
        trace.train(period, passes)
        whole.append(trace.gather(teacher))
    assert (whole[3:], trace.size, trace.owner.needed) == ([0, 0], 2, 0)


def test_weights_of_each_step_stay_beside_a_frozen_model_of_each_micro_batch():
    trace = Trace((8, 1))
    frozen = np.tile(trace.draw(2, 1), (40, 1, 1))
    for step in range(8):
        trace.gather(frozen)
        assert trace.train(passes=1) == [0] or step < 4


@FROZEN_OR_NOT
@pytest.mark.parametrize("passes", [1, 2])
@pytest.mark.parametrize("batches", [1, 3, 12])
def test_a_rarely_used_model_gives_way_within_three_steps(shape, rate, passes, batches):
    trace = Trace(shape, rate, room=1)
    other = np.tile(trace.draw(*shape), (batches, 1, 1))
    for _ in range(3):
        trace.gather(other)
        assert not any(trace.train(20 // passes, passes)[3:])
    assert not trace.owner.needed


def test_a_larger_model_leaves_when_it_is_no_longer_gathered():
    trace = Trace((48, 1))
    trace.train(5)
    trace.model = trace.draw(6, 1)
    assert not any(trace.train(30)[2:]) and trace.size == 1 / 8


@pytest.mark.parametrize("passes", [1, 2, 8])
def test_a_model_beyond_the_budget_keeps_the_same_part(shape, passes):
    trace = Trace(shape, room=0.25)
    trace.train(3, passes)
    trace.owner.take_evictions()
    assert trace.train(5, passes) == [0.75 * passes * shape[0] * shape[1]] * 5
    assert not trace.owner.take_evictions() and trace.owner.needed == 2 * trace.nbytes


def test_activations_that_a_layer_gathers_repeatedly_displace_no_weights():
    trace = Trace((8, 1), room=1)
    whole = trace.train(6, after_layer=lambda: trace.gather(trace.draw(1, 1).repeat(4, 0)))
    assert whole[3:] == [0] * 3 and not trace.owner.needed


@pytest.mark.parametrize(
    "counts",
    [(1200, 1), *(pytest.param(it, marks=pytest.mark.long) for it in [(80, 875), (7000, 10)])],
    ids=["experts", "70B", "70B of experts"],
)
def test_a_large_model_is_cached_with_bounded_work_for_each_piece(counts, monkeypatch):
    trace, compared, checked = Trace(counts, room=2), [], []
    find_nearest, has_expired = samples._find_nearest, Owner._has_expired

    def compare(rows, sample):
        compared.append(len(rows) // len(sample))
        return find_nearest(rows, sample)

    monkeypatch.setattr(samples, "_find_nearest", compare)
    monkeypatch.setattr(Owner, "_has_expired", lambda *it: checked.append(1) or has_expired(*it))
    assert trace.train(3)[2] == 0
    trace.gather(trace.model, width=4)
    assert (trace.train(), trace.peak, trace.owner.needed) == ([0], 1, 0)
    uses = 9 * counts[0] * counts[1]
    assert max(compared) <= samples.MAX_COMPARED and len(compared) < uses
    assert len(checked) < 5 * uses


def test_the_samples_of_activations_are_bounded(monkeypatch):
    monkeypatch.setattr(cache, "MAX_UNCACHED", 50)
    trace = Trace((8, 1))
    trace.train(4)
    for length in range(100):
        trace.gather(trace.draw(2, 1), length=length)
    assert trace.train() == [0]
    assert [len(index.pieces) for index in trace.owner._indexes.values()] == [8] + [2] * 25


@pytest.mark.parametrize("layers", [1, 32])
@pytest.mark.parametrize("uses", [2, 3, 4, 6])
@pytest.mark.parametrize("is_ragged", [False, True])
def test_a_job_that_gathers_only_activations_keeps_none(layers, uses, is_ragged):
    trace, sizes = Trace((layers, 1), room=1000), []
    for step in range(10 + 400 // layers):
        activations = trace.draw(layers, 1)
        for use in range(uses):
            trace.gather(activations[:: -1 if use % 2 else 1], length=step * is_ragged)
        sizes.append(trace.owner.nbytes // PIECE)
    assert max(sizes) <= 3 * layers + 1 and sizes[-1] <= 1


@FROZEN_OR_NOT
def test_a_model_is_cached_after_such_activations(rate):
    trace = Trace((8, 1), rate)
    for _ in range(100):
        trace.gather(trace.draw(1, 1).repeat(4, 0), length=1)
    assert trace.train(5)[3:] == [0, 0]
