"""``--verify`` accepts every order of rounding, and nothing that a fault would leave."""

import math
import random

import pytest
import torch

from gradsum.worker.data_parallel.backend.verify import values
from gradsum.worker.data_parallel.backend.verify.job import Tally, describe_tallies

FLOATS = [torch.float16, torch.bfloat16, torch.float32, torch.float64]


def compare(found, terms, divisor=1, additions=None):
    size = len(terms)
    totals = sum(values.list_terms(term, 1.0) for term in terms)
    rounding = values.Rounding(frozenset([found.dtype]), size, additions or size - 1)
    return values.compare_floats(found, totals, divisor, rounding)


def draw_terms(size, dtype, seed):
    generator = torch.Generator().manual_seed(seed)
    scales = 2.0 ** torch.randint(-24, 6, (2000,), generator=generator)  # subnormal in float16
    common = torch.randn(2000, generator=generator) * (seed % 3) ** 4
    noise = torch.randn(size, 2000, generator=generator, dtype=torch.float64)
    return ((common + noise) * scales).to(dtype)


@pytest.mark.parametrize("dtype", FLOATS)
@pytest.mark.parametrize("size", [2, 3, 8, 16])
def test_any_order_of_a_mean_is_right(dtype, size):
    for seed in range(6):
        terms = draw_terms(size, dtype, seed)
        order = random.Random(seed).sample(range(size), size)
        divided_first = sum(terms[rank] / size for rank in order)
        for mean in divided_first, sum(terms[order]) / size, terms.double().mean(0).to(dtype):
            finding = compare(mean, terms, size)
            assert not finding.wrong.any()
            assert finding.difference < (size + 4) * torch.finfo(dtype).eps


@pytest.mark.parametrize("dtype", FLOATS)
@pytest.mark.parametrize("size", [2, 16, 512])
def test_a_wrong_scale_or_a_missing_rank_is_wrong(dtype, size):
    terms = draw_terms(size, dtype, 0)
    total = terms.double().sum(0)
    faults = [total * 2, total / 2, total.roll(1), total * 0]
    if size < 512 or dtype.itemsize > 2:  # else it is within the rounding of the others
        faults.append(total - terms[0])
    for found in faults:
        assert compare(found.to(dtype), terms, additions=min(size, 16) - 1).wrong.any()


def test_small_gradients_in_float16_may_not_vanish():
    terms = torch.full((16, 1), 2.0**-21, dtype=torch.float16)
    assert compare(torch.zeros(1, dtype=torch.float16), terms).wrong.all()
    assert not compare(terms.sum(0), terms).wrong.any()


@pytest.mark.parametrize(
    ("terms", "right", "wrong"),
    [
        ([math.inf, 1], [math.inf, math.nan], [1, 65504]),
        ([math.nan, 1], [math.nan], [0]),
        ([math.inf, -math.inf], [math.nan], [0]),
        ([6e4, 6e4, -6e4], [6e4, math.inf, math.nan], [3e4]),
        ([6e4, 6e4], [math.inf], [65504]),
        ([3e4, 3e4], [6e4], [math.inf, math.nan]),
    ],
)
def test_only_a_sum_that_may_overflow_does(terms, right, wrong):
    found = torch.tensor(right + wrong, dtype=torch.float16)
    rows = torch.tensor(terms, dtype=torch.float16)[:, None].expand(-1, len(found))
    assert compare(found, rows).wrong.tolist() == [False] * len(right) + [True] * len(wrong)


def test_integers_wrap_around_and_must_be_equal():
    terms = torch.tensor([[100, 7, -7, 1], [100, 0, 0, 1]], dtype=torch.int8)
    totals = sum(values.list_terms(term, 1.0) for term in terms)
    sums = torch.tensor([-56, 7, -7, 3], dtype=torch.int8)
    means = torch.tensor([-28, 3, -3, 2], dtype=torch.int8)
    for found, divisor in (sums, 1), (means, 2):
        finding = values.compare_integers(found, totals, divisor)
        assert finding.wrong.tolist() == [False, False, False, True]


