"""Gathers among the launchers of ``--serve`` through their coordinator."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from gradsum.deploy.launch.options import Launch
from gradsum.deploy.service.own_job import fetch_by_owner
from gradsum.deploy.service.queries import query_coordinator
from gradsum.errors import GradsumError, Unreachable
from gradsum.proto.control import Meet, Met
from gradsum.proto.transport.keys import keys_of
from gradsum.settings.runs import make_id
from gradsum.settings.table import Settings


class MeetingFailed(Exception):
    """A launcher does not take part, or has not come within ``connect_timeout``."""


class Meeting:
    """One launcher's end. ``pause`` waits a moment, and returns whether the launcher goes on."""

    def __init__(
        self, launch: Launch, settings: Settings, coordinator: str, pause: Callable[[], bool]
    ) -> None:
        self._settings, self._coordinator, self._pause = settings, coordinator, pause
        self._rank, self._size = launch.layout.launcher, launch.layout.launchers
        self._name = make_id(launch.job, launch.run)

    def gather(self, name: str, value: Any) -> list[Any]:
        """Return the values of all launchers by rank, or raise MeetingFailed."""
        deadline = time.monotonic() + self._settings.connect_timeout
        while (values := self._send(json.dumps(value))) is None:
            if time.monotonic() > deadline or self._have_workers_started() or not self._pause():
                self.decline()
                break
        if not values:
            raise MeetingFailed
        self._name = make_id(self._name, name, *values)  # unlike that of any other start
        return [json.loads(each) for each in values]

    def decline(self) -> None:
        """Tell the other launchers not to wait for this one."""
        with suppress(GradsumError):  # the workers report wrong keys or releases
            self._send("")

    def _have_workers_started(self) -> bool:
        status = fetch_by_owner(self._settings, self._coordinator, "", None)
        return bool(status and status.get("members"))

    def _send(self, value: str) -> tuple[str, ...] | None:
        message = Meet(1, self._name, self._rank, self._size, value)
        timeout, keys = self._settings.suspect, keys_of(self._settings, "worker")
        try:
            return query_coordinator(self._coordinator, message, Met, timeout, keys).values
        except Unreachable:
            return None
