"""With --preload, a restarted worker is forked after the imports, and is like a new process."""

import json
import os
import re
import signal
import sys

import psutil
import pytest

from gradsum.deploy.launch.preloaded import validate_command
from gradsum.deploy.service.preload import PROCESS_NAME
from gradsum.errors import ConfigError
from tests.deploy.stub_launchers import StubLaunchers
from tests.support.polling import until
from tests.support.processes import LIMIT

LIBRARY = """
import os
IMPORTER, RANK, ASKED = os.getpid(), os.environ["RANK"], []
"""

SCRIPT = """
import atexit, json, os, pathlib, random, sys, time
import library, numpy, torch

start, rank = int(os.environ.get("GRADSUM_RESTART_COUNT", 0)), os.environ["RANK"]
record = {
    "start": start, "rank": rank, "pid": os.getpid(), "parent": os.getppid(),
    "asked": len(library.ASKED),
    "importer": library.IMPORTER, "imported_rank": library.RANK, "node": os.environ["GRADSUM_NODE"],
    "random": [random.random(), numpy.random.rand(), torch.rand(1, dtype=torch.double).item()],
    "process": [
        __name__, sys.argv, sys.path, sorted(set(os.environ) - {"GRADSUM_RESTART_COUNT"}),
        pathlib.Path("/proc/self/comm").read_text(), sorted(os.listdir("/proc/self/fd")),
        os.getsid(0) == os.getpid(),
    ],
}
if "node" in sys.argv:
    pathlib.Path(record["node"], "elastic").touch()
atexit.register(os.write, 1, b"exited")
print(json.dumps(record))
while not os.path.exists("end"):
    time.sleep(0.02)
raise SystemExit(int(pathlib.Path("end").read_text()))
"""


@pytest.fixture
def stubs(tmp_path):
    (tmp_path / "scripts").mkdir()
    (tmp_path / "scripts/train.py").write_text(SCRIPT)
    stubs = StubLaunchers(tmp_path)
    stubs.logs_to_files = True
    yield stubs
    stubs.close()


def launch(stubs, *words, library="", workers=1, restarts=2, preload="library"):
    (stubs.folder / "scripts/library.py").write_text(LIBRARY + library)
    options = {"STUB_PRELOAD": preload, "STUB_RESTARTS": str(restarts), "STUB_LEAST": "1"}
    return stubs.start(sys.executable, "scripts/train.py", *words, workers=workers, **options)


def wait_for_start(launcher, start, rank=0):
    def find():
        lines = [line.partition(" ")[2] for line in launcher.out.split("\n")[:-1] if "{" in line]
        return [r for r in map(json.loads, lines) if (r["start"], r["rank"]) == (start, str(rank))]

    until(lambda: find() or not launcher.running, LIMIT, lambda: launcher.tail)
    assert find(), launcher.tail
    return find()[0]


def restart(launcher, record):
    os.kill(record["pid"], signal.SIGKILL)
    return wait_for_start(launcher, record["start"] + 1, record["rank"])


def finish(stubs, launcher, code=0):
    (stubs.folder / "new").write_text(str(code))
    (stubs.folder / "new").rename(stubs.folder / "end")
    return launcher.wait(), launcher.out, launcher.err


def find_preloaded(record):
    return [p for p in psutil.Process(record["parent"]).children() if p.name() == PROCESS_NAME]


def test_a_restarted_worker_imports_nothing_and_is_like_a_new_one(stubs):
    launcher = launch(stubs, "--lr", "a b")
    records = [wait_for_start(launcher, 0)]
    for _ in range(2):
        records.append(restart(launcher, records[-1]))
    status, out, err = finish(stubs, launcher, 7)
    assert status == 7 and "rank 0 failed with exit code 7" in err
    assert err.count("was killed by SIGKILL") == 2 and out.endswith("[w0] exited\n")
    assert {record["importer"] for record in records} == {records[0]["pid"]}
    assert len({record["parent"] for record in records}) == 1
    assert len({number for record in records for number in record["random"]}) == 9

    (stubs.folder / "end").write_text("0")
    launcher = launch(stubs, "--lr", "a b", preload="")
    plain = wait_for_start(launcher, 0)["process"]
    assert launcher.wait() == 0
    for record in records:
        variables = record["process"][3]
        record["process"][3] = [n for n in variables if n != "PYTHONPATH" or n in plain[3]]
        assert record["process"] == plain


