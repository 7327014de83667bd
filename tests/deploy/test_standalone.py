"""The launcher with the real coordinator, servers and workers, and daemons started by hand."""

from __future__ import annotations

import os
import signal
import socket
import time
from pathlib import Path

import psutil
import pytest

from tests.support.polling import until
from tests.support.processes import Process, Processes

MEMBER = str(Path(__file__).with_name("member.py"))

pytestmark = pytest.mark.fresh  # these tests are about how processes start and end


def standalone(
    processes: Processes, *acts: str, workers: int = 2, servers: int = 2, options: str = ""
) -> Process:
    words = ("launch", "--standalone", "--nproc-per-node", str(workers), "--servers", str(servers))
    return processes.gradsum(*words, *options.split(), "--", "python", MEMBER, *acts)


def service(processes: Processes, workers: int, port: int = 0) -> tuple[str, Process, Process]:
    """A coordinator and one server, started by hand; the address and both processes."""
    file = processes.folder / "address"
    file.unlink(missing_ok=True)
    sizes = ("--workers", str(workers), "--servers", "1")
    coordinator = processes.gradsum(
        "coordinator", "--bind", f"127.0.0.1:{port}", *sizes, "--port-file", str(file)
    )
    until(file.exists, limit=60.0, what="the coordinator's port file")
    address = file.read_text().strip()
    server = processes.gradsum("server", "--coordinator", address)
    return address, coordinator, server


def sums(out: str) -> set[str]:
    return {line.partition(" sum ")[2] for line in out.splitlines() if " sum " in line}


def test_a_good_job_ends_with_0_soon_after_the_last_worker(processes: Processes) -> None:
    process = standalone(processes, "sum:a:3", "sum:b:2")
    status, out, err = process.finish()
    assert status == 0, err
    assert sums(out) == {"[3.0, 5.0, 7.0]", "[3.0, 5.0]"}
    assert len(out.splitlines()) == 4
    assert "ERROR" not in err
    assert "Traceback" not in err
    notes = [line for line in err.splitlines() if "gradsum launch" in line]
    assert notes == ["gradsum launch: the job's name is 'default'"]


@pytest.mark.long
def test_workers_that_end_apart(processes: Processes) -> None:
    process = standalone(processes, "sum:a:1", "exit:0:0", "print:late")
    status, out, err = process.finish()
    assert status == 0, err
    assert "[w1] late" in out


@pytest.mark.long
def test_daemons_by_hand_stay_and_end_with_0_on_sigterm(processes: Processes) -> None:
    address, coordinator, server = service(processes, workers=1)
    for _ in range(2):
        job = processes.gradsum("launch", "--coordinator", address, "--", "python", MEMBER)
        assert job.finish()[0] == 0
    assert (coordinator.poll(), server.poll()) == (None, None)
    start = time.monotonic()
    server.terminate()
    coordinator.terminate()
    assert server.finish()[0] == 0
    assert coordinator.finish()[0] == 0
    assert time.monotonic() - start < 5


@pytest.mark.parametrize(
    ("act", "code", "said"),
    [
        pytest.param("exit:1:7", 7, "rank 1 failed with exit code 7", marks=pytest.mark.long),
        pytest.param("kill:1", 137, "rank 1 was killed by SIGKILL", marks=pytest.mark.long),
        ("raise:1", 1, "rank 1 failed with exit code 1: ValueError: boom"),
    ],
)
def test_the_failing_rank_is_named_and_gives_the_code(
    processes: Processes, act: str, code: int, said: str
) -> None:
    start = time.monotonic()
    process = standalone(processes, "sum:a:3", act, "barrier", workers=3, servers=1)
    status, _, err = process.finish()
    assert status == code, err
    assert err.count(f"gradsum launch: {said}") == 1
    assert err.count("ValueError: boom") == (2 if act == "raise:1" else 0)
    assert time.monotonic() - start < 15


