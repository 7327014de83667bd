"""How ranks agree: on the outcome of a call, and on values that must be equal.

The functions work on a job's session, through the coordinator, and on a group of the exchange.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Protocol

from gradsum import errors
from gradsum.errors import GradsumError, MismatchError, UsageError
from gradsum.ranges import format_ranges

Failure = tuple[str, str, str | None]
"""The class name, message and hint of an error, as other ranks receive it."""


class Ranks(Protocol):
    """Ranks that can gather small values, such as a ``Session`` or an exchange's ``Group``."""

    def gather(self, tag: str, value: Any, /) -> dict[int, Any]:
        """Return every rank's value, by rank. ``tag`` names the call."""


def run_on_all[T](
    ranks: Ranks, what: str, call: Callable[[], T], kind: type[GradsumError] | None = None
) -> dict[int, T]:
    """Return every rank's result of ``call``, or raise on all ranks if it fails on any.

    Args:
        kind: If given, all ranks raise the same error of this class, even those that have failed.
    """
    cause = None
    try:
        result = call()
    except Exception as error:
        outcomes, cause = ranks.gather(what, (describe_error(error), None)), error
        if kind is None:
            raise
    else:
        outcomes = ranks.gather(what, (None, result))
    for rank, (failure, _) in sorted(outcomes.items()):
        if failure is not None:
            failure = failure if kind is None else (kind.__name__, *failure[1:])
            raise rebuild_error(failure, f"{what} failed on rank {rank}: ") from cause
    return {rank: value for rank, (_, value) in outcomes.items()}


def require_equal(
    ranks: Ranks, what: str, values: Mapping[str, str], hint: str, tensor: str | None = None
) -> None:
    """Raise MismatchError on all ranks unless they have the same values.

    Args:
        values: Each value as text, by the start of the message for a difference.
    """
    gathered = ranks.gather(what, list(values.values()))
    for index, problem in enumerate(values):
        by_rank = {rank: texts[index] for rank, texts in gathered.items()}
        if len(set(by_rank.values())) > 1:
            raise MismatchError(f"{problem}: {format_by_rank(by_rank)}", tensor=tensor, hint=hint)


def describe_error(error: Exception) -> Failure:
    """Return an error in a form that fits a gather."""
    if isinstance(error, GradsumError):
        return type(error).__name__, error.message[:2000], error.hint
    if isinstance(error, OSError):
        kind = FileNotFoundError if isinstance(error, FileNotFoundError) else OSError
        return kind.__name__, str(error)[:2000], None
    return UsageError.__name__, repr(error)[:2000], None


def rebuild_error(failure: Failure, prefix: str = "") -> Exception:
    """Return the error that another rank has described, with ``prefix`` before its message."""
    name, message, hint = failure
    if name in ("FileNotFoundError", "OSError"):
        return (OSError if name == "OSError" else FileNotFoundError)(prefix + message)
    return find_error_class(name)(prefix + message, hint=hint)


def find_error_class(name: str) -> type[GradsumError]:
    """Return the gradsum exception that another process has named."""
    kind = getattr(errors, name, None)
    return kind if isinstance(kind, type) and issubclass(kind, GradsumError) else GradsumError


def format_by_rank(by_rank: Mapping[int, str]) -> str:
    """Format values grouped by rank, as in "4 tensors on rank 0, 6 tensors on ranks 1-3"."""
    groups: dict[str, set[int]] = {}
    for rank, text in sorted(by_rank.items()):
        groups.setdefault(text, set()).add(rank)
    return ", ".join(
        f"{text} on rank{'s' if len(ranks) > 1 else ''} {format_ranges(ranks)}"
        for text, ranks in groups.items()
    )