def test_a_node_restarts_each_rank_from_its_own_process_and_keeps_the_seeds_of_imports(stubs):
    seeds = (
        "import random, numpy, torch\nrandom.seed(1); numpy.random.seed(2); torch.manual_seed(3)"
    )
    launcher = launch(stubs, "node", library=seeds, workers=2)
    first = [wait_for_start(launcher, 0, rank) for rank in (0, 1)]
    restart(launcher, first[1])
    second = [wait_for_start(launcher, 1, rank) for rank in (0, 1)]
    assert finish(stubs, launcher)[0] == 0
    for old, new in zip(first, second, strict=True):
        assert (new["importer"], new["imported_rank"]) == (old["pid"], old["rank"])
        assert new["random"] == old["random"] and new["node"] != old["node"]


def test_a_worker_that_lost_its_fork_imports_again_and_nothing_outlives_the_launcher(stubs):
    launcher = launch(stubs, restarts=3)
    first = wait_for_start(launcher, 0)
    until(lambda: find_preloaded(first), LIMIT)
    (preloaded,) = find_preloaded(first)
    preloaded.kill()
    until(lambda: not preloaded.is_running(), LIMIT)
    second = restart(launcher, first)
    third = restart(launcher, second)
    assert second["importer"] == third["importer"] == second["pid"]
    until(lambda: find_preloaded(third), LIMIT)
    processes = [psutil.Process(third["pid"]), *find_preloaded(third)]
    os.kill(third["parent"], signal.SIGKILL)
    until(lambda: not set(stubs.find_pids()) & {process.pid for process in processes}, LIMIT)
    assert len(launcher.out.splitlines()) == 3


def test_imports_that_a_fork_would_break_are_repeated(stubs):
    library = """
import subprocess, sys, threading
threading.Thread(target=threading.Event().wait, daemon=True).start()
helper, data, log = subprocess.Popen(["sleep", "600"]), open(__file__), open("log", "a")
sys.path.insert(0, "vendor")
"""
    launcher = launch(stubs, library=library)
    second = restart(launcher, wait_for_start(launcher, 0))
    status, _, err = finish(stubs, launcher)
    assert status == 0 and second["importer"] == second["pid"]
    assert re.search(r"left a thread '[^']+', a child process, an open file '\S+library.py';", err)
    assert "--preload has put vendor first on sys.path" in err


def test_a_preloaded_process_gets_no_user_signal_and_ends_with_the_last_restart(stubs):
    handler = (
        "import signal\nsignal.signal(signal.SIGUSR1, lambda *_: ASKED.append(print('asked')))"
    )
    launcher = launch(stubs, library=handler, restarts=1)
    first = wait_for_start(launcher, 0)
    until(lambda: find_preloaded(first), LIMIT)
    find_preloaded(first)[0].send_signal(signal.SIGUSR1)
    second = restart(launcher, first)
    until(lambda: len(psutil.Process(first["parent"]).children()) == 1, LIMIT)
    launcher.send_signal(signal.SIGUSR1)
    until(lambda: "] asked" in launcher.out, LIMIT)
    status, out, _ = finish(stubs, launcher)
    assert status == 0 and out.count("] asked") == 1 and second["asked"] == 0


def test_a_failed_import_ends_the_worker_before_its_script(stubs):
    status, out, err = finish(stubs, launch(stubs, preload="libary", restarts=0))
    assert (status, out) == (2, "") and "sitecustomize'" not in err
    assert "--preload failed" in err.splitlines()[-1] and "'libary'" in err.splitlines()[-1]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--preload torch -- python -c pass", "needs --max-restarts"),
        ("--max-restarts 1 --preload train.py/ -- python -c pass", "not a list of module names"),
        ("--max-restarts 1 --preload torch -- sh -c true", "needs a Python command"),
        ("--max-restarts 1 --preload torch -- python -uI -c pass", "combined with python -uI"),
    ],
)
def test_what_cannot_work_is_refused(processes, words, message):
    status, _, err = processes.gradsum("launch", *words.split()).finish()
    assert status == 2 and message in err


def test_only_the_options_of_python_are_checked():
    validate_command(["/env/bin/python3.12", "-X", "dev", "train.py", "-I"])
    validate_command(["python", "-m", "train", "-S"])
    with pytest.raises(ConfigError, match="python -E"):
        validate_command(["python", "-W", "error", "-E", "train.py"])


def test_a_failed_import_uses_no_restart(stubs):
    status, _, err = finish(stubs, launch(stubs, preload="libary", restarts=3))
    assert status == 2 and err.count("Traceback") == 1 and "again" not in err
