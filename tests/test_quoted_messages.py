"""The messages that the manual quotes are those of the code."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from gradsum import errors

ROOT = Path(__file__).parent.parent
FOLDERS = ("proto", "scheduler", "server", "worker", "deploy", "src")
QUOTED = {  # page: heading of its table, and the column of the messages
    "reference/messages.md": ("# Messages", 0),
    "compatibility.md": ("## What is refused", 1),
}


def quoted(page: str) -> list[str]:
    heading, column = QUOTED[page]
    text = (ROOT / "docs" / page).read_text(encoding="utf-8").partition(f"{heading}\n")[2]
    section = text.partition(f"\n{heading.split()[0]} ")[0]
    rows = re.findall(r"^\| (.+) \|$", section, re.MULTILINE)[1:]
    return re.findall(r"`([^`]+)`", " ".join(row.split(" | ")[column] for row in rows))


@pytest.mark.parametrize("page", QUOTED)
def test_quoted_messages_are_those_of_the_code(page: str) -> None:
    files = [file for folder in FOLDERS for file in (ROOT / folder).rglob("*.py")]
    source = "\n".join(file.read_text(encoding="utf-8") for file in files)
    source = re.sub(r'"\s*\n\s*f?"', "", source)  # strings that go on in the next line
    messages = quoted(page)
    assert len(messages) > 10
    unknown = [text for text in messages if text not in source and not hasattr(errors, text)]
    assert not unknown
