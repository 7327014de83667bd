"""``gradsum doctor --flight``: who was missing, from planted records and clocks."""

from __future__ import annotations

import json
import random
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from gradsum.deploy.cli import entry_point as cli
from gradsum.tracing.flight import Event, Round, Seen, Waiting
from gradsum.tracing.recorder import FlightRecorder

MEMBERS = ((0, 11), (1, 12), (2, 13))
NOW = 1000.0  # when all write, by the common clock


class Folder:
    """Records of one job; ``lead``: what a machine's monotonic clock shows more."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def write(
        self,
        role: str,
        number: int | None,
        events: Sequence[Event] = (),
        lead: float = 0.0,
        at: float = NOW,
        wall: float = 0.0,
        frames: Sequence[str] = (),
        **head: Any,
    ) -> Path:
        """The file as a machine with this clock would have written it. Times are true ones."""
        about = {"coordinator": "c", "job": "j", "epoch": 1, "members": MEMBERS} | head
        waiting = head.get("waiting", ())
        about["waiting"] = tuple(op._replace(since=op.since + lead) for op in waiting)
        FlightRecorder(role, str(self.path)).write("why", number, lambda: about, str)
        name = role if number is None else f"{role}-{number}"
        (path,) = self.path.glob(f"{name}-*.jsonl")
        whole = json.loads(path.read_text())
        whole |= {
            "at": at + lead,
            "wall": wall or 5000.0 + at,
            "clock": f"clock {lead}",
            "host": f"node{number}",
            "events": len(events),
            "threads": {"MainThread": frames},
        }
        lines = [whole, *(event._replace(at=event.at + lead)._asdict() for event in events)]
        path.write_text("".join(json.dumps(line) + "\n" for line in lines))
        return path

    def stall(self, missing: Sequence[int] = (2,), lead: float = 0.0) -> None:
        """Ranks 0 and 1 wait for others; server 0 knows for whom."""
        for rank in (0, 1):
            told = None if rank else tuple(missing)
            waits = op("fc.weight", 17, NOW - 5.0 + rank, missing=told)
            self.write("worker", rank, waiting=(waits,), lead=lead * rank)
        self.write("server", 0, rounds=(Round(4, "fc.weight", 17, tuple(missing), 3),))


def op(
    tensor: str,
    version: int,
    since: float,
    missing: tuple[int, ...] | None = None,
    slices: dict[str, int] | None = None,
    lacks: tuple[str, ...] = (),
    unit: int = 4,
) -> Waiting:
    return Waiting(tensor, version, since, missing, unit, slices or {"await": 3}, lacks)


@pytest.fixture
def folder(tmp_path: Path) -> Folder:
    return Folder(tmp_path)


@pytest.fixture
def doctor(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Any:
    """Runs the command; its exit code and what it says as JSON."""

    def run() -> tuple[int, dict[str, Any]]:
        capsys.readouterr()
        code = cli.main(["doctor", "--flight", str(tmp_path), "--json"])
        return code, json.loads(capsys.readouterr().out)

    return run


def told(said: dict[str, Any]) -> list[tuple[Any, ...]]:
    """Of each answer: who, what, the tensor, its version, and who waits."""
    keys = ("rank", "what", "tensor", "version", "waiting")
    return [tuple(one[key] for key in keys) for one in said["missing"]]


def test_it_names_rank_tensor_and_version_first(
    folder: Folder, capsys: pytest.CaptureFixture[str]
) -> None:
    folder.stall()
    last = Event(NOW - 6.25, "done", 3, None, 16, None, "", "fc.bias")
    frames = (
        "/home/me/train.py:9 main",
        "/home/me/train.py:57 evaluate",
        "/venv/lib/python3.11/site-packages/torch/nn/module.py:1 forward",
    )
    folder.write("worker", 2, [last], idle=6.0, frames=frames)
    assert cli.main(["doctor", "--flight", str(folder.path)]) == 1
    lines = capsys.readouterr().out.splitlines()
    assert lines[0].startswith("rank 2 (node2:pid ")
    assert lines[0].endswith(") has not pushed 'fc.weight' version 17; ranks 0-1 have waited 5.0 s")
    assert lines[1].strip() == (
        "its last event, done fc.bias version 16, was 6.2 s earlier; its script last called "
        "gradsum 6.0 s earlier and is in evaluate (/home/me/train.py:57)"
    )
    assert [line.split()[:3] for line in lines if "fc.bias" in line][-1] == [
        "6.250000",
        "worker",
        "2",
    ]


def test_the_exit_code_is_0_if_no_rank_is_missing(folder: Folder, doctor: Any) -> None:
    folder.write("worker", 0, waiting=(op("fc.weight", 17, NOW - 0.1, missing=(1,)),))
    folder.write("worker", 1)
    assert doctor()[0] == 0, "a round takes its time"
    folder.write("worker", 0, waiting=(op("fc.weight", 17, NOW - 1.0, missing=(1,)),))
    code, said = doctor()
    assert (code, told(said)) == (1, [(1, "has not pushed", "fc.weight", 17, [0])])


def test_a_rank_without_a_record_is_named_by_what_the_coordinator_knows(
    folder: Folder, doctor: Any
) -> None:
    folder.stall()
    names = [("worker", 0), ("worker", 1), ("worker", 2), ("server", 0), ("server", 1)]
    seen = tuple(Seen(*name, "node7", 4711, "here", 5.5) for name in names)
    folder.write("coordinator", None, seen=seen)
    code, said = doctor()
    (one,) = said["missing"]
    assert (code, one["process"]) == (1, "rank 2 (node7:pid 4711)")
    silent = "has written no record; the coordinator last heard from it 5.5 s earlier"
    assert one["last"] == f"it {silent}"
    assert said["silent"] == [f"server 1 (node7:pid 4711) {silent}"]


def test_a_tensor_that_shares_a_buffer_is_the_one_to_blame(folder: Folder, doctor: Any) -> None:
    folder.stall()
    half = op("fc.weight", 17, NOW - 5.0, slices={}, lacks=("fc.bias",))
    folder.write("worker", 2, waiting=(half,))
    assert told(doctor()[1]) == [(2, "has not pushed", "fc.bias", 17, [0, 1])]


def test_a_tensor_that_no_rank_pushes_is_named_though_no_server_knows_of_it(
    folder: Folder, doctor: Any
) -> None:
    half = op("fc.weight", 17, NOW - 5.0, slices={}, lacks=("fc.bias",))
    for rank in (0, 1):
        folder.write("worker", rank, waiting=(half,))
    assert told(doctor()[1]) == [(r, "has not pushed", "fc.bias", 17, []) for r in (0, 1)]


def test_a_relays_record_decides_for_the_ranks_of_its_machine(folder: Folder, doctor: Any) -> None:
    """The servers lack what the relay sends for ranks 1 and 2, and rank 1 has done its part."""
    folder.stall(missing=(1, 2))
    folder.write("relay", 0, rounds=(Round(4, "fc.weight", 17, (2,), 3),), speaks_for=(1, 2))
    code, found = doctor()
    assert code == 1
    assert [one["rank"] for one in found["missing"]] == [2]
    assert "relay 0" in [record["process"] for record in found["records"]]


def test_a_push_that_does_not_arrive_is_not_a_late_rank(folder: Folder, doctor: Any) -> None:
    folder.stall()
    folder.write("worker", 2, waiting=(op("fc.weight", 17, NOW - 4.0, slices={"sent": 3}),))
    ((rank, what, *rest),) = told(doctor()[1])
    assert (rank, rest) == (2, ["fc.weight", 17, [0, 1]])
    assert "have not received" in what


def test_two_ranks_that_wait_for_each_other_are_both_named(folder: Folder, doctor: Any) -> None:
    folder.write("worker", 0, waiting=(op("a", 3, NOW - 9.0, missing=(1,), unit=0),))
    folder.write("worker", 1, waiting=(op("b", 3, NOW - 8.0, missing=(0,), unit=1),))
    assert told(doctor()[1]) == [
        (1, "has not pushed", "a", 3, [0]),
        (0, "has not pushed", "b", 3, [1]),
    ]


def test_a_wait_that_no_server_explains_is_said_as_it_is(
    folder: Folder, capsys: pytest.CaptureFixture[str]
) -> None:
    folder.write("worker", 0, waiting=(op("a", 3, NOW - 9.0),))
    assert cli.main(["doctor", "--flight", str(folder.path)]) == 1
    text = capsys.readouterr().out
    assert text.startswith("rank 0 has waited 9.0 s for 'a' version 3\n    no server has reported")


def test_barriers_and_failures_are_taken_from_the_coordinators_record(
    folder: Folder, doctor: Any
) -> None:

    def write(idle: float, failure: str) -> None:
        seen = tuple(
            Seen("worker", rank, "n", rank, "here", 0.1, seconds)
            for rank, seconds in enumerate((7.0, idle, 0.0))
        )
        awaited = (("gather 'barrier'", (2,)),)
        folder.write("coordinator", None, seen=seen, awaited=awaited, failure=failure)

    write(6.0, "rank 1 raised")
    code, said = doctor()
    assert (code, said["failure"]) == (1, "rank 1 raised")
    assert told(said) == [(2, "has not reached", "gather 'barrier'", None, [0, 1])]
    write(0.1, "")
    assert doctor()[0] == 0, "who has just come does not wait yet"


def test_planted_clocks_are_put_on_one_line(folder: Folder, doctor: Any) -> None:
    """The server's machine shows 300 s more, and its wall clock is wrong by a minute."""
    folder.write(
        "worker",
        0,
        waiting=(op("a", 2, NOW - 2.0, missing=(1,)),),
        events=[
            Event(990.0, "push", 0, 0, 1, 3),
            Event(990.5, "sum", 0, 0, 1, 3),
            Event(998.0, "push", 0, 0, 2, 3),
        ],
    )
    folder.write(
        "server",
        3,
        lead=300.0,
        wall=5000.0 + NOW + 60.0,
        events=[
            Event(990.001, "push", 0, 0, 1, 0),
            Event(990.499, "sum", 0, 0, 1, 0),
            Event(998.001, "push", 0, 0, 2, 0),
        ],
    )
    _, said = doctor()
    assert [(e["process"], e["kind"], e["version"]) for e in said["events"]] == [
        ("worker 0", "push", 1),
        ("server 3", "push", 1),
        ("server 3", "sum", 1),
        ("worker 0", "sum", 1),
        ("worker 0", "push", 2),
        ("server 3", "push", 2),
    ]
    server, worker = said["records"]
    assert server["at"] == pytest.approx(worker["at"], abs=0.002)


