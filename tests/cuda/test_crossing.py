"""With ``--local group --nonblocking``, ``cross_barrier`` crosses on GPUs and keeps the bits."""

import json

import pytest

from tests.cuda import jobs
from tests.support.polling import until

pytestmark = pytest.mark.long

FLAGS = "--local group --nonblocking"
SLICES = {"GRADSUM_SLICE_BYTES": "1024"}  # several for each shard
ALL = [True] * 3
NONE = [False] * 3
OTHER = "GRADSUM_LOCAL=group on GPUs beside another optimizer or model that uses NCCL"
GROUP = "GRADSUM_LOCAL=group on GPUs beside a process group"
EXACT = 1e-6

# For each case: the steps that leave updates pending, the start of the reason why the others wait,
# and the largest distance from a single process. None stands for a script that trains otherwise.
CASES = {
    "same_modules": (ALL, None, EXACT),
    "different_modules": (ALL, None, EXACT),
    "a_rank_saves_alone": (ALL, None, EXACT),
    "refused_join": (ALL, None, EXACT),
    "discarded_pass": (ALL, None, EXACT),
    "bfloat16": (ALL, None, 0.01),
    "portions": (ALL, None, EXACT),
    "bfloat16_portions": (ALL, None, 0.01),
    "compression": (ALL, None, 0.002),
    "error_feedback": (NONE, "+ef or +nesterov", 0.002),
    "clipping": ([True, False, True], "clipping", None),
    "later_optimizer": ([True, True, False], OTHER, EXACT),
    "earlier_optimizer": ([True, True, False], OTHER, EXACT),
    "later_process_group": ([True, True, False], GROUP, EXACT),
    "process_group": (NONE, GROUP, EXACT),
}


def run(folder, names, flags=FLAGS, **variables):
    cases = [f"crossing.{name}" for name in names]
    return jobs.run_job(
        folder, "gradsum", cases, backend=None, flags=flags, variables=SLICES | variables
    )


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    return run(tmp_path_factory.mktemp("crossing"), ["one_rank_waits", *CASES])


@pytest.mark.parametrize("name", CASES)
def test_the_weights_have_the_bits_of_a_job_that_waits(job, name):
    pending, reason, error = CASES[name]
    jobs.assert_own_contexts(job, f"crossing.{name}")
    for rank in job.read(f"crossing.{name}"):
        assert rank["equal"]
        assert rank["pending"] == pending
        if error is not None:
            assert rank["error"] < error
        if reason is None:
            assert rank["reasons"] == []
        else:
            assert rank["reasons"]
            assert all(each.startswith(reason) for each in rank["reasons"])


def test_buckets_are_sent_and_gathered_in_the_order_of_the_forward_pass(job):
    for rank in job.read("crossing.same_modules"):  # bucket 0 has the last of the four layers
        assert rank["waiting"] == [["0", 0], ["1", 1], ["2", 2], ["3", 3]]
        assert rank["crossing"] == [["1", 0], ["3", 1], ["0", 2], ["2", 3]]


def test_the_ranks_of_a_machine_need_not_agree_on_waiting(job):
    ranks = job.read("crossing.one_rank_waits")
    assert [rank["pending"] for rank in ranks] == [ALL, NONE, NONE, ALL]
    assert all(rank["equal"] and rank["error"] < EXACT for rank in ranks)


def test_pending_gathers_precede_the_calls_of_other_communicators(job):
    for rank in job.read("crossing.earlier_optimizer"):
        assert "".join(rank["gathers"]) == "1302" + "0123" + "1302"
    for rank in job.read("crossing.later_process_group"):
        assert rank["launched"] == [4 * (3 + 2)]  # all steps of the first run, and two


def test_the_job_ends_cleanly(job):
    jobs.assert_success(job)
    jobs.assert_finalized(job)


def test_without_the_setting_step_waits_and_names_it(tmp_path):
    job = run(tmp_path, ["without_the_setting"], "--local group")
    for rank in job.read("crossing.without_the_setting"):
        assert rank["equal"]
        assert rank["pending"] == NONE
        (reason,) = rank["reasons"]
        assert "pass --nonblocking" in reason


def test_a_lost_neighbor_ends_the_job(tmp_path):
    job = run(tmp_path, ["lost_neighbor"])
    assert all(job.exit_codes), job.tail
    assert not list(tmp_path.glob("crossing.*")), "a rank has finished training"
    assert "Timeout (" not in job.log, f"a rank has waited until rank.py ended it{job.tail}"
    assert "Segmentation fault" not in job.log, job.tail
    assert "rank 1" in job.logs[1], job.tail


def test_flush_raises_if_a_neighbor_has_not_gathered(tmp_path):
    job = run(tmp_path, ["flush_without_a_neighbor"])
    record = json.loads((tmp_path / "crossing.flush_without_a_neighbor.0.json").read_text())
    assert record.get("value") == "raised", f"{record}{job.tail}"


@pytest.mark.parametrize("crosses", "01")
def test_shutdown_raises_if_it_aborts_a_gather(tmp_path, crosses):
    job = run(tmp_path, ["shutdown_without_a_neighbor"], CROSSES=crosses)
    record = json.loads((tmp_path / "crossing.shutdown_without_a_neighbor.0.json").read_text())
    assert "rank 0 has aborted the last sum on its GPU" in record["error"], job.tail


def test_a_lost_server_changes_nothing(tmp_path):
    with jobs.Job(tmp_path, variables={"GRADSUM_LEASE": "20", "GRADSUM_KEYS": "keys"}) as job:
        head = job.machines[0].address
        service = f"--coordinator {head}:7700"
        job.launch(0, f"gradsum coordinator --bind {head}:7700 --workers 4 --servers 2".split())
        servers = [
            job.launch(node, f"gradsum server --shards=1 {service}".split()) for node in range(2)
        ]
        for node in range(2):
            words = f"gradsum launch {service} {FLAGS} --nnodes 2 --nproc-per-node 2"
            words += f" --node-rank {node} -- python -m tests.cuda.rank crossing.lost_server"
            job.launch(node, words.split())
        until((tmp_path / "pending").exists, jobs.LIMIT, lambda: job.tail)
        servers[1].kill()
        (tmp_path / "killed").touch()
        until(lambda: None not in job.exit_codes[-2:], jobs.LIMIT, lambda: job.tail)
        assert job.exit_codes[-2:] == [0, 0], job.tail
    for rank in job.read("crossing.lost_server"):
        assert rank["equal"]
        assert rank["pending"] == ALL
