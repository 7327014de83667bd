"""A forked process behaves like a new one, both as a test's child and behind a stand-in."""

import json
import os
import signal
import sys
from contextlib import closing

import psutil
import pytest

from gradsum.system.held_signal import has_signal, hold_sigterm, release_sigterm
from tests.support import forks
from tests.support.polling import until
from tests.support.processes import LIMIT, Processes

pytestmark = pytest.mark.skipif(os.environ.get(forks.SWITCH) == "0", reason="forks are off")

WAYS = {"child": [], "stand-in": ["env"]}
each_way = pytest.mark.parametrize("way", WAYS)

IS_FORKED = "print('__forked_module__' in globals(), flush=True)\n"
STATE = """
import __main__, gc, json, os, resource, signal, sys, tempfile, threading
print(json.dumps({
    "arguments": [sys.argv, sys.orig_argv],
    "path": sys.path,
    "main": [__name__, globals().get("__file__"), __package__, vars(__main__) is globals()],
    "variables": {k: v for k, v in os.environ.items() if not k.startswith(("TEST_F", "PYTHONP"))},
    "folders": [os.getcwd(), tempfile.gettempdir()],
    "handlers": [repr(signal.getsignal(number)) for number in sorted(signal.valid_signals())],
    "signals": [sorted(signal.pthread_sigmask(signal.SIG_BLOCK, [])), signal.set_wakeup_fd(-1)],
    "files": sorted(os.listdir("/proc/self/fd")),
    "streams": [
        [repr(each), repr(each.buffer), each.errors, each.line_buffering, each.write_through]
        for each in (sys.stdin, sys.stdout, sys.stderr)
    ],
    "limits": [os.umask(0), os.nice(0), resource.getrlimit(resource.RLIMIT_NOFILE)],
    "cores": sorted(os.sched_getaffinity(0)),
    "parent": os.getppid(),
    "threads": [each.native_id == os.getpid() for each in threading.enumerate()],
    "collector": [gc.isenabled(), gc.get_threshold(), gc.callbacks],
}))
"""
DRAWS = """
import json, multiprocessing, random, tempfile, numpy, torch
print(json.dumps({
    "torch": torch.nn.Linear(4, 1).weight.tolist(),
    "seed": torch.initial_seed(),
    "numpy": numpy.random.rand(),
    "random": random.random(),
    "file": tempfile.mktemp(),
    "key": multiprocessing.current_process().authkey.hex(),
    "hash": hash("text"),
}))
"""
LAST_WORDS = """
import atexit, ctypes, os, sys, threading
class Cycle:
    def __del__(self):
        os.write(2, b"finalized\\n")
cycle = Cycle()
cycle.itself = cycle
atexit.register(lambda: print("handler", repr(getattr(sys, "last_value", None))))
threading.Thread(target=lambda: (threading.main_thread().join(), print("thread"))).start()
ctypes.CDLL(None).printf(b"buffered by C\\n")
print("buffered")
"""
SIGNALS = """
import os, signal, time
for number in signal.SIGTERM, signal.SIGUSR1, signal.SIGWINCH:
    signal.signal(number, lambda number, _: os.write(1, b"%d\\n" % number))
from gradsum.system.held_signal import accept_release
accept_release()
print(os.getpid(), flush=True)
# If a signal comes just before a sleep starts or resumes, Python runs its handler after that sleep.
for _ in range(6000): time.sleep(0.1)
"""


@pytest.fixture
def processes(tmp_path):
    with closing(Processes(tmp_path, PYTHONUNBUFFERED="")) as processes:
        yield processes


def run(processes, wrapper, words, **env):
    """Return whether a script that starts with IS_FORKED was forked, and its other results."""
    code, out, err = processes.spawn([*wrapper, sys.executable, *words], **env).finish()
    first, _, out = out.partition("\n")
    assert first in ("True", "False"), err
    frames = [line for line in err.splitlines() if not line.startswith("  ")]
    return first == "True", (code, out, frames)


