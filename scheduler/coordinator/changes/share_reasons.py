"""Says how fast each machine is, and why it has its share."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping

from gradsum.proto.plans import PlanMessage
from gradsum.scheduler.coordinator.changes.link_probes import TOP, Host, list_hosts
from gradsum.scheduler.coordinator.changes.next_plan import list_participants
from gradsum.scheduler.coordinator.changes.share_model import Knowledge
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.coordinator.status.bottleneck import format_rate
from gradsum.scheduler.links.link_report import (
    LINK,
    PROCESSOR,
    LinkReport,
    MachineShare,
    PairRate,
)
from gradsum.scheduler.links.survey import SIMILAR


def explain_shares(
    plan: PlanMessage, members: Membership, known: Knowledge, pairs: Mapping[tuple[str, str], float]
) -> LinkReport:
    """Return the report of a job. ``pairs`` has the rates of probes, by their two machines."""
    shares: defaultdict[str, float] = defaultdict(float)
    for info in plan.servers:
        if info.incarnation and info.number in members.servers:
            shares[members.servers[info.number].machine] += info.weight
    workers = list_participants(members)
    hellos = {member.machine: member.hello for member in (*members.servers.values(), *workers)}
    homes = {worker.machine for worker in workers}
    hosts, top = list_hosts(members), known.surveys[TOP]
    pairs = {ends: rate for ends, rate in pairs.items() if all(end in hellos for end in ends)}
    best: defaultdict[str, float] = defaultdict(float)
    for ends, rate in pairs.items():
        for end in ends:
            best[end] = max(best[end], rate)
    machines = []
    for host in hosts:
        machine, is_spare = host.machine, host.machine not in homes
        limit, rate, reason = _find_limit(host, known)
        share = shares.get(machine, 0.0)
        if limit and is_spare and machine in shares and not share:
            reason += "; the job would be no faster with it"
        elif not limit and machine in shares:
            reason = _explain_fast_machine(host, known, share, is_spare, len(homes))
        elif not limit and not host.servers:
            reason = "it has no server, or none that all machines reach"
        site_rate = top.rates.get(host.site, 0.0) if host.site != machine else 0.0
        hello, rate = hellos[machine], rate or best[machine]
        machines.append(
            MachineShare(
                machine, hello.host, hello.site, is_spare, rate, limit, share, reason, site_rate
            )
        )
    machines.sort(key=lambda each: (not each.limit, each.rate if each.limit else 0.0))
    usual = max((survey.usual for survey in known.surveys.values()), default=0.0)
    rated = [PairRate(*ends, rate, rate < SIMILAR * usual) for ends, rate in pairs.items()]
    rated.sort(key=lambda pair: pair.rate)
    return LinkReport(tuple(machines), tuple(rated), usual)


def _find_limit(host: Host, known: Knowledge) -> tuple[str, float, str]:
    """Return what makes a machine slower than others, its rate, and a phrase with both."""
    if host.machine in known.processors:
        rate = known.processors[host.machine]
        return PROCESSOR, rate, f"its processor sums only {format_rate(rate)}"
    survey = known.surveys.get(TOP if host.site == host.machine else host.site)
    if survey is None or host.machine not in survey.slow:
        return "", 0.0, ""
    rate, others = survey.rates[host.machine], format_rate(survey.usual)
    return LINK, rate, f"its link carries {format_rate(rate)}, and others {others}"


def _explain_fast_machine(
    host: Host, known: Knowledge, share: float, is_spare: bool, homes: int
) -> str:
    """Return why a machine that is not slow itself has an unusual share, or ""."""
    top = known.surveys[TOP]
    if not host.servers:
        return ""
    if is_spare and not share and host.site in top.hosts and host.site not in top.rates:
        return "no probe has measured its link yet; check that the workers can reach its ports"
    if host.site in top.slow:
        rate, others = format_rate(top.rates[host.site]), format_rate(top.usual)
        return f"the link of its site carries {rate}, and others {others}"
    if is_spare and known.sum_ratio > 1:
        return f"the sums that it sends are {known.sum_ratio:.1f} times as large as the gradients"
    if is_spare and homes == 1 and not share:
        return "the only training machine sums without a link"
    return ""
