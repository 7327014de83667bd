"""The monitoring port of real processes."""

from __future__ import annotations

import json
import socket
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from gradsum.deploy.service.queries import ask
from gradsum.errors import ConfigError
from gradsum.server.daemon import monitoring_address
from tests.deploy.monitoring import MEMBER, get, place
from tests.support.polling import until
from tests.support.processes import Processes


def test_a_job_can_be_watched_from_its_start_to_its_end(
    processes: Processes, tmp_path: Path
) -> None:
    file, stop = tmp_path / "address", tmp_path / "stop"
    coordinator = processes.gradsum(
        "coordinator",
        "--bind",
        "127.0.0.1:0",
        "--workers",
        "1",
        "--servers",
        "1",
        "--port-file",
        str(file),
        "--http",
        "127.0.0.1:0",
    )
    root = place(coordinator)
    assert get(f"{root}/healthz") == (200, "ok\n")
    code, lack = get(f"{root}/readyz")
    assert (code, "1 of 1 servers" in lack) == (503, True)
    address = file.read_text().strip()
    server = processes.gradsum(
        "server",
        "--coordinator",
        address,
        "--http",
        "127.0.0.1:0",
        GRADSUM_HTTP_TOKEN="a-long-secret",
    )
    theirs = place(server)
    assert get(f"{theirs}/metrics")[0] == 401
    until(lambda: get(f"{theirs}/readyz", "a-long-secret")[0] == 200, limit=60.0)

    words = ("launch", "--coordinator", address, "--job", "<b>1</b>", "--", "python", MEMBER)
    job = processes.gradsum(*words, f"train:weights:{stop}")
    until(lambda: get(f"{root}/readyz")[0] == 200, limit=60.0)
    until(lambda: "gradsum_step_seconds" in get(f"{root}/metrics")[1], limit=60.0)
    families = {f.name: f for f in text_string_to_metric_families(get(f"{root}/metrics")[1])}
    steps, waited = (families[f"gradsum_{name}"].samples[0] for name in ("steps", "wait_seconds"))
    assert steps.labels == {"job_name": "<b>1</b>", "role": "worker", "number": "0"}
    assert steps.value > 0
    assert waited.value > 0
    assert {s.value > 1 << 20 for s in families["gradsum_resident_memory_bytes"].samples} == {True}

    shown, told = json.loads(get(f"{root}/status.json")[1]), ask(address, 20.0)
    assert shown.keys() == told.keys()
    assert shown["members"][0].keys() == told["members"][0].keys()
    live = json.loads(get(f"{root}/live.json")[1])
    (job_,) = live["jobs"]
    assert [(t["name"], t["bytes"]) for t in job_["tensors"]] == [("weights", 200_000)]
    assert any("plan version 1 is active" in text for _, _, text in live["events"])

    def has_counted_sums() -> bool:
        own = text_string_to_metric_families(get(f"{theirs}/metrics", "a-long-secret")[1])
        return any(f.name == "gradsum_sums" and f.samples[0].value > 0 for f in own)

    until(has_counted_sums, 60.0, "the server's next heartbeat publishes its sums")
    stop.touch()
    assert job.finish()[0] == 0
    for daemon in (server, coordinator):
        daemon.terminate()
        assert daemon.wait(20.0) == 0


@pytest.mark.parametrize(
    "words",
    [
        ("coordinator", "--workers", "1", "--servers", "1", "--bind", "127.0.0.1:0"),
        ("server",),
    ],
)
def test_a_port_in_use_ends_the_start(
    processes: Processes, words: tuple[str, ...], unused_address: str
) -> None:
    if words == ("server",):
        words += ("--coordinator", unused_address)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        code, _, err = processes.gradsum(*words, "--http", f"127.0.0.1:{port}").finish()
    assert code == 5
    assert f"cannot listen on 127.0.0.1:{port}" in err


def test_each_shard_has_a_port_of_its_own() -> None:
    assert monitoring_address(None, 1) is None
    assert [monitoring_address("[::1]:80", n) for n in (0, 1)] == ["[::1]:80", "[::1]:81"]
    assert monitoring_address("127.0.0.1:0", 3) == "127.0.0.1:0"
    with pytest.raises(ConfigError, match="no port is left for shard 2"):
        monitoring_address("127.0.0.1:65534", 2)


def test_a_launcher_without_a_coordinator_has_no_monitoring(
    processes: Processes, unused_address: str
) -> None:
    words = ("launch", "--coordinator", unused_address, "--http", "127.0.0.1:0", "--", "true")
    code, _, err = processes.gradsum(*words).finish()
    assert code == 2
    assert "pass --http to gradsum coordinator instead" in err
