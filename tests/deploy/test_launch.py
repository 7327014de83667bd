"""The launcher, with real processes and stub daemons: codes, output, and that nothing is left."""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import pty
import select
import shlex
import signal
import subprocess
import sys
import termios
import time
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from gradsum.deploy.service.child_processes import Child
from gradsum.settings.node_files import EVICTED
from tests.deploy.stub_launchers import StubLaunchers
from tests.support.polling import until
from tests.support.processes import LIMIT, Process, interruptible

END = "import os, pathlib; pathlib.Path(os.environ['STUB_FOLDER'], 'end').touch()\n"


@pytest.fixture
def stubs(tmp_path: Path) -> Iterator[StubLaunchers]:
    stubs = StubLaunchers(tmp_path)
    yield stubs
    stubs.close()


def test_output_is_prefixed_per_rank_and_stream(stubs: StubLaunchers) -> None:
    code = "import os, sys; print('out', os.environ['RANK']); print('err', file=sys.stderr)"
    status, out, err = stubs.python(code, workers=2).finish()
    assert status == 0
    assert sorted(out.splitlines()) == ["[w0] out 0", "[w1] out 1"]
    assert sorted(err.splitlines()) == ["[w0] err", "[w1] err"]


def test_long_interleaved_lines_stay_whole(stubs: StubLaunchers) -> None:
    code = "import os\nfor i in range(300): print(os.environ['RANK'] * 3000)"
    status, out, _ = stubs.python(code, workers=2).finish()
    assert status == 0
    assert set(out.splitlines()) == {"[w0] " + "0" * 3000, "[w1] " + "1" * 3000}
    assert len(out.splitlines()) == 600


def test_last_line_without_end_is_shown(stubs: StubLaunchers) -> None:
    _, out, _ = stubs.python("import os; os.write(1, b'a\\nb')").finish()
    assert out == "[w0] a\n[w0] b\n"


