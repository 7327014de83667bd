"""Programs that follow the manual of a release compute what they did with that release."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from tests.promises.results import PROGRAMS, list_differences, run_programs

RELEASES = {
    file.stem: json.loads(file.read_text())
    for file in sorted(Path(__file__).parent.glob("values/*.json"))
}
CASES = [(release, name) for release, recorded in RELEASES.items() for name in recorded]


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> dict[str, list[Any]]:
    names = dict.fromkeys(name for _, name in CASES)
    return run_programs(PROGRAMS, names, tmp_path_factory.mktemp("programs"))


@pytest.mark.parametrize("release, name", CASES)
def test_a_program_returns_its_recorded_values(
    release: str, name: str, results: dict[str, list[Any]]
) -> None:
    differences = list(list_differences(RELEASES[release][name], results[name], "rank"))
    assert not differences, f"{name} differs from {release}:\n" + "\n".join(differences)


@pytest.mark.parametrize(
    "old, new, differs",
    [
        ({"a": [1.0, "nan"]}, {"a": [1.000001, "nan"]}, False),
        ([1.0], [1.0001], True),
        ([2**60], [2**60 + 1], True),
        ([1], [1.0], True),
        ([1], [True], True),
        ([1.0], [1.0, 1.0], True),
        ({"float32[]": [1.0]}, {"float32[] requires_grad": [1.0]}, True),
    ],
)
def test_which_results_differ(old: Any, new: Any, differs: bool) -> None:
    assert bool(list(list_differences(old, new, ""))) is differs
