"""The short command of ``--failover`` on the machines that it gets. Workers only print their rank.

The simulator of tests/sim/spot_endings.py covers the orders and times in which machines arrive.
"""

import re

import pytest

from tests.support.cluster import LIMIT, Cluster
from tests.support.polling import until

SETTINGS = {"GRADSUM_HEARTBEAT": "0.2", "GRADSUM_SUSPECT": "1", "GRADSUM_LEASE": "3"}
WORKER = ["sh", "-c", 'echo "rank $RANK of $WORLD_SIZE"; while [ ! -e end ]; do sleep 0.05; done']


@pytest.fixture
def job(tmp_path):
    with Cluster(tmp_path, 3, emulated=True, variables=SETTINGS) as cluster:
        (tmp_path / "nsswitch").write_text("hosts: files\n")
        for machine in cluster.machines:
            machine.mount_file(tmp_path / "nsswitch", "/etc/nsswitch.conf")
        yield cluster


def launch(job, node, listed, flags="", worker=WORKER):
    words = f"gradsum launch --failover {listed} --keys keys {flags} --".split()
    return job.launch(node, [*words, *worker])


def wait_for(job, launcher, pattern):
    def find():
        assert launcher.running, job.tail
        return re.findall(pattern, launcher.out + launcher.err)

    until(find, LIMIT, lambda: f"{pattern}{job.tail}")
    return find()[-1]


def test_names_may_resolve_after_the_first_start_timeout(job):
    flags = "--start-timeout 1 --stall-warning 0.5 --max-restarts 500"
    launchers = [launch(job, node, "late0,late1", flags) for node in range(2)]
    for launcher in launchers:
        wait_for(job, launcher, "waiting: no machine of --failover")
    with (job.folder / "hosts").open("a") as hosts:
        hosts.write(f"{job.machines[0].address} late0\n{job.machines[1].address} late1\n")
    assert [wait_for(job, each, r"rank (\d) of 2") for each in launchers] == ["0", "1"]
    (job.folder / "end").touch()
    assert job.wait() == [0, 0], job.tail


@pytest.mark.long
def test_the_replacement_of_a_machine_gets_its_rank_before_the_start(job):
    launchers = [launch(job, node, "host0,host1") for node in range(2)]
    assert wait_for(job, launchers[1], r"rank (\d) of 2") == "1"
    job.lose(1)
    assert wait_for(job, launch(job, 2, "host0,host1"), r"rank (\d) of 2") == "1"


@pytest.mark.long
def test_a_launcher_whose_names_may_be_its_own_gives_up_when_it_has_announced(job):
    launcher = launch(job, 2, "late0,late1", "--start-timeout 2 --max-restarts 2")
    assert launcher.wait(LIMIT) == 3
    assert "up to 0.1 minutes" in launcher.err
    assert 6 <= int(re.search(r"after (\d+) s \(start_timeout\)", launcher.err)[1]) < 60


def test_a_replacement_without_a_job_waits_only_once(job):
    launcher = launch(job, 2, "host0,host1", "--start-timeout 2 --max-restarts 500")
    assert launcher.wait(LIMIT) == 3
    assert "waits only once" in launcher.err
    assert 2 <= int(re.search(r"after (\d+) s \(start_timeout\)", launcher.err)[1]) < 60