def test_what_a_script_prints_is_shown_at_once_also_behind_a_shell(
    stubs: StubLaunchers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    (stubs.folder / "train.py").write_text("import os\nprint('step 1')\nos._exit(0)\n")
    process = stubs.start("sh", "-c", f"{sys.executable} train.py; true")
    assert process.finish()[1] == "[w0] step 1\n", "it was still in a buffer"


def test_bytes_that_are_no_text_pass_through(stubs: StubLaunchers) -> None:
    process = stubs.python("import os; os.write(1, bytes([255, 254, 10]))")
    assert process.stdout is not None
    with open(process.stdout.fileno(), "rb", closefd=False) as raw:
        assert raw.read() == b"[w0] \xff\xfe\n"


def test_values_arguments_and_interpreter_arrive_unchanged(stubs: StubLaunchers) -> None:
    code = (
        "import json, os, sys\n"
        "e = {k: os.environ.get(k) for k in ('FOO.BAR', 'MSG')}\n"
        "print(json.dumps([e, sys.argv[1:], sys.executable, os.getcwd()]))"
    )
    argument, message = "--x=a b", 'a\n b\n"c"=d'
    variables: dict[str, Any] = {"FOO.BAR": "1", "MSG": message}
    process = stubs.start(sys.executable, "-c", code, argument, "'", **variables)
    _, out, _ = process.finish()
    values = json.loads(out.removeprefix("[w0] "))
    assert values == [
        {"FOO.BAR": "1", "MSG": message},
        [argument, "'"],
        sys.executable,
        str(stubs.folder),
    ]


def test_rank_variables_win_over_inherited_ones(stubs: StubLaunchers) -> None:
    names = (
        "RANK",
        "WORLD_SIZE",
        "LOCAL_RANK",
        "LOCAL_WORLD_SIZE",
        "MASTER_ADDR",
        "GRADSUM_COORDINATOR",
        "GRADSUM_RANK",
        "TORCHELASTIC_RUN_ID",
    )
    code = f"import os; print(*[os.environ.get(n) for n in {names}])"
    inherited = dict.fromkeys(names, "77")
    _, out, _ = stubs.python(code, workers=2, **inherited).finish()
    tail = "127.0.0.1 127.0.0.1:1234 None default"
    assert sorted(out.splitlines()) == [f"[w{r}] {r} 2 {r} 2 {tail}" for r in (0, 1)]


def test_threads_are_limited_only_for_several_workers(
    stubs: StubLaunchers, monkeypatch: pytest.MonkeyPatch
) -> None:
    code = "import os; print(os.environ.get('OMP_NUM_THREADS'))"
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    assert sorted(stubs.python(code, workers=2).finish()[1].split()) == ["1", "1", "[w0]", "[w1]"]
    assert stubs.python(code).finish()[1] == "[w0] None\n"
    assert stubs.python(code, workers=2, OMP_NUM_THREADS="3").finish()[1].count("3") == 2


def test_first_failing_rank_gives_the_code_and_ends_the_others(stubs: StubLaunchers) -> None:
    code = (
        "import os, sys, time\nif os.environ['RANK'] == '1': raise SystemExit(7)\ntime.sleep(600)"
    )
    start = time.monotonic()
    status, _, err = stubs.python(code, workers=3, servers=1).finish()
    assert status == 7
    assert time.monotonic() - start < 15
    assert err.count("gradsum launch: rank 1 failed with exit code 7") == 1
    assert not stubs.find_pids()


def test_the_cause_is_found_behind_the_rank_within_a_node(stubs: StubLaunchers) -> None:
    text = "[rank7]: gradsum.errors.Unreachable: no answer\n[rank7]:   hint: start it"
    status, _, err = stubs.python(f"raise SystemExit({text!r})").finish()
    assert status == 3
    assert err.splitlines()[-1].endswith("exit code 1: gradsum.errors.Unreachable: no answer")


def test_leaving_is_remembered_through_a_long_output() -> None:
    child = Child("w0", "rank 0", daemon=False, process=SimpleNamespace(returncode=0))
    assert not child.left
    for line in [b"leaving the job as asked"] + [b"saving"] * 100:
        child.record_line(line)
    assert child.left


def test_exception_is_named_and_its_traceback_shown_once(stubs: StubLaunchers) -> None:
    code = (
        "import os, time\nif os.environ['RANK'] == '1': raise ValueError('boom')\ntime.sleep(600)"
    )
    status, _, err = stubs.python(code, workers=3, servers=1).finish()
    assert status == 1
    assert err.count("Traceback") == 1
    assert err.splitlines()[-1] == (
        "gradsum launch: rank 1 failed with exit code 1: ValueError: boom"
    )


def test_killed_rank_gives_137(stubs: StubLaunchers) -> None:
    code = (
        "import os, signal, time\n"
        "if os.environ['RANK'] == '1': os.kill(os.getpid(), signal.SIGKILL)\n"
        "time.sleep(600)"
    )
    status, _, err = stubs.python(code, workers=3).finish()
    assert status == 137
    assert "rank 1 was killed by SIGKILL (out of memory?), exit code 137" in err


def test_an_evicted_rank_that_the_launcher_kills_is_not_said_to_lack_memory(stubs) -> None:
    code = (
        "import os, pathlib, time\n"
        f"pathlib.Path(os.environ['GRADSUM_NODE'], {EVICTED!r}).touch()\n"
        "time.sleep(600)"
    )
    status, _, err = stubs.python(code, workers=1).finish()
    assert status == 137
    assert "rank 0 was killed by SIGKILL, exit code 137" in err


def test_crashed_server_ends_the_job_and_is_named(stubs: StubLaunchers) -> None:
    code = (
        "import os, pathlib, time\n"
        "pathlib.Path(os.environ['STUB_FOLDER'], 'crash').touch()\n"
        "time.sleep(600)"
    )
    status, _, err = stubs.python(code, workers=2, servers=1, STUB_SERVER="crash").finish()
    assert status == 137
    assert "gradsum launch: server 0 (pid" in err
    assert "was killed by SIGKILL" in err


def test_a_victim_that_ends_first_is_not_blamed(stubs: StubLaunchers) -> None:
    code = (
        "import os, pathlib, sys, time\n"
        "flag = pathlib.Path(os.environ['STUB_FOLDER'], 'flag')\n"
        "if os.environ['RANK'] == '0':\n"
        "    flag.touch()\n"
        "    sys.exit('gradsum.errors.PeerLost: rank 1 is gone')\n"
        "while not flag.exists(): time.sleep(0.01)\n"
        "time.sleep(0.5)\n"
        "sys.exit(7)"
    )
    status, _, err = stubs.python(code, workers=2, servers=1).finish()
    assert status == 7
    assert err.count("gradsum launch:") == 1
    assert "rank 1 failed with exit code 7" in err


@pytest.mark.parametrize(
    ("code", "line", "victim"),
    [
        (1, "[server] 10:00:00.000 INFO server: job 'digits' failed", True),
        (1, "Traceback (most recent call last):", False),
        (4, "Traceback (most recent call last):", True),
    ],
)
def test_a_daemon_that_an_exception_has_ended_is_no_victim(
    code: int, line: str, victim: bool
) -> None:
    process: Any = SimpleNamespace(returncode=code)
    child = Child("relay", "the relay", daemon=True, process=process, tail=deque([line]))
    assert child.victim is victim


def test_job_ends_with_zero_and_no_error_lines(stubs: StubLaunchers) -> None:
    code = END + "print('done')"
    status, out, err = stubs.python(code, workers=2, servers=2).finish()
    assert status == 0
    assert sorted(out.splitlines()) == ["[w0] done", "[w1] done"]
    assert err == ""


def test_daemons_are_told_to_end_after_the_last_worker(stubs: StubLaunchers) -> None:
    start = time.monotonic()
    process = stubs.python("pass", servers=1)
    assert process.finish()[0] == 0
    assert time.monotonic() - start < 10


def test_a_daemon_that_fails_fails_the_job(stubs: StubLaunchers) -> None:
    code = END + "import time; time.sleep(60)"
    status, _, err = stubs.python(code, servers=1, STUB_SERVER="fail").finish()
    assert status == 1
    assert "gradsum launch: server 0 (pid" in err
    assert "failed with exit code 1" in err


def test_a_coordinator_that_cannot_bind_ends_the_launch_at_once(stubs: StubLaunchers) -> None:
    start = time.monotonic()
    status, _, err = stubs.python(END, servers=1, STUB_COORDINATOR="busy").finish()
    assert status == 2
    assert time.monotonic() - start < 5
    assert "failed with exit code 2: gradsum: cannot listen" in err


def test_a_coordinator_that_never_gets_ready_has_a_deadline(stubs: StubLaunchers) -> None:
    status, _, err = stubs.python(END, servers=1, STUB_COORDINATOR="mute").finish()
    assert status == 1
    assert "not ready after 3 s" in err


def test_daemons_are_quiet_unless_asked(stubs: StubLaunchers) -> None:
    _, out, err = stubs.python(END, servers=1).finish()
    assert "ready" not in out + err
    (stubs.folder / "end").unlink()
    for path in stubs.folder.glob("*-is-up"):
        path.unlink()
    wait = "import glob, time\nwhile len(glob.glob('*-is-up')) < 2: time.sleep(0.01)\n"
    _, out, err = stubs.python(END + wait, servers=1, STUB_VERBOSE="1").finish()
    assert "[coordinator] coordinator ready" in err
    assert "[s0] server ready" in err
    assert "[s0] log line" in err, "a line that names its speaker gets no second name"
    assert "ready" not in out


TREE = """
import os, signal, subprocess, sys, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
child = subprocess.Popen(["sleep", "600"], start_new_session=True)
print("up", flush=True)
end = time.monotonic() + 1.5
while time.monotonic() < end: time.sleep(0.01)
signal.signal(signal.SIGTERM, signal.SIG_DFL)
time.sleep(600)
"""


def _start_tree(stubs: StubLaunchers, **options: Any) -> Process:
    """Workers behind a shell, each with a grandchild in a session of its own; all are up."""
    (stubs.folder / "train.py").write_text(TREE)
    shell = f"{sys.executable} train.py & wait; true"
    process = stubs.start("bash", "-c", shell, workers=2, servers=1, **options)
    assert process.stdout is not None
    for _ in range(2):
        assert "up" in process.stdout.readline()
    until(lambda: len(stubs.find_pids()) >= 9, LIMIT, "the server is up too")
    return process


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 143), (signal.SIGINT, 130)])
def test_a_signal_leaves_no_descendant(stubs: StubLaunchers, number: int, code: int) -> None:
    process = _start_tree(stubs, grace=3.0)
    start = time.monotonic()
    process.send_signal(number)
    status, _, err = process.finish()
    assert status == code
    assert time.monotonic() - start < 8
    assert not stubs.find_pids()
    assert signal.Signals(number).name in err


