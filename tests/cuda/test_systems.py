"""The seven systems, and each rank's choice of its GPU, in one job on two machines of two GPUs."""

import pytest

from tests.cuda import jobs

UNSELECTED, SYSTEMS, MISPLACED = map(jobs.list_cases, ("unselected", "systems", "misplaced"))
ADVICE = "share cuda:0, although the machine has 2 GPUs. To use them all, add torch.cuda.set_device"


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    cases = UNSELECTED + SYSTEMS + MISPLACED
    options = {"backend": None, "device_id": False, "flags": "--table-servers 1 --strict"}
    return jobs.run_job(tmp_path_factory.mktemp("systems"), "launch", cases, **options)


@pytest.mark.parametrize("case", SYSTEMS)
def test_a_system_has_the_weights_of_the_cpu(job, case):
    assert max(job.read(case)) < 1e-4
    jobs.assert_own_contexts(job, case)


@pytest.mark.parametrize(
    "case", ["hetpipe", "fastmoe", "fastmoe_by_machine", "large_calls", "pipetransformer"]
)
def test_nccl_sends_nothing_of_a_split_model_to_another_machine(job, case):
    assert job.read(f"systems.{case}", "crossing_bytes") == [0] * 4


@pytest.mark.parametrize("case", UNSELECTED)
def test_the_gpu_of_a_stage_is_current_in_its_blocks_only(job, case):
    assert job.read(case) == [[[0], [0]], [[1], [0]]] * 2
    jobs.assert_own_contexts(job, case)


def test_each_front_end_warns_once_for_each_machine_of_a_shared_gpu(job):
    ranks = job.read("misplaced.shared_gpu")
    for front_end in ranks[0]:
        for first, second in (ranks[:2], ranks[2:]):
            lines = first[front_end] + second[front_end]
            assert len(lines) == 1 and ADVICE in lines[0], (front_end, lines)
    assert job.log.count(ADVICE) == 2 * len(ranks[0]), "a case with the right GPUs has warned"


def test_ranks_may_choose_their_gpus_in_any_order(job):
    assert job.read("misplaced.reversed_gpus") == [[]] * 4


def test_a_script_with_tensors_on_the_first_gpu_keeps_that_one_current(job):
    assert job.read("misplaced.loss_on_first_gpu") == pytest.approx([1.0] * 4)


def test_an_error_from_two_devices_names_set_device(job):
    # A rank may learn of another's error before it meets its own.
    noted = {rank: notes for rank, notes in enumerate(job.read("misplaced.two_devices")) if notes}
    assert noted
    for rank, note in noted.items():
        assert f"but the current device is cuda:{1 - rank % 2}" in note
        assert f"torch.cuda.set_device({rank % 2})" in note
        assert "split the batch" not in note
