"""Releases, the journal's state and the shared servers, in the status and the metrics."""

from __future__ import annotations

import errno
import os
import re
import tempfile
import time
from pathlib import Path
from typing import Any

import pytest
import yaml

from gradsum import __version__
from gradsum.deploy.inspect.status import describe
from gradsum.proto.control import Heartbeat
from gradsum.proto.releases import RELEASE_COUNTER, read_member_release
from gradsum.proto.transport.liveness import new_name
from gradsum.scheduler.coordinator import snapshots as status
from gradsum.scheduler.coordinator.jobs.hosted_job import claim_journal
from gradsum.scheduler.coordinator.journal import file
from gradsum.scheduler.coordinator.journal.health import JournalHealth
from gradsum.scheduler.coordinator.members.events import Received
from gradsum.scheduler.coordinator.monitoring import CoordinatorMonitoring, ServiceView
from gradsum.scheduler.coordinator.table_directory import TableDirectory
from tests.scheduler.driver import hello
from tests.scheduler.metrics import DASHBOARD, scrape
from tests.scheduler.service_driver import ServiceDriver
from tests.scheduler.table_reports import report

FULL = os.strerror(errno.ENOSPC)


class Service(ServiceDriver):
    """A service with a journal, and its monitoring."""

    def __init__(self, path: Path) -> None:
        super().__init__(journal=path)
        self.file, self.tables = file.JournalFile(path), TableDirectory(9.0)
        health = JournalHealth(self.file)
        self.monitoring = CoordinatorMonitoring(None, ServiceView(self.core), self.tables, health)

    def lines(self) -> list[str]:
        lines = describe(self.monitoring.extend(self.core.status()))
        return [" ".join(line.split()) for line in lines]

    def metrics(self) -> dict[tuple[str, ...], float]:
        return scrape(*self.monitoring._snapshots())


@pytest.fixture
def service(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    found = Service(tmp_path / "journal")
    monkeypatch.setattr(time, "monotonic", lambda: found.now)
    yield found
    for hosted in found.core.active:
        hosted.close()
    found.file.close()


def fail(*args: Any, **options: Any) -> None:
    raise OSError(errno.ENOSPC, FULL)


@pytest.mark.parametrize("suffix", [b"", b"\xff", b"1.0\x1b[2J", b"1." + b"0" * 40])
def test_a_release_that_is_absent_or_malformed_is_unknown(suffix: bytes) -> None:
    assert read_member_release(b"pulse" + b"1.2.3.4.5.6.7.8." + suffix) == "unknown"


def test_idle_servers_and_table_servers_show_their_release(service: Service) -> None:
    service.send(b"s0", hello("server", 0, host="new", pulse=new_name()))
    service.server(1, host="old")
    service.tables.step(Received(b"t0", report(0, counters={RELEASE_COUNTER: 1})), 0.0)
    service.tables.step(Received(b"t1", report(1)), 0.0)
    assert service.lines()[-5:] == [
        f"coordinator {__version__}",
        f"server {__version__} new",
        "server unknown old",
        f"table server {__version__} cpu0",
        "table server unknown cpu1",
    ]
    found, release = service.metrics(), f"release={__version__}"
    assert found["gradsum_coordinator_info", release] == 1
    assert found["gradsum_shared_server_releases", "host=new", release] == 1
    assert found["gradsum_shared_server_releases", "host=old", "release=unknown"] == 1
    assert found["gradsum_table_server_info", "address=127.0.0.1:7710", release] == 1
    assert found["gradsum_table_server_info", "address=127.0.0.1:7711", "release=unknown"] == 1


@pytest.mark.parametrize("limit", [0, 1000], ids=["large job", "small job"])
def test_members_show_their_release(
    service: Service, limit: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(status, "MAX_WITH_RELEASES", limit)
    service.server(0)
    for rank in range(2):
        service.worker("a", rank, pulse=new_name())
    service.send(b"s0", Heartbeat(service.tokens[b"s0"], 0, 0, 0, b"", 0.0, {"load": 0.5}))
    assert f"worker {__version__} ranks 0-1" in service.lines()
    assert ("release" in service.core.status()["members"][1]) == bool(limit)
    assert {key[2:] for key in service.metrics() if key[0] == "gradsum_member_info"} == {
        ("role=worker", "number=0", f"release={__version__}"),
        ("role=worker", "number=1", f"release={__version__}"),
        ("role=server", "number=0", "release=unknown"),
    }
    service.worker("b", 0)
    assert "worker unknown job b" in service.lines()


@pytest.mark.parametrize("what", ["a new file", "the service's file", "a job's file"])
def test_a_full_disk_is_shown_until_there_is_space(service: Service, what: str) -> None:
    with pytest.MonkeyPatch.context() as disk:
        if what == "a new file":
            disk.setattr(tempfile, "TemporaryFile", fail)
        else:
            disk.setattr(file, "_write", fail)
        if what == "the service's file":
            claim_journal(service.file, 1, "the test", "c0ffee", service.now)
        if what == "a job's file":
            service.worker("a", 0)
            service.worker("b", 0)
        assert service.metrics()["gradsum_journal_writable",] == 0
        assert f"journal cannot be written: {FULL}; new tensors are refused" in service.lines()
        own = service.core.status()
        assert service.monitoring.extend(own)["unkept"] == own["unkept"]
    service.now += file.RETRY
    if what == "a job's file":
        service.worker("a", 0)
        service.worker("b", 0)
    assert service.metrics()["gradsum_journal_writable",] == 1
    assert "journal can be written" in service.lines()


def test_a_lent_server_is_usable_and_that_of_a_launcher_is_not_shared(service: Service) -> None:
    service.server(0)
    service.run("a")
    for peer in (b"a0", b"a1"):
        service.send(peer, Heartbeat(service.tokens[peer], 1, 1, 0, b"", 0.0, {}))
    service.server(1, pulse=new_name())
    service.server(2, local="a launcher")
    pool = service.monitoring.extend(service.core.status())["service"]["pool"]
    assert [(row["state"], row["shared"], row["available"]) for row in pool] == [
        ("serving", True, False),  # the job needs one server, and gives back only the other
        ("serving", True, True),
        ("idle", False, False),
    ]
    found = service.metrics()
    assert (found["gradsum_shared_servers",], found["gradsum_min_servers",]) == (2, 1)


def test_the_alerts_use_documented_metrics() -> None:
    manual = (DASHBOARD.parents[3] / "docs/reference/monitoring.md").read_text(encoding="utf-8")
    (group,) = yaml.safe_load(DASHBOARD.with_name("alerts.yml").read_text())["groups"]
    assert group["rules"]
    for rule in group["rules"]:
        assert f"`{rule['alert']}`" in manual
        for name in re.findall(r"gradsum_\w+", rule["expr"]):
            assert f"\n| `{name}` |" in manual
