"""``gradsum top`` as its users run it: in a terminal, in a pipe, once."""

from __future__ import annotations

import fcntl
import json
import os
import pty
import re
import shutil
import signal
import struct
import subprocess
import sys
import termios
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from gradsum.deploy.cli import entry_point as cli
from gradsum.proto.transport.keys import generate
from tests.support.polling import until
from tests.support.processes import Processes, interruptible

LIMIT = 60.0


class Terminal:
    """A command on a terminal of its own, and all that it has written there."""

    def __init__(self, *words: str, columns: int = 80, **env: str) -> None:
        self._master, self._slave = pty.openpty()
        self.resize(columns, 24)
        self.modes = termios.tcgetattr(self._slave)
        self.written = ""
        self.process = subprocess.Popen(
            [sys.executable, "-m", "gradsum", *words],
            env=os.environ | {"TERM": "xterm"} | env,
            stdin=self._slave,
            stdout=self._slave,
            stderr=self._slave,
            start_new_session=True,
            preexec_fn=interruptible,
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        while True:
            try:
                self.written += os.read(self._master, 65536).decode(errors="replace")
            except OSError:
                return

    def type(self, keys: str) -> None:
        os.write(self._master, keys.encode())

    def resize(self, columns: int, lines: int) -> None:
        fcntl.ioctl(self._slave, termios.TIOCSWINSZ, struct.pack("HHHH", lines, columns, 0, 0))

    def screens(self) -> list[str]:
        """The pictures so far."""
        return re.sub(r"\033\[[?\d;]*[A-GI-Za-z]", "", self.written).split("\033[H")[1:]

    def restored(self) -> bool:
        """Whether the terminal is as it was before."""
        left = self.written.rstrip().endswith("\033[?7h\033[?25h\033[?1049l")
        return left and termios.tcgetattr(self._slave) == self.modes

    def close(self) -> None:
        if self.process.poll() is None:
            self.process.kill()
        self.process.wait(LIMIT)
        os.close(self._slave)
        self._reader.join(LIMIT)
        os.close(self._master)


@pytest.fixture
def terminals() -> Iterator[Callable[..., Terminal]]:
    found: list[Terminal] = []

    def start(*words: str, **options: str) -> Terminal:
        found.append(Terminal(*words, **options))  # type: ignore[arg-type]
        return found[-1]

    yield start
    for each in found:
        each.close()


def test_it_follows_the_terminal_and_a_coordinator_that_comes_back(
    processes: Processes,
    tmp_path: Path,
    terminals: Callable[..., Terminal],
    unused_address: str,
) -> None:
    address, file = unused_address, tmp_path / "address"
    words = ("coordinator", "--bind", address, "--workers", "2", "--port-file", str(file))
    coordinator = processes.gradsum(*words, "--servers", "1")
    until(file.exists, limit=LIMIT)
    top = terminals("top", "--coordinator", address, "--interval", "0.1", "--timeout", "20")

    def last(text: str) -> Callable[[], bool]:
        return lambda: text in "".join(top.screens()[-1:])

    until(last("0 of 2 workers, 0 of 1 servers"), limit=LIMIT)
    top.resize(20, 10)
    until(last("no job  0 of 2 work~"), limit=LIMIT)
    top.resize(80, 24)
    coordinator.terminate()
    coordinator.finish()
    until(last(f"no answer from {address}; last seen"), limit=LIMIT)
    processes.gradsum(*words, "--servers", "3")
    until(last("0 of 3 servers"), limit=LIMIT)
    top.type("q")
    assert top.process.wait(LIMIT) == 0
    until(top.restored, limit=LIMIT)


@pytest.mark.parametrize(
    ("number", "code"), [(signal.SIGINT, 0), (signal.SIGTERM, 143), (signal.SIGHUP, 129)]
)
def test_the_terminal_is_restored_after_a_signal(
    coordinator: str,
    terminals: Callable[..., Terminal],
    number: int,
    code: int,
) -> None:
    top = terminals("top", "--coordinator", coordinator, NO_COLOR="1")
    until(lambda: top.screens(), limit=LIMIT)
    assert "\033[1m" not in top.written, "a colour in spite of NO_COLOR"
    top.process.send_signal(number)
    assert top.process.wait(LIMIT) == code
    until(top.restored, limit=LIMIT)


def test_into_a_pipe_it_writes_until_nobody_reads(coordinator: str, processes: Processes) -> None:
    top = processes.gradsum("top", "--coordinator", coordinator, "--json", "--interval", "0.1")
    assert top.stdout and top.stderr
    views = [json.loads(top.stdout.readline()) for _ in range(2)]
    assert [view["workers_expected"] for view in views] == [2, 2]
    top.stdout.close()
    assert (top.wait(LIMIT), top.stderr.read()) == (141, "")


def test_a_single_snapshot(coordinator: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["top", "--once", "--coordinator", coordinator]) == 0
    assert capsys.readouterr().out == (
        "no job  0 of 2 workers, 0 of 1 servers\n"
        "waiting for 1 of 1 servers and for worker ranks 0-1; here: none\n"
    )
    assert cli.main(["top", "--once", "--json", "--coordinator", coordinator]) == 0
    view = json.loads(capsys.readouterr().out)
    assert (view["job"], view["step"], view["workers"], view["waits"]) == (None, None, [], [])


def test_without_a_coordinator_it_ends_with_3(
    capsys: pytest.CaptureFixture[str], unused_address: str
) -> None:
    where, start = unused_address, time.monotonic()
    for options in ([], ["--once"], ["--once", "--json"]):
        assert cli.main(["top", "--coordinator", where, "--timeout", "0.1", *options]) == 3
        assert f"no answer from the coordinator at {where}" in capsys.readouterr().err
    assert time.monotonic() - start < 10


@pytest.mark.parametrize("interval", ["0", "-1", "0.01", "nan", "often"])
def test_an_interval_that_is_too_short_is_refused(interval: str) -> None:
    with pytest.raises(SystemExit) as caught:
        cli.main(["top", "--coordinator", "127.0.0.1:1", f"--interval={interval}"])
    assert caught.value.code == 2


def test_it_names_the_key_that_it_lacks(
    coordinator: str, processes: Processes, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    own, foreign, revoked, worker = (
        tmp_path / name for name in ("own", "foreign", "old", "worker")
    )
    generate(own)
    generate(foreign)
    shutil.copytree(own, revoked)
    shutil.copy(foreign / "admin.secret", revoked)
    shutil.copytree(own, worker, ignore=shutil.ignore_patterns("admin.secret"))
    file = tmp_path / "keyed"
    words = ("--bind", "127.0.0.1:0", "--workers", "1", "--servers", "1", "--keys", str(own))
    processes.gradsum("coordinator", *words, "--port-file", str(file))
    until(file.exists, limit=LIMIT)
    keyed = file.read_text().strip()

    def is_reported(address: str, keys: Path | None, code: int, text: str) -> bool:
        options = ("--coordinator", address, *(("--keys", str(keys)) if keys else ()))
        assert cli.main(["top", "--timeout", "0.3", *options]) == code
        return text in capsys.readouterr().err

    for case in (
        (keyed, None, 3, "the directory needs admin.secret"),
        (keyed, worker, 2, f"cannot read key file {worker}/admin.secret"),
        (keyed, revoked, 3, f"does not accept the key {revoked}/admin.secret"),
        (keyed, foreign, 3, f"does not prove the key {foreign}/allowed/coordinator.public"),
        (coordinator, own, 3, "it runs without keys"),
    ):
        until(partial(is_reported, *case), 20.0, case[-1])  # a handshake may outlast the timeout