def test_a_gather_must_keep_the_sign_of_zero_and_may_hold_nan():
    found = torch.tensor([[0.0], [math.nan]]).view(torch.uint8)
    expected = torch.tensor([[-0.0], [math.nan]]).view(torch.uint8)
    assert values.compare_bits(found, expected, torch.float32).wrong.tolist() == [True, False]


def test_positions_change_and_leave_the_global_generators_alone():
    states = random.getstate(), torch.get_rng_state().tolist()
    chosen = {values.choose_positions(f"call {number}", 10**7, 4) for number in range(50)}
    assert len(chosen) == 50
    assert all(900 < each.stride < 1100 for each in chosen)
    assert states == (random.getstate(), torch.get_rng_state().tolist())


def test_positions_cover_small_shards_and_stay_few_in_large_ones():
    generator = random.Random(0)
    for seed in range(300):
        length = int(10 ** generator.uniform(0, 9))
        shards = generator.choice([1, 2, 16, 512])
        positions = values.choose_positions(str(seed), length, shards)
        count = len(positions.select(torch.empty(length, device="meta")))
        assert min(length, values.LEAST_SAMPLES, values.MOST_SAMPLES // shards) // 3 <= count
        assert 0 < count <= values.MOST_SAMPLES // shards
        start, stop = sorted(generator.randrange(length + 1) for _ in range(2))
        located = positions.locate(torch.arange(count))
        inside = ((start <= located) & (located < stop)).nonzero().view(-1)
        assert inside.tolist() == list(positions.find_samples(start, stop))


def test_the_line_has_the_largest_difference_of_any_rank():
    first = Tally({"all-gather": 2, "all-reduce": 1}, ["Gloo", "NCCL"], 2048, 0, 1e-3)
    second = Tally({"all-gather": 1, "reduce-scatter": 4}, ["NCCL"], 1024, 1, 4e-3)
    assert describe_tallies([first, second], 1, [2, 3]) == (
        "checked 7 calls in 1 step against NCCL and Gloo on 2 ranks (1 all-reduce, 2 all-gathers, "
        "4 reduce-scatters; 2 KiB), and all were right. The largest difference was 0.004 of the "
        "magnitude of a sum's terms. 1 call had overflowed, as under a GradScaler. Rank 2-3 had "
        "not finished checking. The samples were not encrypted."
    )


def test_the_edges_of_shards_and_pieces_are_sampled_once():
    length, shard = 1_000_003, 250_000  # which is a multiple of eight
    positions = values.add_edges(values.choose_positions("", length, 1), length, 4, 1, 4)
    found = positions.select(torch.arange(length)).tolist()
    pieces = [start + n * 2**14 for start in range(0, 4 * shard, shard) for n in range(16)]
    wanted = {*pieces, *(start - 1 for start in pieces[1:]), *range(4 * shard - 1, length)}
    assert wanted <= set(found) and len(set(found)) == len(found) < length // 400
    assert found == list(map(positions.locate, range(len(found))))


def test_a_part_has_the_samples_that_lie_in_it():
    generator = random.Random(0)
    for seed in range(100):
        length, shards = int(10 ** generator.uniform(0, 6.5)), generator.choice([1, 16])
        positions = values.choose_positions(str(seed), length, shards)
        positions = values.add_edges(positions, length, 2, shards, generator.choice([1, 3, 8]))
        elements = torch.arange(length)
        assert {0, length - 1} <= set(positions.select(elements).tolist())
        start, stop = sorted(generator.randrange(length + 1) for _ in range(2))
        within = positions.narrow(start, stop).select(elements[start:stop])
        assert within.tolist() == list(map(positions.locate, positions.find_samples(start, stop)))


def test_a_huge_call_has_few_edges():
    positions = values.add_edges(values.choose_positions("", 10**10, 1), 10**10, 2, 1, 8)
    assert len(positions.edges) < values.MOST_SAMPLES // 4


@pytest.mark.parametrize(
    ("spans", "said"), [(True, "calls that have crossed"), (False, "No checked call has crossed")]
)
def test_the_line_says_what_was_compared(spans, said):
    tallies = [Tally({"all-reduce": 1}, ["Gloo"], 8192, elements=1500, spans_machines=spans)]
    line = describe_tallies([*tallies, Tally()], 1, [])
    assert line.startswith("by samples of 1,500 elements, checked 1 call") and said in line
