"""Every callback of a handle runs once, and its errors are not hidden."""

import pytest

from gradsum.worker.protocol.handle import Handle


def test_all_callbacks_run_in_order():
    handle, calls = Handle(None, 1.0), []
    handle.add_done_callback(lambda: calls.append(1))
    handle.add_done_callback(lambda: calls.append(2))
    handle.finish()
    handle.add_done_callback(lambda: calls.append(3))
    assert calls == [1, 2, 3]


def test_a_failing_callback_raises_and_the_others_still_run():
    handle, calls = Handle(None, 1.0), []
    handle.add_done_callback([].pop)
    handle.add_done_callback(lambda: calls.append(1))
    with pytest.raises(IndexError, match="empty list"):
        handle.finish()
    assert calls == [1]
