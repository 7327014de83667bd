"""A launcher learns why a worker has ended from its record, whatever the script prints."""

import os
import shlex
import socket
import sys
from pathlib import Path

import pytest

from gradsum.deploy.service.child_processes import spawn
from gradsum.deploy.service.node import NodeDirectory
from gradsum.proto.transport.ports import find_lasting_port
from gradsum.settings import exit_record
from gradsum.settings.exit_record import ExitRecord, RecordWriter, read_record
from gradsum.settings.node_files import FAILOVER_VARIABLE
from tests.support.daemons import QUICK, START, Daemons
from tests.support.polling import until

WORKER = sys.executable, str(Path(__file__).with_name("ending_worker.py"))
FACTS = """is_leaving victim has_lost_job stopped has_missed_start has_failed_in_node
    failed_to_preload""".split()
LOST = "victim has_lost_job"
CATCH = "try: fail()\nexcept errors.PeerLost: "
GLOO = "raise RuntimeError('[gloo/transport/tcp/pair.cc:547] Connection closed by peer')"
STOP = "job j was stopped by the command gradsum stop"
long = pytest.mark.long


@pytest.fixture
def run_worker(tmp_path):
    def run(code, **variables):
        env = os.environ | NodeDirectory(tmp_path).open_notes() | variables
        env[exit_record.VARIABLE] = str(tmp_path / "exit")
        env["GRADSUM_COORDINATOR"] = f"127.0.0.1:{silent.getsockname()[1]}"
        child = spawn([*WORKER, code], env, label="w0", name="rank 0", daemon=False)
        for line in child.process.communicate(timeout=START)[1].splitlines():
            child.record_line(line)
        return child

    with socket.create_server(("127.0.0.1", 0)) as silent:
        yield run


@pytest.fixture
def job(tmp_path):
    job = Daemons(tmp_path, **QUICK)
    yield job
    job.kill()


ENDINGS = {
    "leaves": ("sys.stderr.close(); leave()", "is_leaving", 0),
    "has no descriptor left": (
        "import resource; resource.setrlimit(resource.RLIMIT_NOFILE, (3, 3)); leave()",
        "is_leaving",
        0,
    ),
    "loses a peer": ("fail()", LOST, 4),
    "loses the coordinator": ("fail('Unreachable')", "has_lost_job", 3),
    "is evicted": ("fail('Evicted')", "", 4),
    "is stopped": (f"fail('GradsumError', {STOP!r})", "stopped", 1),
    "misses the start": ("fail('StallTimeout', 'the job did not start')", "has_missed_start", 1),
    "has a bad setting": ("sys.excepthook = print; config.load({'lease': 'x'}, {})", "", 2),
    "fails in its node": (GLOO, "has_failed_in_node", 1),
    "exits in its hook": ("sys.excepthook = lambda *_: os._exit(1); fail()", "has_lost_job", 1),
    "catches and exits": (CATCH + "session.close(); sys.exit(1)", "has_lost_job", 1),
    "chooses a code, which 0.5 passes on": (CATCH + "session.close(); sys.exit(7)", "", 7),
    "raises another": (CATCH + "raise ValueError", LOST, 4),
    "hides it, which 0.5 restarts": (CATCH + "raise ValueError from None", "has_lost_job", 1),
    "gets it from torch": ("lose(); raise RuntimeError('callback: PeerLost: gone')", LOST, 4),
    "has a later bug": ("sys.excepthook = print\n" + CATCH + "pass\n1 / 0", "", 1),
    "has trained on": ("errors.PeerLost('x'); session.pass_fence_point(); sys.exit(1)", "", 1),
    "has a fork": ("if not os.fork(): raise errors.PeerLost('x')\nos.wait(); os._exit(1)", "", 1),
}


@pytest.mark.parametrize(("code", "facts", "status"), ENDINGS.values(), ids=ENDINGS)
def test_the_record_says_why_a_silent_worker_has_ended(run_worker, code, facts, status):
    child = run_worker(f"hide()\n{code}")
    assert [fact for fact in FACTS if getattr(child, fact)] == facts.split(), child.cause
    assert (child.launcher_code if child.code else 0) == status


@pytest.mark.parametrize(("handler", "status"), [("pass", 1), ("traceback.print_exc()", 4)])
def test_a_script_that_catches_a_loss_keeps_the_exit_code_of_0_5(run_worker, handler, status):
    child = run_worker(f"import traceback\n{CATCH}{handler}; sys.exit(1)")
    assert child.has_lost_job and child.launcher_code == status


@pytest.mark.parametrize(("handler", "status"), [("pass", 1), ("traceback.print_exc()", 4)])
def test_so_does_one_that_catches_it_from_ddp(run_worker, handler, status):
    backward = "lose(); raise RuntimeError('callback: PeerLost: gone')"
    child = run_worker(f"import traceback\ntry: {backward}\nexcept Exception: {handler}; exit(1)")
    assert child.launcher_code == status