def test_records_of_earlier_jobs_and_processes_are_left_out(folder: Folder, doctor: Any) -> None:
    early: dict[str, Any] = {"wall": 10.0, "at": 5.0}
    folder.write("worker", 2, waiting=(op("old", 1, -20.0),), members=((2, 3),), **early)
    folder.write("worker", 7, waiting=(op("older", 1, -20.0),), coordinator="b", **early)
    folder.stall()
    code, said = doctor()
    assert [record["process"] for record in said["records"]] == ["server 0", "worker 0", "worker 1"]
    assert told(said) == [(2, "has not pushed", "fc.weight", 17, [0, 1])]


def test_every_damage_is_named_and_the_others_are_read(
    folder: Folder, capsys: pytest.CaptureFixture[str]
) -> None:
    folder.stall()
    event = Event(NOW - 6.0, "done", 3, None, 16, None, "", "fc.bias")
    path = folder.write("worker", 2, [event, event])
    whole = path.read_text()
    first, second, third = whole.splitlines()
    damaged = [
        "",
        "{",
        whole[:-20],
        whole[: len(first) + 1],
        f"{first}\n{second}\n",
        "[]\n",
        "1\n",
        whole.replace('"format": 1', '"format": 2'),
        whole.replace('"pid"', '"pit"'),
        whole.replace('"done"', "7"),
        f"{first}\n{third}\nnull\n",
        "\udcff",
        "[" * 100_000,
    ]
    for text in damaged:
        path.write_bytes(text.encode(errors="surrogateescape"))
        assert cli.main(["doctor", "--flight", str(folder.path)]) == 1
        out, err = capsys.readouterr()
        assert f"skipped {path}: " in err, text[:50]
        assert out.startswith("rank 2 has not pushed 'fc.weight' version 17;")


