"""What a worker tells the coordinator without waiting for a reply."""

from __future__ import annotations

import time

from gradsum.proto import control
from gradsum.proto.limits import MAX_TIMEOUT
from gradsum.worker.session.activity import ActivityMonitor
from gradsum.worker.session.lifetime import Lifetime
from gradsum.worker.session.message_sizes import fit_tag, require_sendable, split_items


class Reports:
    """Sends notices, and fills the next heartbeat. See worker/interfaces.py for the methods."""

    def __init__(self, lifetime: Lifetime, activity: ActivityMonitor) -> None:
        self._lifetime = lifetime
        self._job = lifetime.job
        self._io_thread = lifetime.io_thread
        self._protocol = lifetime.protocol
        self._activity = activity

    def declare_node(self, size: int) -> None:
        self._job.declared_node = size
        if self._job.elastic:
            self._activity.start()
        self._io_thread.post(self._protocol.send_heartbeat_soon)

    def declare_timeout(self, seconds: float) -> None:
        self._job.script_timeout = max(self._job.script_timeout, float(min(seconds, MAX_TIMEOUT)))

    def declare_newcomer(self, is_new: bool) -> None:
        self._job.is_newcomer = is_new

    def mark_active(self) -> None:
        self._job.called = time.monotonic()

    def report_window(self, group: str, counts: dict[int, int], order: list[int]) -> None:
        self._lifetime.check()
        message = control.WindowReport(group, counts, tuple(order))
        require_sendable(message, f"the order of {len(counts)} gradients")
        self._io_thread.post(lambda now: self._protocol.report(message, now))

    def firings(self, group: str) -> dict[int, int] | None:
        self._lifetime.check()
        return self._job.firings.get(group)

    def report_fingerprints(self, message: control.Fingerprints) -> None:
        if self._job.failure is None and self._lifetime.is_open:
            point = fit_tag(message.point)
            model = fit_tag(message.model)
            messages = [
                message._replace(point=point, model=model, parameters=part)
                for part in split_items(message.parameters)
            ]
            self._io_thread.post(lambda now: self._protocol.outbox.extend(messages))
