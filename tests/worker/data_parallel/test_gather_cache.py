"""An owner against its mirrors: gathers are exact for any input, and the cache keeps what pays."""

import os
from collections import deque

import numpy as np
import pytest

from gradsum.deploy.plan import inputs as plan_inputs
from gradsum.errors import ProtocolError
from gradsum.proto import condensing, kernels
from gradsum.worker.data_parallel.sharded import cache, pieces
from gradsum.worker.data_parallel.sharded.cache import LIFETIME, Kind, Mirrors, Owner
from gradsum.worker.data_parallel.sharded.job import Terms, find_budget, find_staging_bytes
from gradsum.worker.data_parallel.sharded.samples import draw_sample
from gradsum.worker.exchange.pieces import Format

COUNT = 4096
SIZE = 2 * COUNT
COST = 3 * SIZE  # of a piece with two mirrors
RECEIVERS = {"a": (1, 2), "b": (2, 3)}
DTYPES = {1: "uint8", 2: "bfloat16", 4: "float32"}


class Network:
    """An owner, and receivers that read their channels and the evictions in any order."""

    def __init__(self, budget):
        self.owner, self.budget = Owner(budget), budget
        self.mirrors = {rank: Mirrors() for rank in (1, 2, 3)}
        self.queues = {(rank, name): deque() for name in RECEIVERS for rank in RECEIVERS[name]}

    def send(self, data, channel="a", itemsize=2):
        form = Format(DTYPES[itemsize], itemsize, condensing.find_level(True))
        kind = Kind(channel, RECEIVERS[channel], form.width, data.size, 0, data.size)
        self.owner.begin_gather()
        entry = self.owner.choose_entry(kind, data)
        is_difference, body = pieces.encode_piece(data, entry, form)
        assert len(body) <= data.size and 3 * self.owner.nbytes <= self.budget
        message = data.copy(), entry and entry[:2], form, is_difference, memoryview(bytes(body))
        for rank in kind.receivers:
            self.queues[rank, channel].append(message)
        self.evict()
        return len(body)

    def evict(self):
        for receivers, *eviction in self.owner.take_evictions():
            for rank in receivers:
                self.mirrors[rank].evict_entry(0, *eviction)

    def deliver(self, is_due=lambda: True):
        for (rank, _), queue in self.queues.items():
            while queue and is_due():
                expected, version, *message = queue.popleft()
                out = np.empty_like(expected)
                entry = version and self.mirrors[rank].advance_entry(0, *version, out.size)
                pieces.decode_piece(out, entry, *message)
                assert np.array_equal(out, expected), "stale"

    def gather(self, *tensors):
        """Return the bytes that each of these float32 tensors takes in bfloat16."""
        sizes = [self.send(round_bytes(each)) for each in tensors]
        self.deliver()
        return sizes


def round_bytes(values):
    return (values.view(np.uint32) >> 16).astype(np.uint16).view(np.uint8)


def draw(rng, count, scale=0.02):
    return list(rng.normal(0, scale, (count, COUNT)).astype(np.float32))


def train(rng, layers):
    for layer, step in zip(layers, draw(rng, len(layers), 1e-5), strict=True):
        layer += step


def mutate(rng, data, others):
    first, second = rng.integers(data.size, size=2)
    match rng.integers(9):
        case 0:  # which no sample sees
            data[first] ^= 1 << rng.integers(8)
        case 1:  # which no sum sees
            data[[first, second]] = data[[second, first]]
        case 2:
            data[::2] += rng.random(data[::2].size) < 0.2
        case 3:
            data[first:second] = rng.integers(256, size=data[first:second].size)
        case 4:
            data[first:] = rng.choice([0, 0x80, 0xFF])
        case 5:
            data[:] = np.resize(others[rng.integers(len(others))], data.size)


