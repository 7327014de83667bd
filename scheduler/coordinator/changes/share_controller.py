"""ShareController: keeps the servers' shares in line with the machines' rates (F8). No I/O.

- Ranks wait for a survey before the first plan, when a machine joins, and when a check has found a
  change. Checks run beside the job: of slow machines now and then, and of all if the pace falls.
- A probe costs a processor less than sums do, so a saturated server is rated by its own work.
- A change of shares that does not raise the pace is undone.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from statistics import median
from typing import Final

from gradsum.proto.control import Probed
from gradsum.proto.plans import PlanMessage
from gradsum.scheduler.coordinator.changes.link_probes import TOP, LinkProbes
from gradsum.scheduler.coordinator.changes.next_plan import (
    list_participants,
    locate,
    weigh_equal_links,
)
from gradsum.scheduler.coordinator.changes.share_model import MIN_SPARE_GAIN, Knowledge, ShareModel
from gradsum.scheduler.coordinator.changes.share_reasons import explain_shares
from gradsum.scheduler.coordinator.changes.traffic_meter import SLOW_PROCESSOR, TrafficMeter
from gradsum.scheduler.coordinator.members.member import Member
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.coordinator.members.outbox import Outbox
from gradsum.scheduler.links.link_report import LinkReport
from gradsum.scheduler.links.survey import FAR_BELOW, Survey
from gradsum.scheduler.tuning.slice_meter import IDLE_CORES

START: Final = 0  # in place of a fence's number, for the survey before the first plan
SURVEY_TIMEOUT: Final = 4.0  # seconds of a pause after which no further round begins
PAUSE_PART: Final = 0.4  # of the job's shortest timeout, for which a survey may hold the ranks
BUDGET: Final = 0.004  # the part of a job's time that repeated probes may cost
CHECK_INTERVAL: Final = 30.0  # seconds; the first check after a survey takes a quarter of it
SLOWER: Final = 0.75  # fraction of its best pace below which a job has slowed down
MIN_GAIN: Final = 1.05  # predicted speedup for which shares change
UNDO_SECONDS: Final = 600.0  # after which a change that was undone is tried again
SHOWN_MACHINES: Final = 8  # in the log


class ShareController:
    """Measures the machines of one job, and gives its servers their shares.

    Attributes:
        is_due: Whether a fence is needed, to measure links or to change shares.
        is_suspended: Whether other probes are running, so that no survey or check may begin.
        probes: Those of the surveys and checks.
    """

    def __init__(
        self, members: Membership, outbox: Outbox, *, may_probe: Callable[[], bool] = lambda: True
    ) -> None:
        self.is_due = False
        self.is_suspended = False
        self._members = members
        self._outbox = outbox
        self._may_probe = may_probe
        self.probes = LinkProbes(members, outbox)
        self._surveys = self.probes.surveys.values()
        self._known = Knowledge(self.probes.surveys, {})
        self._traffic = TrafficMeter()
        self._pause: int | None = None  # at which a survey is running
        self._is_checking = self._has_result = False
        self._began_at = self._look_at = self._check_at = 0.0
        self._repaid_at = math.inf  # when the probes so far will be within the budget
        self._changed_at = 0.0  # when a survey has last found something new
        self._limits: dict[str, float] | None = None  # which it has found
        self._best = 0.0  # pace, as a fraction of what the links allow
        self._alarm: float | None = None  # the same, if it has caused the running check
        self._has_checked_all = False  # since ``_changed_at``
        self._pace, self._lowest_pace = 0.0, math.inf  # now, and at any check of all links
        self._epoch = 0
        self._layout: list[int] = []  # the incarnations of the workers and servers
        self._shares: tuple[float, ...] = ()
        self._earlier_shares: tuple[float, ...] = ()
        self._earlier_pace = 0.0  # with those, until the change has been judged
        self._undone_until = 0.0  # 0 unless the earlier shares apply
        self._logged: list[tuple[str, str]] = []  # machines and their limits

    def weigh(self, workers: Sequence[Member], servers: Sequence[Member]) -> tuple[float, ...]:
        """Return the shares of ``servers`` in the next plan."""
        model = ShareModel(self._known, workers, servers)
        if self._undone_until and [m.incarnation for m in (*workers, *servers)] == self._layout:
            return model.fit_memory(self._earlier_shares)
        return model.weigh()

    def report(self, plan: PlanMessage) -> LinkReport:
        """Return the machines' rates, and their shares in ``plan``."""
        return explain_shares(plan, self._members, self._known, self.probes.pairs)

    def record(self, member: Member, message: Probed) -> None:
        """Take the result of a worker's probe."""
        self._has_result |= self.probes.record(member, message)

    def is_measuring(self, now: float) -> bool:
        """Return whether probes are running on quiet links, which other probes would disturb."""
        return self.is_suspended or (self._pause is not None and self.is_probing(now))

    def is_probing(self, now: float) -> bool:
        """Return whether a round of a survey or of a check is running."""
        return now < self.probes.deadline

    def measure(self, pause: int, now: float, timeout: float = math.inf) -> bool:
        """Probe the links that need it, and return whether the ranks must go on waiting for that.

        ``pause`` is the number of the fence at which they wait, or ``START``. They raise an
        error after ``timeout`` seconds, or after that of their script.
        """
        if pause != self._pause or now > self.probes.deadline + SURVEY_TIMEOUT:
            self.is_due = self._is_checking = False
            if not self._needs_survey():
                return False
            if self.is_suspended:
                return True
            self._pause, self._began_at = pause, now
            self.probes.begin(Survey.measure)
        self.probes.fit_timeout(timeout)
        limit, elapsed = PAUSE_PART * self.probes.job_timeout, now - self._began_at
        self.probes.deadline = min(self.probes.deadline, self._began_at + limit)
        may_send = elapsed < min(SURVEY_TIMEOUT, limit / 2)
        if self.probes.advance(now, is_quiet=True, may_send=may_send):
            return True
        if self._needs_survey() and may_send:  # machines have come or gone meanwhile
            self.probes.begin(Survey.measure)
            return self.measure(pause, now, timeout)
        self._pause = None
        self._repaid_at += 2 * elapsed / BUDGET  # so that the next pause is paid in advance
        limits = {name: 0.0 for survey in self._surveys for name in survey.rates}
        limits |= {name: survey.rates[name] for survey in self._surveys for name in survey.slow}
        limits |= {name: -1.0 for survey in self._surveys for name in survey.failed}
        if limits != self._limits:  # the pause has paid for itself
            rest = 0.0 if self._limits is None else CHECK_INTERVAL
            self._repaid_at = min(self._repaid_at, now + rest)
            self._limits, self._changed_at, self._has_checked_all = limits, now, False
            self._undone_until, self._check_at = 0.0, now + CHECK_INTERVAL / 4
        return False

    def observe(self, plan: PlanMessage, workers: list[Member], nbytes: int, now: float) -> None:
        """Follow the running job, and set ``is_due``.

        ``workers`` are those that are training, and ``nbytes`` is the size of the job's tensors.
        """
        if self._is_checking:
            self._continue_check(now)
        if self._is_checking or self.is_suspended or now < self._look_at:
            return
        self._look_at = now + 1
        if any(member.closed is not None for member in self._members.everyone()):
            return
        self.is_due |= self._needs_survey()
        named = [info for info in plan.servers if info.incarnation]
        has_links = self._known.surveys[TOP].samples or not self._may_probe()
        if not has_links or any(info.number not in self._members.servers for info in named):
            return
        servers = [self._members.servers[info.number] for info in named]
        if plan.epoch != self._epoch:
            self._follow_plan(plan, servers, tuple(info.weight for info in named))
        if self.is_due:
            return
        if 0 < self._undone_until < now:
            self._undone_until, self.is_due = 0.0, True
        if (nbytes, plan.slice_bytes) != (self._known.nbytes, self._known.slice_bytes):
            self._known = self._known._replace(nbytes=nbytes, slice_bytes=plan.slice_bytes)
            model = self._model(self._known, servers)
            self.is_due |= model.fit_memory(self._shares) != self._shares
            if not model.is_equal:
                self._adopt(self._known, servers)
        senders = self._members.relays.senders(plan, workers)
        groups: defaultdict[str, list[Member]] = defaultdict(list)
        for sender, site in zip(senders, locate(senders, servers)[0], strict=True):
            groups[site].append(sender)
        if groups and self._traffic.add_sample(groups, servers):
            self._judge_change(now)
            self._follow_sums(servers)
            if self._known.surveys[TOP].usual:
                self._follow_processors(servers)
        if self._may_probe() and not self.is_due:
            self._begin_check(servers, now)

    def _needs_survey(self) -> bool:
        """End any running probes, and return whether a machine has yet to be measured."""
        if self._may_probe():
            self.probes.update_places()
        return any(survey.due for survey in self._surveys)

    def _model(self, known: Knowledge, servers: Sequence[Member]) -> ShareModel:
        return ShareModel(known, list_participants(self._members), servers)

    def _adopt(self, known: Knowledge, servers: Sequence[Member]) -> None:
        """Change the shares if they would be clearly better by this knowledge."""
        model = self._model(known, servers)
        if model.predict_step_time(self._shares) > MIN_GAIN * model.predict_step_time(
            model.weigh()
        ):
            self._known, self._undone_until, self.is_due = known, 0.0, True

    def _follow_plan(
        self, plan: PlanMessage, servers: Sequence[Member], shares: tuple[float, ...]
    ) -> None:
        """Prepare to judge a new plan's shares, and log them. Usual shares need no proof."""
        workers = list_participants(self._members)
        layout = [member.incarnation for member in (*workers, *servers)]
        if layout != self._layout:
            self._pace = self._earlier_pace = self._undone_until = 0.0
        elif shares != self._shares and not self._undone_until:
            is_usual = shares == weigh_equal_links(workers, servers)
            self._earlier_shares, self._earlier_pace = self._shares, 0.0 if is_usual else self._pace
            self._pace = 0.0
        self._epoch, self._layout, self._shares = plan.epoch, layout, shares
        self._traffic = TrafficMeter()
        summing = {server.machine for server in servers}
        reported = self.report(plan).machines
        machines = [it for it in reported if it.limit or (it.reason and it.machine in summing)]
        found = sorted((each.machine, f"{each.limit} {each.share:.2f}") for each in machines)
        if found != self._logged:
            self._logged, shown = found, machines[:SHOWN_MACHINES]
            text = "; ".join(f"{it.host} sums {it.share:.0%}, as {it.reason}" for it in shown)
            self._outbox.log("info", f"rebalancing servers by bandwidth: {text or 'all are equal'}")

    def _judge_change(self, now: float) -> None:
        paces = [period.pace for period in self._traffic.periods]
        if max(paces) < MIN_SPARE_GAIN * self._earlier_pace:
            self._outbox.log("info", "restoring the servers' shares: the new ones were no faster")
            self._undone_until, self.is_due = now + UNDO_SECONDS, True
        self._pace, self._earlier_pace = median(paces), 0.0

    def _begin_check(self, servers: Sequence[Member], now: float) -> None:
        """Check all links if the job has slowed down, and otherwise the unusual ones if due."""
        periods, reached = self._traffic.periods, 1.0
        if len(periods) == periods.maxlen and self._known.surveys[TOP].usual:
            known = self._known._replace(sum_ratio=periods[-1].sum_ratio)
            if time := self._model(known, servers).predict_time(self._shares):
                reached = time * max(period.pace for period in periods)
                self._best = max(self._best, min(1, *(time * period.pace for period in periods)))
        is_settled = now >= self._changed_at + CHECK_INTERVAL
        is_idle = all(server.load <= IDLE_CORES for server in servers)
        if not self._has_checked_all and (is_settled or is_idle):
            # A link may have slowed down before the job has shown its pace.
            self._best = max(self._best, SLOWER if is_settled else FAR_BELOW)
        is_affordable, self._alarm = now >= self._repaid_at, None
        is_new_low = self._pace < SLOWER * self._lowest_pace
        if reached < SLOWER * self._best and (is_affordable or is_new_low):
            self._alarm, self._lowest_pace = reached, min(self._pace, self._lowest_pace)
            names = suspects = {name for survey in self._surveys for name in survey.samples}
        elif is_affordable and now >= self._check_at:
            names = {name for survey in self._surveys for name in survey.slow | survey.failed}
            doubtful = set()
            if is_settled or is_idle:
                doubtful = {name for survey in self._surveys for name in survey.doubtful}
            names |= doubtful | self._known.processors.keys()
            suspects = doubtful if reached < SLOWER else set()
        else:
            return
        if names:
            self._began_at, self._check_at = now, now + min(now - self._changed_at, CHECK_INTERVAL)
            self.probes.begin(lambda survey: survey.check(names, suspects))
            self._continue_check(now)

    def _continue_check(self, now: float) -> None:
        if self._has_result:  # the job keeps about half of a link that is being probed
            self._repaid_at += (now - self._began_at) / 2 / BUDGET
            self._began_at, self._has_result = now, False
        self._is_checking = self.probes.advance(now, is_quiet=False)
        if any(survey.due for survey in self._surveys):
            self.probes.forget_pairs()
            for survey in self._surveys:
                survey.restart()
            self._is_checking, self.is_due = False, True
        if self._alarm is not None and not self._is_checking:
            self._best, self._has_checked_all = self._alarm, True

    def _follow_sums(self, servers: Sequence[Member]) -> None:
        """Let the shares follow the size of sums. On equal links, only if spares would do harm."""
        ratio = median(period.sum_ratio for period in self._traffic.periods)
        if 1 / MIN_GAIN < ratio / self._known.sum_ratio < MIN_GAIN or self._undone_until:
            return
        known = self._known._replace(sum_ratio=ratio)
        model = self._model(known, servers)
        without_spares = model.predict_time(model.weigh_without_spares())
        is_harmful = model.predict_time(self._shares) > MIN_GAIN * without_spares
        if is_harmful or not model.is_equal or self._known.sum_ratio > 1:
            self._adopt(known, servers)

    def _follow_processors(self, servers: Sequence[Member]) -> None:
        """Rate a machine by its work while its processor is the limit."""
        periods, rated = self._traffic.periods, self._known.processors
        for machine, rate in rated.items():
            echoed = self.probes.checked.pop(machine, 0.0) / SLOW_PROCESSOR  # if it sums nothing
            if min(it.processors.get(machine, echoed) for it in periods) > SLOW_PROCESSOR * rate:
                self._known, self.is_due = self._known._replace(processors={}), True
                return
        slow = set.intersection(*(period.overloaded for period in periods))
        rates = {name: median(period.processors[name] for period in periods) for name in slow}
        if any(rate < SLOWER * rated.get(name, math.inf) for name, rate in rates.items()):
            known = self._known._replace(server_rate=periods[-1].server_rate)
            self.probes.checked.clear()
            self._adopt(known._replace(processors={**rated, **rates}), servers)
