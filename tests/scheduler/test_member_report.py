"""A heartbeat's report is validated, decides membership alone, and is shown with the counters."""

import math

import pytest

from gradsum.errors import ProtocolError
from gradsum.proto.control import CONTROL, Heartbeat, LongestWait, MemberReport
from gradsum.proto.limits import MAX_TIMEOUT
from gradsum.proto.plans import Fence
from gradsum.scheduler.coordinator.members.admission import decode

from .driver import CoreDriver

WAIT = LongestWait(2.5, "a", (1,))


def encode(token=b"", info=None, **fields):
    return CONTROL.encode(Heartbeat(token, 3, 1, 0, b"", 0.0, info or {}, MemberReport(**fields)))


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *[(name, 1) for name in ("loops", "newcomer", "signaled", "leaves", "drains")],
        *[(name, value) for name in ("paused", "node") for value in (-1, True, 2.0, None)],
        *[(name, value) for name in ("stalled", "timeout") for value in (-1.0, math.nan, "20")],
        ("stalled", math.inf),
        ("timeout", MAX_TIMEOUT + 1.0),
        ("waits", (-1.0, 7)),
        *[("waits", WAIT._replace(seconds=value)) for value in (0.0, math.nan, math.inf)],
        ("waits", WAIT._replace(tensor="a" * 81)),
        ("waits", WAIT._replace(ranks=tuple(range(17)))),
        ("waits", WAIT._replace(ranks=("1",))),
        *[("silent", value) for value in ({"1": 4.0}, {-1: 4.0}, {1: math.nan}, {1: "4"}, ())],
    ],
)
def test_an_invalid_field_is_refused(name, value):
    with pytest.raises(ProtocolError, match=r"invalid field Heartbeat\.report"):
        decode(encode(**{name: value}))


def test_the_limits_themselves_are_valid():
    fields = {"timeout": float(MAX_TIMEOUT), "waits": LongestWait(1.0, "é" * 80, tuple(range(16)))}
    assert decode(encode(**fields)).report == MemberReport(**fields)


@pytest.mark.parametrize(
    ("fields", "shown"),
    [
        ({}, {}),
        ({"loops": False, "leaves": False, "newcomer": False, "silent": {}}, None),
        ({"signaled": True, "paused": 3, "node": 2, "timeout": 20.0, "drains": True}, None),
        ({"waits": WAIT}, {"waits": (2.5, "a", (1,)), "stalled": 0.0}),
        ({"silent": {0: 4.0}}, {"silent": {"0": 4.0}}),
    ],
)
def test_the_status_shows_the_fields_that_are_set(fields, shown):
    driver = CoreDriver(workers=2, servers=1)
    driver.start()
    driver.send(b"w0", decode(encode(driver.tokens[b"w0"], {"pushed": 7}, **fields)))
    expected = {"pushed": 7} | (fields if shown is None else shown)
    assert driver.core.status()["members"][0]["info"] == expected


@pytest.mark.parametrize("is_counter", [False, True])
@pytest.mark.parametrize(("peer", "name"), [(b"w1", "leaves"), (b"s1", "drains")])
def test_only_the_report_asks_to_leave(peer, name, is_counter):
    driver = CoreDriver(workers=2, servers=2, min_workers=1)
    driver.start()
    driver.clear()
    fields = {"info": {name: True}} if is_counter else {name: True}
    driver.send(peer, decode(encode(driver.tokens[peer], **fields)))
    driver.wait(0.3)
    assert bool(driver.got(b"w0", Fence)) != is_counter
