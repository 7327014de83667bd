"""Run IDs are equal within a launch and differ between launches."""

import pytest

from gradsum.config import load
from gradsum.deploy.launch.run import Launch
from gradsum.deploy.service.worker_environment import Layout, choose_run_id, clean, worker_variables
from gradsum.settings.runs import Run
from gradsum.worker.session.run_id import resolve_run_id

SRUN = "SLURM_JOB_ID=7 SLURM_STEP_ID={run} SLURM_PROCID={rank} SLURM_NTASKS=2"
MPI = "OMPI_COMM_WORLD_RANK={rank} OMPI_COMM_WORLD_SIZE=2 PMIX_NAMESPACE={run}"
PLAIN = "RANK={rank} WORLD_SIZE=2 MASTER_ADDR=localhost MASTER_PORT={run}"
TORCHRUN = f"{PLAIN} TORCHELASTIC_RUN_ID=none ROLE_WORLD_SIZE=2"
STORE = f"{TORCHRUN} TORCHELASTIC_USE_AGENT_STORE=True"


def make_env(text, run=1, rank=0):
    return dict(word.split("=") for word in text.format(run=run, rank=rank).split())


def find_id(text, run=1, rank=0, machine="m"):
    return resolve_run_id(load({}, make_env(text, run, rank)).run, machine, 30)


@pytest.mark.parametrize("text", [SRUN, MPI, TORCHRUN, f"{STORE} GROUP_WORLD_SIZE=1"])
def test_a_launcher_identifies_a_job_only_if_it_has_started_all_workers(text):
    assert find_id(text, 1, 0) == find_id(text, 1, 1) != find_id(text, 2, 1)
    assert find_id(f"{text} GRADSUM_WORLD_SIZE=4") == ""


@pytest.mark.parametrize(
    "text",
    [
        PLAIN,
        "JOB_COMPLETION_INDEX=0 WORLD_SIZE=2",
        f"{SRUN} SLURM_HET_SIZE=2",
        f"{SRUN} PMI_RANK=0 PMI_SIZE=2 MPI_LOCALRANKID=0",
        f"{TORCHRUN} WORLD_SIZE=4",
    ],
)
def test_other_workers_have_no_id(text):
    assert find_id(text) == ""


def test_torchrun_may_use_the_same_port_on_two_machines():
    text = f"{STORE} GROUP_WORLD_SIZE=1"
    assert find_id(text, machine="a") != find_id(text, machine="b")


def test_nodes_of_torchrun_agree_however_they_spell_the_address():
    from torch.distributed import TCPStore

    one, other = (TCPStore("127.0.0.1", 0, is_master=True) for _ in range(2))
    numeric = f"{STORE} MASTER_ADDR=127.0.0.1"
    assert find_id(STORE, one.port) == find_id(numeric, one.port, 1) != find_id(numeric, other.port)


def test_launchers_agree_only_under_a_common_launcher():
    assert choose_run_id(Layout(2), make_env(SRUN)) != choose_run_id(Layout(2), make_env(SRUN))
    assert choose_run_id(Layout(4, 2, 1), make_env(SRUN, rank=1)) == find_id(SRUN)
    assert choose_run_id(Layout(4, 3), make_env(SRUN)) == ""
    assert choose_run_id(Layout(4, 2), make_env(PLAIN)) == ""


@pytest.mark.parametrize("unnamed", [False, True])
def test_workers_and_relays_inherit_the_run_of_their_launcher(unnamed):
    launch = Launch((), Layout(2), {}, unnamed=unnamed, run="r")
    relay = launch.job_variables | {"GRADSUM_LAUNCHER": "x"}
    for env in (relay, relay | worker_variables(launch.layout, 1)):
        settings = load({}, env)
        assert (settings.run, settings.unnamed, settings.unknown) == (Run("r"), unnamed, ())
        assert not load({}, env | {"GRADSUM_JOB": "mine"}).unnamed
        assert clean(env) == {}


def test_the_relay_of_a_launcher_ignores_a_world_size_in_the_settings():
    env = {"GRADSUM_LAUNCHER": "x", "GRADSUM_LAUNCHER_RUN": "r"}
    assert load({"world_size": 2}, env).run == Run("r")