AGAIN = """
import os, pathlib, sys, time
up = pathlib.Path("up")
if os.environ["RANK"] == "1":
    while not up.exists(): time.sleep(0.01)
elif "GRADSUM_RESTART_COUNT" in os.environ:
    up.touch()
    time.sleep(1.0)
    print("saved")
else:
    sys.exit(7)
"""


def test_a_worker_that_was_started_again_may_end_long_after_the_others(
    stubs: StubLaunchers,
) -> None:
    """It may have the lowest rank, and write the last checkpoint."""
    options = {"STUB_LEAST": "1", "STUB_RESTARTS": "1"}
    process = stubs.python(AGAIN, workers=2, servers=1, grace=0.2, **options)
    status, out, err = process.finish()
    assert status == 0
    assert "starting it again" in err
    assert "[w0] saved" in out


def test_the_only_worker_here_is_started_again(stubs: StubLaunchers) -> None:
    """The others of its job run on other machines."""
    program = 'import os, sys; sys.exit("GRADSUM_RESTART_COUNT" not in os.environ)'
    process = stubs.python(program, workers=1, servers=1, STUB_LEAST="1", STUB_RESTARTS="1")
    status, _, err = process.finish()
    assert status == 0, err
    assert "rank 0 failed with exit code 1; starting it again" in err


