"""Daemons whose stdout and stderr cannot be written."""

from __future__ import annotations

import fcntl
import logging
import os
import subprocess
import sys
from contextlib import ExitStack
from io import TextIOWrapper
from pathlib import Path

import pytest

from gradsum import log
from gradsum.deploy.service.queries import ask
from gradsum.system import daemon_output
from tests.support.polling import until

REDIRECTIONS = {"full": ">/dev/full 2>&1", "closed": "<&- >&- 2>&-", "pipe": "2>&1"}


@pytest.mark.parametrize(
    "how", ["full", *(pytest.param(how, marks=pytest.mark.long) for how in ("closed", "pipe"))]
)
def test_daemons_serve_and_exit_with_0(how: str, tmp_path: Path) -> None:
    with ExitStack() as stack:
        reader, writer = os.pipe()
        os.close(reader)
        stack.callback(os.close, writer)

        def start(words: str) -> subprocess.Popen[bytes]:
            script = f'exec "$0" -m gradsum {words} {REDIRECTIONS[how]}'
            command = ["sh", "-c", script, sys.executable]
            process = stack.enter_context(subprocess.Popen(command, stdout=writer, cwd=tmp_path))
            stack.callback(process.kill)
            return process

        http = "--http 127.0.0.1:0"
        options = f"--bind 127.0.0.1:0 --jobs 2 --servers 1 --port-file port {http}"
        coordinator = start(f"coordinator {options}")
        until((tmp_path / "port").exists, 30.0, "the coordinator listens")
        address = (tmp_path / "port").read_text().strip()
        commands = [f"server --jobs 2 --shards 2 {http}", "table-server"]
        daemons = [start(f"{words} --coordinator {address}") for words in commands]

        def are_registered() -> bool:
            status = ask(address, 30.0)
            return status["servers_waiting"] == 2 and len(status["table_servers"]) == 1

        until(are_registered, 60.0, "the servers register")
        for process in (*daemons, coordinator):
            process.terminate()
            assert process.wait(60.0) == 0


def test_a_log_that_nobody_reads_drops_lines_and_counts_them(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    reader, writer = os.pipe()
    fcntl.fcntl(writer, fcntl.F_SETPIPE_SZ, 4096)
    monkeypatch.setattr(daemon_output, "PATIENCE_MS", 1)
    stream = TextIOWrapper(daemon_output.LossyFile(writer), line_buffering=True)
    monkeypatch.setattr(sys, "stderr", stream)
    handler = log._Stderr()
    for text in ("x" * 5000, "lost", "lost"):
        handler.emit(logging.makeLogRecord({"msg": text}))
    assert os.read(reader, 9000) == b"x" * 4096
    fcntl.fcntl(writer, fcntl.F_SETPIPE_SZ, 65536)
    handler.emit(logging.makeLogRecord({"msg": "again"}))
    assert os.read(reader, 9000).startswith(b"\nagain\n3 earlier lines of this log were dropped")
    os.close(reader)
    os.close(writer)
