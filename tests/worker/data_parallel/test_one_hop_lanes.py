"""A small sum in one hop overtakes the long pieces of others, however slowly those travel."""

import threading
from collections import defaultdict, deque
from contextlib import closing
from queue import SimpleQueue
from unittest.mock import MagicMock, Mock

import pytest
import torch

from gradsum.proto import condensing
from gradsum.scheduler.plan.policy import Policy
from gradsum.settings.table import Settings
from gradsum.worker.data_parallel.one_hop.sums import OneHopSums
from gradsum.worker.tensors.wire_bytes import spec_of, view_bytes

LONG_BYTES = 64 << 10
WITHIN = 30


class Mirror:
    """The exchange with a rank that makes the same calls. A long message blocks its lane."""

    rank, others, failure = 0, (1,), None

    def __init__(self):
        self.is_blocking = True
        self.has_blocked = threading.Event()
        self.mailbox = Mock()
        self._lanes = defaultdict(deque)

    def send(self, rank, channel, value, bodies, lane):
        self._lanes[lane].append((value, [memoryview(bytes(body)) for body in bodies]))

    def take_arrived(self, rank, channel):
        for lane in self._lanes.values():
            while lane:
                if self.is_blocking and sum(map(len, lane[0][1])) > LONG_BYTES:
                    self.has_blocked.set()
                    break
                yield lane.popleft()

    def read(self, ready, timeout):
        threading.Event().wait(min(timeout, 0.001))

    def open_lanes(self, rank, lanes):
        pass

    def has_exited(self, rank):
        return False


@pytest.mark.parametrize(
    ("nbytes", "is_on_device"), [(128 << 10, True), (3 << 20, True), (3 << 20, False)]
)
def test_a_small_sum_completes_while_the_pieces_of_a_bucket_block_their_lane(nbytes, is_on_device):
    peers, completed = Mirror(), SimpleQueue()
    job = MagicMock(peers=peers, places={0: b"a", 1: b"b"}, staging_bytes=1 << 30)
    job.level = condensing.NOTHING
    session = MagicMock(settings=Settings(), size=2, joined=False, timeline=None, notes={})
    session.io_thread.completions.complete = lambda op: completed.put(op.name)
    ready = Mock(done=lambda: True) if is_on_device else None
    bucket, moments = torch.randn(nbytes // 4), torch.randn(512)
    expected = 2 * bucket, 2 * moments

    def start(name, tensor):
        spec = spec_of(name, tensor, Policy())
        sums.start_sum(name, spec, view_bytes(tensor), average=False, ready=ready)

    with closing(OneHopSums(job, session)) as sums:
        start("bucket", bucket)
        assert peers.has_blocked.wait(WITHIN)
        start("moments", moments)
        assert completed.get(timeout=WITHIN) == "moments"
        peers.is_blocking = False
        assert completed.get(timeout=WITHIN) == "bucket"
    assert bucket.equal(expected[0]) and moments.equal(expected[1])