APART = """
import os, pathlib, sys, time
rank, first = int(os.environ["RANK"]), int(sys.argv[1])
def until(done):
    while not done(): time.sleep(0.01)
if rank == first:
    pathlib.Path("pid.new").write_text(str(os.getpid()))
    os.rename("pid.new", "pid")
else:
    until(pathlib.Path("pid").exists)
    process = pathlib.Path("/proc", pathlib.Path("pid").read_text())
    until(lambda: not process.exists())
sys.exit(7 * rank)
"""


@pytest.mark.parametrize(("first", "code"), [(0, 7), (1, 0)])
def test_the_last_worker_that_fails_fails_the_command_and_no_other_of_an_elastic_job(
    stubs: StubLaunchers, first: int, code: int
) -> None:
    """Rank 1 fails: when it is the last one here nobody can go on without it."""
    command = (sys.executable, "-c", APART, str(first))
    process = stubs.start(*command, workers=2, servers=1, STUB_LEAST="1")
    status, _, err = process.finish()
    assert status == code
    assert "rank 1 failed with exit code 7" in err
    assert ("the job continues without it" in err) is (code == 0)


ASKED = """
import os, signal, subprocess, sys, time
def save(number, frame): print("saved", signal.Signals(number).name); os._exit(0)
signal.signal(signal.SIGUSR1, save)
signal.signal(signal.SIGUSR2, save)
if not os.fork(): time.sleep(600)  # as a loader of data: it has the handler, but nothing to save
print("up", flush=True)
while True: time.sleep(0.1)  # a handler may have to wait for the end of a sleep
"""


