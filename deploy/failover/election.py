"""Decides which machine of ``--failover`` hosts the job's coordinator (E13). No I/O.

Each launcher decides alone, from the replies of the machines that it knows:

- It follows a machine that hosts. Among several, a job that runs comes first, and then the list.
- If none hosts, the first listed machine that is alive does, and after those any other.
- Of two hosts whose jobs do not run, the worse one yields. So two hosts are harmless until both
  have ``--min-workers``, and no consensus is needed.
- Otherwise, if both are of one run, the one that is behind yields. Each compares the step that it
  has published, which stands still once both have heard each other. Since those steps only grow,
  the two cannot both find themselves behind.
"""

from __future__ import annotations

from typing import NamedTuple

from gradsum.proto.control import JobStage, LauncherReply, LauncherState
from gradsum.system.run_notes import NO_PROGRESS, Progress


class Host(NamedTuple):
    """A machine that hosts the job, or could: its number among the contacts, and its last reply."""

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


def _is_same_run(first: Host, second: Host) -> bool:
    return bool(first.reply.run) and first.reply.run == second.reply.run


def _rate_progress(host: Host, lead: Progress) -> tuple[int, int, int, tuple[int, int, str]]:
    """Return a key that is lowest for the host that is ahead.

    A job that runs is not ended for the one step by which the survivors of a failure can differ.
    """
    state, step, epoch = lead
    if host.reply.stage == JobStage.RUNNING:
        step += 1
    return -state, -step, -epoch, _rate(host)


class Election:
    """One launcher's view of the other machines, of which the first ``count`` are listed.

    Attributes:
        hosts: Whether this launcher has its own coordinator run the job.
        host: The machine that it follows, which may be its own.
        lead: The progress of its job, as other hosts compare it with theirs.
        has_rival: Whether it hosts, and hears another host of the same run.
    """

    def __init__(self, launcher: str, count: int, lease: float, suspect: float, now: float) -> None:
        self.hosts = False
        self.host: Host | None = None
        self.lead, self.has_rival = NO_PROGRESS, False
        self._launcher, self._lease = launcher, lease
        self._search = min(suspect, lease)
        self._replies: dict[int, LauncherReply] = {}
        self._heard: dict[int, float] = {}
        self._expected = dict.fromkeys(range(count), now)  # since when, until the first reply
        self._now = now

    @property
    def replies(self) -> list[LauncherReply]:
        """The last replies of the machines that are alive."""
        return list(self._replies.values())

    def list_machines(self) -> list[Host]:
        """Return the machines that are alive, each once, by its listed address if it has one."""
        found: dict[str, Host] = {}
        for number in sorted(self._replies):
            reply = self._replies[number]
            known = found.get(reply.owner.launcher)
            if known is None or self._heard[number] - self._heard[known.number] > self._search:
                found[reply.owner.launcher] = Host(number, reply)
        return list(found.values())

    def list_hosts(self) -> list[Host]:
        """Return the machines that host the job, the best first."""
        found = [host for host in self.list_machines() if host.reply.owner.hosts]
        return sorted((host for host in found if self.hosts or not self._is_own(host)), key=_rate)

    def measure_silence(self) -> float:
        """Return the seconds since the last reply of the host, or 0 without a host."""
        return 0.0 if self.host is None else self._now - self._heard[self.host.number]

    def record(self, number: int, reply: LauncherReply, now: float) -> None:
        """Take note of the reply of a machine."""
        self._advance(now)
        if number in self._expected and self._is_own(Host(number, reply)):
            # The coordinators of the others may have taken as long to start.
            self._expected = dict.fromkeys(self._expected, now)
        self._replies[number], self._heard[number] = reply, now
        self._expected.pop(number, None)

    def expect_reply(self, number: int, now: float) -> None:
        """Give a machine of which it has just learned the time to answer."""
        self._advance(now)
        self._expected[number] = now

    def forget_reply(self, number: int) -> None:
        """Pass over a machine that has answered, but belongs to another run."""
        self._replies.pop(number, None)
        self._expected.pop(number, None)

    def decide(self, now: float, *, is_able: bool) -> None:
        """Update ``hosts`` and ``host``. Unless ``is_able``, it hosts only a job that runs."""
        self._advance(now)
        alive = {
            n: reply for n, reply in self._replies.items() if now - self._heard[n] <= self._lease
        }
        self._replies = alive
        own = next(filter(self._is_own, self.list_machines()), None)
        rivals = [host for host in self.list_hosts() if not self._is_own(host)]
        self._publish_lead(own, rivals)
        if own is None or not (is_able or own.is_running):
            self.hosts = False
        elif self.hosts:
            self.hosts = not any(self._must_yield(own, rival) for rival in rivals)
        elif not rivals:
            self.hosts = is_able and self._is_first(own)
        elif is_able and self._is_orphan_ahead(own, rivals):
            self.hosts, self.lead = True, own.reply.owner.progress
        self.host = self._choose_host()

    def _is_orphan_ahead(self, own: Host, rivals: list[Host]) -> bool:
        """Return whether its host is lost, and the job that it would follow instead is behind."""
        alive = {reply.owner.launcher for reply in self._replies.values()}
        if self.host is None or self.host.reply.owner.launcher in alive:
            return False
        rating = _rate_progress(own, own.reply.owner.progress)
        return all(
            _is_same_run(own, rival)
            and rival.reply.stage == JobStage.RUNNING
            and rating < _rate_progress(rival, rival.reply.owner.lead)
            for rival in rivals
        )

    def _publish_lead(self, own: Host | None, rivals: list[Host]) -> None:
        if own is None:
            return
        rivals = [each for each in rivals if self.hosts and _is_same_run(own, each)]
        if not (self.has_rival and any(each.reply.owner.has_rival for each in rivals)):
            self.lead = own.reply.progress
            if not own.is_running:  # its coordinator may not know yet that it hosts
                self.lead = max(self.lead, own.reply.owner.progress)
        self.has_rival = bool(rivals)

    def _must_yield(self, own: Host, rival: Host) -> bool:
        if _is_same_run(own, rival) and JobStage.RUNNING in (own.reply.stage, rival.reply.stage):
            return _rate_progress(rival, rival.reply.owner.lead) < _rate_progress(own, self.lead)
        return own.reply.stage != JobStage.RUNNING and _rate(rival) < _rate(own)

    def _advance(self, now: float) -> None:
        pause, self._now = now - self._now, now
        if pause > self._lease / 2:  # this process was paused, and has asked nobody
            self._heard = {number: heard + pause for number, heard in self._heard.items()}
            self._expected = {number: since + pause for number, since in self._expected.items()}

    def _is_own(self, host: Host) -> bool:
        return host.reply.owner.launcher == self._launcher

    def _is_first(self, own: Host) -> bool:
        """Return whether no living machine precedes this one, after time for all to answer."""
        for number, since in self._expected.items():
            if self._now - since < (self._lease if number < own.number else self._search):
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
