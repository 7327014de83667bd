"""Decides which machine of ``--failover`` hosts the job's coordinator (E13). No I/O.

Each launcher decides alone, from the replies of the listed machines:

- It follows a machine that hosts. Among several, a job that runs comes first, and then the list.
- If none hosts, the first listed machine that is alive does.
- A host yields to a better one, unless its own job runs. So two hosts are harmless until both have
  ``--min-workers``, and no consensus is needed.
"""

from __future__ import annotations

from typing import NamedTuple

from gradsum.proto.control import JobStage, LauncherReply, LauncherState


class Host(NamedTuple):
    """A machine that hosts the job: its index in the list, and its last reply."""

    number: int
    reply: LauncherReply

    @property
    def is_running(self) -> bool:
        """Whether its job has begun, and not yet ended."""
        return self.reply.stage in (JobStage.RUNNING, JobStage.SHORT)


def _rate(host: Host) -> tuple[int, int, str]:
    """Return a key that is lowest for the best host.

    A job that waits below its minimum comes last: the others may have trained on without it.
    """
    stages = {JobStage.RUNNING.value: 0, JobStage.SHORT.value: 2}
    return stages.get(host.reply.stage, 1), host.reply.owner.place, host.reply.owner.launcher


class Election:
    """One launcher's view of the ``count`` listed machines.

    Attributes:
        hosts: Whether this launcher has its own coordinator run the job.
        host: The machine that it follows, which may be its own.
    """

    def __init__(self, launcher: str, count: int, lease: float, suspect: float, now: float) -> None:
        self.hosts = False
        self.host: Host | None = None
        self._launcher, self._count, self._lease = launcher, count, lease
        self._search = min(suspect, lease)
        self._replies: dict[int, LauncherReply] = {}
        self._heard: dict[int, float] = {}
        self._began = self._now = now

    @property
    def replies(self) -> list[LauncherReply]:
        """The last replies of the machines that are alive."""
        return list(self._replies.values())

    def list_hosts(self) -> list[Host]:
        """Return the machines that host the job, the best first."""
        found = [Host(*pair) for pair in self._replies.items() if pair[1].owner.hosts]
        return sorted((host for host in found if self.hosts or not self._is_own(host)), key=_rate)

    def measure_silence(self) -> float:
        """Return the seconds since the last reply of the host, or 0 without a host."""
        return 0.0 if self.host is None else self._now - self._heard[self.host.number]

    def record(self, number: int, reply: LauncherReply, now: float) -> None:
        """Take note of the reply of a listed machine."""
        self._advance(now)
        self._replies[number], self._heard[number] = reply, now

    def decide(self, now: float, *, is_able: bool) -> None:
        """Update ``hosts`` and ``host``. Unless ``is_able``, it hosts only a job that runs."""
        self._advance(now)
        alive = {
            n: reply for n, reply in self._replies.items() if now - self._heard[n] <= self._lease
        }
        self._replies = alive
        own = next(filter(self._is_own, map(Host._make, alive.items())), None)
        rivals = [host for host in self.list_hosts() if not self._is_own(host)]
        if own is None or not (is_able or own.is_running):
            self.hosts = False
        elif self.hosts and rivals and own.reply.stage != JobStage.RUNNING:
            self.hosts = _rate(own) < _rate(rivals[0])
        elif not self.hosts and not rivals:
            self.hosts = is_able and self._is_first(own)
        self.host = self._choose_host()

    def _advance(self, now: float) -> None:
        pause, self._now = now - self._now, now
        if pause > self._lease / 2:  # this process was paused, and has asked nobody
            self._heard = {number: heard + pause for number, heard in self._heard.items()}
            self._began += pause

    def _is_own(self, host: Host) -> bool:
        return host.reply.owner.launcher == self._launcher

    def _is_first(self, own: Host) -> bool:
        """Return whether no living machine precedes this one, after time for all to answer."""
        for number in set(range(self._count)) - self._heard.keys():
            if self._now - self._began < (self._lease if number < own.number else self._search):
                return False
        owners = [reply.owner for reply in self._replies.values()]
        able = [each for each in owners if each.state == LauncherState.ACTIVE and each.sizes]
        places = [(each.place, each.launcher) for each in able]
        return (own.reply.owner.place, self._launcher) == min(places, default=None)

    def _choose_host(self) -> Host | None:
        hosts = self.list_hosts()
        if self.hosts:
            return next(filter(self._is_own, hosts), None)
        before = None if self.host is None else self.host.reply.owner.launcher
        for host in hosts:  # of two jobs that run, each keeps its machines
            if host.reply.owner.launcher == before and host.reply.stage == JobStage.RUNNING:
                return host
        return hosts[0] if hosts else None