@pytest.mark.parametrize("number", [signal.SIGUSR1, signal.SIGUSR2])
def test_slurms_warning_before_a_job_is_requeued_reaches_the_workers(
    stubs: StubLaunchers, number: signal.Signals
) -> None:
    (stubs.folder / "train.py").write_text(ASKED)
    process = stubs.start("sh", "-c", f"{sys.executable} -u train.py; true", workers=2)
    assert process.stdout is not None
    assert sorted(process.stdout.readline() for _ in range(2)) == ["[w0] up\n", "[w1] up\n"]
    process.send_signal(number)
    status, out, _ = process.finish()
    assert sorted(out.splitlines()) == [f"[w{rank}] saved {number.name}" for rank in (0, 1)]
    assert status == 0


def test_slurms_warning_ends_no_worker_that_does_not_know_it(stubs: StubLaunchers) -> None:
    process = stubs.python("import time; print('up'); time.sleep(600)")
    assert process.stdout is not None and process.stderr is not None
    assert process.stdout.readline() == "[w0] up\n"
    process.send_signal(signal.SIGUSR1)
    said = "gradsum launch: SIGUSR1 has no effect: no worker handles it\n"
    assert process.stderr.readline() == said
    process.send_signal(signal.SIGTERM)
    assert process.finish()[0] == 143


def test_an_error_is_named_without_the_prefix_that_torch_gives_every_line(
    stubs: StubLaunchers,
) -> None:
    code = (
        "import os, sys\n"
        "for line in ('Traceback (most recent call last):', '  File \"train.py\"',"
        " 'RuntimeError: Got the following error when running the callback: PeerLost: rank 1 left',"
        " '  hint: stop together'):\n"
        "    print('[rank0]: ' + line, file=sys.stderr)\n"
        "sys.exit(1)"
    )
    status, _, err = stubs.python(code).finish()
    assert status == 4, "a member was lost"
    assert "[w0] Traceback (most recent call last):\n" in err
    assert err.splitlines()[-1].endswith("running the callback: PeerLost: rank 1 left")


LOADED = """
import signal, subprocess
loader = subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
print("up", flush=True)
signal.sigwait([signal.SIGTERM])
try:
    print("the loader ended with", loader.wait(0.5))
except subprocess.TimeoutExpired:
    print("the last batch is", loader.communicate("7")[0])
"""


@pytest.mark.parametrize("before", ["", "trap : TERM; "], ids=["direct", "shell"])
def test_e6_a_worker_that_is_asked_to_end_keeps_its_children_until_it_has(
    stubs: StubLaunchers, before: str
) -> None:
    """As a rank does that leaves in peace, and still needs batches. The shell waits for its child,
    and hands no signal on."""
    (stubs.folder / "train.py").write_text(LOADED)
    program = ("bash", "-c", f"{before}{sys.executable} train.py; true")
    process = stubs.start(*(program if before else (sys.executable, "train.py")))
    assert process.stdout is not None
    assert "up" in process.stdout.readline()
    process.terminate()
    status, out, _ = process.finish()
    assert status == 143
    assert "the last batch is 7" in out


def test_a_second_interrupt_kills_at_once(stubs: StubLaunchers) -> None:
    process = _start_tree(stubs, grace=10 * LIMIT, STUB_SERVER="deaf")
    process.send_signal(signal.SIGINT)
    assert process.stderr is not None
    while "SIGINT" not in process.stderr.readline():
        pass
    process.send_signal(signal.SIGINT)
    assert process.finish()[0] == 130
    assert not stubs.find_pids()


