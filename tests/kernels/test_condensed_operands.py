"""The kernels that expand a payload into their result equal those that read it plain."""

import itertools
import sys

import numpy as np
import pytest

from gradsum.proto import kernels
from gradsum.server.reduce.adder import Adder
from tests.kernels.gradients import ROW, draw_case, draw_payload
from tests.kernels.payloads import condense, needs_kernels, payload

pytestmark = [needs_kernels, pytest.mark.usefixtures("each_tuning")]

F32, BF16, F16 = TYPES = 0, 1, 2  # as in kernels.TYPES
SIZES = {F32: 4, BF16: 2, F16: 2}


def receive(bits, width, divisor=1):
    body = np.frombuffer(condense(bits, width, divisor), "u1")
    return kernels.native.Condensed(payload(body, 1, True), bits.nbytes)


def filled(nbytes, alignment=None):
    """Memory with a pattern, which begins ``alignment`` bytes after the start of a page."""
    memory = np.full(nbytes + 4096 * (alignment is not None), 0xA5, "u1")
    start = 0 if alignment is None else (alignment - memory.ctypes.data) % 4096
    return memory[start : start + nbytes]


def add(a, a_type, b, b_type, out_type, divisor, in_place):
    """Return the sum, or None if it is refused."""
    first = payload(a, 2)
    out = first if in_place else payload(filled(a.nbytes // SIZES[a_type] * SIZES[out_type]), 3)
    is_added = kernels.native.add(out, out_type, first, a_type, b, b_type, divisor)
    assert (in_place and is_added) or first == a.tobytes()
    return bytes(out) if is_added else None


@pytest.mark.parametrize("b_type", TYPES)
def test_sums(b_type):
    rng, refusals = np.random.default_rng(b_type), []
    for _ in range(300):
        width = SIZES[b_type] if rng.random() < 0.8 else int(rng.choice([0, 2, 4]))
        b, scaled_by = draw_case(rng, width, unit=SIZES[b_type])
        a_type, out_type = (int(each) for each in rng.choice([F32, b_type], 2))
        nbytes = b.nbytes // SIZES[b_type] * SIZES[a_type]
        a = draw_payload(rng, nbytes, SIZES[a_type], rng.choice(["sum", "special"]))
        divisor = 1 if out_type == F32 else int(rng.choice([1, 3, 4]))
        in_place = a_type == out_type and rng.random() < 0.5
        condensed = receive(b, width, scaled_by)
        found = add(a, a_type, condensed, b_type, out_type, divisor, in_place)
        assert found == add(a, a_type, b, b_type, out_type, divisor, in_place)
        assert bytes(condensed) == b.tobytes()
        refusals.append(found is None)
    assert 10 < sum(refusals) < 250


@pytest.mark.parametrize("in_place", [False, True])
def test_rows_that_are_left_out_turn_negative_zeros_positive(in_place):
    b = draw_payload(np.random.default_rng(0), 40 * ROW + 12, 4, "gaussian", "most").view("f4")
    a = np.full_like(b, -0.0)
    assert add(a, F32, receive(b, 4), F32, F32, 1, in_place) == b.tobytes()
    assert add(a, F32, receive(a, 4), F32, F32, 1, in_place) == a.tobytes()


@pytest.mark.parametrize("in_place", [False, True])
@pytest.mark.parametrize("place", [0, 511, 512, 640, 642], ids="first last row rest end".split())
def test_a_sum_that_may_overflow_or_add_two_nans_is_refused(place, in_place):
    b = draw_payload(np.random.default_rng(0), 10 * ROW + 12, 4, "autocast").view("f4")
    a, below = np.full_like(b, np.finfo("f4").max), np.nextafter(np.float32(2.0**103), 0)
    for value in (2.0**103, -(2.0**103), np.inf, np.nan, below):
        b[place] = value
        wanted = (a + b).tobytes() if value == below else None
        assert add(a, F32, receive(b, 4), F32, F32, 1, in_place) == wanted


def test_the_result_of_a_sum_may_be_the_condensed_operand():
    b = draw_payload(np.random.default_rng(0), 21 * ROW, 4, "sum", "some").view("f4")
    first, second = receive(b, 4), receive(b, 4)
    assert kernels.native.add(first, F32, b, F32, first, F32, 1)
    assert kernels.native.add(second, F32, second, F32, receive(b, 4), F32, 1)
    assert bytes(first) == bytes(second) == (b + b).tobytes()


def check_writes(bits, condensed, code, divisor, create_out, offset):
    calls = [
        (kernels.native.copy, bits.nbytes, ()),
        (kernels.native.divide, bits.nbytes // SIZES[code] * 4, (code, divisor)),
    ]
    for write, nbytes, arguments in calls:
        found, wanted = create_out(offset + nbytes), create_out(offset + nbytes)
        write(found, offset, condensed, *arguments)
        write(wanted, offset, bits, *arguments)
        assert np.array_equal(found, wanted)


@pytest.mark.parametrize("code", TYPES)
def test_copies_and_quotients(code):
    rng = np.random.default_rng(code)
    for _ in range(200):
        width = SIZES[code] if rng.random() < 0.8 else int(rng.choice([0, 2, 4]))
        bits, scaled_by = draw_case(rng, width, unit=SIZES[code])
        divisor, offset = int(rng.choice([1, 2, 3, 7, 64])), int(rng.integers(70))
        check_writes(bits, receive(bits, width, scaled_by), code, divisor, filled, offset)


@pytest.mark.parametrize("code", TYPES)
def test_destinations_that_are_written_past_the_cache(code):
    rng = np.random.default_rng(code)
    for offset, zeros in itertools.product((0, 64, 32, 4, 1), ("none", "some", "end")):
        bits = draw_payload(rng, 43 * ROW + 20, SIZES[code], "scaled", zeros, 3)
        condensed = receive(bits, SIZES[code], 3)
        check_writes(bits, condensed, code, 3, lambda _: filled(768 << 10, 0), offset)


def test_kernels_leave_a_payload_condensed_and_other_uses_expand_it_once():
    bits = draw_payload(np.random.default_rng(0), 20 * ROW, 4, "autocast")
    body, out = bytearray(condense(bits, 4)), np.zeros_like(bits)
    condensed = kernels.native.Condensed(body, bits.nbytes)
    kernels.native.copy(out, 0, condensed)
    kernels.native.divide(out, 0, condensed, F32, 3)
    assert kernels.native.add(out, F32, out, F32, condensed, F32, 1)
    assert len(condensed) == condensed.nbytes == bits.nbytes
    with pytest.raises(BufferError):
        body.clear()
    assert condensed[5:9] == bits[5:9].tobytes()
    body.clear()
    memoryview(condensed)[:4] = b"1234"
    kernels.native.copy(out, 0, condensed)
    assert out.tobytes() == b"1234" + bits[4:].tobytes()


def test_invalid_arguments_are_refused_and_keep_no_reference():
    native, bits = kernels.native, draw_payload(np.random.default_rng(0), 8 * ROW + 2, 4, "sum")
    body, even = condense(bits, 4), bits[:-2]
    memory = bytearray(body + bytes(2 * bits.nbytes))
    odd, whole = native.Condensed(memoryview(memory)[: len(body)], bits.nbytes), receive(even, 4)
    counts = [sys.getrefcount(each) for each in (odd, whole, bits)]
    for call in (
        lambda: native.copy(filled(bits.nbytes - 1), 0, odd),
        lambda: native.copy(filled(bits.nbytes), 1, odd),
        lambda: native.copy(filled(bits.nbytes), -1, odd),
        lambda: native.copy(memory, 0, odd),
        lambda: native.copy(memory, len(body) - 1, odd),
        lambda: native.divide(filled(2 * bits.nbytes), 0, odd, F32, 1),
        lambda: native.divide(filled(2 * bits.nbytes - 1), 0, odd, BF16, 1),
        lambda: native.divide(filled(2 * bits.nbytes), 0, whole, 3, 1),
        lambda: native.divide(filled(2 * bits.nbytes), 0, whole, F32, 0),
        lambda: native.add(filled(even.nbytes), F32, even, F32, odd, F32, 1),
        lambda: native.add(filled(even.nbytes - 4), F32, even, F32, whole, F32, 1),
        lambda: native.add(filled(even.nbytes - 4), F32, even[4:], F32, whole, F32, 1),
        lambda: native.add(filled(even.nbytes), F32, even[: 4 * ROW], BF16, whole, F32, 1),
        lambda: native.add(filled(even.nbytes), F32, even, F32, whole, F32, 2),
        lambda: native.Condenser(bits, 3, 1, 100),
        lambda: native.Condenser(bits, 4, 0, 100),
        lambda: native.Condenser(bits, 4, 65_537, 100),
        lambda: native.Condenser(bits, 4, 1, -1),
        lambda: native.Condenser(bits, 4, 1, bits.nbytes),
        lambda: native.Condensed(bits, bits.nbytes),
        lambda: native.Condensed(bytes(4), -ROW),
        lambda: native.Condensed(bytes(4), 1 << 40),
    ):
        with pytest.raises(ValueError):
            call()
    assert [sys.getrefcount(each) for each in (odd, whole, bits)] == counts


@pytest.mark.parametrize("mean", [False, True])
@pytest.mark.parametrize("shares_memory", [False, True])
@pytest.mark.parametrize("forms", ["c", "cp", "pc", "cc", "cpc", "ccp"])
def test_a_sum_has_the_same_bits_whichever_payloads_arrive_condensed(forms, shares_memory, mean):
    def allocate(nbytes):
        return filled(nbytes) if shares_memory else None

    def add_all(payloads):
        accumulator = Adder(allocate).start("float32", payloads[0], mean)
        for each in payloads[1:]:
            accumulator.add(each)
        result = accumulator.finish(len(payloads), mean)
        return bytes(result.payload), result[1:]

    rng = np.random.default_rng(0)
    unusual = 0x3F80_0000, 0x8000_0000, 0x7F7F_FFFF, 0xFF80_0000, 0x7FC0_0001, 0x7F80_0002
    for odd_ones in itertools.product(unusual, repeat=min(len(forms), 2)):
        terms = [rng.standard_normal(2048, "f4").view("u4") for _ in forms]
        for term, bits in zip(terms, odd_ones, strict=False):
            term[7] = bits
        plain = [memoryview(term.tobytes()) for term in terms]
        mixed = [
            receive(term.view("u1"), 4) if form == "c" else memoryview(term.tobytes())
            for form, term in zip(forms, terms, strict=True)
        ]
        assert add_all(mixed) == add_all(plain), odd_ones