LATE = """
import os, pathlib, signal, time
from gradsum import config
from gradsum.worker.session.session import Session

def until(name):
    deadline = time.monotonic() + 30.0
    while not pathlib.Path(name).exists() and time.monotonic() < deadline:
        time.sleep(0.01)

again = "GRADSUM_RESTART_COUNT" in os.environ
if again:
    pathlib.Path("again").touch()
    until("over")
session = Session.open(config.load({}, os.environ))
if again:
    try:
        session.enter()
    except SystemExit as end:
        print("let go with", end.code)
else:
    session.barrier()
    if session.rank == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    until("again")
session.close()
pathlib.Path("over").touch()
"""


@pytest.mark.long
def test_a_worker_restarted_too_late_exits_cleanly(processes: Processes) -> None:
    """By the coordinator's word, and not by the launcher's."""
    (processes.folder / "train.py").write_text(LATE)
    words = ("launch", "--standalone", "--nproc-per-node", "2", "--min-workers", "1")
    start = time.monotonic()
    process = processes.gradsum(*words, "--max-restarts", "1", "--", "python", "train.py")
    status, out, err = process.finish()
    assert status == 0, err
    assert "[w1] let go with 0" in out
    assert time.monotonic() - start < 20


def test_a_crashed_server_fails_the_job(processes: Processes) -> None:
    process = standalone(processes, "sum:a:3", "touch:ready", "await:never", servers=1)
    until((processes.folder / "ready").exists, limit=60.0)
    (pid,) = processes.find_pids("gradsum server")
    start = time.monotonic()
    os.kill(pid, signal.SIGKILL)
    status, _, err = process.finish()
    assert status == 137
    assert f"server 0 (pid {pid}) was killed by SIGKILL" in err
    assert time.monotonic() - start < 15


@pytest.mark.parametrize(
    "number", [pytest.param(signal.SIGINT, marks=pytest.mark.long), signal.SIGTERM]
)
def test_a_signal_ends_everything(processes: Processes, number: signal.Signals) -> None:
    process = standalone(processes, "touch:ready", "await:never")
    until((processes.folder / "ready").exists, limit=60.0)
    start = time.monotonic()
    process.send_signal(number)
    assert process.finish()[0] == 128 + number
    assert time.monotonic() - start < 12
    assert not processes.find_pids()


def test_a_killed_launcher_takes_everything_along(processes: Processes) -> None:
    process = standalone(processes, "touch:ready", "await:never")
    until((processes.folder / "ready").exists, limit=60.0)
    process.kill()
    until(lambda: not processes.find_pids(), limit=10.0)


def test_a_port_that_is_taken_is_named(processes: Processes) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        words = ("coordinator", "--bind", address, "--workers", "1", "--servers", "1")
        start = time.monotonic()
        status, _, err = processes.gradsum(*words).finish()
    assert status == 5
    assert address in err
    assert "Traceback" not in err
    assert time.monotonic() - start < 5


@pytest.mark.long
def test_the_same_port_again_at_once(processes: Processes) -> None:
    port = 0
    for _ in range(2):
        address, coordinator, server = service(processes, workers=1, port=port)
        port = int(address.rpartition(":")[2])
        words = ("launch", "--coordinator", address, "--", "python", MEMBER, "sum:a:2")
        status, out, _ = processes.gradsum(*words).finish()
        assert (status, sums(out)) == (0, {"[1.0, 2.0]"})
        for daemon in (server, coordinator):
            daemon.terminate()
            daemon.finish()


@pytest.mark.long
def test_twenty_launchers_at_once(processes: Processes) -> None:
    started = [standalone(processes, "sum:a:2", workers=1, servers=1) for _ in range(20)]
    for process in started:
        out, err = process.communicate(timeout=150)
        assert process.returncode == 0, err
        assert sums(out) == {"[1.0, 2.0]"}


def test_everything_listens_on_loopback_only(processes: Processes) -> None:
    process = standalone(processes, "touch:ready", "await:go")
    until((processes.folder / "ready").exists, limit=60.0)
    addresses = [
        connection.laddr.ip
        for pid in processes.find_pids()
        for connection in psutil.Process(pid).net_connections("inet")
        if connection.status == psutil.CONN_LISTEN
    ]
    (processes.folder / "go").touch()
    assert process.finish()[0] == 0
    assert addresses
    assert set(addresses) == {"127.0.0.1"}