def test_an_interrupt_right_after_the_note_is_the_second(stubs: StubLaunchers) -> None:
    process = _start_tree(stubs, grace=10 * LIMIT, STUB_SERVER="deaf", STUB_AGAIN="1")
    process.send_signal(signal.SIGINT)
    assert process.finish()[0] == 130
    assert not stubs.find_pids()


def test_a_killed_launcher_takes_its_children_along(stubs: StubLaunchers) -> None:
    process = stubs.python("import time; print('up'); time.sleep(600)", workers=2, servers=2)
    assert process.stdout is not None
    for _ in range(2):
        assert "up" in process.stdout.readline()
    process.kill()
    until(lambda: not stubs.find_pids(), limit=5.0)


def test_a_daemon_that_ignores_sigterm_is_killed_after_the_grace_period(
    stubs: StubLaunchers,
) -> None:
    code = "import sys; sys.exit(5)"
    status, _, _ = stubs.python(code, servers=1, STUB_SERVER="deaf", grace=1.0).finish()
    assert status == 5
    assert not stubs.find_pids()


def test_orphans_of_a_successful_job_are_killed(stubs: StubLaunchers) -> None:
    code = END + "import subprocess; subprocess.Popen(['sleep', '600'], start_new_session=True)"
    status, _, _ = stubs.python(code, servers=1).finish()
    assert status == 0
    assert not stubs.find_pids()


def test_a_reader_that_goes_away_does_not_end_the_job(stubs: StubLaunchers) -> None:
    code = "import os\nfor i in range(20000): print(i)\nopen('finished', 'w').close()"
    process = stubs.python(code, PYTHONUNBUFFERED="")
    assert process.stdout is not None
    process.stdout.readline()
    process.stdout.close()
    assert process.wait(LIMIT) == 0
    assert (stubs.folder / "finished").exists()


def test_what_a_killed_launcher_left_behind_is_removed_by_the_next(stubs: StubLaunchers) -> None:
    """Only that: another one may be running, of this release or an older one."""
    (stubs.folder / "gradsum-launch-old").mkdir()
    there = {"TMPDIR": str(stubs.folder)}
    folders = lambda: {path.name for path in stubs.folder.glob("gradsum-launch-*")}  # noqa: E731
    first, second = (
        stubs.python("print('up'); import time; time.sleep(600)", servers=1, **there) for _ in "ab"
    )
    for process in (first, second):
        assert process.stdout is not None
        assert "up" in process.stdout.readline()
    assert len(folders()) == 3
    first.kill()
    first.wait(LIMIT)
    assert stubs.python("pass", servers=1, **there).finish()[0] == 0
    assert len(folders()) == 2
    second.terminate()
    assert second.finish()[0] == 143
    assert folders() == {"gradsum-launch-old"}


@pytest.mark.parametrize(
    ("error", "code"),
    [("PeerLost", 4), ("Unreachable", 3), ("ConfigError", 2), ("StallTimeout", 1), (None, 7)],
)
def test_an_error_of_gradsum_that_ends_a_worker_gives_the_code_that_commands_have_for_it(
    stubs: StubLaunchers, error: str | None, code: int
) -> None:
    """When rank 1 is lost on another machine, for example."""
    fail = f"from gradsum.errors import {error}; raise {error}('rank 1 is gone', hint='look there')"
    status, _, err = stubs.python(fail if error else "raise SystemExit(7)").finish()
    assert status == code, err
    assert f"gradsum launch: rank 0 failed with exit code {1 if error else 7}" in err


ASKS = """
import os, sys
try:
    answer = input("your name? ")
except EOFError:
    answer = "nothing"
print(os.environ["RANK"], "got", answer)
"""