def test_no_changed_byte_ends_in_a_traceback(
    folder: Folder, capsys: pytest.CaptureFixture[str]
) -> None:
    folder.stall()
    seen = tuple(Seen("worker", rank, "n", rank, "here", 0.1, 3.0) for rank in range(3))
    awaited = (("gather 'barrier'", (2,)),)
    event = Event(NOW - 6.0, "log", text="job 'j'")
    folder.write("coordinator", None, [event], seen=seen, awaited=awaited)
    dice = random.Random(5)
    for path in sorted(folder.path.iterdir()):
        whole = path.read_bytes()
        for _ in range(25):
            changed = bytearray(whole)
            changed[dice.randrange(len(whole))] ^= 1 << dice.randrange(8)
            path.write_bytes(changed)
            assert cli.main(["doctor", "--flight", str(folder.path)]) in (0, 1)
        path.write_bytes(whole)
    capsys.readouterr()


def test_a_folder_without_records_gives_exit_code_2(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for path, words in ((tmp_path, "no flight records"), (tmp_path / "none", "cannot read")):
        assert cli.main(["doctor", "--flight", str(path)]) == 2
        text = capsys.readouterr().err
        assert words in text
        assert str(path) in text
        assert "SIGUSR1" in text


def test_without_a_folder_it_looks_where_the_setting_says(
    folder: Folder, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    folder.stall()
    monkeypatch.setenv("GRADSUM_FLIGHT", str(folder.path))
    assert cli.main(["doctor", "--flight"]) == 1
    assert "version 17" in capsys.readouterr().out


def test_thousands_of_waits_are_judged_within_seconds(folder: Folder, doctor: Any) -> None:
    waits = tuple(op(f"p{n}", 9, NOW - 5.0, missing=(2,), unit=n) for n in range(4096))
    for rank in (0, 1):
        folder.write("worker", rank, waiting=waits)
    start = time.process_time()
    ((one),) = doctor()[1]["missing"]
    assert (one["rank"], one["more"], one["waiting"]) == (2, 4095, [0, 1])
    assert time.process_time() - start < 10