OWN = """
import gc, locale, logging, os, random, resource, signal, sys, threading, warnings
import numpy, torch

seen = []
def hook(kind, error, trace): seen.append(kind)
sys.excepthook = hook

def process():
    return {
        "handlers": {n: signal.getsignal(n) for n in signal.valid_signals()},
        "blocked signals": signal.pthread_sigmask(signal.SIG_BLOCK, []),
        "folder": os.getcwd(),
        "environment": dict(os.environ),
        "path": list(sys.path),
        "streams": (sys.stdin, sys.stdout, sys.stderr, os.fstat(0).st_ino),
        "root logger": (logging.root.handlers[:], logging.root.level, logging.root.disabled),
        "warnings": warnings.filters[:],
        "hooks": (threading.excepthook, sys.unraisablehook, sys.displayhook, sys.breakpointhook),
        "locale": locale.setlocale(locale.LC_ALL),
        "files": resource.getrlimit(resource.RLIMIT_NOFILE),
        "collector": (gc.isenabled(), gc.get_threshold()),
        "interpreter": (sys.getswitchinterval(), sys.getrecursionlimit(), sys.gettrace()),
        "random": (random.getstate(), numpy.random.get_state()[1].tolist(), torch.initial_seed(),
                   torch.get_rng_state().tolist()),
        "torch": (torch.get_default_device(), torch.get_default_dtype(), torch.get_num_threads(),
                  torch.is_grad_enabled(), torch.are_deterministic_algorithms_enabled()),
        "numpy": numpy.geterr(),
    }

before = process()
import gradsum
gradsum.init()
after = process()
print("changed:", [name for name in before if before[name] != after[name]])
total = gradsum.push_pull(torch.arange(4.0), average=False, name="t")
print(gradsum.rank(), gradsum.size(), total.tolist())
sys.excepthook(ValueError, ValueError("planted"), None)
print("seen:", seen)
"""


@pytest.mark.long
def test_one_worker_has_its_process_to_itself(processes: Processes) -> None:
    (processes.folder / "train.py").write_text(OWN)
    expected = "changed: []\n[w0] 0 1 [0.0, 1.0, 2.0, 3.0]\n[w0] seen: [<class 'ValueError'>]\n"
    alone = processes.gradsum("launch", "--", "python", "train.py")
    assert alone.finish()[:2] == (0, "[w0] " + expected)
    served = processes.gradsum("launch", "--standalone", "--", "python", "train.py")
    assert served.finish()[:2] == (0, "[w0] " + expected)


@pytest.mark.long
def test_a_service_outlives_a_killed_job_and_forgets_it(processes: Processes) -> None:
    address, _, _ = service(processes, workers=2)
    words = ("launch", "--coordinator", address, "--nproc-per-node", "2")
    first = ("--job", "A", "--", "python", MEMBER, "sum:w:4", "sum:w:4", "push:w:4", "kill:1")
    status, _, err = processes.gradsum(*words, *first).finish()
    assert status == 137, err
    start = time.monotonic()
    second = ("--job", "B", "--", "python", MEMBER, "sum:w:6")
    status, out, err = processes.gradsum(*words, *second).finish()
    assert status == 0, err
    assert sums(out) == {"[3.0, 5.0, 7.0, 9.0, 11.0, 13.0]"}
    assert time.monotonic() - start < 8


@pytest.mark.long
def test_a_second_job_meanwhile_is_refused_by_name(processes: Processes) -> None:
    address, _, _ = service(processes, workers=1)
    words = ("launch", "--coordinator", address)
    first = processes.gradsum(
        *words, "--job", "A", "--", "python", MEMBER, "touch:ready", "await:go", "sum:w:2"
    )
    until((processes.folder / "ready").exists, limit=60.0)
    second = processes.gradsum(*words, "--job", "B", "--", "python", MEMBER, "sum:w:3")
    status, _, err = second.finish()
    assert status == 1
    assert "'A'" in err
    (processes.folder / "go").touch()
    status, out, _ = first.finish()
    assert (status, sums(out)) == (0, {"[1.0, 2.0]"})
