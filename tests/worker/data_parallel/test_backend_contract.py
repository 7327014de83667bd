"""Timeouts and store keys of the backend."""

import threading
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist

import gradsum.torch
from gradsum.errors import StallTimeout
from gradsum.settings.table import Settings
from gradsum.worker.calls.entry import Sum
from gradsum.worker.data_parallel.backend import stalls
from gradsum.worker.data_parallel.backend.open_calls import OpenCalls
from gradsum.worker.data_parallel.backend.timeouts import BackendTimeout, Timeouts
from gradsum.worker.protocol.handle import Handle
from tests.support.process_groups import KEPT, process_group


@pytest.mark.parametrize(
    "timeout, settings, limit",
    [
        (timedelta(hours=3), {}, 10800),
        (timedelta(seconds=5), {}, 1800),
        (timedelta(seconds=5), {"drop_in": True}, 5),
        (timedelta(minutes=30), {"stall_timeout": 8}, 1800),
        (dist.default_pg_timeout, {"stall_timeout": 8}, 8),
        (dist.default_pg_timeout, {"stall_timeout": 8, "drop_in": True}, 8),
        (timedelta.max, {}, 1e8),
    ],
)
def test_which_timeout_holds(timeout, settings, limit):
    session = SimpleNamespace(settings=Settings(**settings), declare_timeout=Mock())
    assert Timeouts(session).apply_timeout(timeout) == session.settings.stall_timeout == limit


def test_a_future_warns_once_after_the_timeout_and_fails_after_its_limit(monkeypatch):
    monkeypatch.setattr(stalls, "log", log := Mock())
    pending, handle = OpenCalls((0, 1), 0), Handle(Mock(since=0.0, missing=[1]), 1800.0)
    work = pending.add_sums(
        Mock(), [Sum(torch.ones(1), Mock(), handle)], timedelta(seconds=5), 60.0
    )
    work.get_future()
    monitor = stalls.StallMonitor(Mock(rank=0), dist.HashStore(), pending, Mock(), False)
    for seconds, warnings in ((4, 0), (6, 1), (7, 1)):
        monitor.check_oldest(work.since + seconds)
        assert log.warning.call_count == warnings
    assert "waiting for rank 1" in log.warning.call_args.args
    assert handle.overdue(59.0) is None and handle.overdue(61.0)
    with pytest.raises(StallTimeout) as caught:
        work.wait(timedelta(milliseconds=1))
    assert isinstance(caught.value, RuntimeError)


def test_stopping_a_monitor_waits_for_its_call_of_the_store():
    """A call that returned while the interpreter exits would abort the process."""
    pending, handle = OpenCalls((0, 1), 0), Handle(Mock(since=0.0, missing=[1]), 1800.0)
    work = pending.add_sums(
        Mock(), [Sum(torch.ones(1), Mock(), handle)], timedelta(seconds=60), 60.0
    )
    work.since -= stalls.COMPARE_AFTER
    is_called, may_return, returns = threading.Event(), threading.Event(), []

    def check(keys):
        is_called.set()
        returns.append(may_return.wait(60))
        raise RuntimeError("the store has gone")

    monitor = stalls.StallMonitor(Mock(rank=0), Mock(check=check), pending, Mock(), False)
    monitor.start()
    assert is_called.wait(60)
    threading.Timer(2 * stalls.INTERVAL, may_return.set).start()
    monitor.stop()
    assert returns == [True]


def test_a_restart_under_torchrun_shares_no_keys_with_the_last_start(monkeypatch):
    monkeypatch.setenv("TORCHELASTIC_USE_AGENT_STORE", "True")
    store = dist.HashStore()
    for _ in range(2):
        with process_group("gradsum", store, 0, 1):
            KEPT.append(dist.new_group())
            assert [group.get_group_store().add("starts", 1) for group in KEPT[-2:]] == [1, 1]
        gradsum.shutdown()


@pytest.mark.parametrize("drop_in", [True, False])
def test_a_lowered_timeout_holds_for_its_backend_under_gradsum_run(drop_in):
    session = SimpleNamespace(settings=Settings(drop_in=drop_in), declare_timeout=Mock())
    timeouts, hour = Timeouts(session), timedelta(hours=1)
    backends = [dist.ProcessGroupGloo(dist.HashStore(), 0, 1, hour) for _ in range(2)]
    first, second = (BackendTimeout(backend, hour) for backend in backends)
    for each in first, second:
        each.join_session(timeouts, timeouts.apply_timeout(hour))
    lowered = (timedelta(seconds=3), 3) if drop_in else (hour, 3600)
    backends[0]._set_default_timeout(timedelta(seconds=3))
    assert (first.choose_limits(None), second.choose_limits(None)) == (lowered, (hour, 3600))
    assert session.settings.stall_timeout == 3600
    backends[1]._set_default_timeout(timedelta(seconds=3))
    assert second.choose_limits(None) == lowered and session.settings.stall_timeout == lowered[1]
    backends[0]._set_default_timeout(2 * hour)
    assert first.choose_limits(None) == (2 * hour, 7200) and session.settings.stall_timeout == 7200


@pytest.mark.parametrize("way", ["function", "backend", "group"])
def test_each_way_to_lower_a_timeout_reaches_the_next_sum(monkeypatch, way):
    if way == "group" and not hasattr(dist.ProcessGroup, "set_timeout"):
        pytest.skip("this torch lacks the method")
    monkeypatch.setenv("GRADSUM_DROP_IN", "1")
    seen, create, short = [], OpenCalls.add_sums, timedelta(seconds=70)

    def record(pending, call, sums, timeout, limit):
        seen.append((timeout, limit))
        return create(pending, call, sums, timeout, limit)

    monkeypatch.setattr(OpenCalls, "add_sums", record)
    with process_group("gradsum", dist.HashStore(), 0, 1):
        KEPT.append(group := dist.new_group())
        if way == "function":
            dist.distributed_c10d._set_pg_timeout(short, group)
        elif way == "backend":
            group._get_backend(torch.device("cpu"))._set_default_timeout(short)
        else:
            group.set_timeout(short)
        for each in group, None:
            dist.all_reduce(torch.ones(1), group=each)
    gradsum.shutdown()
    assert seen == [(short, 70), (dist.default_pg_timeout, 1800)]
