"""The options and the deadline of ``gradsum doctor --device``. tests/device runs its checks."""

import json
import sys

import pytest

from gradsum.deploy import cli
from gradsum.deploy.inspect.device import run
from gradsum.deploy.inspect.device.report import merge_ranks

HANGING = (sys.executable, "-c", "import signal; signal.pause()")


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--device --compression int8", "cannot be combined with --compression"),
        ("--device --flight", "cannot be combined with --flight"),
        ("--deadline 5", "needs --device"),
    ],
)
def test_options_that_would_be_ignored_are_refused(words, message, capsys):
    assert cli.main(["doctor", *words.split()]) == 2
    assert message in capsys.readouterr().err


def test_a_hanging_driver_meets_the_deadline(monkeypatch, capsys):
    monkeypatch.setattr(run, "_WORKER", HANGING)
    assert cli.main(["doctor", "--device", "--deadline", "0.1"]) == 1
    assert "has not listed the accelerators within 0.1 s" in capsys.readouterr().err


def test_a_hanging_check_meets_the_deadline(monkeypatch, capsys):
    machine = {"torch": "2", "device_type": "cuda", "devices": ["gpu"], "checks": ["a", "b"]}
    monkeypatch.setattr(run, "_WORKER", HANGING)
    monkeypatch.setattr(run, "_describe_machine", lambda *_: machine)
    assert cli.main(["doctor", "--device", "--deadline", "1", "--json"]) == 1
    first, second = json.loads(capsys.readouterr().out)["checks"]
    assert (first["status"], second["status"]) == ("failed", "not run")
    assert "--deadline" in first["error"]


@pytest.mark.parametrize(("other", "status"), [(0.1, "ok"), (0.2, "differs"), (None, "differs")])
def test_the_worst_rank_decides(other, status):
    ranks = [{"difference": each, "tolerance": 0.1} for each in (0.0, other)]
    assert merge_ranks("a", ranks)[1:3] == (status, other)
