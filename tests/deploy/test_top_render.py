"""What ``gradsum top`` makes of status replies: rates, waits, the order of workers, any size."""

from __future__ import annotations

from typing import Any

import pytest

from gradsum.deploy.inspect.top.member_status import notes
from gradsum.deploy.inspect.top.render import PLAIN_BARS, duration, rate, sparkline
from gradsum.deploy.terminal_text import columns, cut, printable
from tests.deploy.statuses import MIB, Meter, member, status, text


def test_step_times_are_by_the_workers_clocks_and_rates_by_the_heartbeats() -> None:
    meter = Meter()
    meter.add(status(member(0, 10, 5000.0), member(1, 10, 70.0)), 100.0)
    later = status(member(0, 14, 5001.0), member(1, 14, 72.0), tensors=3, bytes=9)
    view = meter.json(later, 102.0)
    assert [worker["step_seconds"] for worker in view["workers"]] == [0.25, 0.5]
    assert [worker["pushed_per_second"] for worker in view["workers"]] == [2 * MIB, 2 * MIB]
    assert view["servers"][0]["received_per_second"] == 2 * MIB
    assert (view["step"], view["step_seconds"], view["stuck"]) == (14, 0.5, 0.0)
    assert (view["tensors"], view["bytes"], meter.add(later, 102.0)["step_times"]) == (3, 9, [0.5])


def test_the_time_before_the_first_step_is_no_step() -> None:
    meter = Meter()
    for step, at in ((0, 0.0), (1, 30.0)):
        assert meter.json(status(member(0, step, at)), at)["step_seconds"] is None
    assert meter.json(status(member(0, 2, 30.5)), 31.0)["step_seconds"] == 0.5


def test_another_process_has_no_rates_yet() -> None:
    meter = Meter()
    meter.add(status(member(0, 10, 5.0)), 1.0)
    (worker,) = meter.json(status(member(0, 12, 7.0, incarnation=5)), 3.0)["workers"]
    assert (worker["step_seconds"], worker["pushed_per_second"]) == (None, None)


def test_old_values_count_no_more() -> None:
    meter = Meter()
    for second in range(30):
        step = second if second < 15 else 15 + 2 * (second - 15)
        view = meter.json(status(member(0, step, float(second))), float(second))
    assert view["step_seconds"] == 0.5
    assert view["workers"][0]["pushed_per_second"] == 2 * MIB


def test_waits_between_ranks_are_shown_first() -> None:
    waits = [{"missing": [2], "ranks": [0, 1], "seconds": 5.25, "tensor": "layer\x1b[2J"}]
    lines = text(Meter(), status(*map(member, range(4)), waits=waits), 1.0)
    assert "ranks 0-1 have waited 5 s for rank 2; tensor layer?[2J" in lines
    rows = [line.split(maxsplit=5) for line in lines if " node " in line]
    assert [row[0] for row in rows] == ["2", "0", "1", "3"]
    assert rows[0][-1].endswith("awaited by ranks 0-1")
    assert rows[1][-1].endswith("waits for rank 2")


def test_trouble_comes_before_slowness_and_slowness_before_the_others() -> None:
    def make_workers(step: int, at: float) -> list[dict[str, Any]]:
        slow = member(3, step, 2 * at, info={"waited": 0.0})
        others = [member(rank, step, at, info={"waited": at / 2}) for rank in range(3)]
        return [
            *others,
            slow,
            member(4, step, at, state="lost"),
            member(5, step, at, age=9.0),
            member(6, step - 5, at, info={"waited": at / 2}),
            member(7, step, at, state="joined"),
            member(8, step, at, info={"waited": 0.0}),
            member(9, step, at, info={"silent": {"1": 4.0}}),
        ]

    meter = Meter()
    meter.add(status(*make_workers(10, 1.0)), 1.0)
    found = [
        (w["rank"], note.text) for w, note in notes(meter.add(status(*make_workers(14, 2.0)), 2.0))
    ]
    assert found == [
        (4, "lost"),
        (9, "no answer from server 1"),
        (5, "silent for 9 s"),
        (3, "slower than others"),
        (6, "5 steps behind"),
        (8, "others wait for it"),
        (0, "running"),
        (1, "running"),
        (2, "running"),
        (7, "joined"),
    ]


def test_a_long_job_fits_and_says_how_many_are_not_shown() -> None:
    workers = [member(rank, 3) for rank in range(500)]
    workers[321]["step"] = 1
    lines = text(Meter(), status(*workers), 1.0, height=24)
    assert len(lines) <= 24
    rows = [line for line in lines if " node " in line]
    assert rows[0].split()[0] == "321"
    assert f"and {500 - len(rows)} more workers" in lines
    assert [line for line in lines if " cpu " in line], "the server is shown, too"
    whole = text(Meter(), status(*workers), 1.0)
    assert len([line for line in whole if " node " in line]) == 500