def run_both(processes, wrapper, words, **env):
    """Return the results of a fork and of a new process."""
    is_forked, forked = run(processes, wrapper, words, **env)
    assert is_forked
    is_forked, new = run(processes, wrapper, words, **env, **forks.FRESH)
    assert not is_forked
    return forked, new


@each_way
@pytest.mark.parametrize("command", ["folder/script.py", "-u -m folder.script", "-c", "-P -c"])
def test_the_state_at_the_start(processes, tmp_path, way, command):
    (tmp_path / "folder").mkdir()
    (tmp_path / "folder/script.py").write_text(IS_FORKED + STATE)
    words = [*command.split(), *[IS_FORKED + STATE] * command.endswith("-c"), "a b", "-u"]
    env = {"TMPDIR": str(tmp_path / "folder"), "PYTHONPATH": "modules", "ODD": "a=\N{SNOWMAN}"}
    forked, new = run_both(processes, WAYS[way], words, **env)
    assert json.loads(forked[1]) == json.loads(new[1])
    assert json.loads(forked[1])["folders"] == [str(tmp_path), env["TMPDIR"]]


def test_the_state_that_a_shell_passes_on(processes):
    core = min(os.sched_getaffinity(0))
    lines = f'umask 027; ulimit -Sn 99; trap "" HUP INT; cd /; exec nice taskset -c {core} "$@"'
    forked, new = run_both(processes, ["sh", "-c", lines, "sh"], ["-c", IS_FORKED + STATE])
    assert json.loads(forked[1]) == json.loads(new[1])
    assert json.loads(forked[1])["limits"][0] == 0o027


def test_torch_follows_the_variables_of_the_process(processes):
    script = IS_FORKED + "import torch, torch.distributed.distributed_c10d as c10d\n"
    script += "print(torch.get_num_threads(), hasattr(c10d.rendezvous, '__wrapped__'))"
    env = {"OMP_NUM_THREADS": "2", "GRADSUM_OVERRIDE_BACKEND": "1"}
    forked, new = run_both(processes, [], ["-c", script], **env)
    assert forked == new
    assert run(processes, [], ["-c", script], OMP_NUM_THREADS="1") == (True, (0, "1 False\n", []))


@each_way
def test_ranks_draw_different_numbers(processes, way):
    draws = []
    for rank in "0123":
        is_forked, (_, out, _) = run(processes, WAYS[way], ["-c", IS_FORKED + DRAWS], RANK=rank)
        assert is_forked
        draws.append(json.loads(out))
    hashes = [each.pop("hash") for each in draws]
    assert hashes[1] != hashes[0] != hashes[2]
    counts = {name: len({str(each[name]) for each in draws}) for name in draws[0]}
    assert counts == dict.fromkeys(draws[0], 4)


@each_way
@pytest.mark.parametrize(
    ("ending", "code", "is_orderly"),
    [
        ("pass", 0, True),
        ("sys.exit(300)", 44, True),
        ("sys.exit('text')", 1, True),
        ("raise ValueError(1)", 1, True),
        ("raise KeyboardInterrupt", -signal.SIGINT, True),
        ("os._exit(3)", 3, False),
        ("os.kill(os.getpid(), 15)", -signal.SIGTERM, False),
        ("os.kill(os.getpid(), 9)", -signal.SIGKILL, False),
    ],
)
def test_the_exit(processes, way, ending, code, is_orderly):
    forked, new = run_both(processes, WAYS[way], ["-c", IS_FORKED + LAST_WORDS + ending])
    assert forked == new
    assert forked[0] == code
    assert ("finalized" in forked[2]) == ("buffered by C" in forked[1]) == is_orderly


def test_an_open_file_is_flushed_although_torch_refers_to_the_script(processes, tmp_path):
    script = "import torch; torch.kept = lambda: 0; file = open('log', 'w'); file.write('text')"
    assert run(processes, [], ["-c", IS_FORKED + script]) == (True, (0, "", []))
    assert (tmp_path / "log").read_text() == "text"


