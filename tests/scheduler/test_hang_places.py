"""The coordinator follows waits to the rank that hangs, asks where it is, and says so."""

from __future__ import annotations

from typing import Any

import pytest

from gradsum.proto.control import (
    Abort,
    Gather,
    Heartbeat,
    LongestWait,
    MemberReport,
    StatusQuery,
    StopJob,
)
from gradsum.proto.hang_reports import ASK_PLACE, CALL_WAIT, PLACE, read_notice
from gradsum.scheduler.coordinator.members.events import JobOver, Log, Stop
from tests.scheduler.driver import CoreDriver

LOAD = (("load_batch", "ddp.py", 4),)
AWAITED = "rank 2 on host, which is in load_batch (ddp.py:4)"


class Job:
    """Three ranks that report their waits, and their places when they have been asked."""

    def __init__(self, **config: Any) -> None:
        self.driver = CoreDriver(workers=3, servers=1, **config)
        self.driver.start()
        self.place: Any = LOAD

    def run(
        self,
        seconds: float,
        sums: dict[int, tuple[int, ...]] | None = None,
        calls: dict[int, tuple[str, tuple[int, ...], bool]] | None = None,
        *,
        silent: int | None = None,
        start: float = 0.0,
        is_moving: bool = False,
    ) -> None:
        driver = self.driver
        for beat in range(1, int(2 * seconds) + 1):
            waited = start + beat / 2
            for rank in {0, 1, 2} - {silent}:
                peer, report = b"w%d" % rank, MemberReport()
                info: dict[str, Any] = {}
                if ASK_PLACE in driver.inbox.get(peer, [])[-3:]:
                    info[PLACE] = self.place
                if sums and rank in sums:
                    wait = LongestWait(waited, "a", sums[rank])
                    report = MemberReport(waits=wait, stalled=0.1 if is_moving else waited)
                if calls and rank in calls:
                    info[CALL_WAIT] = (waited, *calls[rank])
                driver.send(peer, Heartbeat(driver.tokens[peer], 3, 1, 0, b"", 0.0, info, report))
            driver.beat(b"s0")
            driver.wait(0.5)

    @property
    def waits(self) -> list[dict[str, Any]]:
        return list(self.driver.core.status()["waits"])

    def list_asked(self) -> list[int]:
        return [
            rank for rank in range(3) if ASK_PLACE in self.driver.got(b"w%d" % rank, StatusQuery)
        ]

    def list_notices(self, rank: int) -> list[str]:
        notices = map(read_notice, self.driver.got(b"w%d" % rank, StatusQuery))
        return [notice.awaited for notice in notices if notice is not None]

    def list_warnings(self) -> list[str]:
        logs = [action for action in self.driver.actions if isinstance(action, Log)]
        return [log.text for log in logs if log.level == "warning"]


def test_the_status_the_waiting_ranks_and_the_log_name_the_place() -> None:
    job = Job()
    job.run(70, {0: (2,), 1: (2,)})
    (entry,) = job.waits
    assert entry["text"] == f"ranks 0 and 1 have waited 70 s for {AWAITED}"
    assert entry["places"] == [
        {"rank": 2, "host": "host", "function": "load_batch", "file": "ddp.py", "line": 4}
    ]
    assert job.list_asked() == [2]
    assert job.list_notices(0)[-1] == job.list_notices(1)[-1] == AWAITED
    job.run(2)
    assert job.waits == []
    assert job.list_notices(0)[-1] == ""
    assert job.list_warnings() == [
        f"the job stands still in the sum of 'a': ranks 0 and 1 have waited 30 s for {AWAITED}",
        "the wait for rank 2 has ended after 70 s",
    ]


@pytest.mark.parametrize(
    ("sums", "calls"),
    [
        ({0: (1,), 1: (2,)}, {}),
        ({0: (1, 2), 1: ()}, {}),  # behind a relay that has not said whom it lacks
        ({0: (1,), 1: (1,)}, {}),  # its GPU waits for a neighbor
        ({0: (1,)}, {1: ("all_gather", (2,), True)}),
        ({}, {0: ("all_gather", (1,), True), 1: ("all_gather", (2,), True)}),
        ({}, {0: ("barrier", (1, 2), False), 1: ("barrier", (0, 2), False)}),
        ({0: (1,)}, {1: ("the sum within its machine", (), False)}),
    ],
)
def test_only_the_end_of_a_chain_is_named(sums: Any, calls: Any) -> None:
    job = Job()
    job.run(5, sums, calls)
    (entry,) = [entry for entry in job.waits if entry["missing"]]
    assert entry["missing"] == [2]
    assert entry["text"].endswith(AWAITED)
    assert job.list_asked() == [2]


