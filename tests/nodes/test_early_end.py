"""``gradsum run`` on one machine ends before the job has started, and torchrun's store."""

import os
import signal
import socket
import time

import pytest

from gradsum.deploy.run.agent import may_admit_machines
from gradsum.proto.transport.keys import generate
from gradsum.proto.transport.ports import find_lasting_port
from tests.support import forks
from tests.support.polling import until
from tests.support.processes import LIMIT, Processes

SCRIPT = """
import os, signal, sys, time
from pathlib import Path

def wait_for(name):
    while not Path(name).exists():
        time.sleep(0.05)

if os.environ["NODE"] == sys.argv[1]:
    Path("victim").touch()
    wait_for("fail")
    sys.exit(7)
import torch.distributed as dist
signal.signal(signal.SIGTERM, lambda *_: None)
Path("survivor").touch()
wait_for("join")
if sys.argv[2] != "never":
    dist.init_process_group("gloo")
"""
long = pytest.mark.long
STATIC = "--node-rank {rank} --master-port {port}"
C10D = "--rdzv-backend c10d --rdzv-endpoint 127.0.0.1:{port} --rdzv-conf is_host={is_host}"


@pytest.fixture
def machines(tmp_path):
    generate(tmp_path / "keys")
    processes = Processes(tmp_path, TMPDIR=str(tmp_path), OMP_NUM_THREADS="1")
    yield processes
    processes.close()


def end_one(machines, folder, options, victim, number, joins):
    """End one of two machines, and return the other's exit code and errors."""
    (folder / "train.py").write_text(SCRIPT)
    port, nodes = find_lasting_port(), []
    for rank in range(2):
        words = options.format(rank=rank, port=port, is_host=1 - rank)
        words = f"run --nnodes 2 --keys keys {words} train.py {victim} {joins}"
        nodes.append(machines.gradsum(*words.split(), NODE=str(rank), **forks.WITHOUT_STAND_INS))
    until(lambda: (folder / "victim").exists() and (folder / "survivor").exists(), LIMIT)
    if joins == "before":
        (folder / "join").touch()
        until(lambda: any(folder.glob("**/waiting-*")), LIMIT)
    if number:
        os.kill(nodes[victim].pid, number)
    else:
        (folder / "fail").touch()
    assert nodes[victim].finish()[0] != 0
    (folder / "join").touch()
    start = time.monotonic()
    code, _, err = nodes[1 - victim].finish()
    assert time.monotonic() - start < 45, err  # the shortest timeout that could end it is 60 s
    return code, err


@pytest.mark.parametrize(
    ("options", "victim", "number", "joins"),
    [
        (STATIC, 0, 0, "after"),
        (STATIC, 1, signal.SIGKILL, "before"),
        pytest.param(STATIC, 0, 0, "before", marks=long),
        pytest.param(STATIC, 0, signal.SIGINT, "before", marks=long),
        pytest.param(STATIC, 0, signal.SIGHUP, "after", marks=long),
        pytest.param(STATIC, 0, signal.SIGKILL, "before", marks=long),
        pytest.param(f"{STATIC} --max-restarts 2", 0, signal.SIGTERM, "before", marks=long),
        pytest.param(f"{STATIC} --max-restarts 1", 1, 0, "after", marks=long),
        pytest.param(STATIC, 1, signal.SIGTERM, "after", marks=long),
        pytest.param(C10D, 0, 0, "before", marks=long),
        pytest.param(C10D, 1, 0, "before", marks=long),
    ],
)
def test_the_other_machine_ends_and_names_it(machines, tmp_path, options, victim, number, joins):
    code, err = end_one(machines, tmp_path, options, victim, number, joins)
    name = f"({socket.gethostname()}, 127.0.0.1) "
    if options != C10D:  # which numbers the machines itself
        name = f"node {victim} {name}"
    assert code == 1 and name in err and "see the output of gradsum run on that machine" in err, err
    until(lambda: not machines.find_pids(), LIMIT)


@long
def test_a_script_that_needs_no_other_machine_runs_to_its_end(machines, tmp_path):
    code, err = end_one(machines, tmp_path, STATIC, 0, 0, "never")
    assert code == 0, err


@pytest.mark.parametrize(
    ("least", "most", "restarts", "admits"),
    [(1, 1, 0, False), (2, 2, 0, False), (1, 1, 3, False), (2, 2, 3, True), (1, 2, 0, True)],
)
def test_only_a_job_that_may_admit_machines_gives_up_the_store(least, most, restarts, admits):
    assert may_admit_machines(range(least, most + 1), restarts) is admits


STORE = """
import os, datetime, torch.distributed as dist
address, port = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
store = dist.TCPStore(address, port, timeout=datetime.timedelta(seconds=30))
store.add("ranks", 1)
dist.init_process_group("gloo")
dist.barrier()
print("ranks", store.add("ranks", 0), flush=True)
dist.destroy_process_group()
"""


@pytest.mark.parametrize(
    "options",
    [
        "--nnodes 1:1",
        pytest.param("--standalone", marks=long),
        pytest.param("--nnodes 2:2 " + C10D, marks=long),
    ],
)
def test_a_script_finds_torchruns_store_before_it_has_a_group(machines, tmp_path, options):
    (tmp_path / "train.py").write_text(STORE)
    port, count = find_lasting_port(), 2 if "2:2" in options else 1
    commands = [options.format(port=port, is_host=1 - rank).split() for rank in range(count)]
    for node in [machines.gradsum("run", *words, "--keys=keys", "train.py") for words in commands]:
        code, out, err = node.finish()
        assert (code, out) == (0, f"ranks {count}\n"), err
