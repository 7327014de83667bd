"""Launchers and daemons freeze their modules, but a user's code keeps its collector and finalizers.

All of these tests need newly started interpreters, also for the children of a launcher.
"""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import clean_environment

GRADSUM = (sys.executable, "-m", "gradsum")
SCRIPT = str(Path(sys.executable).with_name("gradsum"))
REFUSED_LAUNCH = ("launch", "--standalone", "--nnodes=2", "--node-rank=0", "true")  # after imports

USER_CODE = """
import atexit, gc, os

def report():
    is_frozen = not any(each is vars(os) for each in gc.get_objects())
    print(gc.isenabled(), gc.get_threshold(), is_frozen, file=unflushed)

class Cycle:
    def __del__(self, mkdir=os.mkdir):
        mkdir("finalized")

unflushed = open("states", "w")
cycle = Cycle()
cycle.itself = cycle
cycle.file = unflushed
gc.set_threshold(901, 11, 12)
report()
atexit.register(report)
"""

OBSERVER = """
import atexit, gc, io, json, os, sys

def report():
    is_frozen = not any(each is vars(os) for each in gc.get_objects())
    gc.unfreeze()
    kinds = (io.BufferedWriter, io.BufferedRandom)
    files = [each for each in gc.get_objects() if type(each) in kinds and not each.closed]
    unclosed = [str(each.name) for each in files if each.fileno() > 2]
    name = "keeper" if sys.argv[0].endswith("keeper.py") else sys.argv[1]
    with open(f"{name}.exit", "w") as file:
        json.dump([gc.isenabled(), is_frozen, unclosed], file)

atexit.register(report)
__file__ = os.__file__  # so that it does not count as a user's code
"""

SUM = "import gradsum, torch; gradsum.init(); gradsum.push_pull(torch.ones(2), name='loss')"


@pytest.fixture
def run(tmp_path):
    env = clean_environment() | {"PYTHONPATH": str(tmp_path)}
    env.pop("COVERAGE_PROCESS_CONFIG", None)  # its startup hook would count as a user's code

    def run_command(*words, code=0):
        done = subprocess.run(
            words, cwd=tmp_path, env=env, input="", capture_output=True, text=True, timeout=120
        )
        assert done.returncode == code, done.stderr
        assert "Exception ignored" not in done.stderr
        return done

    return run_command


def assert_undisturbed(folder):
    assert (folder / "finalized").exists()
    assert (folder / "states").read_text() == "True (901, 11, 12) False\n" * 2


def assert_frozen_without_open_files(folder, *names):
    found = {file.stem: json.loads(file.read_text()) for file in folder.glob("*.exit")}
    assert {name: found.get(name) for name in names} == {name: [True, True, []] for name in names}


def test_launch_and_its_daemons_freeze_and_close_their_files(tmp_path, run):
    (tmp_path / "sitecustomize.py").write_text(OBSERVER)
    options = ("--standalone", "--table-servers=1", "--trace=traces")
    run(SCRIPT, "launch", *options, "--", sys.executable, "-c", SUM, "worker")
    assert_frozen_without_open_files(tmp_path, "launch", "coordinator", "server", "table-server")
    assert json.loads((tmp_path / "worker.exit").read_text())[:2] == [True, False]
    (trace,) = (tmp_path / "traces").glob("*server*")
    assert "loss" in str(json.loads(trace.read_text())["traceEvents"])


def test_run_and_its_keeper_freeze_and_close_their_files(tmp_path, run):
    (tmp_path / "sitecustomize.py").write_text(OBSERVER)
    run(*GRADSUM, "run", "--standalone", "--no-python", "true")
    assert_frozen_without_open_files(tmp_path, "run", "keeper")


@pytest.mark.parametrize(
    "call",
    [
        "from gradsum.deploy.cli import main; sys.exit(main())",
        "from gradsum.deploy.cli import main; sys.exit(main(sys.argv[1:]))",
        "import runpy; runpy.run_module('gradsum', run_name='__main__', alter_sys=True)",
        f"import runpy; runpy.run_path({SCRIPT!r}, run_name='__main__')",
    ],
    ids=["main", "argv", "runpy", "script"],
)
def test_a_program_that_calls_the_command_is_undisturbed(tmp_path, run, call):
    (tmp_path / "gradsum").write_text(f"{USER_CODE}\nimport sys\n{call}")
    assert "for one launcher" in run(sys.executable, "gradsum", *REFUSED_LAUNCH, code=2).stderr
    assert_undisturbed(tmp_path)


def test_sitecustomize_is_undisturbed(tmp_path, run):
    (tmp_path / "sitecustomize.py").write_text(USER_CODE)
    assert "for one launcher" in run(*GRADSUM, *REFUSED_LAUNCH, code=2).stderr
    assert_undisturbed(tmp_path)


@pytest.mark.parametrize("group", ["torch.backends", "torchrun.handlers", "torchrun.logs_specs"])
def test_a_plugin_is_undisturbed(tmp_path, run, group):
    ending = "def load(**options):\n    raise SystemExit(7)"
    (tmp_path / "plugin.py").write_text(USER_CODE + ending)
    metadata = tmp_path / "plugin-1.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Name: plugin\nVersion: 1\n")
    (metadata / "entry_points.txt").write_text(f"[{group}]\nmine = plugin:load\n")
    run(*GRADSUM, "run", "--standalone", "--logs-specs=mine", "--no-python", "true", code=7)
    assert_undisturbed(tmp_path)


@pytest.mark.parametrize(  # fork is refused
    "method", [pytest.param("spawn", marks=pytest.mark.long), "forkserver"]
)
def test_a_script_under_run_path_is_undisturbed(tmp_path, run, method):
    script = USER_CODE
    if method == "forkserver":  # its processes end with os._exit
        script += "atexit.unregister(report); report(); del cycle; gc.collect(); unflushed.close()"
    (tmp_path / "user.py").write_text(script)
    (tmp_path / "train.py").write_text("import user")
    run(SCRIPT, "run", "--standalone", "--run-path", f"--start-method={method}", "train.py")
    assert_undisturbed(tmp_path)
