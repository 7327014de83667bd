"""The part of the coordinator protocol that workers, servers and relays share. No I/O.

A member sends Hello until it receives Welcome, and heartbeats from then on. Any message may be
lost: heartbeat replies reveal missed updates, which the member then fetches. A member accepts plans
only from the coordinator that welcomed it (E9). Subclasses handle the messages of their role and
decide what happens when the coordinator is lost.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from typing import Any, ClassVar, Final

from gradsum.errors import Unreachable
from gradsum.proto import control, plans
from gradsum.proto.backoff import Backoff

HELLO_INTERVAL: Final = 1.0  # seconds between retries of an unanswered Hello
MAX_HELLO_INTERVAL: Final = 4.0  # the same, while earlier ones wait to be read
MISSED_HEARTBEATS: Final = 4  # a live coordinator answers at least one of this many heartbeats

WORKER_SILENCE: Final = "worker_silence"
"""The key in a server's counters for the seconds since it heard a worker or relay (E18).

Its value is None if the server has never heard one.
"""


class MemberProtocol(ABC):
    """Joins a coordinator, sends heartbeats, fetches plans and detects the coordinator's loss.

    The caller sends the messages in ``outbox`` and logs the strings in ``notes``.

    Args:
        hello: The message that introduces this process.
        address: The coordinator's address as the user wrote it, for messages.
        connect_timeout: Seconds to wait for a reply to Hello.
        suspect: Seconds of silence after which the coordinator may be down.
    """

    FETCH_INTERVAL: ClassVar[float]  # minimum seconds between plan requests

    def __init__(
        self, hello: control.Hello, address: str, connect_timeout: float, suspect: float
    ) -> None:
        self.hello = hello
        self.address = address
        self.welcome: control.Welcome | None = None
        self.outbox: list[Any] = []
        self.notes: list[str] = []
        self.lookup_error = ""  # why the coordinator's host name cannot be resolved
        self.key_error: tuple[str, str] | None = None  # why its keys are refused, and the remedy
        self.last_key_error: tuple[str, str] | None = None  # since the last heartbeat's reply
        self.last_heard = 0.0  # infinite while waiting for a new coordinator, without a timeout
        self.patience = 0.0  # seconds for which the job outlasts an outage (E9c)
        self.has_exited = False  # the silent coordinator's machine refuses connections
        self.is_hello_queued = False  # the socket has not dropped the last one
        self._connect_timeout = connect_timeout
        self._suspect = suspect
        self._silence_logged = False
        self._ignored: set[str] = set()  # IDs of other coordinators, each logged once
        self._heartbeat_due = 0.0
        self._hello_due = 0.0
        self._fetch_retry = Backoff()

    def start(self, now: float) -> None:
        """Queue the Hello message that registers this process, and start the connect timeout."""
        self.last_heard = now
        self._heartbeat_due = now + min(HELLO_INTERVAL, self._connect_timeout)
        self.outbox.append(self.hello)

    def resend_hello(self) -> None:
        """Queue the registration message again, unless the coordinator has accepted it."""
        if self.welcome is None:
            self.outbox.append(self.hello)

    def next_deadline(self) -> float:
        """Return when the next Hello or heartbeat is due, in monotonic seconds."""
        return self._heartbeat_due

    def fetch(self, table: int, now: float) -> None:
        """Request the plan and the tensor table from index ``table`` on, at a limited rate."""
        if now >= self._fetch_retry.due:
            self._fetch_retry.record_attempt(now, self.FETCH_INTERVAL)
            self.outbox.append(plans.FetchPlan(table))

    def is_silent(self, now: float, heartbeats: int = 2) -> bool:
        """Return whether the coordinator is lost, or has been silent both for ``suspect`` seconds
        and for this many heartbeat intervals."""
        interval = 0.0 if self.welcome is None else self.welcome.heartbeat
        timeout = max(self._suspect, heartbeats * interval)
        return now - self.last_heard > timeout or self.last_heard == math.inf

    @property
    def is_patient(self) -> bool:
        """Whether this process waits longer for a silent coordinator than for one that exited."""
        return self.patience > 0

    def record_key_error(self, error: tuple[str, str] | None) -> bool:
        """Record why the coordinator refuses this process's keys. Return whether that is news."""
        self.key_error = error
        if error is None or error == self.last_key_error:
            return False
        self.last_key_error = error
        return True

    def extend_timeout(self, seconds: float) -> float:
        """Return how long to wait for a silent coordinator, given the usual time."""
        return seconds if self.has_exited else max(seconds, self.patience)

    def discount_pause(self, seconds: float) -> None:
        """Extend the coordinator's timeout by the seconds for which this process was blocked."""
        self.last_heard += seconds

    def _send_heartbeat(
        self,
        now: float,
        *,
        epoch: int,
        table: int,
        digest: bytes,
        info: dict[str, Any],
        report: control.MemberReport,
        step: int = 0,
        idle: float = 0.0,
    ) -> None:
        """Queue a heartbeat if one is due, or Hello until Welcome arrives, and check timeouts."""
        delay, welcome = now - self._heartbeat_due, self.welcome
        if delay < 0:
            return
        if welcome is not None:
            self._heartbeat_due = now + welcome.heartbeat
            self.outbox.append(
                control.Heartbeat(welcome.token, step, epoch, table, digest, idle, info, report)
            )
            self._check_silence(welcome, delay, now)
            return
        self._heartbeat_due = now + HELLO_INTERVAL
        deadline = self.last_heard + self._connect_timeout
        if now < deadline:
            self._heartbeat_due = min(self._heartbeat_due, deadline)
        elif delay < max(self._connect_timeout / 2, HELLO_INTERVAL):  # else this process was paused
            self._handle_connect_timeout(now)
            return
        if not self.is_hello_queued or now >= self._hello_due:
            self._hello_due = now + min(now - self.last_heard, MAX_HELLO_INTERVAL)
            self.resend_hello()

    def _accept_message(self, message: Any, now: float) -> bool:
        """Return whether to process a message, and if so record it as a sign of life.

        Messages from a second coordinator are ignored while the first one is alive (E9).
        """
        sender = getattr(message, "coordinator", "")
        if self.welcome is not None and sender not in ("", self.welcome.coordinator):
            text = f"another coordinator ({sender}) answers at {self.address}"
            if not self.is_silent(now, MISSED_HEARTBEATS):
                if sender not in self._ignored:
                    self._ignored.add(sender)
                    own = self.welcome.coordinator
                    self.notes.append(f"{text} and is ignored while coordinator {own} is alive")
                return False
            if not self._accept_replacement(text):
                return False
        if self._silence_logged:
            self._silence_logged = False
            after = f", after {now - self.last_heard:.1f} s" if self.last_heard < math.inf else ""
            self.notes.append(f"the coordinator at {self.address} answers again{after}")
        self.last_heard, self.has_exited, self._hello_due = now, False, now
        if isinstance(message, control.HeartbeatReply):
            self.patience = message.patience
            self.last_key_error = None
        elif isinstance(message, (control.Welcome, plans.PlanMessage, control.TableMessage)):
            self._fetch_retry.reset()
        return True

    def _record_welcome(self, welcome: control.Welcome) -> None:
        self.welcome = welcome
        self.hello = self.hello._replace(token=welcome.token)

    def _log_silence(self, consequence: str, now: float) -> None:
        """Log that the coordinator is silent, once per outage."""
        if not self._silence_logged:
            self._silence_logged = True
            self.notes.append(f"{self._describe_silence(now)}; {consequence}")

    def _describe_silence(self, now: float) -> str:
        seconds = now - self.last_heard
        state = f"does not answer ({seconds:.0f} s)"
        if self.welcome is not None:
            state = f"has been silent for {seconds:.1f} s"
        if self.key_error is not None and not self.has_exited:
            return f"the coordinator at {self.address} {state}: {self.key_error[0]}"
        cause = self.lookup_error and f": {self.lookup_error}"
        if self.has_exited:
            cause = ": it has exited"
        return f"the coordinator at {self.address} {state}{cause}"

    def _timeout_error(self, now: float) -> Unreachable:
        hint = self._explain_silence()
        if self.key_error is not None and not self.has_exited:
            _, remedy = self.key_error
            hint = f"{remedy}. If it uses keys, this process needs them too (the setting keys)"
        elif self.welcome is None and not (self.lookup_error or self.has_exited):
            hint += f". Its machine must admit connections from this one, {self.hello.host}"
        return Unreachable(self._describe_silence(now), peer=self.address, hint=hint)

    def _explain_silence(self) -> str:
        """Return the remedy for a coordinator that does not answer."""
        return (
            f"is it running there? Check with gradsum status --coordinator {self.address}, or "
            "start it with gradsum coordinator --bind HOST:PORT. If it uses keys, this process "
            "needs them too (the setting keys)"
        )

    @abstractmethod
    def _handle_connect_timeout(self, now: float) -> None:
        """Fail or keep waiting when the coordinator has not answered within the connect timeout."""

    @abstractmethod
    def _check_silence(self, welcome: control.Welcome, delay: float, now: float) -> None:
        """Apply this role's coordinator timeouts after sending a heartbeat ``delay`` seconds late.

        A long delay means that this process was paused, not that the coordinator is down.
        """

    @abstractmethod
    def _accept_replacement(self, description: str) -> bool:
        """Return whether to listen to a different coordinator once the original one is silent."""
