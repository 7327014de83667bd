"""Runs ``gradsum plan`` within the process of a test."""

import functools

import pytest

from gradsum.deploy.cli import arguments
from gradsum.deploy.cli import entry_point as cli
from gradsum.deploy.plan.comparison import compare_steps

_build_parsers = functools.cache(functools.partial(arguments._parsers, lambda name: True))


@pytest.fixture(autouse=True)
def build_parsers_once(monkeypatch):
    monkeypatch.setattr(arguments, "_parsers", lambda complete: _build_parsers())


def plan(words):
    return compare_steps(arguments.parse(["plan", *words.split()]))


def print_plan(capsys, words):
    assert cli.main(["plan", *words.split()]) == 0
    out, err = capsys.readouterr()
    assert err == ""
    return out


def read_refusal(capsys, words):
    try:
        code = cli.main(["plan", *words.split()])
    except SystemExit as end:
        code = end.code
    out, err = capsys.readouterr()
    assert (code, out) == (2, "")
    return err.rpartition("error:")[2]  # without the usage, which names every flag