@pytest.mark.parametrize("width", [1, 20, 40, 80, 200])
@pytest.mark.parametrize("height", [1, 3, 10, 24])
def test_every_size_is_respected(width: int, height: int) -> None:
    reply = status(member(0, host="名前" * 20), member(1), job="j" * 300, failure="f\n" * 90)
    lines = text(Meter(), reply, 1.0, width=width, height=height, corner=("12:00:00", "q"))
    assert 0 < len(lines) <= height
    assert all(columns(line) <= width and line.isprintable() for line in lines)


def test_servers_in_trouble_come_first() -> None:
    server = status()["servers"][0]
    servers = [
        server,
        server | {"index": 1, "incarnation": 100, "age": 7.0},
        server | {"index": 2, "incarnation": 101, "connected": False},
    ]
    relay = server | {"incarnation": 102}
    lines = text(Meter(), status(servers=servers, relays=[relay]), 1.0, corner=("x" * 50, "q"))
    rows = [line.split(" cpu ") for line in lines if " cpu " in line]
    assert [row[0].strip() for row in rows] == ["2", "1", "relay 0", "0"]
    assert [row[1].split("  ")[-1] for row in rows] == [
        "cut off",
        "silent for 7 s",
        "running",
        "running",
    ]
    assert lines[0].endswith(" " * 10 + "q")


def test_servers_beyond_the_expected_ones_are_counted_apart() -> None:
    reply = status()
    reply["servers"] = [reply["servers"][0] | {"index": index} for index in range(3)]
    assert "1 + 2 servers" in text(Meter(), reply, 1.0)[0]


def test_workers_that_an_elastic_job_has_gained_are_counted_apart() -> None:
    reply = status(*(member(rank, 10, 5.0) for rank in range(3)), workers=2)
    assert "2 + 1 workers" in text(Meter(), reply, 1.0)[0]


def test_without_a_job_it_says_who_is_missing() -> None:
    reply = status(job=None, state="idle", missing="worker ranks 0-1", servers=[])
    lines = text(Meter(), reply, 1.0, lost="no answer from h:1")
    assert lines == [
        "no job  0 of 0 workers, 0 of 1 servers",
        "no answer from h:1",
        "waiting for worker ranks 0-1",
    ]


def test_a_job_that_stands_still_says_so() -> None:
    meter = Meter()
    assert "no step for 20.0 s" not in text(meter, status(member(0, 5, 1.0)), 10.0)
    assert "no step for 20.0 s" in text(meter, status(member(0, 5, 1.0)), 30.0)


def test_sparklines_have_their_median_in_the_middle() -> None:
    assert sparkline([1.0, 1.0, 2.0, 1.0, 9.0, 0.1], 6) == "▅▅█▅█▁"
    assert sparkline([5.0, 1.0, 1.0], 2, PLAIN_BARS) == "++"
    assert (sparkline([], 9), sparkline([1.0], 0), sparkline([0.0], 5)) == ("", "", "")


def test_numbers_are_short() -> None:
    assert [duration(s) for s in (None, 0.0821, 1.2345, 75.0, 900.0)] == [
        "-",
        "82.1 ms",
        "1.23 s",
        "75.0 s",
        "15 min",
    ]
    assert [rate(r) for r in (None, 0.0, 1023.0, 12.1 * MIB, 3 * 2.0**40)] == [
        "-",
        "0",
        "1.00K",
        "12.1M",
        "3.00T",
    ]


def test_texts_of_others_are_cut_by_columns_and_cannot_control_a_terminal() -> None:
    assert printable("a\x1b]0;x\x07\u202eb\n") == "a?]0;x??b?"
    assert printable("a\nb\r", keep="\n") == "a\nb?"
    assert [cut("名前x", 5), cut("名前x", 4), cut("名前x", 3)] == ["名前x", "名~", "名~"]
    assert [cut("abc", 2), cut("abc", 0)] == ["a~", ""]


def test_a_relay_that_stands_by_keeps_its_state_in_the_json() -> None:
    relay = member(0) | {"index": 0, "incarnation": 50, "stands_by": True}
    reply = status(member(0), relays=[relay])
    (shown,) = Meter().json(reply, 1.0)["relays"]
    assert (shown["state"], shown["stands_by"]) == ("here", True)
    assert any(line.endswith("standing by") for line in text(Meter(), reply, 1.0))