def test_a_cycle_through_a_gather_names_both_sides() -> None:
    job = Job()
    job.driver.send(b"w2", Gather(1, "barrier", 1, b""))
    job.run(5, {0: (2,), 1: (2,)})
    in_sum, in_gather = job.waits
    assert in_sum["text"].endswith(f"{AWAITED} and also waiting, in the gather 'barrier'")
    assert (in_gather["ranks"], in_gather["missing"], in_gather["tensor"]) == ([2], [0, 1], "")
    assert "for ranks 0 and 1 on host, which are in load_batch" in in_gather["text"]


def test_gathers_that_follow_each_other_are_no_long_wait() -> None:
    job = Job()
    for turn in range(1, 10):
        job.driver.send(b"w0", Gather(turn, "barrier", turn, b""))
        job.run(0.5)
        for peer in (b"w1", b"w2"):
            job.driver.send(peer, Gather(turn, "barrier", turn, b""))
    assert job.list_asked() == []


def test_nobody_is_asked_while_transfers_advance_or_all_ranks_are_in_one_call() -> None:
    job = Job()
    job.run(40, {0: (2,), 1: (2,)}, is_moving=True)
    job.run(40, calls=dict.fromkeys(range(3), ("broadcast", (), False)))
    assert job.list_asked() == job.list_warnings() == job.waits == []


def test_a_silent_rank_has_no_place() -> None:
    job = Job()
    job.run(5, {0: (2,), 1: (2,)})
    job.run(3, {0: (2,), 1: (2,)}, silent=2, start=5)
    (entry,) = job.waits
    assert entry["places"] == []
    assert job.list_notices(0)[-1] == "rank 2 on host, which is silent"
    job.run(10, {0: (2,), 1: (2,)}, silent=2, start=8)
    assert "no heartbeat" in job.driver.core.status()["failure"]
    assert "load_batch" not in job.driver.core.status()["failure"]


def test_a_pause_at_every_epoch_is_logged_at_most_once() -> None:
    job = Job()
    for seconds, warnings in ((8, 0), (8, 0), (40, 2), (45, 2), (100, 4)):
        job.run(seconds, {0: (2,), 1: (2,)})
        job.run(1)
        assert len(job.list_warnings()) == warnings


@pytest.mark.parametrize("place", [5, (), (("a", "b"),), ((1, 2, 3),), LOAD * 3, {"a": 1}])
def test_an_invalid_place_is_ignored(place: Any) -> None:
    job = Job()
    job.place = place
    job.run(3, {0: (2,)})
    assert job.waits[0]["text"] == "rank 0 has waited 3 s for rank 2 on host"


def test_a_place_is_short_and_printable() -> None:
    job = Job()
    job.place = (("\x1b[2J" + "f" * 10_000, "g" * 10_000, 1),)
    job.run(3, {0: (2,)})
    text = job.waits[0]["text"]
    assert text.isprintable()
    assert len(text) < 300


@pytest.mark.parametrize("end", ["abort", "killed", "stop", "signal"])
def test_the_end_of_a_job_that_hangs_names_the_place(end: str) -> None:
    job = Job()
    driver = job.driver
    job.run(10, {0: (2,), 1: (2,)})
    if end == "abort":
        driver.send(b"w0", Abort("Gloo has timed out"))
    elif end == "stop":
        driver.send(b"admin", StopJob(1, "job"))
    elif end == "signal":
        driver.step(Stop("SIGTERM"))
    for rank in (2, 1, 0):
        driver.close(b"w%d" % rank)
    driver.wait(10, beat=(b"s0",))
    (over,) = [action for action in driver.actions if isinstance(action, JobOver)]
    past = AWAITED.replace(" is ", " was ")
    assert over.outcome.failure.endswith(f"ranks 0 and 1 had waited 10 s for {past}")
    assert over.outcome.failure.count("load_batch") == 1
