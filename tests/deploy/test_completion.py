"""Completion scripts, each tried in its real shell, and the manual page."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from gradsum.cli import entry_point as cli
from gradsum.cli.arguments import _COMMANDS

TRY = """
source "$1"; shift
COMP_WORDS=("$@") COMP_CWORD=$(($# - 1))
_gradsum
printf '%s\\n' "${COMPREPLY[@]}"
"""


def printed(capsys: pytest.CaptureFixture[str], *words: str) -> str:
    assert cli.main(words) == 0
    return capsys.readouterr().out


def said(words: list[str], folder: Path) -> str:
    done = subprocess.run(
        words, cwd=folder, capture_output=True, text=True, timeout=60, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


@pytest.mark.parametrize(
    ("typed", "offered"),
    [
        (["la"], ["launch"]),
        (["launch", "--tran"], ["--transport"]),
        (["launch", "--transport", ""], ["auto", "tcp", "shm"]),
        (["launch", "--transport", "=", "s"], ["shm"]),
        (["launch", "--standalone", "tr"], ["train me.py"]),
        (["launch", "--", "tr"], ["train me.py"]),
        (["launch", "--keys", ""], ["keys"]),
        (["launch", "--grace", ""], [""]),
        (["trace", ""], ["merge"]),
        (["trace", "merge", ""], ["keys"]),
        (["completion", ""], ["bash", "zsh", "fish"]),
        (["nonsense", ""], [""]),
    ],
)
def test_bash_completes(
    typed: list[str], offered: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    script = tmp_path / "script"
    script.write_text(printed(capsys, "completion", "bash"))
    folder = tmp_path / "folder"
    (folder / "keys").mkdir(parents=True)
    (folder / "train me.py").touch()
    words = ["bash", "--norc", "-c", TRY, "bash", str(script), "gradsum", *typed]
    assert said(words, folder).removesuffix("\n").split("\n") == offered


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


def test_fish_completes(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    if not shutil.which("fish"):
        pytest.skip("fish is not installed")
    script = tmp_path / "script"
    script.write_text(printed(capsys, "completion", "fish"))
    ask = f"source {script}; complete -C 'gradsum launch --transport '"
    assert [line.split("\t")[0] for line in said(["fish", "-c", ask], tmp_path).splitlines()] == [
        "auto",
        "shm",
        "tcp",
    ]


def test_the_manual_has_every_command_and_no_errors(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    page = tmp_path / "gradsum.1"
    page.write_text(printed(capsys, "man"))
    text = page.read_text()
    assert all(f".SS gradsum {command}\n" in text for command in _COMMANDS)
    assert r"\fB\-\-slice\-bytes\fR \fISIZE\fR" in text
    if shutil.which("groff"):
        shown = said(["groff", "-man", "-ww", "-Tascii", "-P-c", str(page)], tmp_path)
        assert "the coordinator cannot be reached" in shown
