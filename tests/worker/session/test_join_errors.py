"""Who may not join a job hears why in the words of the way in which it was started."""

from __future__ import annotations

import multiprocessing
import subprocess
import sys
from pathlib import Path

import pytest

from gradsum.config import load
from gradsum.errors import ConfigError, Refused
from gradsum.worker.session.global_session import GlobalSession
from gradsum.worker.session.join_errors import not_initialized_error, with_launcher_hint
from tests.support import PROCESS_LIMIT

TORCHRUN = {"RANK": "0", "WORLD_SIZE": "2", "TORCHELASTIC_RESTART_COUNT": "0"}


@pytest.mark.parametrize(
    ("flags", "env", "said"),
    [
        ({}, {"RANK": "0", "GRADSUM_LAUNCHER": "5d41"}, "every gradsum launch its own --node-rank"),
        ({}, TORCHRUN, "every torchrun its own --node-rank"),
        ({}, {"SLURM_PROCID": "0"}, "start them all with one srun"),
        ({}, {"JOB_COMPLETION_INDEX": "0"}, "every pod its own index"),
        ({"rank": 0}, {"RANK": "0"}, "its own rank= in gradsum.init()"),
        ({}, {"GRADSUM_RANK": "0"}, "every process its own GRADSUM_RANK"),
        ({}, {"RANK": "0"}, "every process its own RANK"),
    ],
    ids=["launch", "torchrun", "srun", "pods", "init", "own variable", "by hand"],
)
def test_the_error_for_a_taken_rank_names_the_users_options(
    flags: dict[str, int], env: dict[str, str], said: str
) -> None:
    error = Refused("rank 0 is taken", peer="there:1", hint="give every process its own RANK")
    found = with_launcher_hint(error, load(flags, env, Path("/dev/null")))
    assert said in str(found)
    assert (found.message, found.peer) == ("rank 0 is taken", "there:1")
    assert ("RANK" in str(found).replace("GRADSUM_RANK", "RANK")) is ("RANK" in said)


@pytest.mark.parametrize(
    ("env", "said"),
    [
        ({"WORLD_SIZE": "1", "GRADSUM_LAUNCHER": "5d41"}, "(--nnodes times --nproc-per-node"),
        ({"SLURM_PROCID": "0", "SLURM_NTASKS": "1"}, "(srun --ntasks)"),
        ({"RANK": "0", "WORLD_SIZE": "1"}, "in all, or the coordinator"),
    ],
    ids=["launch", "srun", "by hand"],
)
def test_a_wrong_number_of_workers_is_told_by_the_options_that_make_it(
    env: dict[str, str], said: str
) -> None:
    hint = "start 2 processes in all, or the coordinator with --workers 1"
    assert said in str(with_launcher_hint(Refused("", hint=hint), load({}, env, Path("/dev/null"))))


def test_one_of_several_workers_without_a_coordinator_is_told_of_its_variable() -> None:
    with pytest.raises(ConfigError, match="the coordinator is not set") as caught:
        load({}, TORCHRUN, Path("/dev/null")).alone()
    assert "GRADSUM_COORDINATOR=HOST:PORT" in str(caught.value)
    assert "--coordinator" not in str(caught.value)


@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_a_child_that_imports_a_script_without_a_main_guard_hears_of_the_guard(
    tmp_path: Path, method: str
) -> None:
    """As a worker of a DataLoader does."""
    script = tmp_path / "train.py"
    script.write_text(
        "import multiprocessing, sys\n"
        "from gradsum.worker.session.join_errors import check_not_bootstrapping\n"
        "check_not_bootstrapping()\n"
        f"child = multiprocessing.get_context({method!r}).Process(target=print)\n"
        "child.start()\n"
        "child.join()\n"
    )
    done = subprocess.run(
        [sys.executable, script], capture_output=True, text=True, timeout=PROCESS_LIMIT, check=False
    )
    assert "UsageError: gradsum.init() was called while a child process of multi" in done.stderr
    assert "if __name__ == '__main__':" in done.stderr


def test_a_spawned_loader_that_asks_for_its_rank_is_told_to_be_given_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert str(not_initialized_error()) == "gradsum is not initialized: call gradsum.init()"
    monkeypatch.setattr(multiprocessing, "parent_process", multiprocessing.current_process)
    assert "give its dataset what it needs" in str(not_initialized_error())


def test_the_first_of_several_processes_trains_alone_only_if_it_says_so():
    env = {"JOB_COMPLETION_INDEX": "0"}
    with pytest.raises(ConfigError, match="(?s)would train alone.*GRADSUM_WORLD_SIZE=1"):
        GlobalSession()._session(load({}, env, Path("/dev/null")))
    allocation = {"SLURM_JOB_ID": "7", "SLURM_NTASKS": "5"}
    for allowed in env | {"GRADSUM_WORLD_SIZE": "1"}, allocation, {"RANK": "0"}:
        assert GlobalSession()._session(load({}, allowed, Path("/dev/null"))).alone
