"""The messages of a fence fit the limit for as many tensors as a fence may have."""

import random
import zlib

import pytest

from gradsum.errors import ProtocolError
from gradsum.proto.codec import pack
from gradsum.proto.control import CONTROL, Firings, WindowReport
from gradsum.proto.key_lists import MAX_KEYS
from gradsum.proto.limits import MAX_CONTROL, MAX_INT
from gradsum.proto.plans import AtFence, Consume, Go
from gradsum.scheduler.coordinator.changes.next_plan import MAX_FENCED
from tests.sim.build import plan


def test_the_largest_plan_fits_in_any_order():
    assert 200_000 < MAX_FENCED <= MAX_KEYS  # 100,000 parameters and their broadcast
    dice = random.Random(0)
    order = tuple(dice.sample(range(MAX_FENCED), MAX_FENCED))
    versions = tuple((key, 10**9 + dice.randrange(100)) for key in range(MAX_FENCED))
    message = Go(1, plan().message._replace(packing=order, versions=versions))
    assert CONTROL.decode(CONTROL.encode(message)) == message


def test_each_list_of_keys_may_exceed_the_limit():
    order = tuple(range(150_000, 70_000, -1))
    values = dict.fromkeys(order, MAX_INT) | {0: 0}
    messages = Firings("g", values), AtFence(1, values), Consume(1, values)
    large = plan().message._replace(versions=tuple(sorted(values.items())))
    for message in (*messages, large, WindowReport("g", values, order)):
        assert len(pack(message)) > MAX_CONTROL
        assert CONTROL.decode(CONTROL.encode(message)) == message


def test_invalid_lists_are_rejected():
    wrong = bytes(8), b"\xff" * 16, bytes(16 * (MAX_KEYS + 1))
    for field in (b"", b"junk", zlib.compress(bytes(16))[:-1], *map(zlib.compress, wrong)):
        with pytest.raises(ProtocolError, match="list of tensors"):
            CONTROL.decode(pack(("AtFence", 1, field)))
