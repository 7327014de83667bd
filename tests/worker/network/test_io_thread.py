"""Whatever ends the I/O thread, nobody waits for it."""

from __future__ import annotations

import math
import socket
import threading
import time
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from gradsum.config import load
from gradsum.errors import GradsumError, ProtocolError
from gradsum.proto.control import Welcome
from gradsum.proto.plans import Fence
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.scheduler.transfer.batching import NO_BATCH
from gradsum.worker.network.io_thread import IOThread
from gradsum.worker.network.watchdog import Watchdog
from gradsum.worker.session.session import Session
from tests.support.polling import until

SPEC = TensorSpec("x", "float32", "float32", (2,), Policy())


class BrokenCore:
    """A core that fails in the middle of an event."""

    plan = None
    rank = 0
    counters = {"pushed": 0, "pulled": 0}
    operations = SimpleNamespace(waiting=list)

    def step(self, event: Any, now: float) -> list[Any]:
        raise ZeroDivisionError("planted")

    def next_deadline(self) -> float:
        return float("inf")


@pytest.fixture
def unanswered():
    """A reserved address at which nobody listens."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"


def test_an_error_inside_the_core_settles_the_operation_that_met_it(unanswered) -> None:
    session = Session(load({"coordinator": unanswered}, {}, None))
    session._sums.specs[0] = SPEC, (SPEC.nbytes, SPEC.held)
    session.io_thread.server_io.core = BrokenCore()  # type: ignore[assignment]
    session.io_thread.start()
    handle = session.submit(0, 1, memoryview(bytes(8)), None)
    with pytest.raises(ProtocolError, match="planted"):
        handle.wait(5.0)
    with pytest.raises(GradsumError):
        session.submit(0, 2, memoryview(bytes(8)), None)
    session.io_thread.join(5.0)
    assert not session.io_thread.is_alive()


def join_for_long(address: str) -> None:
    """Join a job with limits that are longer than a test may take."""
    values = {"coordinator": address, "connect_timeout": "3600", "start_timeout": "3600"}
    Session.open(load(values, {}, None))


def test_init_fails_at_once_if_the_thread_dies_at_its_start(unanswered, monkeypatch) -> None:
    monkeypatch.setattr(IOThread, "_run", lambda self: None)
    with pytest.raises(ProtocolError, match="I/O thread has died at its start"):
        join_for_long(unanswered)


@pytest.mark.parametrize("kind", [ZeroDivisionError, SystemExit])
def test_init_fails_at_once_if_the_thread_and_its_record_fail(
    kind, unanswered, monkeypatch
) -> None:
    monkeypatch.setattr(IOThread, "_turn", Mock(side_effect=kind("planted")))
    monkeypatch.setattr(Watchdog, "write", Mock(side_effect=KeyError("the state is broken")))
    with pytest.raises(ProtocolError, match=f"{kind.__name__}.'planted'"):
        join_for_long(unanswered)


def test_e6_a_late_rank_leaves_cleanly_before_its_admission(unanswered) -> None:
    """It has no plan, and may have heard nothing of the job but the welcome."""
    values = {"coordinator": unanswered, "shutdown_timeout": "0.1"}
    session = Session(load(values, {}, None))
    session.protocol.welcome = Welcome("c1", 3, 2, 7, b"token", 0.5, 10.0, late=True)
    session.job.record_late_join(3)
    session.io_thread.start()
    session.close()
    session.io_thread.join(5.0)
    assert session.job.failure is None


def test_a_paused_io_thread_reports_no_silent_peer(unanswered, monkeypatch) -> None:
    """By a call that keeps the interpreter's lock: what others have sent is still to be read."""
    pauses, told = [], []
    clock = SimpleNamespace(monotonic=lambda: time.monotonic() + sum(pauses))
    monkeypatch.setattr("gradsum.worker.network.io_thread.time", clock)
    session = Session(load({"coordinator": unanswered, "connect_timeout": "300"}, {}, None))
    io_thread = session.io_thread
    io_thread.server_io.servers = Mock(
        discount_pause=told.append, flush=lambda now: math.inf, batch=NO_BATCH, describe=dict
    )

    def call(work):
        """Return the result of ``work()`` on the I/O thread."""
        results = []
        io_thread.post(lambda now: results.append(work()))
        until(lambda: results or session.job.failure, 30.0, "the I/O thread has done the work")
        assert session.job.failure is None
        return results[0]

    io_thread.start()
    try:
        heard = call(lambda: session.protocol.last_heard)
        call(lambda: pauses.append(6000.0))
        until(lambda: sum(told) >= 6000 or session.job.failure, 30.0, "the pause is noticed")
        call(lambda: None)  # in a further turn, it does not count again
        assert sum(told) == pytest.approx(6000, abs=30), "the servers get that time"
        assert call(lambda: session.protocol.last_heard) - heard == pytest.approx(6000, abs=30)
    finally:
        io_thread.stop()
        io_thread.join(30.0)
    assert session.job.failure is None


def test_e1_a_sum_submitted_just_before_a_fence_is_not_deferred(unanswered) -> None:
    """A deferred sum would start under the next plan, and wait for the ranks that it admits."""
    session = Session(load({"coordinator": unanswered}, {}, None))
    session._sums.specs[0] = SPEC, (SPEC.nbytes, SPEC.held)
    io_thread, gate, fed = session.io_thread, session.job.step_gate, []
    io_thread.server_io.core = Mock(operations=Mock(broadcasts_delivered=lambda: False))
    io_thread.server_io.feed = lambda event, now: fed.append(type(event).__name__)
    io_thread._coordinator_protocol.next_deadline = lambda: math.inf
    io_thread._stall_check_due = math.inf
    gate.announce(Fence(1, 1, 1))
    session.submit(0, 1, memoryview(bytes(8)), None)
    training = threading.Thread(target=session.pass_fence_point)
    training.start()
    try:
        until(lambda: len(io_thread._inbox) == 2, 30.0, "the training thread has paused")
        io_thread._tick(0.0)  # the end of a turn that had already emptied the inbox
        io_thread._turn()
        assert fed == ["Submit", "Pause"]
    finally:
        gate.release()
        training.join()
        io_thread.server_io.core = None
        io_thread._close()
