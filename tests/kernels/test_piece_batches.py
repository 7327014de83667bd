"""The kernels for batches of pieces agree with those for single buffers, also on threads."""

import os
from contextlib import closing

import numpy as np
import pytest

from gradsum.errors import ProtocolError
from gradsum.proto import kernels
from gradsum.proto.differences import apply_differences, encode_difference, encode_differences
from gradsum.proto.transport.pump import create_poller
from tests.kernels.mutations import draw_bodies
from tests.kernels.payloads import KINDS, condense, needs_kernels, payload, random_bits
from tests.kernels.versions import draw_versions

pytestmark = needs_kernels
native = kernels.native
each_seed = pytest.mark.parametrize("seed", range(int(os.environ.get("FUZZ_ROUNDS", "1"))))


@pytest.fixture(params=[0, 3])
def threads(request):
    with closing(create_poller(threads=request.param)):
        yield


def misalign(array):
    return np.asarray(payload(array, 1))


@each_seed
@pytest.mark.parametrize("width", [2, 4])
def test_differences_reach_their_bases_and_copies(width, seed, threads):
    rng = np.random.default_rng([width, seed])
    for _ in range(40):
        pairs = [draw_versions(rng, width) for _ in range(rng.integers(1, 7))]
        pairs[0] = [np.resize(each, 70_001) for each in pairs[0]]  # large enough for the threads
        sent = [(misalign(new), misalign(old), misalign(~new)) for old, new in pairs]
        bodies = list(encode_differences(sent, width))
        assert bodies == [encode_difference(new, old.copy(), width) for old, new in pairs]
        mirrors = [(misalign(old), misalign(~new)) for old, new in pairs]
        bodies[wrong := rng.integers(len(pairs))] += bytes(100)
        with pytest.raises(ProtocolError, match=f"sent {len(bodies[wrong])} bytes"):
            apply_differences([(a, *b) for a, b in zip(bodies, mirrors, strict=True)], width)
        for index, (old, new) in enumerate(pairs):
            assert np.array_equal(sent[index], [new] * 3)
            assert np.array_equal(mirrors[index], [old, ~new] if index == wrong else [new, new])


def add_singly(parts, code, divisor):
    """Return the sum by ``add`` and ``divide``, or None if they decline."""
    out, total, total_code = bytearray(len(parts[0])), parts[0], code
    for part in parts[1:-1] if code else parts[1:]:
        wide = bytearray(len(out) * (2 if code else 1))
        if not native.add(wide, 0, total, total_code, part, code, 1):
            return None
        total, total_code = wide, 0
    if code:
        return out if native.add(out, code, total, total_code, parts[-1], code, divisor) else None
    native.divide(out, 0, total, 0, divisor)
    return out


def check_sums(batch, plains, code, divisor):
    """Check what is added, and that the rest is untouched. Return the number of complete sums."""
    before = [bytes(out) for out, _ in batch]
    ends = native.add_pieces(tuple(batch), code, divisor)
    for (out, _), parts, old, end in zip(batch, plains, before, ends, strict=True):
        assert (end == len(old)) == (add_singly(parts, code, divisor) is not None)
        assert bytes(out) == add_singly([each[:end] for each in parts], code, divisor) + old[end:]
    return sum(end == len(old) for end, old in zip(ends, before, strict=True))


@each_seed
@pytest.mark.parametrize(("wire", "code"), kernels.TYPES.items())
def test_sums_of_condensed_parts_may_overwrite_the_plain_one(wire, code, seed, threads):
    rng, complete = np.random.default_rng([code, seed]), 0
    for _ in range(20):
        count, batch, plains = int(rng.integers(2, 5)), [], []
        for size in 33_000, *rng.integers([2, 200, 5000]):
            kind, parts = rng.choice(KINDS), []
            for _ in range(count):
                is_kept = np.repeat(rng.random(size // 128 + 1) < rng.choice([0.1, 0.7, 1]), 128)
                parts.append(random_bits(rng, wire, size, kind) * is_kept[:size])
            given = [native.Condensed(condense(x, rng.choice([0, 2, 4])), x.nbytes) for x in parts]
            own = rng.integers(count)
            given[own] = payload(parts[own], 3)
            batch.append((given[own] if rng.integers(2) else payload(~parts[0], 1), tuple(given)))
            plains.append([each.tobytes() for each in parts])
        complete += check_sums(batch, plains, code, rng.choice([1, count]))
    assert 30 < complete < 80


@each_seed
@pytest.mark.parametrize("width", [0, 2, 4])
def test_any_body_that_passes_validation_is_added_as_it_expands(width, seed):
    rng, complete = np.random.default_rng([width, seed]), 0
    for body, length in (each for _ in range(25) for each in draw_bodies(rng, width, 10)):
        exact = payload(np.frombuffer(body, "u1"))
        try:
            plain = bytes(native.Condensed(exact, length))
        except ValueError:
            continue
        if length % 2 == 0:  # a mean accepts any first part
            parts = native.Condensed(exact, length), bytes(length)
            complete += check_sums([(np.ones(length, "u1"), parts)], [(plain, parts[1])], 1, 2)
    assert complete > 20


def test_a_batch_with_a_wrong_argument_changes_nothing_and_keeps_no_buffer():
    out, ones, other = bytearray(8), b"\1" * 8, memoryview(bytearray(12))
    a, b = other[:8], other[4:]
    updates = [(a, b, None), (ones, a, b), (a, bytearray(8), b), (ones, a, bytearray(9))]
    updates += [(ones, ones, None), (ones, a, ones), (ones, a), None]
    sums = [(a, (ones,)), (a, (ones, b)), (a, (ones, bytes(6))), (a, (ones, None)), (a, None)]
    sums += [(ones, (ones, ones)), (a[:3], (bytes(3),) * 2)]
    for function, valid, wrongs in (
        (native.encode_differences, (ones, out, None), [*updates, (bytes(7), a, None)]),
        (native.apply_differences, (ones, out, None), updates),
        (native.add_pieces, (out, (ones, ones)), sums),
    ):
        assert function((), 2) == ()
        for arguments in ((valid,), 3), *(((valid, wrong), 2) for wrong in wrongs):
            with pytest.raises((TypeError, ValueError, BufferError)):
                function(*arguments)
    with pytest.raises(ValueError, match="divisor"):
        native.add_pieces(((out, (ones, ones)),), 0, 0)
    assert out == bytes(8)
    out.clear()
