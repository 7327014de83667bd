"""``gradsum server`` without flags starts processes as its jobs take them (E22)."""

import signal
import sys
from contextlib import closing

import psutil
import pytest

from gradsum.deploy.service.queries import ask
from gradsum.proto.shard_limits import OFFER_VARIABLE
from tests.e2e.jobs import MultiJobService
from tests.support.daemons import START
from tests.support.polling import until

WORKER = """
import itertools, os, sys, time, torch, gradsum
gradsum.init()
values = torch.arange(16384.0)
for step in itertools.count():
    total = gradsum.push_pull(values * (gradsum.rank() + 1) + step, name="x", average=False)
    assert torch.equal(total, 3 * values + 2 * step)
    end = torch.tensor([float(os.path.exists(sys.argv[1]))])
    if gradsum.push_pull(end, name="end", average=False) > 0:
        break
    print("sums", flush=True)
    time.sleep(0.05)
"""


@pytest.fixture
def service(tmp_path):
    with closing(MultiJobService(tmp_path, **{OFFER_VARIABLE: "3"})) as daemons:
        yield daemons


def start_server(service, *options, **env):
    server = service.gradsum("server", "--coordinator", service.address, *options, **env)
    until(lambda: "server ready on" in server.out, START, lambda: server.tail)
    return server


def wait_for_children(server, count):
    children = psutil.Process(server.pid).children
    until(lambda: len(children()) == count, START, lambda: f"{count} processes: {server.tail}")


def wait_for_shards(service, job, count):
    """Wait until so many processes have summed something for a job."""

    def list_busy():
        servers = ask(service.address, START, None, job)["servers"]
        return [server["pid"] for server in servers if server["info"].get("sums")]

    until(lambda: len(list_busy()) == count, START, lambda: service.coordinator.tail)
    return set(list_busy())


def start_job(service, job):
    """Start two workers that sum a tensor of many slices, and compare each sum."""
    workers = [
        service.spawn(
            [sys.executable, "-c", WORKER, str(service.folder / f"{job}.end")],
            GRADSUM_COORDINATOR=service.address,
            GRADSUM_JOB=job,
            RANK=str(rank),
            WORLD_SIZE="2",
        )
        for rank in range(2)
    ]
    until(lambda: all("sums" in each.out for each in workers), START, lambda: workers[0].tail)
    return workers


def finish_job(service, job, workers):
    (service.folder / f"{job}.end").touch()
    assert [worker.wait(START) for worker in workers] == [0, 0], workers[0].tail
    (service.folder / f"{job}.end").unlink()


def test_it_counts_as_one_server_and_has_its_shards_only_during_a_job(service):
    service.start_coordinator("--workers=2", "--servers=1", "--slice-bytes=4096")
    server = start_server(service)
    for _ in range(2):
        wait_for_children(server, 1)
        workers = start_job(service, "a")
        wait_for_shards(service, "a", 3)
        finish_job(service, "a", workers)
    wait_for_children(server, 1)
    assert server.stop(START) == 0
    assert "WARNING" not in server.err and "ERROR" not in server.err


def test_each_job_of_a_service_gets_all_shards_and_sigterm_drains_them(service):
    service.start_coordinator("--jobs=4", "--servers=1", "--slice-bytes=4096")
    server = start_server(service)
    wait_for_children(server, 1)
    jobs = {job: start_job(service, job) for job in "ab"}
    assert wait_for_shards(service, "a", 3).isdisjoint(wait_for_shards(service, "b", 3))
    wait_for_children(server, 7)
    finish_job(service, "b", jobs["b"])
    wait_for_children(server, 4)
    heir = start_server(service, "--shards=1")
    wait_for_shards(service, "a", 4)
    server.send_signal(signal.SIGTERM)
    assert server.wait(START) == 0, server.tail
    assert wait_for_shards(service, "a", 1) == {heir.pid}
    assert service.status("a")["evicted"]["server"] == 0
    finish_job(service, "a", jobs["a"])


@pytest.mark.long
@pytest.mark.parametrize("options", [["--workers=2"], []])
def test_a_job_outlasts_its_coordinator_and_any_of_its_shards(service, unused_address, options):
    def start_coordinator():
        words = *options, "--slice-bytes=4096", "--journal=journal"
        service.start_coordinator(*words, bind=unused_address)

    start_coordinator()
    server = start_server(service)
    workers = start_job(service, "a")
    shards = wait_for_shards(service, "a", 3)
    service.coordinator.kill_group()
    start_coordinator()
    assert wait_for_shards(service, "a", 3) == shards
    (row,) = service.status()["service"]["pool"]
    assert row["jobs"] == 1
    first, *_, last = (each["pid"] for each in service.status("a")["servers"])
    for count, pid in enumerate((last, first), 1):
        psutil.Process(pid).kill()
        until(lambda n=count: service.status("a")["evicted"]["server"] == n, START, "it is lost")
    finish_job(service, "a", workers)
    wait_for_children(server, 1)
    workers = start_job(service, "b")
    wait_for_shards(service, "b", 3)
    finish_job(service, "b", workers)


def test_daemons_say_that_their_coordinator_does_not_answer(service, unused_address):
    commands = ["server"], ["server", "--relay"], ["table-server"]
    daemons = [service.gradsum(*words, "--coordinator", unused_address) for words in commands]
    for daemon in daemons:
        daemon.wait_for_log(f"coordinator at {unused_address} ", START)
        (warning,) = [line for line in daemon.err.splitlines() if "WARNING" in line]
        assert unused_address in warning and "check" in warning.lower()
        assert "ready" not in daemon.tail
    service.start_coordinator("--workers=1", "--servers=1", bind=unused_address)
    until(lambda: all(" ready on " in each.out for each in daemons), START, "they are answered")
