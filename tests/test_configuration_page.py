"""The page on configuration has every command, option and setting with its default, and no more."""

from __future__ import annotations

import argparse
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from gradsum import config
from gradsum.deploy.cli.arguments import _COMMANDS
from gradsum.deploy.cli.exit_codes import MEANINGS
from gradsum.settings.table import MIB, Option, options
from tests.deploy.top_keys import read_top_keys

PAGE = (Path(__file__).parent.parent / "docs/reference/configuration.md").read_text(
    encoding="utf-8"
)
SETTINGS, _, COMMANDS = PAGE.partition("## Commands")
SECTIONS = dict(re.findall(r"^### gradsum (\S+)\n(.*?)(?=^##)", COMMANDS, re.MULTILINE | re.DOTALL))
GROUPS = dict(re.findall(r"^- \*\*(\w+) flags:\*\* (.*(?:\n  .*)*)", COMMANDS, re.MULTILINE))
SHARED = {"--config", "--json", "--timeout"}  # explained once, for all commands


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


def expected(option: Option) -> list[str]:
    if option.default is None:
        default = "auto" if option.kind.allowed.startswith("auto") else "none"
    else:
        text = isinstance(option.default, str)
        default = f"`{option.default}`" if text else shown(option.default)
    return [f"`{option.name}`", default]


def read_options(text: str) -> dict[str, str]:
    """Each name in backticks, with the "default ..." or "required" that follows it, or ""."""
    return dict(re.findall(r"`([\w-]+)`(?: \((default [^)]+|required)\))?", text))


def actions(command: str) -> list[argparse.Action]:
    parser = argparse.ArgumentParser(add_help=False)
    _COMMANDS[command][1](parser)
    return parser._actions


def test_the_page_has_every_setting_with_its_default() -> None:
    assert sorted(cells[:2] for cells in rows(SETTINGS)) == sorted(map(expected, options()))


def test_flags_and_variables_follow_from_the_name_as_the_page_says() -> None:
    flagless = re.search(
        r"^These settings have no flag: (.*?)\n\n", SETTINGS, re.MULTILINE | re.DOTALL
    )
    assert flagless
    flags = {(f, a.dest) for name in _COMMANDS for a in actions(name) for f in a.option_strings}
    for option in options():
        assert option.variable == f"GRADSUM_{option.name.upper()}"
        has_flag = (f"--{option.name.replace('_', '-')}", option.name) in flags
        assert has_flag == (option.name not in read_options(flagless[1])), option.name


def test_the_example_is_a_valid_file() -> None:
    example = re.search(r"^```toml\n(.*?)^```", SETTINGS, re.MULTILINE | re.DOTALL)
    assert example
    config.load(tomllib.loads(example[1]), {})


def test_the_page_has_every_key_of_the_json_of_top() -> None:
    section = COMMANDS.partition("#### JSON of gradsum top\n")[2].partition("\n#")[0]
    listed = re.findall(r"`(\w+)`", section)
    keys = {key for part in read_top_keys().values() for key in part}
    assert keys <= set(listed)


def test_the_page_has_every_exit_code() -> None:
    table = PAGE.partition("## Exit codes\n")[2]
    listed = dict(re.findall(r"^\| (\d+) \| ([^|]+) \|", table, re.MULTILINE))
    assert listed == {str(code): meaning for code, meaning in MEANINGS.items()}


def test_the_page_has_every_command() -> None:
    assert SECTIONS.keys() == _COMMANDS.keys()


@pytest.mark.parametrize("command", _COMMANDS)
def test_the_page_has_every_option_of_the_command(command: str) -> None:
    section = SECTIONS[command]
    described = read_options(" ".join(re.findall(r"^- (.*?): ", section, re.MULTILINE)))
    also = "".join(re.findall(r"^Also takes (.*?)\n\n", section, re.MULTILINE | re.DOTALL))
    words = also.partition("`")[0].replace(",", " ").split()
    groups = [text for name, text in GROUPS.items() if name.lower() in words]
    listed = read_options(" ".join([also, *groups]))
    settings = {option.flag for option in options()}
    assert {flag.replace("--no-", "--") for flag in listed} <= settings | SHARED
    known: dict[str, argparse.Action] = {}
    for action in actions(command):
        positional = action.choices[0] if action.choices else action.metavar  # type: ignore[index]
        known |= dict.fromkeys(action.option_strings or [str(positional)], action)
    named = listed | described
    assert named.keys() == known.keys()
    for name, remark in named.items():
        default = known[name].default
        if known[name].required and known[name].option_strings:
            assert remark == "required", name
        elif default:  # else there is none, or the page says what happens without the option
            wanted = f"`{default}`" if isinstance(default, str) else shown(default)
            assert remark == f"default {wanted}", name
