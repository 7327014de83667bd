"""``gradsum run`` ends and restarts as torchrun does, and leaves no process of its own behind."""

import os
import signal
import sys
from contextlib import closing, suppress

import pytest

from tests.support.daemons import START, Daemons
from tests.support.polling import until

SCRIPT = """
import os, signal, sys, torch, torch.distributed as dist
from pathlib import Path
dist.init_process_group("gloo")
rank = dist.get_rank()
dist.all_reduce(total := torch.tensor([rank + 1.0]))
if rank == 1 and "fail-once" in sys.argv and not Path("failed").exists():
    Path("failed").touch()
    sys.exit(7)
if rank == 1 and "suspend" in sys.argv:
    Path("suspended").write_text(str(os.getpid()))
    os.kill(os.getpid(), signal.SIGSTOP)
dist.all_reduce(total)
Path(f"result.{rank}").write_text(f"{total.item()} by {dist.group.WORLD.name()}")
dist.destroy_process_group()
"""


@pytest.fixture
def shell(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    with closing(Daemons(tmp_path, GLOO_SOCKET_IFNAME="lo")) as shell:
        yield shell


def read_results(shell):
    return [file.read_text() for file in shell.folder.glob("result.*")]


def test_a_script_saves_on_sigterm_and_its_background_process_ends(shell):
    script = "setsid sleep 1000 & trap 'echo saved > result.0; exit' TERM; touch ready; wait"
    run = shell.gradsum("run", "--standalone", "--no-python", "sh", "-c", script)
    until((shell.folder / "ready").exists, START, lambda: f"the script runs: {run.tail}")
    assert run.stop(START) == 1
    until(lambda: not shell.find_pids(), START, "no process is left")
    assert read_results(shell) == ["saved\n"]


@pytest.mark.parametrize(
    "launcher", ["gradsum run", pytest.param("torch.distributed.run", marks=pytest.mark.long)]
)
def test_the_uploads_of_a_successful_script_finish(shell, launcher):
    upload = "until [ -e go ]; do sleep 0.1; done; echo $0 >> uploaded"
    script = f"sh -c '{upload}' attached & setsid sh -c '{upload}' detached &"
    options = ["--standalone", "--no-python"]
    run = shell.spawn([sys.executable, "-m", *launcher.split(), *options, "sh", "-c", script])
    assert run.wait() == 0
    assert not shell.find_pids("gradsum coordinator") and not shell.find_pids("gradsum server")
    (shell.folder / "go").touch()
    until(lambda: not shell.find_pids(), START, "no process is left")
    assert sorted((shell.folder / "uploaded").read_text().split()) == ["attached", "detached"]


@pytest.mark.long
def test_nodes_that_meet_in_a_file_restart_after_a_failure(shell):
    options = ["--nnodes", "2", "--max-restarts", "2", "--rdzv-backend", "c10d", "--rdzv-id", "ann"]
    options += ["--rdzv-endpoint", str(shell.folder / "store"), "--rdzv-conf", "store_type=file"]
    options += ["--local-addr", "127.0.0.1", "train.py", "fail-once"]
    for node in [shell.gradsum("run", *options) for _ in range(2)]:
        assert node.wait() == 0, node.tail
    assert read_results(shell) == ["6.0 by gradsum"] * 2


@pytest.mark.long
def test_a_suspended_worker_fails_the_job_after_a_lease_that_the_user_has_set(shell):
    run = shell.gradsum("run", "--nproc-per-node", "2", "train.py", "suspend", GRADSUM_LEASE="10")
    file = shell.folder / "suspended"
    until(lambda: file.exists() and file.read_text(), START, "rank 1 is suspended")
    try:
        run.wait_for_log("PeerLost", START)
    finally:
        with suppress(ProcessLookupError):
            os.kill(int(file.read_text()), signal.SIGCONT)
    assert run.wait() == 1
    assert not read_results(shell)
