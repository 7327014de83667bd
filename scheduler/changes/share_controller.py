"""ShareController: keeps the servers' shares in line with the machines' rates (F8). No I/O.

- Only probes on quiet links declare a link slow. They run before the first plan, and at a fence
  if a machine is new, or if the job's pace has changed. A false alarm costs a short pause.
- A slow machine may be idle, so it is probed now and then beside the job's traffic. That can only
  show that it has recovered.
- A probe costs a processor less than sums do, so a saturated server is rated by its own work.
"""

from __future__ import annotations

import math
import secrets
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from statistics import median
from typing import Final

from gradsum.proto.control import Probed
from gradsum.proto.plans import PlanMessage
from gradsum.scheduler.changes.link_probes import TOP, LinkProbes
from gradsum.scheduler.changes.next_plan import list_participants, locate
from gradsum.scheduler.changes.share_model import Knowledge, ShareModel
from gradsum.scheduler.changes.share_reasons import explain_shares
from gradsum.scheduler.changes.traffic_meter import ServerLoad, TrafficMeter
from gradsum.scheduler.members.member import Member
from gradsum.scheduler.members.membership import Membership
from gradsum.scheduler.members.outbox import Outbox
from gradsum.scheduler.transfer.link_report import LinkReport
from gradsum.scheduler.transfer.probe_meter import PROBE_TIMEOUT

START: Final = 0  # in place of a fence's number, for the survey before the first plan
INTERVAL: Final = 1.0  # seconds between two looks at the heartbeats
RECHECK_INTERVAL: Final = 7.0
RECHECK_TRIPS: Final = 1000  # round trips that are added, since a probe takes 33 of them
PAUSE_PART: Final = 0.4  # of the job's shortest timeout, for which a survey may hold the ranks

SLOWER: Final = 1.2  # factor by which the pace must fall below the best one since the last survey
FASTER: Final = 1.3  # and by which it must exceed what the measured links allow
EXPECTED: Final = 0.55  # the part of that which counts as reached, before the job has shown more
FIRST_REST: Final = 4.0  # seconds without a survey after a false alarm; it doubles
LONGEST_REST: Final = 60.0
MUCH_SLOWER: Final = 2.0  # factor below the pace of the last false alarm, which ends a rest
PAUSED_PART: Final = 0.02  # of the time that repeated surveys may take, whatever they find
PAUSE_CREDIT: Final = 8.0  # seconds by which they may be ahead of that

SLOW_PROCESSOR: Final = 2.0  # factor from which two servers' processors differ
MIN_GAIN: Final = 1.05  # predicted speedup for which shares follow the size of sums
MIN_PROCESSOR_GAIN: Final = 1.15
RATIO_STEP: Final = 1.1  # factor from which sums count as larger than pushes, or than before
SHOWN_MACHINES: Final = 8  # in the log


