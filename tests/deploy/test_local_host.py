"""``--hosts`` with this machine alone, which needs no ssh."""

import os
import signal
import sys
from contextlib import closing

import psutil
import pytest

from benchmarks.harness.errors import Unavailable
from benchmarks.harness.namespaces import Namespace
from tests.support.polling import until
from tests.support.processes import LIMIT, Processes

pytestmark = pytest.mark.netns

# It takes its time after a signal, and a second one would kill it.
SCRIPT = """
import pathlib, signal, time
signals = []
signal.signal(signal.SIGTERM, lambda *_: signals.append(1))
signal.signal(signal.SIGINT, lambda *_: signals.append(1))
pathlib.Path("started").touch()
while not signals:
    time.sleep(0.05)
time.sleep(2)
print("still has an output", flush=True)
pathlib.Path("saved").touch()
"""


class IsolatedProcesses(Processes):
    """Runs commands in a network of their own, where no other test takes the usual ports."""

    namespace: Namespace

    def gradsum(self, *words):
        command = [sys.executable, "-m", "gradsum", *words]
        return self.spawn(self.namespace.command(command, self.folder), name="controller")


@pytest.fixture
def namespace():
    try:
        namespace = Namespace("localhost", sysfs=False)
    except Unavailable as why:
        pytest.skip(str(why))
    with namespace:
        yield namespace


@pytest.fixture
def processes(tmp_path, namespace):
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "tmp").mkdir()
    variables = {"TMPDIR": str(tmp_path / "tmp"), "GRADSUM_CONNECT_TIMEOUT": str(LIMIT)}
    with closing(IsolatedProcesses(tmp_path, TEST_FORKS="0", **variables)) as processes:
        processes.namespace = namespace
        processes.logs_to_files = True
        yield processes


def start(processes):
    controller = processes.gradsum("launch", "--hosts", "localhost:1", "train.py")
    until((processes.folder / "started").exists, LIMIT, lambda: controller.tail)
    return controller


def require_orderly_end(processes):
    until(lambda: not processes.find_pids(), LIMIT, "all processes end")
    assert (processes.folder / "saved").exists()
    assert not [*processes.folder.glob("tmp/gradsum-keys-*")]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_the_end_of_the_command_ends_its_job_in_order(processes, number):
    controller = start(processes)
    assert [*processes.folder.glob("tmp/gradsum-keys-*")]
    os.killpg(controller.pid, number)  # as a terminal does
    assert controller.wait() == (130 if number == signal.SIGINT else -number), controller.tail
    require_orderly_end(processes)
    assert ("still has an output" in controller.out) == (number == signal.SIGINT)


def test_a_launcher_that_has_its_own_signal_gets_no_second_one(processes):
    controller = start(processes)
    (runner,) = psutil.Process(controller.pid).children()
    (launcher,) = runner.children()
    assert launcher.cmdline()[:5] == [sys.executable, "-P", "-m", "gradsum", "launch"]
    launcher.terminate()
    controller.wait_for_log("SIGTERM: terminating the job", LIMIT)
    runner.terminate()
    assert controller.wait() == 143, controller.tail
    require_orderly_end(processes)


@pytest.mark.parametrize("command", ["run", "launch"])
def test_a_killed_launcher_leaves_no_process_of_its_script(processes, command):
    background = "import subprocess; subprocess.Popen(['sleep', '600'], start_new_session=True)"
    (processes.folder / "train.py").write_text(background + SCRIPT)
    controller = processes.gradsum(command, "--hosts", "localhost:1", "train.py")
    until((processes.folder / "started").exists, LIMIT, lambda: controller.tail)
    (runner,) = psutil.Process(controller.pid).children()
    runner.children()[0].kill()
    assert controller.wait() == 137, controller.tail
    assert controller.err.endswith("failed on localhost: gradsum has exited with code 137\n")
    assert not processes.find_pids()
