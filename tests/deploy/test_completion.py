"""Completion scripts, each tried in its real shell, and the manual page."""

from __future__ import annotations

import argparse
import shutil
import subprocess
from pathlib import Path

import pytest

from gradsum.deploy.cli import entry_point as cli
from gradsum.deploy.cli.arguments import _COMMANDS, create_parsers
from gradsum.deploy.cli.exit_codes import MEANINGS

BASH = """
source <(cat "$1"); shift
COMP_WORDS=("$@") COMP_CWORD=$(($# - 1))
[[ $(complete -p gradsum) =~ -F\\ ([^ ]+) ]] && "${BASH_REMATCH[1]}"
printf '%s\\n' "${COMPREPLY[@]}"
"""

# zsh completes only in its line editor, so this types a line and a tab into a terminal.
ZSH = """
zmodload zsh/zpty
zpty shell zsh -f -i
zpty -w shell "autoload -U compinit; $1"
zpty -w shell 'gradsum() { print -r -- "<${(j:|:)@}>" > completed }'
zpty -w shell "$2"$'\\t'
zpty -w shell exit
while zpty -r shell line; do :; done
cat completed
"""

COMPLETED = [
    ("la", "launch"),
    ("launch --transp", "--transport"),
    ("launch --transport s", "shm"),
    ("launch --standalone tr", "train me.py"),
    ("launch -- python tr", "train me.py"),
    ("run --nproc-per-node 2 tr", "train me.py"),
    ("launch --keys k", "keys"),
    ("launch --config tr", "train me.py"),
    ("trace m", "merge"),
    ("trace merge k", "keys"),
    ("completion z", "zsh"),
]
"""The words after ``gradsum``, and the only completion of the last one."""


def printed(capsys: pytest.CaptureFixture[str], *words: str) -> str:
    assert cli.main(words) == 0
    return capsys.readouterr().out


def said(words: list[str], folder: Path) -> str:
    done = subprocess.run(
        words, cwd=folder, capture_output=True, text=True, timeout=60, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "folder/keys").mkdir(parents=True)
    (tmp_path / "folder/train me.py").touch()
    return tmp_path / "folder"


def save_script(shell: str, folder: Path, capsys: pytest.CaptureFixture[str]) -> Path:
    if not shutil.which(shell):
        pytest.skip(f"{shell} is not installed")
    script = folder.parent / "_gradsum"
    script.write_text(printed(capsys, "completion", shell))
    return script


@pytest.mark.parametrize(
    ("typed", "offered"),
    [
        *((typed, [word]) for typed, word in COMPLETED),
        ("launch --transport ", ["auto", "tcp", "shm"]),
        ("launch --keys ", ["keys"]),
        ("launch --grace ", [""]),
        ("trace merge ", ["keys"]),
        ("completion ", ["bash", "zsh", "fish"]),
        ("nonsense ", list(_COMMANDS)),
    ],
)
def test_bash_completes(
    typed: str, offered: list[str], folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    script = save_script("bash", folder, capsys)
    words = ["bash", "--norc", "-c", BASH, "bash", str(script), "gradsum", *typed.split(" ")]
    assert said(words, folder).removesuffix("\n").split("\n") == offered


@pytest.mark.parametrize(("typed", "word"), COMPLETED)
@pytest.mark.parametrize(
    "setup",
    ["compinit -u -D; source <(cat ../_gradsum)", "fpath+=($PWD:h); compinit -u -D"],
    ids=["sourced", "in fpath"],
)
def test_zsh_completes(
    setup: str, typed: str, word: str, folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    save_script("zsh", folder, capsys)
    line = said(["zsh", "-f", "-c", ZSH, "zsh", setup, f"gradsum {typed}"], folder)
    assert line.strip("<>/\n").split("|") == [*typed.split()[:-1], word]


@pytest.mark.parametrize(("typed", "word"), COMPLETED)
def test_fish_completes(
    typed: str, word: str, folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    script = save_script("fish", folder, capsys)
    ask = f"cat {script} | source; complete -C 'gradsum {typed}'"
    lines = said(["fish", "--no-config", "-c", ask], folder).splitlines()
    assert [line.split("\t")[0].rstrip("/") for line in lines] == [word]


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_scripts_have_every_command_and_no_errors(
    shell: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    script = tmp_path / "script"
    script.write_text(printed(capsys, "completion", shell))
    assert all(command in script.read_text() for command in _COMMANDS)
    assert "--nproc_per_node" not in script.read_text(), "a second spelling of each option"
    if shutil.which(shell):
        assert said([shell, "-n", str(script)], tmp_path) == ""


def test_the_manual_has_every_command_flag_and_exit_code(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    page = tmp_path / "gradsum.1"
    page.write_text(printed(capsys, "man"))
    sections = page.read_text().replace("\\-", "-").split(".SS \\fBgradsum ")[1:]
    parsers = create_parsers()[1]
    assert [section.partition("\\fR")[0] for section in sections] == list(parsers)
    for section, parser in zip(sections, parsers.values(), strict=True):
        shown = [action for action in parser._actions if action.help != argparse.SUPPRESS]
        flags = {flag for action in shown for flag in action.option_strings} - {"-h", "--help"}
        assert [flag for flag in flags if f"\\fB{flag}\\fR" not in section] == []
    assert "Example: two machines with eight GPUs each." in sections[0]
    if shutil.which("groff"):
        words = ["groff", "-man", "-ww", "-rLL=300n", "-Tascii", "-P-cbou", str(page)]
        text = " ".join(said(words, tmp_path).split())
        assert all(f"{code} {meaning}" in text for code, meaning in MEANINGS.items())
