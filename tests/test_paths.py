"""Paths in settings: whole as soon as they are read, since programs change their folder."""

from __future__ import annotations

from pathlib import Path

import pytest

from gradsum.config import load
from gradsum.deploy.cli.arguments import parse
from gradsum.deploy.cli.entry_point import _child_variables
from gradsum.system import paths


@pytest.fixture(autouse=True)
def _empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")


@pytest.mark.parametrize("name", ["keys", "trace", "flight", "tune_file"])
def test_what_is_relative_counts_from_the_working_folder(name: str, tmp_path: Path) -> None:
    whole = str(tmp_path / "work" / "a" / "b")
    assert getattr(load({name: "a/b"}, {}), name) == whole
    assert getattr(load({name: Path("a/b")}, {}), name) == whole
    assert getattr(load({}, {"GRADSUM_" + name.upper(): "a/b"}), name) == whole


def test_the_home_folder_has_a_short_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/ann")
    assert load({"keys": "~/keys"}, {}).keys == "/home/ann/keys"
    assert load({}, {"GRADSUM_TRACE": "~"}).trace == "/home/ann"


def test_a_path_in_a_file_may_count_from_the_files_folder(tmp_path: Path) -> None:
    (tmp_path / "job.toml").write_text("keys = 'keys'\ntrace = 'trace'\n")
    (tmp_path / "keys").mkdir()
    found = load({"config": "../job.toml"}, {})
    assert Path(found.keys or "").resolve() == tmp_path / "keys"
    assert found.trace == str(tmp_path / "work" / "trace"), "nothing is there yet"
    (tmp_path / "work" / "keys").mkdir()
    assert load({"config": "../job.toml"}, {}).keys == str(tmp_path / "work" / "keys")


def test_a_program_that_has_changed_its_folder_finds_what_was_named_at_its_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    start = tmp_path / "start"
    start.mkdir()
    (start / "keys").mkdir()
    assert paths.absolute("keys", start) == start / "keys"
    assert paths.absolute("other", start) == tmp_path / "work" / "other"


def test_children_get_whole_paths_wherever_they_came_from(tmp_path: Path) -> None:
    Path("gradsum.toml").write_text("trace = 't'\nlease = 11\n")
    args = parse(["launch", "--keys", "k", "--slice-bytes", "4K", "--deterministic", "x"])
    work = tmp_path / "work"
    assert _child_variables(args, load(vars(args), {"GRADSUM_FLIGHT": "f"})) == {
        "GRADSUM_KEYS": f"{work}/k",
        "GRADSUM_TRACE": f"{work}/t",
        "GRADSUM_FLIGHT": f"{work}/f",
        "GRADSUM_CONFIG": f"{work}/gradsum.toml",
        "GRADSUM_SLICE_BYTES": "4K",
        "GRADSUM_DETERMINISTIC": "1",
    }