def run_seed(seed):
    rng = np.random.default_rng(seed)
    network = Network(int(rng.choice([0, 1, 3, 6, 100])) * COST)
    sizes = rng.choice([1, 255, 257, 5001, SIZE, SIZE, SIZE], 8)
    tensors = [round_bytes(each)[:size] for each, size in zip(draw(rng, 8), sizes, strict=True)]
    routes = [(rng.choice(["a", "b"]), rng.choice([1, 2, 2, 4])) for _ in tensors]
    for step in range(150):
        index = (step // 25 + rng.integers(3)) % len(tensors)
        mutate(rng, tensors[index], tensors)
        network.send(tensors[index], *routes[index])
        network.deliver(lambda: rng.random() < 0.4)
    network.deliver()
    assert network.mirrors[2].nbytes == network.owner.nbytes
    for channel in RECEIVERS:
        network.owner.close_channel(channel)
    network.evict()
    assert [each.nbytes for each in (network.owner, *network.mirrors.values())] == [0] * 4


@pytest.mark.parametrize("seed", range(24))
def test_mirrors_restore_every_input(seed, monkeypatch):
    for name, value in {"LIFETIME": 16, "MAX_UNCACHED": 6}.items():
        monkeypatch.setattr(cache, name, value)
    if seed % 6 == 0:
        monkeypatch.setattr(kernels, "native", None)
    run_seed(seed)


def trust_the_sample(batch, width, encode=pieces.encode_differences):
    is_alike = all(draw_sample(new, width) == draw_sample(base, width) for new, base, _ in batch)
    return [b""] * len(batch) if is_alike else encode(batch, width)


def keep_the_old_base(batch, width, encode=pieces.encode_differences):
    return encode([(new, base.copy(), out) for new, base, out in batch], width)


def keep_the_old_mirror(out, entry, *message, decode=pieces.decode_piece):
    is_update = entry is not None and entry.version > 1
    decode(out, entry._replace(data=entry.data.copy()) if is_update else entry, *message)


@pytest.mark.parametrize(
    ("name", "bug"),
    [
        ("encode_differences", trust_the_sample),
        ("encode_differences", keep_the_old_base),
        ("decode_piece", keep_the_old_mirror),
    ],
)
def test_the_seeds_find_a_planted_stale_entry(name, bug, monkeypatch):
    monkeypatch.setattr(pieces, name, bug)
    with pytest.raises(AssertionError, match="stale"):
        for seed in range(5):
            run_seed(seed)


@pytest.mark.parametrize("missed", [0, 1])
def test_a_mirror_that_has_missed_a_version_refuses_the_next(missed):
    network, (weights,) = Network(COST), draw(np.random.default_rng(0), 1)
    for _ in range(4):
        network.send(round_bytes(weights))
    del network.queues[1, "a"][missed + 1]
    with pytest.raises(ProtocolError, match=f"version {missed + 2} .* has version {missed}"):
        network.deliver()


def test_layers_of_one_size_find_their_own_bases():
    rng, network = np.random.default_rng(0), Network(100 * COST)
    layers = draw(rng, 40)
    network.gather(*layers * 2)
    for _ in range(8):
        assert network.gather(*layers[::-1]) == [0] * 40
        train(rng, layers)
        assert max(network.gather(*layers)) < SIZE / 8
    assert (network.owner.nbytes, network.owner.needed) == (40 * SIZE, 0)


@pytest.mark.parametrize("order", [1, -1])
def test_a_small_cache_keeps_what_fits_and_knows_the_need(order):
    network, layers = Network(6 * COST), draw(np.random.default_rng(0), 10)
    network.gather(*layers * 2)
    for _ in range(20):
        assert network.gather(*layers[::order], *layers).count(0) == 12
    assert network.owner.needed == 10 * COST


def test_weights_displace_activations_and_never_the_reverse():
    rng, network = np.random.default_rng(0), Network(4 * COST)
    layers = draw(rng, 4)
    for step in range(30):
        activations = draw(rng, 5, 1.0)
        sizes = network.gather(*activations, *layers, *activations, *layers[::-1])  # recomputed
        assert step < 3 or sizes[5:9] + sizes[14:] == [0] * 8
    network.gather(*draw(rng, 2 * LIFETIME, 1.0))
    assert network.gather(*layers) == [0] * 4 and not network.owner.needed


def test_activations_do_not_accumulate_in_a_large_cache():
    network = Network(10_000 * COST)
    network.gather(*draw(np.random.default_rng(0), 3 * LIFETIME, 1.0))
    assert network.mirrors[1].nbytes <= 1.2 * LIFETIME * SIZE


@pytest.mark.parametrize(("room", "passes"), [(4, 5), (100, LIFETIME // 3)])
def test_a_new_model_takes_the_place_of_the_old(room, passes):
    rng, network = np.random.default_rng(0), Network(room * COST)
    old, new = draw(rng, 4), draw(rng, 4)
    network.gather(*old * 10, *new * passes)
    assert network.gather(*new) == [0] * 4 and network.mirrors[1].nbytes == 4 * SIZE


def test_a_cycle_that_outlasts_the_entries_is_learned(monkeypatch):
    monkeypatch.setattr(cache, "LIFETIME", 8)
    network, layers = Network(100 * COST), draw(np.random.default_rng(0), 50)
    network.gather(*layers * 2)
    assert network.gather(*layers * 2) == [0] * 100


def test_a_model_and_its_reference_copy_get_separate_entries():
    rng, network = np.random.default_rng(0), Network(100 * COST)
    reference = draw(rng, 3)
    policy = [each.copy() for each in reference]
    for _ in range(80):  # also for the entries to expire that they have shared at first
        train(rng, policy)
        sizes = network.gather(*policy, *reference, *policy[::-1])
    assert sizes[3:] == [0] * 6 and network.owner.nbytes == 6 * SIZE


def test_steps_that_are_repeated_after_a_rollback_do_not_each_add_a_copy():
    """The weights return to an earlier state twice: at the rollback, and where the runs meet."""
    network = Network(100 * COST)
    for _ in range(2):
        layers = draw(rng := np.random.default_rng(0), 3)
        for _ in range(20):
            train(rng, layers)
            network.gather(*layers, *layers[::-1])
    assert network.owner.nbytes <= 3 * len(layers) * SIZE


def test_layers_that_begin_as_copies_get_separate_entries():
    rng, network = np.random.default_rng(0), Network(100 * COST)
    layers = [each.copy() for each in draw(rng, 1) * 12]
    for _ in range(30):
        train(rng, layers)
        sizes = network.gather(*layers, *layers[::-1])
    assert sizes[12:] == [0] * 12 and network.owner.nbytes == 12 * SIZE


def test_a_forked_child_holds_no_copy_of_an_entry():
    data = Mirrors().advance_entry(0, 1, 1, 1 << 20).data
    data[:] = 7
    if not (child := os.fork()):
        os._exit(int(data[-1]))
    assert os.waitpid(child, 0)[1] == 0 and data.min() == 7


def test_the_planner_knows_the_default_budget():
    terms = Terms(b"a", "a", 8000, None, 1 << 30, condensing.EVERYTHING)
    assert find_budget([terms]) == plan_inputs.CACHE_FRACTION * 8000


def test_ranks_agree_on_the_smallest_budget():
    large = Terms(b"a", "a", 8000, None, 1 << 30, condensing.EVERYTHING)
    small = large._replace(place=b"b", host="b", memory=4000)
    assert find_budget([large, large, small, small]) == 500
    assert find_budget([large, large._replace(place=b"second launcher")]) == 1000
    assert find_budget([large._replace(cache_bytes=600)] * 2 + [small] * 2) == 300
    assert find_budget([large, small._replace(level=condensing.NOTHING)]) == 0


def test_ranks_pin_only_a_part_of_the_smallest_machine():
    large = Terms(b"a", "a", 80_000, None, 1000, condensing.EVERYTHING)
    small = large._replace(place=b"b", host="b", memory=8000)
    assert find_staging_bytes([large] * 4) == 1000
    assert find_staging_bytes([large, large, small, small]) == 500
