"""``gradsum run`` does not kill a worker that drains or saves, and tells if work was lost."""

import os
import signal
import sys
from contextlib import closing

import pytest

from gradsum.proto.transport.keys import generate
from gradsum.proto.transport.ports import find_lasting_port
from tests.support.daemons import START, Daemons
from tests.support.polling import until

pytestmark = pytest.mark.fresh
long = pytest.mark.long

SHORT_GRACE = """
import sys
from gradsum.deploy.cli.entry_point import main
from gradsum.deploy.service import kill_rules
kill_rules.DEFAULT_GRACE = 0.5
sys.exit(main(sys.argv[1:]))
"""

WORKER = """
import os, signal, sys, time
from pathlib import Path
from gradsum.settings.save_notes import SaveNote, SaveNotes

def wait_for(name):
    while not Path(name).exists():
        time.sleep(0.02)

signal.signal(signal.SIGTERM, lambda *_: Path("signaled").touch())
notes = SaveNotes.find(os.environ)
note = SaveNote(os.getpid(), drains=True, has_unsaved_steps=True, directory="ckpt", step=3)
if "plain" not in sys.argv:
    notes.write(note)
time.sleep(1)  # torchrun looks at its workers every 0.1 s
Path("ready").touch()
wait_for("signaled")
time.sleep(2)  # a step that outlasts SHORT_GRACE
wait_for("may-save")
Path("saved").touch()
notes.write(note._replace(has_unsaved_steps=False, step=7, has_left=True))
"""


@pytest.fixture
def shell(tmp_path):
    (tmp_path / "worker.py").write_text(WORKER)
    with closing(Daemons(tmp_path, GLOO_SOCKET_IFNAME="lo")) as shell:
        yield shell


def start(shell, *words, **env):
    run = shell.spawn([sys.executable, "-c", SHORT_GRACE, "run", "--standalone", *words], **env)
    until((shell.folder / "ready").exists, START, lambda: f"the script runs: {run.tail}")
    return run


BEHIND_A_SHELL = ("--no-python", "sh", "-c", f"{sys.executable} worker.py; true")


@pytest.mark.parametrize(
    ("number", "words"),
    [(signal.SIGHUP, BEHIND_A_SHELL), pytest.param(signal.SIGINT, ("worker.py",), marks=long)],
)
def test_a_worker_that_drains_outlasts_the_grace(shell, number, words):
    (shell.folder / "may-save").touch()
    run = start(shell, *words)
    os.kill(run.pid, number)
    until((shell.folder / "signaled").exists, START)
    os.kill(run.pid, signal.SIGHUP)
    assert run.wait() == 128 + number, run.tail
    assert (shell.folder / "saved").exists()


@pytest.mark.parametrize(
    ("env", "reason"),
    [
        ({}, "a second signal"),
        pytest.param({"TORCH_ELASTIC_SHUTDOWN_TIMEOUT": "1"}, "1 s of --shutdown", marks=long),
        pytest.param({"GRADSUM_STALL_TIMEOUT": "6"}, "raise stall_timeout", marks=long),
    ],
)
def test_a_kill_is_logged_and_names_the_step_on_disk(shell, env, reason):
    run = start(shell, "worker.py", **env)
    os.kill(run.pid, signal.SIGTERM)
    until((shell.folder / "signaled").exists, START)
    if not env:
        os.kill(run.pid, signal.SIGTERM)
    assert run.wait() == 6, run.tail
    for text in "killing rank 0", reason, "step 3 in ckpt":
        assert text in run.tail


@long
def test_any_other_worker_is_killed_after_the_grace(shell):
    run = start(shell, "worker.py", "plain")
    os.kill(run.pid, signal.SIGTERM)
    assert run.wait() == 1
    run.wait_for_log("killing rank 0", START)


@long
def test_workers_that_have_left_are_no_success(shell):
    run = start(shell, "worker.py")
    (shell.folder / "may-save").touch()
    (shell.folder / "signaled").touch()
    assert run.wait() == 143 and "the script is unfinished" in run.tail


UNSAVED = """
import os, signal, sys, time
from pathlib import Path
from gradsum.settings.node_files import STOPPED_JOB, leave_marker
from gradsum.worker.session.save_report import save_report

signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
save_report.record_autosave(Path("ckpt"), rescues=False)
save_report.record_draining()
save_report.record_step(7, 3)
time.sleep(1)  # torchrun looks at its workers every 0.1 s
Path("ready").touch()
if "launcher" in sys.argv:
    time.sleep(600)
if "stop" in sys.argv:
    leave_marker(Path(os.environ["GRADSUM_NODE"]), STOPPED_JOB)
else:
    save_report.record_leaving()
raise OSError("No space left on device")
"""


@long
@pytest.mark.parametrize("ended_by", ["launcher", "worker", "stop"])
def test_a_worker_that_fails_instead_of_saving_names_the_step_on_disk(shell, ended_by):
    (shell.folder / "unsaved.py").write_text(UNSAVED)
    run = start(shell, "unsaved.py", ended_by)
    if ended_by == "launcher":
        os.kill(run.pid, signal.SIGTERM)
    assert run.wait() == 6 and "its last checkpoint is step 3" in run.tail, run.tail


SAVER = """
import os, sys, time
from pathlib import Path
from gradsum.settings.save_notes import SaveNote, SaveNotes
if os.environ["RANK"] == "1":
    while not Path("ready").exists():
        time.sleep(0.02)
    sys.exit(7)
SaveNotes.find(os.environ).write(SaveNote(os.getpid(), is_saving=True))
time.sleep(1)
Path("ready").touch()
time.sleep(3)
Path("saved").touch()
"""


@long
def test_a_save_outlasts_the_failure_of_another_worker(shell):
    (shell.folder / "saver.py").write_text(SAVER)
    run = start(shell, "--nproc-per-node=2", "saver.py")
    assert run.wait() == 1 and (shell.folder / "saved").exists()


TRAIN = """
import os, time, torch, gradsum, gradsum.torch
from pathlib import Path
gradsum.torch.init_node_group()
model = torch.nn.Linear(2, 1)
ddp = gradsum.torch.attach(torch.nn.parallel.DistributedDataParallel(model))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
state = gradsum.State(model=ddp, optimizer=optimizer)
state.autosave("ckpt", every=100_000)
for step in state.steps(100_000):
    if step == 10:
        Path("ready").touch()
    time.sleep(0.1 if step < 10 else 2)
    optimizer.zero_grad()
    ddp(torch.ones(2)).sum().backward()
    optimizer.step()
"""


@long
@pytest.mark.parametrize("signaled", [(0, 1), (0,)])
def test_two_machines_with_autosave_save_after_slow_steps(shell, signaled):
    (shell.folder / "train.py").write_text(TRAIN)
    generate(shell.folder / "keys")
    words = [sys.executable, "-c", SHORT_GRACE, "run", "--nnodes=2", "--keys=keys"]
    words.append(f"--master-port={find_lasting_port()}")
    nodes = [shell.spawn([*words, f"--node-rank={rank}", "train.py"]) for rank in range(2)]
    until((shell.folder / "ready").exists, 3 * START, lambda: f"the job trains: {nodes[0].tail}")
    for rank in signaled:
        os.kill(nodes[rank].pid, signal.SIGTERM)
    codes = [node.wait() for node in nodes]
    assert all(codes) and {codes[rank] for rank in signaled} == {143}, [it.tail for it in nodes]
    assert list(shell.folder.glob("ckpt/**/.metadata"))
