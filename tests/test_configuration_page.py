"""docs/configuration.md has every command, option and setting, with its default, and no other."""

from __future__ import annotations

import argparse
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from gradsum import config
from gradsum.cli.arguments import _COMMANDS
from gradsum.cli.exit_codes import MEANINGS
from gradsum.deploy.top import view
from gradsum.settings.table import MIB, Option, options

PAGE = (Path(__file__).parent.parent / "docs" / "configuration.md").read_text(encoding="utf-8")
SETTINGS, _, COMMANDS = PAGE.partition("## Commands")
SECTIONS = dict(re.findall(r"^### gradsum (\S+)\n(.*?)(?=^##)", COMMANDS, re.MULTILINE | re.DOTALL))
COMMON = "the common ones"


def rows(text: str) -> Iterator[list[str]]:
    """The cells of all tables, without their heads."""
    for line in text.splitlines():
        cells = [cell.strip() for cell in line.strip("|").split(" | ")]
        if line.startswith("| `"):
            yield cells


def shown(default: object) -> str:
    """A default as the page writes it."""
    if isinstance(default, bool):
        return str(default).lower()
    if isinstance(default, int) and default and default % MIB == 0:
        return f"{default // MIB} MiB"
    return str(default) if isinstance(default, int) else f"{default:g}"


def expected(option: Option, flags: set[str]) -> list[str]:
    if option.default is None:
        default = "auto" if option.kind.allowed.startswith("auto") else "none"
    else:
        text = isinstance(option.default, str)
        default = f"`{option.default}`" if text else shown(option.default)
    flag = f"`{option.flag}`" if option.flag in flags else "none"
    return [f"`{option.name}`", flag, f"`{option.variable}`", default]


def actions(command: str) -> list[argparse.Action]:
    parser = argparse.ArgumentParser(add_help=False)
    _COMMANDS[command][1](parser)
    return parser._actions


def test_the_page_has_every_setting_with_its_default() -> None:
    flags = {flag for command in _COMMANDS for a in actions(command) for flag in a.option_strings}
    found = sorted(cells[:4] for cells in rows(SETTINGS))
    assert found == sorted(expected(option, flags) for option in options())


def test_the_example_is_a_valid_file() -> None:
    example = re.search(r"^```toml\n(.*?)^```", SETTINGS, re.MULTILINE | re.DOTALL)
    assert example
    config.load(tomllib.loads(example[1]), {})


def test_the_page_has_every_key_of_the_json_of_top() -> None:
    section = COMMANDS.partition("#### JSON of gradsum top\n")[2].partition("\n#")[0]
    listed = re.findall(r"`(\w+)`", section)
    kinds = (view.View, view.WaitView, view.WorkerView, view.ServerView, view.TableServerView)
    kinds += (view.BottleneckView, view.ServiceView, view.PoolServerView, view.JobView)
    keys = {key for kind in kinds for key in getattr(kind, "_fields", ()) or kind.__annotations__}
    assert keys <= set(listed)


def test_the_page_has_every_exit_code() -> None:
    table = PAGE.partition("## Exit codes\n")[2]
    listed = dict(re.findall(r"^\| (\d+) \| ([^|]+) \|", table, re.MULTILINE))
    assert listed == {str(code): meaning for code, meaning in MEANINGS.items()}


def test_the_page_has_every_command() -> None:
    assert SECTIONS.keys() == _COMMANDS.keys()


@pytest.mark.parametrize("command", _COMMANDS)
def test_the_page_has_every_option_of_the_command(command: str) -> None:
    table = {name: cells for cells in rows(SECTIONS[command]) for name in cells[0].split(", ")}
    common = re.search(r"^Common settings: (.*?)\n\n", COMMANDS, re.MULTILINE | re.DOTALL)
    settings = re.search(r"^Settings: (.*?)\n\n", SECTIONS[command], re.MULTILINE | re.DOTALL)
    assert common
    listed = settings[1] if settings else ""
    listed += common[1] if COMMON in listed else ""
    named = table.keys() | set(re.findall(r"`--[\w-]+`", listed))
    known: dict[str, argparse.Action] = {}
    for action in actions(command):
        positional = action.choices[0] if action.choices else action.metavar  # type: ignore[index]
        names = action.option_strings or [str(positional)]
        known |= {f"`{name}`": action for name in names}
    assert named == known.keys()
    for name, cells in table.items():
        default = known[name].default
        if known[name].required and known[name].option_strings:
            assert cells[1] == "required", name
        elif default:  # else there is none, or the page says what happens without the option
            wanted = f"`{default}`" if isinstance(default, str) else shown(default)
            assert cells[1] == wanted, name