def start_waiting(processes, way):
    """Return a process that prints its signals, and the process that runs its script."""
    processes.logs_to_files = True
    env = forks.FRESH if way == "new" else {}
    process = processes.spawn([*WAYS.get(way, []), sys.executable, "-c", SIGNALS], **env)
    until(lambda: process.out.endswith("\n"), LIMIT, lambda: process.tail)
    assert (int(process.out) != process.pid) == (way == "stand-in")
    return process, psutil.Process(int(process.out))


def wait_for_signals(process, *numbers):
    until(lambda: len(process.out.split()) > len(numbers), LIMIT, lambda: process.tail)
    assert tuple(map(int, process.out.split()[1:])) == numbers


@pytest.mark.parametrize("way", ["new", *WAYS])
def test_signals_reach_the_script(processes, way):
    process, script = start_waiting(processes, way)
    assert processes.find_pids("accept_release") == [process.pid]
    process.terminate()
    wait_for_signals(process, signal.SIGTERM)
    process.send_signal(signal.SIGSTOP)
    until(lambda: script.status() == psutil.STATUS_STOPPED, LIMIT)
    process.send_signal(signal.SIGCONT)
    os.killpg(process.pid, signal.SIGWINCH)
    wait_for_signals(process, signal.SIGTERM, signal.SIGWINCH)
    process.kill()
    assert process.wait() == -signal.SIGKILL
    until(lambda: not script.is_running(), LIMIT)


@pytest.mark.parametrize("way", ["new", *WAYS])
def test_a_held_sigterm_is_pending_until_it_is_released(processes, way):
    hold_sigterm()
    try:
        process, script = start_waiting(processes, way)
    finally:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
    process.terminate()
    pids = script.pid, process.pid
    until(lambda: all(has_signal(pid, "ShdPnd", signal.SIGTERM) for pid in pids), LIMIT)
    process.send_signal(signal.SIGUSR1)
    wait_for_signals(process, signal.SIGUSR1)
    release_sigterm(process.pid)
    wait_for_signals(process, signal.SIGUSR1, signal.SIGTERM)
    process.terminate()
    wait_for_signals(process, signal.SIGUSR1, signal.SIGTERM, signal.SIGTERM)


@each_way
def test_a_process_that_a_fork_leaves_behind_is_found(tmp_path, way):
    processes = Processes(tmp_path)
    script = "import os, time, warnings\n"
    script += "warnings.filterwarnings('ignore', 'This process')\n"  # torch has a pool of threads
    script += "if not os.fork(): os.closerange(0, 3); time.sleep(600)"
    assert run(processes, WAYS[way], ["-c", IS_FORKED + script]) == (True, (0, "", []))
    with pytest.raises(AssertionError, match="processes left behind"):
        processes.close()


@pytest.mark.parametrize(
    ("wrapper", "option", "file", "env"),
    [
        ([], "-O", "", {}),
        ([], "-u", "", {"PYTHONHASHSEED": "1"}),
        ([], "-u", "", {"TORCH_LOGS": "+dynamo"}),
        ([], "-u", "", {"TORCH_DEVICE_BACKEND_AUTOLOAD": "0"}),
        ([], "-u", "sitecustomize.py", {"PYTHONPATH": "."}),
        ([], "-u", "numpy.py", {}),
        (["sh", "-c", 'exec "$@" 7</dev/null', "sh"], "-u", "", {}),
        (["env"], "-u", "", forks.WITHOUT_STAND_INS),
    ],
)
def test_a_process_is_new_if_a_fork_could_differ(processes, tmp_path, wrapper, option, file, env):
    (tmp_path / (file or "other.py")).write_text("import sys; print('ran', file=sys.stderr)")
    errors = ["ran"] if file == "sitecustomize.py" else []
    assert run(processes, wrapper, [option, "-c", IS_FORKED], **env) == (False, (0, "", errors))


@each_way
@pytest.mark.fresh
def test_the_marker_turns_forks_off(processes, way):
    assert run(processes, WAYS[way], ["-c", IS_FORKED]) == (False, (0, "", []))
