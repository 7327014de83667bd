"""Which job ``gradsum top`` shows where a service runs several."""

from __future__ import annotations

from typing import Any

import pytest

from gradsum.config import load
from gradsum.deploy.inspect.top import run
from gradsum.deploy.inspect.top.run import StatusPoller
from gradsum.errors import UsageError
from gradsum.scheduler.coordinator.jobs.service_limits import unknown_job_error
from tests.deploy.statuses import member, status


def service(monkeypatch: pytest.MonkeyPatch, running: list[str]) -> None:
    """A coordinator that runs these jobs, as long as the list says so."""

    def ask(address: str, timeout: float, keys: Any, job: str) -> dict[str, Any]:
        only = running[0] if len(running) == 1 else None
        return {"job": job} if job else {"job": only, "jobs": [{"job": name} for name in running]}

    monkeypatch.setattr(run, "ask", ask)


def test_the_job_that_was_alone_stays_in_view(monkeypatch: pytest.MonkeyPatch) -> None:
    running = ["ann"]
    service(monkeypatch, running)
    ask = StatusPoller(load({"coordinator": "h:1"}, {}), 1.0)
    assert ask()["job"] == "ann"
    running.append("bob")
    assert ask()["job"] == "ann"
    running.remove("ann")
    assert ask()["job"] == "bob", "it is the only one now"


def test_the_user_chooses_one_of_several(monkeypatch: pytest.MonkeyPatch) -> None:
    service(monkeypatch, ["ann", "bob"])
    settings = load({"coordinator": "h:1"}, {})
    with pytest.raises(UsageError, match="2 jobs are running: ann, bob"):
        StatusPoller(settings, 1.0)()
    assert StatusPoller(settings, 1.0, "bob")()["job"] == "bob"


def answer_in_turn(monkeypatch: pytest.MonkeyPatch, *replies: Any) -> None:
    """A coordinator that gives each reply once, or raises it, and repeats the last one."""
    left = list(replies)

    def ask(*_: Any) -> Any:
        reply = left.pop(0) if len(left) > 1 else left[0]
        if isinstance(reply, BaseException):
            raise reply
        return reply

    monkeypatch.setattr(run, "ask", ask)


def test_a_snapshot_right_after_a_standalone_launch_shows_the_job(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    starting = status(job=None, missing="worker rank 0")
    answer_in_turn(monkeypatch, starting, starting, status(member(0), missing=""))
    settings = load({"coordinator": "h:1"}, {})
    run.run(settings, 1.0, 0.0, once=True, as_json=False, standalone=True)
    assert capsys.readouterr().out.startswith("job digits, running")


def test_a_named_job_is_awaited_for_a_limited_time(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    unknown, running = unknown_job_error("digits"), status(member(0))
    answer_in_turn(monkeypatch, unknown, unknown, running, running, KeyboardInterrupt())
    with pytest.raises(KeyboardInterrupt):
        run.run(load({"coordinator": "h:1"}, {}), 1.0, 0.0, once=False, as_json=False, job="digits")
    out, err = capsys.readouterr()
    assert out.startswith("job digits, running")
    assert err == "gradsum top: no job 'digits' is running; waiting up to 300 s for it to start\n"
    answer_in_turn(monkeypatch, unknown)
    settings = load({"coordinator": "h:1", "start_timeout": 0.05}, {})
    with pytest.raises(UsageError, match="no job 'digits' is running"):
        run.run(settings, 1.0, 0.01, once=False, as_json=False, job="digits")
