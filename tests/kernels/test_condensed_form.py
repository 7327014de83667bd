"""The kernels condense payloads as docs/internals/wire.md specifies, and restore every bit."""

import contextlib
import itertools

import numpy as np
import pytest
import torch

from gradsum.proto import kernels
from tests.kernels import reference
from tests.kernels.gradients import KINDS, ROW, ZEROS, draw_case, draw_payload
from tests.kernels.payloads import condense, needs_kernels, payload

pytestmark = needs_kernels

WIDTHS = (0, 2, 4)


def expand(body, nbytes):
    return bytes(kernels.native.Condensed(payload(np.frombuffer(body, "u1"), 1, True), nbytes))


def check(bits, width, divisor=1, shift=0):
    """Return the condensed form, on which the kernels and the reference must agree."""
    body = condense(payload(bits, shift, True), width, divisor)
    assert body == reference.encode(bits, width, divisor)
    assert expand(body, bits.nbytes) == bits.tobytes() == reference.decode(body, bits.nbytes)
    return body


def bits_per_number(tensor, divisor=1):
    bits = tensor.view(torch.uint8).numpy()
    body = condense(bits, tensor.element_size(), divisor)
    assert expand(body, bits.nbytes) == bits.tobytes()
    return 8 * len(body) / tensor.numel()


def gaussian(count, dtype=torch.float32, seed=0):
    return torch.randn(count, generator=torch.Generator().manual_seed(seed)).to(dtype).float()


@contextlib.contextmanager
def flushing_denormals(is_on=True):
    if not torch.set_flush_denormal(is_on):
        pytest.skip("this processor cannot flush denormals")
    try:
        yield
    finally:
        torch.set_flush_denormal(False)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("width", WIDTHS)
def test_all_numbers_and_rows_of_zeros(width, kind):
    rng = np.random.default_rng([width, KINDS.index(kind)])
    for zeros, divisor in itertools.product(("none", *ZEROS), (1, 3, 7)):
        bits = draw_payload(rng, int(rng.integers(1, 12_000)), width, kind, zeros, divisor)
        check(bits, width, divisor, shift=int(rng.integers(32)))


@pytest.mark.parametrize("width", WIDTHS)
def test_all_lengths_around_a_row_and_a_block(width):
    rng = np.random.default_rng(width)
    for rows, rest in itertools.product(range(10), (0, 1, 2, 3, 4, 31, 33, 255)):
        if rows or rest:
            check(draw_payload(rng, ROW * rows + rest, width, "sum"), width, shift=rest % 7)


@pytest.mark.parametrize("width", WIDTHS)
def test_every_pattern_of_nine_rows(width):
    rows = draw_payload(np.random.default_rng(0), 9 * ROW, width, "scaled", divisor=3)
    for pattern in itertools.product(np.uint8([0, 1]), repeat=9):
        check(rows * np.repeat(pattern, ROW), width, 3)


@pytest.mark.parametrize("width", WIDTHS)
def test_one_bit_keeps_a_row(width):
    for place in range(ROW):
        bits = np.zeros(9 * ROW, "u1")
        bits[ROW + place :: 2 * ROW] = 0x80 >> place % 8
        check(bits, width)


@pytest.mark.parametrize("width", [2, 4])
def test_every_upper_half_and_every_tail(width):
    rng, halves = np.random.default_rng(0), np.arange(1 << 16, dtype="u4")
    for upper in (halves, rng.permutation(halves)):
        check(upper.astype("u2") if width == 2 else upper << 16 | halves[::-1], width, 3)


@pytest.mark.parametrize(
    ("skipped", "stored"), [(65_535, 4), (65_536, 5), (131_071, 1), (0, 65_535), (3, 65_536)]
)
def test_runs_that_exceed_a_word(skipped, stored):
    rows = np.zeros((skipped + stored + 3, ROW), "u1")
    rows[skipped : skipped + stored, 7] = np.arange(stored) % 255 + 1
    rows[-2] = 1
    words = reference.split(rows, 0)[1]
    check(rows.ravel(), 0)
    for width in (2, 4):  # the reference would take seconds for these blocks
        body = condense(rows.ravel(), width)
        assert body.endswith(reference.join(b"", [words[0] | width << 24, *words[1:]]))
        assert expand(body, rows.nbytes) == rows.tobytes()


@pytest.mark.parametrize(("dtype", "most"), [(torch.bfloat16, 11.6), (torch.float16, 14.6)])
@pytest.mark.parametrize("loss_scale", [1.0, 65536.0, 2.0**-10])
def test_what_ddp_has_divided_is_as_short_as_before(dtype, most, loss_scale):
    gradient = gaussian(4096, dtype) * loss_scale
    for ranks in (*range(1, 34), 48, 96, 100, 127, 384, 1000, 4095, 4096):
        odd_part = ranks // (ranks & -ranks)
        # The reducer multiplies as it copies into a bucket; views and hooks divide in place.
        for divided in (torch.mul(gradient, 1.0 / ranks), gradient.clone().div_(ranks)):
            assert bits_per_number(divided, odd_part) < most, ranks
            if loss_scale == 1:
                check(divided.numpy(), 4, odd_part)


