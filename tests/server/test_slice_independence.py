"""A relay's sum of an element does not depend on the slice that it is in (S6)."""

import numpy as np
import pytest

from gradsum.proto.codings.names import form_of
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.slicing import Slice, Unit
from gradsum.server.protocol.slot import ByteBudget, Push, Roster, Slot
from gradsum.server.reduce.adder import Adder

ROSTER = Roster(frozenset(), frozenset(), None, (), (), False)
BLOCKS = 6


def sum_on_relay(wire, offset, length, rows, *, wide):
    unit = Unit(3, (), offset + length, wire, Policy(), (Slice(0, offset, length, 0),))
    slot = Slot(unit, 0, 7, ROSTER)
    for rank, row in enumerate(rows):
        push = Push(bytearray(row.tobytes()), wide=wide)
        slot.contribute(rank, push, Adder(), ByteBudget(0), None)
    return slot.take_partial_sum()


@pytest.mark.parametrize("wire", ["dithering:3/256", "randomk:0.1/4096", "int8/256"])
def test_a_relay_compresses_a_block_alike_in_any_slice(wire):
    coding = form_of(wire).coding
    rows = np.random.default_rng(0).standard_normal((2, BLOCKS, coding.block), "f4")

    def compress(step):
        size = coding.block_bytes
        parts = [
            sum_on_relay(wire, at * size, step * size, rows[:, at : at + step], wide=True)
            for at in range(0, BLOCKS, step)
        ]
        return b"".join(bytes(part.payload) for part in parts)

    assert compress(1) == compress(2) == compress(BLOCKS)


def test_an_overflow_on_a_machine_leaves_the_other_elements_as_they_are():
    rows = np.random.default_rng(0).standard_normal((3, 64)).astype("f2")
    alone = sum_on_relay("float16", 0, 128, rows, wide=False)
    rows[:, 0] = 60_000
    beside = sum_on_relay("float16", 0, 128, rows, wide=False)
    assert beside.wide and not alone.wide
    total = np.frombuffer(beside.payload, "f4")
    assert total[0] == 180_000
    assert total[1:].tolist() == np.frombuffer(alone.payload, "f2")[1:].tolist()
