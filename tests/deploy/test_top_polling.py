"""Which job ``gradsum top`` shows where a service runs several."""

from __future__ import annotations

from typing import Any

import pytest

from gradsum.config import load
from gradsum.deploy.top import run
from gradsum.deploy.top.run import StatusPoller
from gradsum.errors import UsageError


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
