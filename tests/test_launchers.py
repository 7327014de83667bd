"""Which rank of how many a process is, by the variables that real launchers give it."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from gradsum.config import load
from gradsum.deploy.service.worker_environment import Layout, layout
from gradsum.errors import ConfigError
from gradsum.settings import launchers

SAMPLES = {
    title: (said, dict(re.findall(r"(\w+)=(\S+)", lines)))
    for title, said, lines in re.findall(
        r"^\[(.+)\] (.+)\n((?:\S+=.*\n)+)",
        Path(__file__).with_name("launchers.txt").read_text(encoding="utf-8"),
        re.MULTILINE,
    )
}


@pytest.fixture(autouse=True)
def _empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def place(env: dict[str, str]) -> str:
    found = load({}, env)
    if found.rank is None and found.world_size is None:
        return "none"
    return f"{found.rank} of {found.world_size}, {found.local_rank} of {found.local_size}"


def test_there_are_samples_of_all() -> None:
    assert len(SAMPLES) == 13


@pytest.mark.parametrize("title", SAMPLES)
def test_a_process_has_the_place_that_its_launcher_gave_it(title: str) -> None:
    said, env = SAMPLES[title]
    assert place(env) == said


@pytest.mark.parametrize("title", SAMPLES)
def test_every_process_of_srun_and_mpirun_is_one_launcher(title: str) -> None:
    said, env = SAMPLES[title]
    if said == "none":
        assert layout(8, None, None, env) == Layout(8)
    elif "torchrun" not in title:
        rank, size, local, beside = map(int, re.findall(r"\d+", said))
        assert layout(8, None, None, env) == Layout(8, size, rank, beside, local)


def test_launchers_on_uneven_nodes_number_their_workers_by_the_tasks_that_are_there() -> None:
    _, env = SAMPLES["srun -N2 -n5"]  # three on the first node, two on this one
    where = Layout(2, launchers=5, launcher=3, host_launchers=2, host_index=0)
    assert layout(2, None, None, env) == where


@pytest.mark.parametrize(
    ("env", "said"),
    [
        (
            {
                "HOROVOD_RANK": "3",
                "HOROVOD_SIZE": "4",
                "HOROVOD_LOCAL_RANK": "1",
                "HOROVOD_LOCAL_SIZE": "2",
            },
            "3 of 4, 1 of 2",
        ),
        (
            {
                "DMLC_ROLE": "worker",
                "DMLC_WORKER_ID": "1",
                "DMLC_NUM_WORKER": "3",
                "BYTEPS_LOCAL_RANK": "1",
                "BYTEPS_LOCAL_SIZE": "2",
            },
            "3 of 6, 1 of 2",
        ),
        ({"JOB_COMPLETION_INDEX": "3"}, "3 of None, 0 of 1"),
        ({"JOB_COMPLETION_INDEX": "3", "WORLD_SIZE": "4"}, "3 of 4, 0 of 1"),
        ({"PMIX_RANK": "1"}, "1 of None, 0 of 1"),
        (
            {"PMI_RANK": "3", "PMI_SIZE": "4", "PMI_LOCAL_RANK": "1", "PMI_LOCAL_SIZE": "2"},
            "3 of 4, 1 of 2",
        ),
    ],
)
def test_other_launchers(env: dict[str, str], said: str) -> None:
    assert place(env) == said


def test_variables_of_two_launchers_are_never_mixed() -> None:
    _, srun = SAMPLES["srun -N2 -n5"]
    assert place(srun | {"WORLD_SIZE": "2"}) == "3 of 5, 0 of 2", "exported by the batch script"
    assert place(srun | {"PMI_RANK": "0", "PMI_SIZE": "1"}) == "3 of 5, 0 of 2", "an older step's"
    by_hand = {"RANK": "3", "WORLD_SIZE": "5"}
    assert place(srun | by_hand) == "3 of 5, 0 of 2", "the same place: the rest is srun's"
    assert place(srun | by_hand | {"RANK": "1"}) == "1 of 5, 0 of 1", "another place"


def test_a_worker_without_a_rank_takes_none_from_around_its_launcher() -> None:
    _, srun = SAMPLES["srun -N2 -n5"]
    env = srun | {"GRADSUM_LAUNCHER": "a", "LOCAL_RANK": "1", "LOCAL_WORLD_SIZE": "2"}
    assert place(env) == "none"
    assert load({}, env).local_rank == 1


def test_a_wrong_number_is_named_with_its_variable() -> None:
    said = r"invalid value 'x' for rank \(from OMPI_COMM_WORLD_RANK\)"
    with pytest.raises(ConfigError, match=said):
        load({}, {"OMPI_COMM_WORLD_RANK": "x"})
    with pytest.raises(ConfigError, match="OMPI_COMM_WORLD_SIZE='²' is not a number"):
        layout(1, None, None, {"OMPI_COMM_WORLD_RANK": "0", "OMPI_COMM_WORLD_SIZE": "²"})


def test_the_index_in_a_kubernetes_job_is_the_node_rank() -> None:
    assert layout(2, 4, None, {"JOB_COMPLETION_INDEX": "3"}) == Layout(2, 4, 3)
    assert layout(2, None, None, {"JOB_COMPLETION_INDEX": "3"}) == Layout(2)


@pytest.mark.parametrize("title", [title for title, (said, _) in SAMPLES.items() if said != "none"])
def test_one_of_several_does_not_train_alone(title: str) -> None:
    _, env = SAMPLES[title]
    assert not load({"coordinator": "a:1"}, env).alone()
    with pytest.raises(ConfigError, match=r"is rank \d of \d .*coordinator is not set") as caught:
        load({}, env).alone()
    assert "GRADSUM_COORDINATOR=HOST:PORT" in str(caught.value)
    as_it_says = load({}, env | {"GRADSUM_RANK": "0", "GRADSUM_WORLD_SIZE": "1"})
    assert (as_it_says.alone(), as_it_says.company) == (True, "")


def test_a_process_that_may_be_one_of_several_says_so() -> None:
    assert launchers.multiprocess_hint({}) == ""
    assert launchers.multiprocess_hint(SAMPLES["sbatch: the script itself"][1]) == ""
    assert launchers.multiprocess_hint(SAMPLES["sbatch -n5: the script itself"][1]) == ""
    assert "JOB_COMPLETION_INDEX is 0" in launchers.multiprocess_hint({"JOB_COMPLETION_INDEX": "0"})
    alone = {"RANK": "0", "WORLD_SIZE": "1"}  # left over from a notebook, perhaps
    _, mpirun = SAMPLES["mpirun of Open MPI, in salloc"]
    assert "has started 4 processes" in launchers.multiprocess_hint(mpirun | alone)
    assert launchers.multiprocess_hint(mpirun | alone | {"TORCHELASTIC_RUN_ID": "none"}) == ""
