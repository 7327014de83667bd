"""A worker's pending requests to the coordinator. No I/O.

Each is retried until its reply arrives, so either may be lost. A request has a future on which a
thread waits. A report of gradient hook counts has none: it is answered when all ranks have
reported.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final

from gradsum import errors
from gradsum.errors import GradsumError
from gradsum.proto import control
from gradsum.proto.backoff import Backoff
from gradsum.worker.protocol.handle import Future

RETRY_INTERVAL: Final = 1.0
"""Seconds until an unanswered request is first sent again."""

REPORT_RETRY_INTERVAL: Final = 5.0
"""Seconds between retries of a hook count report, whose reply waits for all ranks."""


@dataclass(slots=True)
class _Request:
    message: Any
    future: Future
    since: float
    retry: Backoff = field(default_factory=Backoff)


class Requests:
    """Tracks a worker's unanswered requests and reports to the coordinator, to retry them."""

    def __init__(self) -> None:
        self._asked: dict[int, _Request] = {}
        self._next = 1
        self._reports: dict[str, control.WindowReport] = {}
        self._reports_retry = Backoff()

    def ask(self, message: Any, future: Future, now: float) -> Any:
        """Track a request whose reply resolves ``future``. Return the message with its ID set."""
        message = message._replace(req=self._next)
        self._next += 1
        self._asked[message.req] = request = _Request(message, future, now)
        request.retry.record_attempt(now, RETRY_INTERVAL)
        return message

    def report(self, message: control.WindowReport, now: float) -> None:
        """Track a report of gradient hook calls, to retry it until the coordinator replies."""
        self._reports[message.group] = message
        self._reports_retry.reset()
        self._reports_retry.record_attempt(now, REPORT_RETRY_INTERVAL)

    def reset_backoff(self) -> None:
        """Return to the first retry interval, since messages may have been lost."""
        self._reports_retry.reset()
        for request in self._asked.values():
            request.retry.reset()

    def confirm_report(self, group: str) -> None:
        """Stop resending the report of gradient hook calls for the optimizer ``group``."""
        self._reports.pop(group, None)

    def next_deadline(self) -> float:
        """Return when the next request is due for a retry, in monotonic seconds.

        Reports of gradient hook calls have no timer of their own.
        """
        return min((request.retry.due for request in self._asked.values()), default=float("inf"))

    def due_retries(self, now: float) -> list[Any]:
        """Return the messages that are due for a retry, and restart their timers."""
        due = [request for request in self._asked.values() if now >= request.retry.due]
        for request in due:
            request.retry.record_attempt(now, RETRY_INTERVAL)
        again = [request.message for request in due]
        if now >= self._reports_retry.due:
            self._reports_retry.record_attempt(now, REPORT_RETRY_INTERVAL)
            again += self._reports.values()
        return again

    def overdue(self, heard: float, now: float, timeout: float) -> list[Future]:
        """Remove the overdue requests and return their futures.

        They have waited ``timeout`` seconds since the coordinator was last ``heard``.
        """
        late = [
            number
            for number, request in self._asked.items()
            if now - max(heard, request.since) > timeout
        ]
        return [self._asked.pop(number).future for number in late]

    def resolve(self, message: Any) -> None:
        """Resolve or fail the future of the request that this reply answers. Ignore duplicates."""
        request = self._asked.pop(message.req, None)
        if request is None:
            return
        if isinstance(message, control.Failed):
            request.future.reject(error_of(message))
        elif isinstance(message, control.Registered):
            request.future.resolve(list(message.keys))
        else:
            request.future.resolve(message.values)

    def reject(self, error: GradsumError) -> None:
        """Fail all pending requests with ``error``."""
        asked, self._asked = self._asked, {}
        for request in asked.values():
            request.future.reject(error)


def error_of(message: control.Failed) -> GradsumError:
    """Convert the coordinator's Failed message to an exception."""
    kind = getattr(errors, message.kind, GradsumError)
    if not (isinstance(kind, type) and issubclass(kind, GradsumError)):
        kind = GradsumError
    return kind(
        message.message,
        peer=message.peer or None,
        tensor=message.tensor or None,
        hint=message.hint or None,
    )