@pytest.mark.parametrize(("kind", "status"), [("PeerLost", 4), ("Unreachable", 1)])
def test_so_does_one_that_reports_it_and_later_raises_its_own_error(run_worker, kind, status):
    report = f"import traceback\ntry: fail({kind!r})\nexcept Exception: traceback.print_exc()"
    child = run_worker(f"{report}\nsession.close(); raise RuntimeError('unfinished')")
    assert child.has_lost_job and child.launcher_code == status


@pytest.mark.parametrize("end", ["os._exit(1)", "raise RuntimeError(PHRASES)"])
def test_printed_phrases_do_not_count(run_worker, end):
    child = run_worker(f"print(PHRASES, file=sys.stderr); {end}")
    assert "leaving the job as asked" in child.tail
    assert not [fact for fact in FACTS if getattr(child, fact)] and child.launcher_code == 1


@pytest.mark.parametrize(
    ("code", "is_quiet"),
    [
        ("fail()", True),
        ("fail('Refused', 'the coordinator was stopped by --failover, since')", True),
        (GLOO, True),
        (CATCH + "1 / 0", False),
        ("try: 1 / 0\nfinally: fail()", False),
    ],
)
def test_with_failover_only_bugs_print_a_traceback(run_worker, code, is_quiet):
    child = run_worker(code, **{FAILOVER_VARIABLE: "1"})
    assert child.code == 1 and child.crashed != is_quiet
    assert child.record.withheld.startswith("Traceback") == is_quiet


def test_a_record_needs_either_the_directory_or_the_memfd(tmp_path):
    (tmp_path / "full").touch()  # nothing can be created below it
    record, notes = ExitRecord(("leaving",)), NodeDirectory(tmp_path).open_notes()
    for folder, more, found in ("full", notes, record), ("gone", {}, record), ("full", {}, None):
        env = {exit_record.VARIABLE: str(tmp_path / folder / "exit"), **more}
        assert RecordWriter(env).write(record) == bool(found)
        RecordWriter(env).write(ExitRecord())  # a wrapper's next script
        assert read_record(env) == found


@pytest.mark.parametrize(("code", "status"), [("leave()", 75), ("session.close()", 0)])
def test_only_a_finished_script_is_reported_as_finished(job, code, status):
    code = f"import shutil; shutil.rmtree(settings.node); {code}; print(PHRASES)"
    wrapper = shlex.join([*WORKER, code]) + " >&2 2>/dev/null; exit $?"
    words = "launch --standalone --min-workers 1 --leave-exit-code 75 --finished-file finished --"
    launcher = job.gradsum(*words.split(), "sh", "-c", wrapper)
    assert launcher.wait(START) == status, launcher.tail
    assert (job.folder / "finished").exists() == (status == 0)


@pytest.mark.parametrize("first", ["fail()", "(hide(), fail())"])
def test_a_worker_whose_job_is_over_is_not_restarted(job, first):
    words = "launch --standalone --min-workers 1 --max-restarts 1 --".split()
    code = f"session.close() if settings.restart_count else {first}"
    launcher = job.gradsum(*words, *WORKER, code)
    assert launcher.wait(START) == 4, launcher.tail


@long
def test_each_preloaded_start_has_its_own_record(job):
    words = "launch --standalone --min-workers 1 --max-restarts 1 --leave-exit-code 75".split()
    code = "hide(); leave() if settings.restart_count else 1 / 0"
    launcher = job.gradsum(*words, "--preload=json", "--", *WORKER, code)
    assert launcher.wait(START) == 75 and "ZeroDivisionError" in launcher.err, launcher.tail
    (job.folder / "bad.py").write_text("import io, sys; sys.stderr = io.StringIO(); 1 / 0")
    launcher = job.gradsum(*words, "--preload=bad", "--", sys.executable, "-c", "pass")
    assert launcher.wait(START) == 2 and "again" not in launcher.err, launcher.tail


@pytest.mark.parametrize(
    ("size", "lost"), [(2, 0), pytest.param(8, 0, marks=long), pytest.param(8, 1, marks=long)]
)
def test_a_failover_takes_a_few_calm_lines(job, size, lost):
    listed = ",".join(f"127.0.0.1:{find_lasting_port()}" for _ in range(2))
    words = f"launch --serve --job=j --failover={listed} --nnodes=2 --nproc-per-node={size}".split()
    words.append(f"--min-workers={size * (1 + lost)}")
    worker = sys.executable, str(Path(__file__).with_name("barrier_worker.py"))
    launchers = [job.gradsum(*words, f"--node-rank={rank}", "--", *worker) for rank in range(2)]
    survivor = launchers[1 - lost]
    until(lambda: survivor.out.count("running 0") == size, START, lambda: survivor.tail)
    before = len(survivor.err)
    launchers[lost].kill()
    until(
        lambda: ("start 1" if lost else "running 1") in survivor.out, START, lambda: survivor.tail
    )
    text = survivor.err[before:]
    alarms = "Traceback", "ERROR", "--journal", "--bind", "has gaps", "goes on", "flight record"
    assert not [alarm for alarm in alarms if alarm in text], text
    assert text.count("has been silent") <= 3 and text.count("WARNING") <= 6, text
