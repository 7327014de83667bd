"""gradsum.toml as people write it: taken as it was meant, or refused with what was meant."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from gradsum.config import load
from gradsum.deploy.cli.arguments import _COMMANDS, parse
from gradsum.errors import ConfigError
from gradsum.settings.configfile import _COMMAND_OPTIONS
from gradsum.settings.table import options


@pytest.fixture(autouse=True)
def _empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def refused(text: str, name: str = "gradsum.toml") -> str:
    Path(name).write_text(text)
    with pytest.raises(ConfigError) as caught:
        load({"config": name}, {})
    return str(caught.value)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("gradsum.toml", "lease = 11"),
        ("gradsum.toml", "[gradsum]\nlease = 11"),
        ("gradsum.toml", "heartbeat = 1\n[gradsum]\nlease = 11"),
        ("gradsum.toml", "[tool.gradsum]\nlease = 11"),
        ("pyproject.toml", "[project]\nname = 'a'\n[tool.ruff]\na = 1\n[tool.gradsum]\nlease = 11"),
    ],
)
def test_settings_may_stand_in_a_table_of_their_own(name: str, text: str) -> None:
    Path(name).write_text(text)
    found = load({"config": name}, {})
    assert (found.lease, found.origin("lease")) == (11.0, name)


def test_unrelated_and_conflicting_tables() -> None:
    assert "no table [tool.gradsum]" in refused("[project]\nname = 'a'", "pyproject.toml")
    assert "sets lease twice" in refused("lease = 1\n[gradsum]\nlease = 2")
    assert "into a table [gradsum]" in refused("gradsum = 1")


@pytest.mark.parametrize(
    ("name", "meant"),
    [
        ("SLICE_BYTES", "did you mean slice_bytes?"),
        ("slice-bytes", "did you mean slice_bytes?"),
        ("GRADSUM_LEASE", "did you mean lease?"),
        ("sliceBytes", "did you mean slice_bytes?"),
        ("shards", "gradsum server --shards"),
        ("nproc-per-node", "gradsum launch --nproc-per-node"),
        ("qqqq", "gradsum doctor lists all settings"),
    ],
)
def test_what_is_no_setting_is_refused_with_what_was_meant(name: str, meant: str) -> None:
    said = refused(f"{name} = 2")
    assert f"there is no setting '{name}'" in said
    assert meant in said


def test_every_option_of_a_command_is_known_to_be_one(capsys: pytest.CaptureFixture[str]) -> None:
    settings = {option.name for option in options()} | {"config"}
    settings |= {"no_encrypt", "no_differentiable", "no_condense", "no_survivor_saves"}
    settings |= {"no_probe_links", "no_divide_last"}
    for command in _COMMANDS.keys() - {"bench", "plan"}:
        with pytest.raises(SystemExit):
            parse([command, "--help"])
        flags = re.findall(r"--(\w[\w-]*)", capsys.readouterr().out)
        names = {flag.replace("-", "_") for flag in flags} - settings - {"help"}
        assert names <= _COMMAND_OPTIONS.keys(), command
    for option, command in _COMMAND_OPTIONS.items():
        with pytest.raises(SystemExit):
            parse([command.split()[0], "--help"])
        assert "--" + option.replace("_", "-") in capsys.readouterr().out


def test_texts_need_quotes() -> None:
    assert 'coordinator = "host:7700"' in refused("coordinator = node7:7700")


def test_a_gradsum_toml_that_is_no_file_is_not_passed_over(tmp_path: Path) -> None:
    path = tmp_path / "gradsum.toml"
    path.mkdir()
    with pytest.raises(ConfigError, match=r"gradsum\.toml: Is a directory"):
        load({}, {})
    path.rmdir()
    path.symlink_to("settings/old.toml")
    with pytest.raises(ConfigError, match=r"broken symbolic link to settings/old\.toml"):
        load({}, {})


def test_a_file_that_may_not_be_read_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    Path("gradsum.toml").write_text("lease = 11")

    def refuse(path: Path) -> bytes:
        raise PermissionError(13, "Permission denied", str(path))

    monkeypatch.setattr(Path, "read_bytes", refuse)  # root may read everything
    with pytest.raises(ConfigError, match=r"gradsum\.toml: Permission denied"):
        load({}, {})