def test_other_scales_and_wrong_divisors_lose_no_bit():
    for scale, divisor in itertools.product((1000.0, 1 / 3, 0.1, 1e-38, 1e37), (2, 3, 5, 65_536)):
        check((gaussian(2048, torch.bfloat16) * scale / 3).numpy(), 4, divisor)


@pytest.mark.parametrize("limit", [2.0**-125, 2.0**100])
def test_scaling_ends_at_the_specified_magnitudes(limit):
    for divisor, step in itertools.product((3, 7, 65_535), range(-9, 10)):
        bits = (gaussian(256, torch.bfloat16) / divisor).numpy().view("u4")
        bits[200] = int(np.float32(limit).view("u4")) + step
        check(bits, 4, divisor)


@pytest.mark.parametrize(("encoder", "decoder"), [(True, False), (False, True), (True, True)])
def test_flushing_denormals_on_either_side_changes_nothing(encoder, decoder):
    rng = np.random.default_rng(0)
    cases = [draw_case(rng, 4) for _ in range(40)]
    for exponent, divisor in itertools.product(range(-150, -108), (3, 1001)):
        tiny = (
            gaussian(512).sign() + gaussian(512, seed=1) / 8
        ).bfloat16().double() * 2.0**exponent
        cases += [(each.numpy(), divisor) for each in (tiny.float() / divisor, tiny.float())]
    for bits, divisor in cases:
        with flushing_denormals(encoder):
            body = condense(bits, 4, divisor)
        with flushing_denormals(decoder):
            restored = expand(body, bits.nbytes)
        assert restored == bits.tobytes()
        assert body == reference.encode(bits, 4, divisor)


def test_bits_per_number_of_gaussian_gradients():
    pushes = [gaussian(1 << 18, torch.bfloat16, seed) for seed in range(4)]
    found = {
        "push": bits_per_number(pushes[0]),
        "sum of 2": bits_per_number(sum(pushes[:2])),
        "sum of 4": bits_per_number(sum(pushes)),
        "float32": bits_per_number(gaussian(1 << 18)),
        "divided by 3": bits_per_number(pushes[0] / 3, 3),
        "bfloat16": bits_per_number(pushes[0].bfloat16()),
    }
    wanted = dict(zip(found, (11.3, 15.6, 17.2, 27.3, 11.3, 11.3), strict=True))
    assert found == pytest.approx(wanted, abs=0.1)


@pytest.mark.parametrize("width", WIDTHS)
def test_a_form_that_exceeds_its_limit_gives_way_to_the_payload(width):
    rng = np.random.default_rng(width)
    for _ in range(150):
        bits, divisor = draw_case(rng, width)
        body = reference.encode(bits, width, divisor)
        for most in (0, int(rng.integers(len(body))), len(body) - 1, len(body), len(body) + 1):
            if most < bits.nbytes:
                condenser = kernels.native.Condenser(payload(bits), width, divisor, most)
                assert condenser.size == 0
                wanted = body if len(body) <= most else bits.tobytes()
                assert bytes(condenser) == wanted
                assert condenser.size == len(condenser) == len(wanted)


@pytest.mark.parametrize("width", [2, 4])
def test_a_long_payload_whose_blocks_differ_from_their_neighbors(width):
    rng = np.random.default_rng(width)
    kinds = itertools.product(range(15), ("none", "none", "some"), KINDS)
    pieces = [
        draw_payload(rng, ROW * int(rng.integers(1, 12)), width, kind, zeros, 3)
        for _, zeros, kind in kinds
    ]
    bits = np.concatenate(pieces)
    body = condense(bits, width, 3)
    assert body == reference.encode(bits, width, 3)
    assert bytes(kernels.native.Condensed(body, bits.nbytes)) == bits.tobytes()


def test_every_depth_of_the_tails():
    for whole, used in itertools.combinations_with_replacement(range(17), 2):
        bits = np.full(256, 0x3F800000, "u4")
        bits[:27] |= 0xFFFF0000 >> used & 0xFFFF
        bits[27] |= 0xFFFF0000 >> whole & 0xFFFF  # a plane with 28 bytes is whole
        body = condense(bits, 4)
        assert body == reference.encode(bits, 4, 1)
        exact = payload(np.frombuffer(body, "u1"))
        assert bytes(kernels.native.Condensed(exact, bits.nbytes)) == bits.tobytes()
