"""Keeps the script's code from calling other ranks while gradsum tries it on toy values."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Final

_is_trying: Final = ContextVar("gradsum_is_trying", default=False)


class InconclusiveTrial(Exception):
    """The code under trial needs something that only the real job has."""


@contextlib.contextmanager
def run_trial() -> Iterator[None]:
    """Make ``forbid_in_trial`` raise in this thread."""
    token = _is_trying.set(True)
    try:
        yield
    finally:
        _is_trying.reset(token)


def forbid_in_trial(action: str) -> None:
    """End the current trial, if any, because its code is about to do ``action``."""
    if _is_trying.get():
        raise InconclusiveTrial(f"it {action}")
