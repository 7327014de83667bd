"""Loader processes outlive the machine's SIGTERM, but not their parent."""

import subprocess
import sys

import psutil
import pytest

from gradsum.deploy.service.leftovers import is_running
from tests.support.polling import until
from tests.support.processes import LIMIT

# A fork of the tests' server would not be the main module that spawned processes import.
pytestmark = pytest.mark.fresh

SCRIPT = """
import multiprocessing, os, signal, subprocess, sys, time
import psutil, torch, gradsum
from torch.utils.data import DataLoader

class Numbers:
    def __len__(self):
        return 40

    def __getitem__(self, index):
        program = subprocess.Popen(["sleep", "3600"])
        program.terminate()
        assert program.wait(60) == -signal.SIGTERM
        return index

def idle(started):
    started.set()
    while True:
        time.sleep(0.1)

def stop_own_process():
    started = multiprocessing.Event()  # Python drops a handled signal that comes during a fork
    process = multiprocessing.Process(target=idle, args=(started,), daemon=True)
    process.start()
    assert started.wait(120)
    process.terminate()
    process.join(60)
    assert process.exitcode == -signal.SIGTERM

def signal_descendants():
    children = [str(child.pid) for child in psutil.Process().children(recursive=True)]
    subprocess.run(["sh", "-c", 'kill -TERM "$@"', "sh", *children])

def survive():
    stop_own_process()  # which starts the script's fork server before the job
    gradsum.init()
    sampler = gradsum.ElasticSampler(range(40), shuffle=False)
    loader = DataLoader(range(40), sampler=sampler, num_workers=1)
    batches = gradsum.State(sampler=sampler).batches(loader)
    next(batches)
    assert (loader.worker_init_fn, loader.multiprocessing_context) == (None, None)
    validation = iter(DataLoader(Numbers(), num_workers=1))
    stop_own_process()
    signal_descendants()  # the second loader's process is still starting
    print("sums", sum(next(batches).item() for _ in range(20)), sum(validation).item())

def drain():
    gradsum.init()
    sampler = gradsum.ElasticSampler(range(10_000), shuffle=False)
    loader = DataLoader(range(10_000), sampler=sampler, num_workers=2)
    try:
        for batch in gradsum.State(sampler=sampler).batches(loader):
            gradsum.push_pull(batch.float(), name="x")
            if batch.item() == 3:
                signal_descendants()
                os.kill(os.getpid(), signal.SIGTERM)
    except SystemExit as error:
        print("drained with", error.code)
        raise

def leave_while_starting():
    gradsum.init()
    globals()["batches"] = iter(DataLoader(range(40), num_workers=1))
    signal_descendants()
    print("leaving")

def die():
    from gradsum.worker.session.loader_signals import shield_loaders
    shield_loaders()
    batches = iter(DataLoader(range(40), num_workers=1))
    next(batches)
    print(*(child.pid for child in psutil.Process().children(recursive=True)), flush=True)
    sys.stdin.read()

if __name__ == "__main__":
    multiprocessing.set_start_method(sys.argv[2])
    globals()[sys.argv[1]]()
"""

METHODS = pytest.mark.parametrize(
    "method", ["fork", pytest.param("spawn", marks=pytest.mark.long), "forkserver"]
)


def launch(folder, *arguments):
    (folder / "train.py").write_text(SCRIPT)
    options = "-m gradsum launch --standalone --min-workers 1 --".split()
    words = [sys.executable, *options, sys.executable, "train.py", *arguments]
    return subprocess.run(words, cwd=folder, capture_output=True, text=True, timeout=3 * LIMIT)


@METHODS
def test_the_loaders_get_their_batches_and_other_processes_still_end(method, tmp_path):
    ran = launch(tmp_path, "survive", method)
    assert (ran.returncode, ran.stdout.split()[-3:]) == (0, ["sums", "210", "780"]), ran.stderr


@METHODS
def test_a_worker_drains_when_its_loaders_get_the_signal_too(method, tmp_path):
    ran = launch(tmp_path, "drain", method)
    assert (ran.returncode, ran.stdout.split()[-3:]) == (143, ["drained", "with", "0"]), ran.stderr
    assert "DataLoader" not in ran.stderr


@METHODS
def test_a_script_exits_although_its_starting_loader_has_got_the_signal(method, tmp_path):
    ran = launch(tmp_path, "leave_while_starting", method)
    assert (ran.returncode, ran.stdout.split()[-1:]) == (0, ["leaving"]), ran.stderr
    assert "of the script" not in ran.stderr


@METHODS
def test_no_process_outlives_a_killed_script(method, tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    words = [sys.executable, "train.py", "die", method]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(words, cwd=tmp_path, **pipes) as script:
        children = [psutil.Process(int(pid)) for pid in script.stdout.readline().split()]
        script.kill()
    assert children
    until(lambda: not any(map(is_running, children)), LIMIT)
