"""``gradsum status`` and what it prints."""

from __future__ import annotations

import json
import time
from typing import Any

import pytest

from gradsum.config import load
from gradsum.deploy.inspect import jobs, status
from gradsum.deploy.service.queries import ask
from gradsum.errors import ConfigError, Unreachable

COMMON = {"host": "a", "pid": 7, "state": "here", "age": 0.25, "epoch": 1, "connected": True}
PICTURE: dict[str, Any] = {
    "release": "1.0",
    "worker_release": "1.0",
    "job": "digits",
    "workers": 2,
    "servers_expected": 1,
    "missing": "",
    "epoch": 1,
    "slice_bytes": 1 << 20,
    "tensors": 14,
    "bytes": 3 << 19,
    "gathers": {"barrier": [1]},
    "members": [
        {**COMMON, "rank": 0, "step": 30, "idle": 0.0},
        {
            **COMMON,
            "rank": 1,
            "step": 31,
            "idle": 0.0,
            "info": {"links": {"0": "shm", "1": "tcp", "2": "shm"}, "uplink": 23.6 * (1 << 20)},
        },
    ],
    "servers": [{**COMMON, "index": 0, "address": "tcp://127.0.0.1:7701", "weight": 1.0}],
}


def test_a_running_job_is_described_in_lines_and_tables() -> None:
    text = "\n".join(status.describe(PICTURE))
    assert "job      digits" in text
    assert "2 of 2 workers, 1 of 1 servers" in text
    assert "version 1, 14 tensors, 1.5 MiB, slices of 1 MiB" in text
    assert "barrier waits for ranks 1" in text
    rows = [line.split() for line in text.splitlines()]
    assert ["0", "a", "7", "here", "30", "1", "0.0", "0.2", "-", "-"] in rows
    info = ["shm", "x", "2,", "tcp", "x", "1", "23.6", "MiB/s"]
    assert ["1", "a", "7", "here", "31", "1", "0.0", "0.2", *info] in rows
    assert ["0", "a", "7", "here", "127.0.0.1:7701", "1", "1", "0.2"] in rows


def test_nodes_are_listed_if_the_workers_form_them() -> None:
    worker = {**COMMON, "idle": 0.0, "info": {"node": 2}}
    members = [{**worker, "rank": rank, "step": 30 + rank} for rank in (0, 1)]
    members += [
        {**worker, "rank": rank, "step": 9, "host": "b", "state": "lost"} for rank in (4, 5)
    ]
    rows = [line.split() for line in status.describe(PICTURE | {"members": members})]
    head = rows.index(["node", "host", "ranks", "state", "step"])
    assert rows[head + 1 : head + 4] == [
        ["0", "a", "0-1", "here", "30"],
        ["2", "b", "4-5", "lost", "9"],
        [],
    ]
    assert not any(line.startswith("node") for line in status.describe(PICTURE))


def test_steps_that_a_rank_lacks_are_shown_as_shares() -> None:
    alone = {**PICTURE["members"][1], "info": {"missing_steps": [10, 20, 0, 10, 0]}}
    lines = list(status.describe(PICTURE | {"members": [alone]}))
    assert "worker 1 staleness in steps: 0 in 25%, 1 in 50%, up to 4 in 25%" in lines
    odd = {**alone, "info": {"missing_steps": "many"}}
    assert not any("lacked" in line for line in status.describe(PICTURE | {"members": [odd]}))


def test_a_relay_is_shown_with_the_ranks_that_it_speaks_for() -> None:
    relay = {
        **COMMON,
        "index": 0,
        "address": "tcp://127.0.0.1:7702",
        "ranks": [0, 1, 2, 7],
        "info": {"links": {"0": "tcp"}, "uplink": 5.0 * (1 << 20)},
    }
    rows = [line.split() for line in status.describe(PICTURE | {"relays": [relay]})]
    assert ["0", "a", "7", "here", "0-2,", "7", "1", "0.2", "tcp", "x", "1", "5", "MiB/s"] in rows


def test_a_silent_member_with_a_live_process_is_shown_as_busy() -> None:
    silent = {**PICTURE["members"][1], "busy": True}
    rows = [line.split()[:4] for line in status.describe(PICTURE | {"members": [silent]})]
    assert ["1", "a", "7", "busy"] in rows
    assert ["0", "a", "7", "here"] in rows, "the server"


