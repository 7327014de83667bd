"""The status of one launcher's job, by which the launcher knows when its daemons may stop (E15).

A worker's key is enough to ask for it, so it names no other job.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from gradsum.scheduler.coordinator.monitoring import JobView, ServiceView

MAX_OWNERS: Final = 4096  # launchers whose last job is remembered
_NO_JOB: Final = {"state": "idle", "job": None, "failure": "", "members": (), "servers": ()}

Extend = Callable[[Mapping[str, Any]], dict[str, Any]]


class OwnStatus:
    """Describes the job of a launcher.

    Args:
        view: The coordinator's jobs.
        extend: Adds the bottleneck and the finished jobs to a status.
        is_launched: Whether a launcher has started the coordinator. A job whose workers name no
            launcher is then that of all launchers.
    """

    def __init__(self, view: JobView | ServiceView, extend: Extend, *, is_launched: bool) -> None:
        self._view = view
        self._extend = extend
        self._is_launched = is_launched
        self._finished = 0
        self._numbers: dict[str, int] = {}  # of each launcher's last job among the finished ones

    def record_end(self, owners: Iterable[str]) -> None:
        """Count a job that has ended, and remember it for the launchers of its workers."""
        self._finished += 1
        for owner in owners:
            self._numbers.pop(owner, None)
            self._numbers[owner] = self._finished
        for owner in list(self._numbers)[:-MAX_OWNERS]:
            del self._numbers[owner]

    def describe(self, owner: str) -> dict[str, Any]:
        """Return the status of a launcher's job, or that of an idle service if it has none.

        An empty ``owner`` gets the whole status of a coordinator of one job, which a worker's key
        may read anyway, and no job of a coordinator with ``--jobs``.
        """
        if not owner and isinstance(self._view, JobView):
            return self._extend(self._view.status()) | {"is_own": True}
        status: Mapping[str, Any] = _NO_JOB
        cores = self._view.cores if owner else []
        for core in cores:
            owners = core.members.list_owners()
            daemons = core.members.everyone() if core.members.sealed else ()
            is_served = any(daemon.hello.owner == owner for daemon in daemons)
            if owner in owners or is_served or (self._is_launched and not owners):
                status = core.status()
        extended = self._extend(status)
        finished = extended["service"]["finished"]
        if owner in self._numbers or not self._is_launched:
            finished = [job for job in finished if job["number"] == self._numbers.get(owner)]
        return extended | {"service": {"finished": finished}, "is_own": True}
