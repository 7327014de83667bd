"""A worker's requests to the coordinator, and the waits for their replies."""

from __future__ import annotations

from typing import Any

from gradsum.errors import GradsumError
from gradsum.worker.protocol.handle import Future
from gradsum.worker.session.lifetime import Lifetime
from gradsum.worker.session.message_sizes import require_sendable


class Requests:
    """Hands requests to the I/O thread, which repeats them until they are answered."""

    def __init__(self, lifetime: Lifetime) -> None:
        self._lifetime = lifetime
        self._job = lifetime.job
        self._io_thread = lifetime.io_thread
        self._protocol = lifetime.protocol

    def call(self, message: Any, what: str) -> Any:
        """Send a request to the coordinator, wait for the reply and return it."""
        return self.wait_for_reply(self.send(message, what), self._lifetime.settings.stall_timeout)

    def send(self, message: Any, what: str) -> Future:
        """Send a request to the coordinator and return a future for the reply."""
        require_sendable(message, what)
        future = self._job.create_future(what)
        self._io_thread.post(lambda now: self._protocol.ask(message, future, now))
        return future

    def wait_for_reply(self, future: Future, limit: float) -> Any:
        """Wait up to ``limit`` seconds for the coordinator's reply.

        Raise the job's error if it failed.
        """
        try:
            return self._job.wait(future, limit)
        except GradsumError:
            self._lifetime.check()
            raise