def test_missing_members_are_listed() -> None:
    picture = PICTURE | {"job": None, "members": [], "servers": [], "missing": "worker ranks 0-1"}
    text = "\n".join(status.describe(picture))
    assert "job      none" in text
    assert "waiting  worker ranks 0-1" in text


def test_missing_servers_and_workers_are_listed_together() -> None:
    missing = "1 of 2 servers and for worker rank 1; here: server 0"
    lines = list(status.describe(PICTURE | {"missing": missing}))
    assert "waiting  1 of 2 servers and worker rank 1; here: server 0" in lines


def test_refused_connections_are_not_all_blamed_on_keys() -> None:
    text = "\n".join(status.describe(PICTURE | {"turned_away": 2}))
    assert "refused  2 connections without the right keys, or that ended before showing" in text


def test_waits_between_ranks_are_listed() -> None:
    waits = [
        {"missing": [1], "ranks": [0, 2, 3], "seconds": 5.25, "tensor": "layer.weight"},
        {"missing": [], "ranks": [4], "seconds": 1.0, "tensor": "bias"},
    ]
    lines = list(status.describe(PICTURE | {"waits": waits}))
    assert "stalled  ranks 0, 2-3 have waited 5 s for rank 1; tensor layer.weight" in lines
    assert "stalled  rank 4 has waited 1 s for others; tensor bias" in lines


def test_a_journal_that_fails_is_said() -> None:
    def describe(error: str) -> str:
        service = {"journal": {"writable": not error, "error": error}, "pool": [], "finished": []}
        return "\n".join(status.describe(PICTURE | {"service": service}))

    assert "journal  can be written" in describe("")
    text = describe("No space left on device")
    assert "journal  cannot be written: No space left on device; new tensors are refused" in text


@pytest.mark.parametrize(
    ("number", "text"),
    [(0, "0 B"), (1023, "1023 B"), (1536, "1.5 KiB"), (1 << 30, "1 GiB"), (5 << 40, "5 TiB")],
)
def test_amounts(number: int, text: str) -> None:
    assert status.format_bytes(number) == text


def test_what_jobs_say_of_themselves_cannot_control_a_terminal(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    failed = {
        "job": "train",
        "state": "failed",
        "workers": 1,
        "workers_expected": 2,
        "servers": 1,
        "servers_expected": 1,
        "step": 7,
        "tensors": 3,
        "bytes": 1 << 20,
        "about": "lost \x1b[2J",
    }
    monkeypatch.setattr(jobs, "ask", lambda *_: {"jobs": [failed]})
    assert jobs.show(load({"coordinator": "127.0.0.1:1"}, {}), 1.0, as_json=False) == 0
    row = capsys.readouterr().out.splitlines()[1].split()
    assert (row[0], row[1], row[-2], row[-1]) == ("train", "failed", "lost", "?[2J")


@pytest.mark.parametrize("choice", [True, False])
def test_finished_jobs_are_listed_on_request(
    choice: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    ann = {"job": "ann", "state": "done", "ended": 0, "workers": 1, "step": 7, "failure": None}
    monkeypatch.setattr(jobs, "ask", lambda *_: {"jobs": [], "service": {"finished": [ann]}})
    jobs.show(load({"coordinator": "127.0.0.1:1"}, {}), 1.0, as_json=False, finished=choice)
    out, err = capsys.readouterr()
    assert ("ann" in out, err) == (choice, "")


def test_a_real_coordinator_answers(
    coordinator: str, capsys: pytest.CaptureFixture[str], unused_address: str
) -> None:
    settings = load({"coordinator": coordinator}, {})
    assert status.run(settings, 5.0, as_json=True) == 0
    answer = json.loads(capsys.readouterr().out)
    assert (answer["workers"], answer["servers_expected"], answer["job"]) == (2, 1, None)
    assert status.run(settings, 5.0, as_json=False) == 0
    assert "0 of 2 workers, 0 of 1 servers" in capsys.readouterr().out
    answer = ask(f"{unused_address},{coordinator}", 5.0)
    assert answer["workers"] == 2


def test_a_missing_coordinator_is_reported_within_the_deadline(unused_address: str) -> None:
    address = unused_address
    start = time.monotonic()
    with pytest.raises(Unreachable, match=address):
        ask(address, 0.5)
    with pytest.raises(Unreachable, match=f"{address} or {address}"):
        ask(f"{address},{address}", 0.5)
    assert time.monotonic() - start < 3


def test_a_bad_address_is_refused() -> None:
    with pytest.raises(ConfigError, match="HOST:PORT"):
        ask("nowhere:", 1.0)
