"""Shortens overlong messages of errors and logs."""

from __future__ import annotations

import re
from typing import Final

MAX_MESSAGE: Final = 4000
"""Characters of an error's message, and of its hint."""

_MAX_WORD: Final = 400


def shorten(text: str, limit: int = MAX_MESSAGE) -> str:
    """Return at most ``limit`` characters of a message, with its subject and its remedy.

    Overlong words, such as a name, lose their middle first. If that is not enough, the text does.
    """
    if len(text) <= limit:
        return text
    return _omit_middle(re.sub(r"\S+", lambda word: _omit_middle(word[0], _MAX_WORD), text), limit)


def _omit_middle(text: str, limit: int) -> str:
    if len(text) <= limit:
        return text
    kept = limit // 4
    return f"{text[:kept]}[... {len(text) - 2 * kept} characters ...]{text[-kept:]}"