def test_one_worker_has_the_standard_input(stubs: StubLaunchers) -> None:
    process = stubs.spawn(
        stubs.words(sys.executable, "-c", ASKS, workers=2),
        subprocess.PIPE,
        STUB_FOLDER=str(stubs.folder),
    )
    out, _ = process.communicate("Ada\n", timeout=LIMIT)
    assert process.returncode == 0
    assert sorted(out.splitlines()) == [
        "[w0] your name? 0 got Ada",
        "[w1] your name? 1 got nothing",
    ]


class Terminal:
    """A terminal whose shell runs the launcher."""

    def __init__(self, stubs: StubLaunchers, command: str) -> None:
        self._terminate_all, there = pty.openpty()
        self._shell = subprocess.Popen(
            ["bash", "-c", command],
            stdin=there,
            stdout=there,
            stderr=there,
            cwd=stubs.folder,
            env=os.environ | stubs.marker | {"STUB_FOLDER": str(stubs.folder)},
            start_new_session=True,
            preexec_fn=self._control,
        )
        os.close(there)
        self.shown = ""

    @staticmethod
    def _control() -> None:
        interruptible()
        fcntl.ioctl(0, termios.TIOCSCTTY, 0)

    def reads(self, text: str) -> None:
        """Wait until the screen has shown a text; what came before is forgotten."""
        deadline = time.monotonic() + LIMIT
        while text not in self.shown:
            left = deadline - time.monotonic()
            assert select.select([self._terminate_all], [], [], max(left, 0))[0], self.shown
            self.shown += os.read(self._terminate_all, 1 << 16).decode()
        self.shown = self.shown.partition(text)[2]

    def types(self, text: str) -> None:
        os.write(self._terminate_all, text.encode())

    def close(self) -> int:
        """The shell's exit code."""
        with contextlib.suppress(OSError):  # the other end is closed
            while os.read(self._terminate_all, 1 << 16):
                pass
        os.close(self._terminate_all)
        return self._shell.wait(LIMIT)


def test_a_worker_that_stops_at_a_breakpoint_shows_its_prompt_and_obeys(
    stubs: StubLaunchers,
) -> None:
    (stubs.folder / "train.py").write_text("secret = 41\nbreakpoint()\nprint('on with', secret)\n")
    terminal = Terminal(stubs, shlex.join(stubs.words(sys.executable, "-u", "train.py")))
    terminal.reads("[w0] (Pdb) ")
    terminal.types("p secret + 1\n")
    terminal.reads("42")
    terminal.reads("(Pdb) ")
    terminal.types("!secret = 7\n")
    terminal.reads("(Pdb) ")
    terminal.types("c\n")
    terminal.reads("on with 7")
    assert terminal.close() == 0


@pytest.mark.parametrize(("given", "found"), [("", "1"), ("PYTHON_BASIC_REPL=", "")])
def test_the_worker_at_the_terminal_has_no_line_editor_by_default(
    stubs: StubLaunchers, given: str, found: str
) -> None:
    code = "import os; print([os.environ['PYTHON_BASIC_REPL']])"
    job = shlex.join(stubs.words(sys.executable, "-c", code))
    terminal = Terminal(stubs, f"unset PYTHON_BASIC_REPL; {given} {job}")
    terminal.reads(f"[w0] {[found]}")
    assert terminal.close() == 0


def test_a_job_in_the_background_leaves_the_terminal_to_the_shell_and_runs(
    stubs: StubLaunchers,
) -> None:
    job = shlex.join(stubs.words(sys.executable, "-u", "-c", ASKS))
    terminal = Terminal(stubs, f"set -m; {job} & wait -f $!; read line; echo shell got $line")
    terminal.reads("0 got nothing")
    terminal.types("this\n")
    terminal.reads("shell got this")
    assert terminal.close() == 0


def test_a_program_that_cannot_start_is_named(stubs: StubLaunchers) -> None:
    status, _, err = stubs.start("/nowhere/train", servers=1).finish()
    assert status != 0
    assert "/nowhere/train" in err
