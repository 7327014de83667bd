"""Signals to a worker: its own handlers come first, its forked children are no workers."""

from __future__ import annotations

import multiprocessing
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from gradsum.tracing.trace import Span, Trace, WaitArgs
from gradsum.worker.session.signals import leave_on_sigterm, write_on_sigterm
from tests.support import PROCESS_LIMIT


class Asked:
    """A session that is only asked to leave."""

    closed = False

    def __init__(self) -> None:
        self.leaving = 0

    def leave_soon(self) -> None:
        self.leaving += 1


@pytest.fixture(autouse=True)
def _former_handler() -> Iterator[None]:
    former = signal.signal(signal.SIGTERM, signal.SIG_DFL)
    yield
    signal.signal(signal.SIGTERM, former)


PROGRAM = """
import os, queue, signal, sys, time
from gradsum.worker.session import record_signal

record_signal.POLL_INTERVAL = 0.02
heard, mine = queue.Queue(), queue.Queue()
before = {number: signal.getsignal(number) for number in signal.valid_signals()}
one = record_signal.RecordSignal()
kill = lambda: os.kill(os.getpid(), signal.SIGUSR1)
"""


def run_program(act: str) -> None:
    """Run a program that is asked for its record; it fails by an assertion, or by the signal."""
    forks = "-Wignore:This process:DeprecationWarning"  # a fork warns if there are threads
    words = [sys.executable, forks, "-c", PROGRAM + act]
    done = subprocess.run(words, capture_output=True, text=True, timeout=PROCESS_LIMIT, check=False)
    assert (done.returncode, done.stderr) == (0, "")


def test_sigusr1_requests_the_newest_sessions_record_without_a_visible_handler() -> None:
    run_program("""
one.install(lambda reason: heard.put("first"))
one.install(heard.put)
kill()
assert heard.get(timeout=120) == "SIGUSR1"
after = {number: signal.getsignal(number) for number in signal.valid_signals()}
assert after == before
""")


def test_the_periodic_checks_leave_no_cyclic_garbage() -> None:
    """Many trainers turn the collector off."""
    run_program("""
import gc, socket
from gradsum.system import process_work, procfs
one.install(heard.put)
connection = socket.socket()
gc.disable()
gc.collect()
kill()
assert heard.get(timeout=120) == "SIGUSR1"
assert record_signal._action() != bytes(8)
assert procfs.read_numbers("/proc/self/statm")
assert process_work._read_tcp_info(connection.fileno(), process_work._TCP_TIMES) == (0, 0)
assert gc.collect() == 0
connection.close()
""")


def test_a_script_that_takes_sigusr1_later_has_it_until_it_gives_it_back() -> None:
    """As a trainer does for as long as it runs, with what ``signal.getsignal`` has told it."""
    run_program("""
one.install(heard.put)
former = signal.signal(signal.SIGUSR1, lambda *_: mine.put(1))
kill()
assert mine.get(timeout=120) == 1
signal.signal(signal.SIGUSR1, former)
while record_signal._action() == bytes(8): time.sleep(0.001)
kill()
assert heard.get(timeout=120) == "SIGUSR1"
assert heard.empty() and mine.empty()
""")


@pytest.mark.parametrize(
    ("take", "gets"),
    [
        ("signal.signal(signal.SIGUSR1, lambda *_: mine.put(1))", "mine.get(timeout=120)"),
        ("import faulthandler; faulthandler.register(signal.SIGUSR1, w)", "os.read(r, 9)"),
    ],
    ids=["python", "faulthandler"],
)
def test_a_script_that_uses_sigusr1_keeps_it(take: str, gets: str) -> None:
    run_program(f"""
r, w = os.pipe()
{take}
one.install(heard.put)
kill()
assert {gets}
assert heard.empty()
""")


def test_a_forked_child_that_gets_sigusr1_asks_nobody() -> None:
    run_program("""
one.install(heard.put)
child = os.fork()
if not child:
    kill()
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0
kill()
assert heard.get(timeout=120) == "SIGUSR1"
assert heard.empty()
""")


def test_e6_sigterm_asks_the_newest_session_to_leave_and_the_next_one_ends_the_process() -> None:
    """After ``resume``, ``init`` again, or when ``run`` has come back."""
    first, second = Asked(), Asked()
    sessions: list[Any] = [first, second]
    for session in sessions:
        leave_on_sigterm(session)
    signal.raise_signal(signal.SIGTERM)
    assert (first.leaving, second.leaving) == (0, 1)
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL


@pytest.mark.parametrize("traced", [False, True])
def test_sigterm_ends_forked_children_of_a_worker(tmp_path: Path, traced: bool) -> None:
    """A pool of processes waits for them to end, for ever."""
    session: Any = Asked()
    trace = Trace(tmp_path, "worker")
    trace.number = 0
    trace.add(Span("push", "w", 1.0, 2.0, WaitArgs(0, 1, 4, 0)))
    if traced:
        write_on_sigterm(trace)
    else:
        leave_on_sigterm(session)
    fork = multiprocessing.get_context("fork")
    reader, writer = fork.Pipe(duplex=False)

    def sleep() -> None:
        writer.send("up")
        for _ in range(600):  # a signal just before a sleep is handled only after it
            time.sleep(0.1)

    child = fork.Process(target=sleep, daemon=True)
    child.start()
    try:
        assert reader.poll(10.0)
        child.terminate()
        child.join(10.0)
        assert child.exitcode == -signal.SIGTERM
    finally:
        child.kill()
    assert session.leaving == 0
    assert not list(tmp_path.iterdir()), "the trace is the worker's"


def test_a_handler_that_calls_ours_decides_how_the_process_ends(tmp_path: Path) -> None:
    """Lightning's does, and then saves what it has."""
    trace = Trace(tmp_path, "worker")
    trace.number = 0
    trace.add(Span("push", "w", 1.0, 2.0, WaitArgs(0, 1, 4, 0)))
    write_on_sigterm(trace)
    ours: Any = signal.getsignal(signal.SIGTERM)
    signal.signal(signal.SIGTERM, lambda *call: ours(*call))
    signal.raise_signal(signal.SIGTERM)
    assert len(list(tmp_path.iterdir())) == 1


FIRST = """
import os, signal, sys
from gradsum.worker.session.signals import leave_on_sigterm
class Session:
    closed = False
    member = property(lambda self: self)
    def leave_soon(self): print("leaving as", os.getpid(), flush=True)
leave_on_sigterm(Session())
for _ in range(2): os.kill(os.getpid(), signal.SIGTERM)
print("still here")
"""


def test_the_second_sigterm_ends_process_1_of_a_container() -> None:
    """For which the kernel has no default action."""
    inside = ["unshare", "--pid", "--fork", "--mount-proc"]
    if subprocess.run([*inside, "true"], capture_output=True, check=False).returncode:
        pytest.skip("needs the right to make a namespace of processes")
    words = [*inside, sys.executable, "-c", FIRST]
    done = subprocess.run(words, capture_output=True, text=True, timeout=PROCESS_LIMIT, check=False)
    assert (done.returncode, done.stdout) == (143, "leaving as 1\n"), done.stderr
