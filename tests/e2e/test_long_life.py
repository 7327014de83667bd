"""One service runs 150 jobs, a fifth of them killed, without a wrong sum or a leak."""

import os
import random
import signal
from contextlib import closing

import psutil
import pytest

from gradsum.deploy.service.queries import ask
from tests.support.daemons import START, Daemons
from tests.support.polling import until
from tests.support.processes import LIMIT

JOBS = 150
WARM = 30  # jobs after which the daemons have their usual size
GROWTH = 16 << 20  # bytes; the coordinator remembers up to 64 finished jobs


def measure_daemon(daemon):
    """Return the resident bytes, descriptors and threads of a daemon with its children."""
    parent = psutil.Process(daemon.pid)
    family = [parent, *parent.children(recursive=True)]
    return (
        sum(each.memory_info().rss for each in family),
        sum(each.num_fds() for each in family),
        sum(each.num_threads() for each in family),
    )


def run_job(service, number, rng):
    """Run a job whose workers check each sum. Return whether it was killed."""
    name = f"job{number}" if number % 2 else "same"
    is_killed = number % 5 == 3
    acts = [f"sum:tensor{rng.randrange(1000)}-{turn}" for turn in range(rng.randint(1, 6))]
    if is_killed:
        acts.append("forever:last")
    workers = [service.worker(rank, 2, *acts, GRADSUM_JOB=name) for rank in range(2)]
    if is_killed:
        until(lambda: all("sum last" in each.out for each in workers), LIMIT, "it sums")
        kind = rng.choice((signal.SIGKILL, signal.SIGINT))
        for worker in rng.sample(workers, rng.randint(1, 2)):
            worker.send_signal(kind)
    for worker in workers:
        assert bool(worker.wait()) == is_killed, worker.tail
        assert "ValueError" not in worker.err, worker.tail
        assert is_killed or worker.out.count("sum tensor") == len(acts)
    return is_killed


def measure_when_idle(service, running):
    def is_idle():
        found = ask(service.address, START)["service"]
        is_ready = all(server["available"] for server in found["pool"])
        # The last job's processes exit a moment after it, and leave one that is idle.
        for server in service.servers:
            is_ready &= len(psutil.Process(server.pid).children()) == running + 1
        return len(found["running"]) == running and len(found["pool"]) == 2 and is_ready

    until(is_idle, LIMIT, "the service is idle")
    return [measure_daemon(daemon) for daemon in service.all]


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("limits", [("--workers=2", "--servers=2"), ()], ids=["one job", "several"])
def test_a_service_outlives_its_jobs(tmp_path, unused_address, limits):
    rng = random.Random(0)
    with closing(Daemons(tmp_path, XDG_STATE_HOME=str(tmp_path / "state"))) as service:
        service.expected_errors.append("failed")
        service.start_coordinator(*limits, bind=unused_address)
        for _ in range(2):
            service.servers.append(service.gradsum("server", "--coordinator", service.address))
        steady = []
        if not limits:
            steady = [
                service.worker(rank, 2, "forever:steady", GRADSUM_JOB="steady") for rank in range(2)
            ]
        killed = 0
        for number in range(JOBS):
            if number == WARM:
                before = measure_when_idle(service, len(steady) // 2)
                segments = len(os.listdir("/dev/shm"))
            if run_job(service, number, rng):
                killed += 1
        after = measure_when_idle(service, len(steady) // 2)
        for (memory, descriptors, threads), now in zip(before, after, strict=True):
            assert now[0] < memory + GROWTH, (before, after)
            assert now[1] <= descriptors + 4, (before, after)
            assert now[2] <= threads + 1, (before, after)
        assert len(os.listdir("/dev/shm")) <= segments
        counts = ask(service.address, START)["service"]["finished_counts"]
        assert (counts["done"], sum(counts.values())) == (JOBS - killed, JOBS)
        assert all(worker.running for worker in steady)
        assert not service.complaints()
        print(f"resident bytes, descriptors and threads: {before} and then {after}")
