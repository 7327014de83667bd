"""Requests: what a worker has asked the coordinator, until it is answered. No I/O.

Each is said again until its answer comes, so both may be lost. A request has a future, on which a
thread waits; a report of a first window has none: its answer comes when all ranks have reported.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from gradsum import errors
from gradsum.errors import GradsumError
from gradsum.proto import control
from gradsum.worker.protocol.handle import Future

RETRY_INTERVAL: Final = 1.0
"""Seconds until an unanswered request is sent again."""

REPORT_RETRY_INTERVAL: Final = 5.0
"""The same for a report that others may answer much later."""


@dataclass(slots=True)
class _Request:
    message: Any
    future: Future
    since: float
    due: float


class Requests:
    """By their number, and reports by their group."""

    def __init__(self) -> None:
        self._asked: dict[int, _Request] = {}
        self._next = 1
        self._reports: dict[str, control.WindowReport] = {}
        self._reports_due = 0.0

    def ask(self, message: Any, future: Future, now: float) -> Any:
        """The message to send, with its number in ``req``; the future gets the answer."""
        message = message._replace(req=self._next)
        self._next += 1
        self._asked[message.req] = _Request(message, future, now, now + RETRY_INTERVAL)
        return message

    def report(self, message: control.WindowReport, now: float) -> None:
        """This has been told; it is repeated until the merged report is here."""
        self._reports[message.group] = message
        self._reports_due = now + REPORT_RETRY_INTERVAL

    def confirm_report(self, group: str) -> None:
        """The merged report is here."""
        self._reports.pop(group, None)

    def next_deadline(self) -> float:
        """When a request is to be repeated; reports go with whatever is due."""
        return min((request.due for request in self._asked.values()), default=float("inf"))

    def due_retries(self, now: float) -> list[Any]:
        """What is to be said again now."""
        due = [request for request in self._asked.values() if now >= request.due]
        for request in due:
            request.due = now + RETRY_INTERVAL
        again = [request.message for request in due]
        if now >= self._reports_due:
            self._reports_due = now + REPORT_RETRY_INTERVAL
            again += self._reports.values()
        return again

    def overdue(self, heard: float, now: float, timeout: float) -> list[Future]:
        """Forget what has waited for so long while nothing was heard; who waits for it."""
        late = [
            number
            for number, request in self._asked.items()
            if now - max(heard, request.since) > timeout
        ]
        return [self._asked.pop(number).future for number in late]

    def resolve(self, message: Any) -> None:
        """An answer settles its request; a second one finds none."""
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
        """No answer will come."""
        asked, self._asked = self._asked, {}
        for request in asked.values():
            request.future.reject(error)


def error_of(message: control.Failed) -> GradsumError:
    """The error that a Failed message stands for."""
    kind = getattr(errors, message.kind, GradsumError)
    if not (isinstance(kind, type) and issubclass(kind, GradsumError)):
        kind = GradsumError
    return kind(
        message.message,
        peer=message.peer or None,
        tensor=message.tensor or None,
        hint=message.hint or None,
    )
