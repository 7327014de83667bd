"""Plain float32 is left uncondensed only while the cores are the limit, and nothing else is."""

import numpy as np
import pytest

from gradsum.proto.condensing import EVERYTHING, condense
from gradsum.proto.data import PUSH, Frame, Header
from gradsum.proto.dtypes import CODES
from gradsum.scheduler.transfer.credit import Bounds
from gradsum.scheduler.transfer.float32_rule import FLOAT32, PAUSE_PERIODS, Float32Rule, Times
from gradsum.scheduler.transfer.flow_control import Links
from gradsum.scheduler.transfer.queue_presets import DEFAULT_SCHEDULE
from tests.kernels.payloads import needs_kernels

GB = 10**9
COUNT = 1 << 18
PLAIN = np.random.default_rng(0).standard_normal(COUNT, "f4")
AUTOCAST = (PLAIN.view("u4") & 0xFFFF0000).view("f4")


class Sender:
    def __init__(self):
        self.rule = Float32Rule()
        self.plain = self.sent = 0
        self.times = Times(0.0, 0.0)

    def send(self, count, busy, sending, ratio=0.85):
        """Send ``count`` GB, each in these seconds. Return after which of them it has paused."""
        pauses = []
        for _ in range(count):
            self.plain += GB
            self.sent += GB if self.rule.is_paused else int(ratio * GB)
            self.times = Times(self.times.busy + busy, self.times.sending + sending)
            self.rule.observe(self.plain, self.sent, lambda: self.times)
            pauses.append(self.rule.is_paused)
        return pauses


@pytest.mark.parametrize(
    "busy, sending, ratio, pauses",
    [
        (1.0, 0.5, 0.85, True),
        (1.0, 0.9, 0.85, False),  # the plain bytes would take longer
        (0.3, 0.7, 0.85, False),
        (1.0, 0.1, 0.75, False),
        (20.0, 8.0, 0.85, False),  # a slow link
        (1.0, 0.0, 0.85, False),  # the kernel does not count
    ],
)
def test_only_a_busy_sender_of_bytes_that_shrink_little_pauses(busy, sending, ratio, pauses):
    assert Sender().send(4, busy, sending, ratio) == [False, False, pauses, pauses]


def test_a_single_period_does_not_begin_a_pause():
    sender = Sender()
    assert not any(any(sender.send(1, 1.0, sending)) for sending in [0.5, 1.0] * 4)


@pytest.mark.parametrize("sending", [0.01, 5.0])
@pytest.mark.parametrize("is_still_limited", [False, True])
def test_nothing_within_a_pause_affects_the_next_decision(sending, is_still_limited):
    sender = Sender()
    assert sender.send(3, 1.0, 0.5)[-1]
    assert sender.send(PAUSE_PERIODS, 1.0, sending) == [True] * (PAUSE_PERIODS - 1) + [False]
    assert sender.send(1, 1.0, 0.5 if is_still_limited else 1.0) == [is_still_limited]


def list_mixtures():
    """Yield plain float32 of which a part, in runs of some length, shrinks well."""
    for other, parts in (AUTOCAST, 4), (AUTOCAST / np.float32(3), 4), (np.zeros_like(PLAIN), 8):
        for run in 1 << 10, 1 << 12, COUNT // parts:
            for place in range(parts):
                yield np.where(np.arange(COUNT) // run % parts == place, other, PLAIN)


@needs_kernels
def test_a_payload_that_shrinks_by_a_quarter_is_condensed_in_a_pause():
    rule = Float32Rule()
    assert rule.shrinks_little(PLAIN, FLOAT32, 3)
    assert not rule.shrinks_little(PLAIN, CODES["bfloat16"], 3)
    for payload in list_mixtures():
        assert len(condense(payload, FLOAT32, 3, EVERYTHING)) <= 0.75 * payload.nbytes
        assert not rule.shrinks_little(payload, FLOAT32, 3)


def make_frame(number, values):
    header = Header(PUSH, 1, 0, 0, 1, 0, 2, 0, values.nbytes, 2, 1, b"")
    return Frame(number, header._replace(encoding=FLOAT32), values.data.cast("B"))


def make_links(*, is_server):
    links = Links(make_frame, Bounds(GB), DEFAULT_SCHEDULE, is_server=is_server)
    for number in range(2):
        links.restart(number, connected=True, condensing=EVERYTHING)
        links.apply_grant(number, (0, GB, GB))
    links.drain(0.0)
    return links


def is_condensed(links, number, values):
    links.queue.push(number, 0, values)
    (frame,) = links.transmit(1.0)
    links.apply_grant(number, (links.by_peer[number].lane.sent, GB, GB))
    return frame.condensed is not None


@needs_kernels
@pytest.mark.parametrize("is_server", [False, True])
def test_a_pause_applies_to_pushes_and_sums(is_server):
    links = make_links(is_server=is_server)
    links.savings.rule.is_paused = True
    assert [is_condensed(links, 0, each) for each in (PLAIN, AUTOCAST)] == [False, True]


@needs_kernels
@pytest.mark.parametrize("is_server", [False, True])
def test_only_a_server_follows_the_pause_of_a_peer(is_server):
    links = make_links(is_server=is_server)
    frame = make_frame(0, PLAIN)
    links.receive(frame, 1.0)
    assert [is_condensed(links, number, PLAIN) for number in (0, 1)] == [not is_server, True]
    assert is_condensed(links, 0, AUTOCAST)
    frame.saved = 1
    links.receive(frame, 1.0)
    assert is_condensed(links, 0, PLAIN)