class ShareController:
    """Measures the machines of one job, and gives its servers their shares.

    Attributes:
        is_due: Whether a fence is needed, to measure links or to change shares.
    """

    def __init__(self, members: Membership, outbox: Outbox) -> None:
        self.is_due = False
        self._members = members
        self._outbox = outbox
        self._probes = LinkProbes(members, outbox, partial(secrets.token_bytes, 16))
        self._known = Knowledge(self._probes.surveys, {})
        self._slow_processors: set[str] = set()  # machines
        self._traffic = TrafficMeter()
        self._pause: int | None = None  # at which a survey is running
        self._measured_at = 0.0
        self._is_stale = False  # all machines are to be measured again
        self._is_alarm = False  # and only because the pace has changed
        self._epoch = 0  # of the plan that ``_traffic`` follows
        self._best_pace = 0.0
        self._alarm_pace = self._explained_pace = 0.0  # at the last alarm, and at a false one
        self._judged_ratio = 1.0
        self._look_due = self._recheck_due = 0.0
        self._rest, self._rest_end = 0.0, -math.inf
        self._repaid_at = -math.inf  # when the pauses so far will be PAUSED_PART of the time
        self._logged: list[tuple[str, str]] = []  # machines and their limits

    def weigh(self, workers: Sequence[Member], servers: Sequence[Member]) -> tuple[float, ...]:
        """Return the shares of ``servers`` in the next plan."""
        return ShareModel(self._known, workers, servers).weigh()

    def report(self, plan: PlanMessage) -> LinkReport:
        """Return the machines' rates, and their shares in ``plan``."""
        pairs, slow = self._probes.pairs, self._slow_processors
        return explain_shares(plan, self._members, self._known, pairs, slow)

    def record(self, member: Member, message: Probed) -> None:
        """Take the result of a worker's probe."""
        self._probes.record(member, message)

    def is_measuring(self, now: float) -> bool:
        """Return whether a survey is running, which other probes would disturb."""
        return self._pause is not None and now < self._measured_at + PROBE_TIMEOUT

    def measure(self, pause: int, now: float, timeout: float = math.inf) -> bool:
        """Probe the links that need it, and return whether the ranks must go on waiting for that.

        ``pause`` is the number of the fence at which they wait, or ``START``. They raise an
        error after ``timeout`` seconds, or after that of their script.
        """
        is_resumed = pause == self._pause and now < self._measured_at + PROBE_TIMEOUT
        if is_resumed and pause != START:
            self._repaid_at = max(self._repaid_at, now) + (now - self._measured_at) / PAUSED_PART
        self._measured_at = now
        if not is_resumed:
            self.is_due = False
            if not (self._is_stale or self._probes.is_due()):
                return False
            self._pause = pause
            self._probes.begin(now, again=self._is_stale)
        before = self._list_limits()
        timeouts = (worker.report.timeout for worker in self._members.workers.values())
        if self._probes.advance(now, PAUSE_PART * min([timeout, *filter(None, timeouts)])):
            return True
        self._pause, self._is_stale = None, False
        self._recheck_due = now + RECHECK_INTERVAL
        self._is_alarm &= self._list_limits() == before
        if self._probes.is_due():  # the next fence continues it
            return False
        self._best_pace = self._explained_pace = self._alarm_pace if self._is_alarm else 0.0
        if self._is_alarm:
            has_calmed = now > self._rest_end + LONGEST_REST
            self._rest = FIRST_REST if has_calmed else min(2 * self._rest, LONGEST_REST)
            self._rest_end = now + self._rest
        self._is_alarm = False
        return False

    def observe(self, plan: PlanMessage, workers: list[Member], nbytes: int, now: float) -> None:
        """Follow the running job, and set ``is_due``.

        ``workers`` are those that are training, and ``nbytes`` is the size of the job's tensors.
        """
        if now < self._look_due:
            return
        self._look_due = now + INTERVAL
        if any(member.closed is not None for member in self._members.everyone()):
            return
        self.is_due |= self._is_stale or self._probes.is_due()
        known = self._members.servers
        named = [info for info in plan.servers if info.incarnation]
        top = self._probes.surveys[TOP]
        if not (top.usual or top.unmeasured) or any(info.number not in known for info in named):
            return
        if plan.epoch != self._epoch:
            self._epoch, self._traffic = plan.epoch, TrafficMeter()
            self._log_limits(plan)
        if self.is_due:
            return
        self._recheck(now)
        servers, shares = [known[info.number] for info in named], [info.weight for info in named]
        if (nbytes, plan.slice_bytes) != (self._known.nbytes, self._known.slice_bytes):
            self._known = self._known._replace(nbytes=nbytes, slice_bytes=plan.slice_bytes)
            self._follow_sizes(servers, tuple(shares))
        if not top.usual:
            return
        senders = self._members.relays.senders(plan, workers)
        groups: defaultdict[str, list[Member]] = defaultdict(list)
        for sender, site in zip(senders, locate(senders, servers)[0], strict=True):
            groups[site].append(sender)
        if groups and self._traffic.add_sample(groups, servers) and self._traffic.is_complete:
            if self._can_pause(now):
                self._follow_processors(servers, shares)
            self._follow_sums(servers, shares)
            self._follow_pace(servers, shares, now)

    def _model(self, known: Knowledge, servers: Sequence[Member]) -> ShareModel:
        return ShareModel(known, list_participants(self._members), servers)

    def _can_pause(self, now: float) -> bool:
        """Return whether the surveys so far leave time for another one."""
        return (self._repaid_at - now) * PAUSED_PART < PAUSE_CREDIT

    def _list_limits(self) -> dict[str, float]:
        surveys = self._probes.surveys.values()
        return {name: survey.rates[name] for survey in surveys for name in survey.slow}

    def _log_limits(self, plan: PlanMessage) -> None:
        machines = [each for each in self.report(plan).machines if each.limit or each.reason]
        found = sorted((each.machine, f"{each.limit} {each.share:.2f}") for each in machines)
        if found != self._logged:
            self._logged = found
            shown = machines[:SHOWN_MACHINES]
            text = "; ".join(
                f"{each.host} sums {each.share:.0%}, as {each.reason}" for each in shown
            )
            self._outbox.log("info", f"rebalancing servers by bandwidth: {text or 'all are equal'}")

    def _recheck(self, now: float) -> None:
        """Probe the slow machines if that is due, and act on the last such probes."""
        if recovered := self._probes.find_recovered(now):
            self.is_due = self._is_stale = True
            if recovered & self._slow_processors:
                self._known, self._slow_processors = self._known._replace(processors={}), set()
        elif now >= self._recheck_due and self._can_pause(now):
            trip = max(member.trip for member in self._members.everyone())
            self._recheck_due = now + RECHECK_INTERVAL + RECHECK_TRIPS * min(trip, 1.0)
            failed = self._probes.surveys[TOP].list_failed()
            if slow := self._list_limits().keys() | self._slow_processors | failed:
                self._probes.recheck(slow, now)

    def _follow_pace(self, servers: Sequence[Member], shares: Sequence[float], now: float) -> None:
        """Ask for a survey if the job has slowed down, or is faster than its links should allow."""
        traffic = self._traffic
        model = self._model(self._known._replace(sum_ratio=traffic.sum_ratio), servers)
        time = model.predict_time(shares)
        if not time:  # no byte crosses a link
            return
        expected = 0.0 if self._explained_pace else EXPECTED / time
        # Senders that share a link take turns, so the sum of their paces can exceed its rate.
        self._best_pace = max(self._best_pace, min(traffic.steady_pace, 1 / time))
        is_slower = traffic.peak_pace * SLOWER < max(self._best_pace, expected)
        is_faster = traffic.least_pace > FASTER * max(1 / time, self._explained_pace)
        is_resting = now < self._rest_end and traffic.peak_pace * MUCH_SLOWER > self._explained_pace
        if (is_slower or is_faster) and not (is_resting or self.is_due) and self._can_pause(now):
            self._outbox.log("debug", f"the pace is now {traffic.steady_pace:.3g} B/s: probing")
            self._alarm_pace = traffic.least_pace if is_faster else traffic.steady_pace
            self.is_due = self._is_stale = self._is_alarm = True

    def _follow_sizes(self, servers: Sequence[Member], shares: tuple[float, ...]) -> None:
        """Let the shares follow the sizes of tensors and slices, for memory and for slow spares."""
        model = self._model(self._known, servers)
        self.is_due |= model.fit_memory(shares) != shares
        if not model.is_equal:
            best = model.predict_step_time(model.weigh())
            self.is_due |= model.predict_step_time(shares) > MIN_GAIN * best

    def _follow_sums(self, servers: Sequence[Member], shares: Sequence[float]) -> None:
        """Let the shares follow the size of sums. On equal links, only if spares would do harm."""
        ratio = self._traffic.sum_ratio
        ratio = ratio if ratio >= RATIO_STEP else 1.0
        if self._judged_ratio / RATIO_STEP < ratio < self._judged_ratio * RATIO_STEP:
            return
        self._judged_ratio, known = ratio, self._known._replace(sum_ratio=ratio)
        model = self._model(known, servers)
        time = model.predict_time(shares)
        if model.is_equal and self._known.sum_ratio == 1:
            alone = model.weigh_without_spares()
            is_better = alone is not None and time > MIN_GAIN * model.predict_time(alone)
        else:
            is_better = time > MIN_GAIN * model.predict_time(model.weigh())
        if is_better:
            self._known, self.is_due, self._best_pace = known, True, 0.0

    def _follow_processors(self, servers: Sequence[Member], shares: Sequence[float]) -> None:
        """Rate all processors by their work if one is the limit, and stop once it has recovered."""
        loads, rated = self._traffic.loads, self._known.processors
        if any(
            loads[m].rate > SLOW_PROCESSOR * rated[m] for m in self._slow_processors & loads.keys()
        ):
            self._known, self._slow_processors = self._known._replace(processors={}), set()
            self.is_due = self._is_stale = True
            return
        homes = {worker.machine for worker in list_participants(self._members)}
        slow = _find_slow_processors(loads, homes)
        if not slow:
            return
        slow |= self._slow_processors
        others = [
            load.rate / load.servers for machine, load in loads.items() if machine not in slow
        ]
        usual = median(others or [load.rate / load.servers for load in loads.values()])
        rates: defaultdict[str, float] = defaultdict(float)
        for server in servers:
            rates[server.machine] += usual
        for machine in slow:
            rates[machine] = loads[machine].rate if machine in loads else rated[machine]
        known = self._known._replace(processors=dict(rates))
        model = self._model(known, servers)
        if model.predict_time(shares) > MIN_PROCESSOR_GAIN * model.predict_time(model.weigh()):
            self._known, self._slow_processors = known, slow
            self.is_due = self._is_stale = True  # rechecks need a probe to compare with


def _find_slow_processors(loads: dict[str, ServerLoad], homes: set[str]) -> set[str]:
    """Return the machines whose saturated servers limit the job, rather than a general load.

    Those are much slower than the others, or else spares that carry too much for their processes.
    """
    slow = set()
    for machine, load in loads.items():
        if load.is_saturated and len(loads) > 1:
            others = (
                other.rate / other.servers for name, other in loads.items() if name != machine
            )
            is_slower = load.rate / load.servers * SLOW_PROCESSOR < median(others)
            is_overloaded = load.has_idle_cores and machine not in homes and homes & loads.keys()
            if is_slower or is_overloaded:
                slow.add(machine)
    return slow
