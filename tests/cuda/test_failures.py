"""A failed rank ends the job, and every machine names it, although torch's watchdog runs too."""

import re

import pytest

from tests.cuda import jobs
from tests.support.cluster import LAUNCHERS
from tests.support.polling import until

pytestmark = pytest.mark.long

WAYS = {  # the other machine waits in the service, in NCCL, or in the exchange
    "ddp": ("failures.ddp", ""),
    "optimizer": ("failures.optimizer", ""),
    "fsdp2": ("failures.fsdp2", ""),
    "carried": ("failures.fsdp2", ""),
}


@pytest.mark.parametrize("fault", ["killed", "exits", "hangs"])
@pytest.mark.parametrize("way", WAYS)
def test_the_job_ends_with_the_name_of_the_failed_rank(tmp_path, way, fault):
    case, flags = WAYS[way]
    variables = {"FAULT": fault, "TIMEOUT": "3600"}  # only a hang may need the timeout
    if fault == "hangs":
        variables |= {"TIMEOUT": "30", "GRADSUM_STALL_WARNING": "10"}
    job = jobs.run_job(tmp_path, "gradsum", [case], backend=None, flags=flags, variables=variables)
    assert "the fault begins" in job.logs[1], job.tail
    assert all(job.exit_codes), job.tail
    assert not list(tmp_path.glob(f"{case}.*")), "a rank has finished training"
    assert "Timeout (" not in job.log, f"a rank has waited until rank.py ended it{job.tail}"
    assert "Segmentation fault" not in job.log, job.tail
    other, own = job.logs
    assert "rank 3" in other, job.tail
    if fault == "hangs":
        assert "rank 3" in own, job.tail
    elif not re.search("PeerLost: .*rank 3", own):  # a neighbor that raises may exit first
        cause = re.search(r"Root Cause.*?rank +: (\d+).*?exitcode +: (\S+)", own, re.DOTALL)
        assert cause.groups() == ("3", {"killed": "-9", "exits": "7"}[fault]), job.tail


@pytest.mark.parametrize("ways", ["blocking batch", "async barrier", "receive host"])
def test_with_restarts_only_the_ranks_that_wait_for_a_lost_machine_end(tmp_path, ways):
    with jobs.Job(tmp_path, gpus=3, variables={"GRADSUM_LEASE": "20"}) as job:
        command = f"{LAUNCHERS['gradsum']} --max-restarts 1 --nnodes 2 --nproc-per-node 3"
        command += " --no-encrypt"  # otherwise no rank would wait in NCCL for the other machine
        command += f" --master-addr {job.machines[0].address}"
        for node in range(2):
            words = f"{command} --node-rank {node} -m tests.cuda.lost_machine {ways}"
            job.launch(node, words.split())
        until(lambda: len([*tmp_path.glob("ready-*")]) == 6, jobs.LIMIT, lambda: job.tail)
        job.machines[1].disconnect()  # the fake NCCL would notice a kill, even without a link
        until((tmp_path / "saved").exists, 180, lambda: job.tail)
        job.lose(1)
        ended = re.findall(r"rank (\d) waits in \w+ for lost rank", job.logs[0])
        assert sorted(ended) == ["1", "2"], job.tail
        assert not (tmp_path / "continued").exists()
