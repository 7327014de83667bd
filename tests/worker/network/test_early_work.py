"""Work that a sink returns reads what the sink has written, so it waits for the deferred writes."""

import operator
from types import SimpleNamespace
from unittest.mock import Mock

from gradsum.settings.table import Settings
from gradsum.worker.network.server_io import ServerIO
from gradsum.worker.protocol.events import Complete, Deliver


def test_the_work_of_a_sink_follows_its_writes_and_precedes_its_completion():
    poller = SimpleNamespace(defer_writes=operator.call, finish_writes=lambda: False)
    queued = []
    completions = SimpleNamespace(submit=queued.append, complete=queued.append)
    dialer = SimpleNamespace(poller=poller)
    server_io = ServerIO(Settings(), dialer, Mock(), Mock(), Mock(), completions, Mock(), None)
    op, upload = object(), Mock()
    sink = SimpleNamespace(write=lambda offset, *_: upload if offset == 4 else None)
    actions = [Deliver(sink, offset, memoryview(b"1234"), 2, 0) for offset in (0, 4, 8)]
    server_io.core = SimpleNamespace(step=lambda *_: [*actions, Complete(op)], plan=None)
    server_io.feed(object(), 0.0)
    server_io.report_outcomes()
    assert queued == []
    poller.finish_writes = lambda: True
    server_io.report_outcomes()
    assert queued == [upload, op]
    assert not upload.called, "the I/O thread must not launch copies"
