"""On a shared service, a second user's worker key cannot join a job (E19)."""

from __future__ import annotations

import shutil
from contextlib import closing

import pytest

from gradsum.proto.address import parse_address
from gradsum.proto.control import Hello, LauncherReport, Refusal
from gradsum.proto.limits import PROTOCOL
from gradsum.proto.transport.client import request
from gradsum.proto.transport.keys import Keys, generate
from tests.support.daemons import START, Daemons
from tests.support.polling import until


@pytest.fixture
def service(tmp_path):
    """Daemons with the directory ``keys``, which also allows those of ``bob`` and ``spare``."""
    generate(tmp_path / "keys")
    allowed = tmp_path / "keys/allowed"
    for user, file in ("bob", "worker-bob.public"), ("spare", "worker+spare.public"):
        generate(tmp_path / user, ["worker"])
        shutil.copy(tmp_path / user / "allowed/worker.public", allowed / file)
        for role in "coordinator", "server":
            shutil.copy(allowed / f"{role}.public", tmp_path / user / "allowed")
    with closing(Daemons(tmp_path, GRADSUM_KEYS="keys")) as daemons:
        yield daemons


def test_a_service_gives_a_rank_only_to_the_user_who_has_started_the_job(service):
    service.start_coordinator("--jobs", "2", "--servers", "1", "--journal", "journal")
    service.gradsum("server", "--coordinator", service.address)
    first = service.worker(0, 2, "sum:a", GRADSUM_JOB="first")
    until(lambda: "worker rank 0" in service.coordinator.err, START, "the first worker")
    other = service.worker(1, 2, "sum:a", GRADSUM_JOB="first", GRADSUM_KEYS="bob")
    assert other.wait(START) != 0
    assert "job 'first' belongs to another key than this one, 'worker-bob'" in other.err
    second = service.worker(1, 2, "sum:a", GRADSUM_JOB="first", GRADSUM_KEYS="spare")
    for worker in first, second:
        assert worker.wait(START) == 0, worker.tail


def test_a_standby_without_a_job_takes_only_the_user_of_its_launcher(service):
    """So it is after a failover. The Hello claims the right key, which only the handshake can."""
    options = ("--stand-by", "--workers", "2", "--servers", "1", "--min-workers", "1")
    service.start_coordinator(*options, GRADSUM_LAUNCHER="own")
    address = parse_address(service.address)
    own = Keys(service.folder / "keys", "worker")
    hello = Hello(PROTOCOL, "worker", "job", 0, 2, "host", 1, 0, "", "", b"")
    hello = hello._replace(key=own.allowed_keys()[own.public])
    report = LauncherReport("own", "host", "job", "command", (), (2, 1, 2), 1, 0)
    for message in hello, report:
        for user, is_refused in ("bob", True), ("spare", False):
            reply = request(address, message, START, Keys(service.folder / user, "worker"))
            assert isinstance(reply, Refusal) is is_refused, reply
