"""A job does not depend on its temporary directory."""

import os
import signal
import subprocess
import sys
import tempfile

import pytest

from gradsum.deploy.service import temp_directory
from gradsum.deploy.service.node import NodeDirectory
from gradsum.deploy.service.unmodified_scripts import describe_unused_service
from tests.support.polling import until
from tests.support.processes import LIMIT, Processes

PREAMBLE = """
import os, shutil, sys, time, torch, torch.distributed as dist

def damage():
    if sys.argv[1] == "remove":
        shutil.rmtree(os.environ["TMPDIR"], ignore_errors=True)
    else:
        os.system('cat /dev/zero > "$TMPDIR/cache$$" 2> /dev/null')

def add(size):
    dist.all_reduce(total := torch.full((size,), dist.get_rank() + 1.0))
    return total.sum().item()
"""
RESTARTED = """
damage()
dist.init_process_group("gloo")
add(1)
if os.environ.get("TORCHELASTIC_RESTART_COUNT") == "0":
    sys.exit(1)
damage()
sums = [add(size) for size in range(2, 60)]
open("waiting", "w").close()
while not os.path.exists("go"):
    time.sleep(0.05)
print("result", dist.group.WORLD.name(), sum(sums), add(100))
dist.destroy_process_group()
"""
NODE = """
import gradsum.torch
damage()
gradsum.init()
gradsum.torch.init_node_group()
add(1)
damage()
dist.barrier(dist.new_group())
if os.environ.get("GRADSUM_RESTART_COUNT", "0") == "0":
    os._exit(1)
print("result", add(100))
gradsum.shutdown()
"""
MOUNT = 'mount -t tmpfs -o size=2m none "$TMPDIR" && exec "$@"'


@pytest.fixture
def start(tmp_path):
    """Start a command with a temporary directory that its script will remove or fill."""
    (temp := tmp_path / "temp").mkdir()
    processes = Processes(tmp_path, TMPDIR=str(temp), OMP_NUM_THREADS="1")

    def start(words, script, how):
        (tmp_path / "train.py").write_text(PREAMBLE + script)
        command = [sys.executable, "-m", "gradsum", *words.split(), "train.py", how]
        if how == "fill":
            mounted = ["unshare", "--mount", "sh", "-c", MOUNT, "sh"]
            if subprocess.run(
                [*mounted, "true"], env=os.environ | {"TMPDIR": str(temp)}
            ).returncode:
                pytest.skip("needs the right to mount a file system")
            command = mounted + command
        return processes, processes.spawn(command)

    yield start
    processes.close()


RUN = "run --standalone --nproc-per-node 2 --max-restarts 1"
SERVE = "launch --serve --nproc-per-node 2"


@pytest.mark.parametrize(
    ("words", "how"),
    [
        (RUN, "remove"),
        pytest.param(RUN, "fill", marks=pytest.mark.long),
        pytest.param(f"{SERVE} --override-backend", "remove", marks=pytest.mark.long),
        (f"{SERVE} --override-backend", "fill"),
    ],
)
def test_workers_and_the_coordinator_restart_and_sum_new_tensors(start, tmp_path, words, how):
    processes, launcher = start(words, RESTARTED, how)
    until(lambda: (tmp_path / "waiting").exists() or not launcher.running, LIMIT)
    for pid in processes.find_pids("gradsum coordinator"):
        os.kill(pid, signal.SIGKILL)
    (tmp_path / "go").touch()
    code, out, err = launcher.finish()
    assert code == 0 and out.count("gradsum") == 2, err
    assert out.count(str(3.0 * sum(range(2, 60)))) == out.count("300.0") == 2
    assert "the coordinator (pid" in err and "no worker joined" not in err


@pytest.mark.parametrize("how", ["remove", pytest.param("fill", marks=pytest.mark.long)])
def test_an_elastic_node_forms_its_group_and_restarts(start, how):
    words = f"{SERVE} --min-workers 2 --max-restarts 1"
    code, out, err = start(words, NODE, how)[1].finish()
    assert code == 0 and out.count("result 300.0") == 2, err


def test_a_launcher_starts_without_any_temporary_directory(tmp_path, monkeypatch):
    def find_none():
        raise FileNotFoundError("No usable temporary directory")

    (tmp_path / "file").touch()
    monkeypatch.setattr(tempfile, "gettempdir", find_none)
    monkeypatch.setattr(temp_directory, "_LAST_RESORT", tmp_path / "file")
    with temp_directory.scratch("test-") as folder:
        node = NodeDirectory(folder)
        assert describe_unused_service([{"GRADSUM_NODE": node.renew()}], True) is None
        node.announce_termination(5.0)
        assert not node.is_elastic and not node.is_stuck()


def test_the_grace_period_reaches_the_workers_on_a_full_disk(tmp_path, monkeypatch):
    monkeypatch.setattr("gradsum.deploy.service.node.has_room", lambda folder: False)
    node = NodeDirectory(tmp_path)
    node.renew()
    node.announce_termination(5.0)
    assert (file := node.path / "terminating").is_symlink() and file.read_text() == "5.0"
