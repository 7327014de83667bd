"""Warnings that a result is probably wrong, which the setting ``strict`` turns into errors."""

from __future__ import annotations

import logging

from gradsum.errors import StrictError

_is_enabled = False


def configure(is_enabled: bool) -> None:
    """Apply the setting ``strict`` to this process."""
    global _is_enabled
    _is_enabled = is_enabled


def warn_of_result(logger: logging.Logger, message: str, *args: object) -> None:
    """Log a warning that a result is probably wrong, as ``logger.warning`` does.

    Raises:
        StrictError: Instead, with the setting ``strict``.
    """
    if _is_enabled:
        raise StrictError(message % args if args else message)
    logger.warning(message, *args, stacklevel=2)
