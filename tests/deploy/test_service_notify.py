"""What a service manager hears from the daemons, over a notify socket of the test."""

from __future__ import annotations

import signal
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from gradsum.system.service_notify import VARIABLE, notify
from tests.support.notify_socket import NotifySocket
from tests.support.processes import Processes


@pytest.fixture(params=["path", "abstract"])
def manager(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[NotifySocket]:
    path = request.param == "path"
    made = NotifySocket(tmp_path / "notify" if path else f"@gradsum-{uuid.uuid4().hex}")
    yield made
    made.close()


def test_a_state_and_a_status_in_one_message(
    manager: NotifySocket, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(VARIABLE, manager.name)
    notify("READY=1", "two\nlines\nREADY=0")
    notify(status="alone")
    assert manager.wait_for("alone") == "STATUS=alone"
    assert manager.said == ["READY=1", "STATUS=two lines READY=0", "STATUS=alone"]


def test_no_service_manager(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.delenv(VARIABLE, raising=False)
    notify("READY=1")
    assert not caplog.records
    monkeypatch.setenv(VARIABLE, str(tmp_path / "absent"))
    notify("READY=1")
    assert "absent cannot be written: " in caplog.text


def test_the_daemons_say_when_they_are_ready_who_is_missing_and_that_they_stop(
    processes: Processes, tmp_path: Path
) -> None:
    managers = [NotifySocket(tmp_path / name) for name in ("coordinator", "server")]
    of_coordinator, of_server = managers
    file = tmp_path / "address"
    words = ("--bind", "127.0.0.1:0", "--workers", "2", "--servers", "1", "--port-file", str(file))
    coordinator = processes.gradsum("coordinator", *words, NOTIFY_SOCKET=of_coordinator.name)
    of_coordinator.wait_for("READY=1")
    assert of_coordinator.said[-1] == (
        "STATUS=no job: waiting for 1 of 1 servers and for worker ranks 0-1; here: none"
    )
    address = file.read_text().strip()
    server = processes.gradsum("server", "--coordinator", address, NOTIFY_SOCKET=of_server.name)
    of_server.wait_for("READY=1")
    assert of_server.wait_for("server 0 ready on tcp://127.0.0.1:")
    assert of_coordinator.wait_for("waiting for worker ranks 0-1; here: server 0")
    for process, manager in ((server, of_server), (coordinator, of_coordinator)):
        process.send_signal(signal.SIGTERM)
        assert manager.wait_for("STOPPING") == "STOPPING=1"
        assert process.finish()[0] == 0
        manager.close()
