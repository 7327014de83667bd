"""Names the slowest link that a job uses, from the coordinator's measurement of its links."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from gradsum.scheduler.coordinator.status.bottleneck import format_rate
from gradsum.scheduler.coordinator.status.host_names import format_hosts
from gradsum.scheduler.links.link_report import LINK, LinkReport, MachineShare, PairRate
from gradsum.scheduler.links.machine_groups import find_groups

MAX_GROUPS: Final = 4  # groups that a sentence lists
# A busy machine lowers a probe too. These are the fractions of the usual rate that count as slow:
CLEARLY_SLOW: Final = 0.4
SLOW_BETWEEN_GROUPS: Final = 0.6  # if the clearly slow pairs form no groups


class SlowLink(NamedTuple):
    """A link that is slower than others, or that lies between sites and limits the job.

    Attributes:
        text: A sentence with its ends and its rate.
        rate: Its bytes per second in each direction.
        machine: The ID of the machine that has the link to itself, or "".
        groups: The hosts of each group of machines that should be a site.
        hint: A sentence that says so, or "".
    """

    text: str
    rate: float
    machine: str = ""
    groups: tuple[tuple[str, ...], ...] = ()
    hint: str = ""


def find_slow_link(report: LinkReport, *, is_limiting: bool = False) -> SlowLink | None:
    """Return the slowest link that carries gradients, or None if the links are equal.

    With ``is_limiting``, links limit the job, so one between sites needs no faster one beside it.
    """
    used = _list_used(report)
    # A machine's own limit explains all of its slow pairs.
    others = {each.machine: each for each in used if not each.limit}
    pairs = [pair for pair in report.pairs if pair.sender in others and pair.server in others]
    if any(each.site for each in used):
        between = _name_sites(used, report, is_limiting)
    elif groups := _name_groups(others, pairs, report.usual_rate):
        if sum(map(len, groups.groups)) < sum(not each.is_spare for each in used):
            groups = groups._replace(hint=f"{groups.hint}; the other machines need a site too")
        return groups  # many copies of the gradients cross this link, so it outweighs a machine's
    else:
        between = None
    found = [link for link in (between, _name_machine(used, report.usual_rate)) if link]
    if found:
        return min(found, key=lambda link: link.rate)
    return _name_pair(others, pairs, report.usual_rate)


def describe_equal_links(report: LinkReport) -> str:
    """Return a sentence with the rate of links of which none is slow, or "" if it is unknown."""
    measured = [each for each in _list_used(report) if each.rate and not each.limit]
    if len(measured) < 2:
        return ""
    rate = format_rate(min(each.rate for each in measured))
    if len(measured) == 2:
        first, second = sorted(each.host for each in measured)
        return f"the link between {first} and {second} carries at least {rate}"
    return f"each machine's link carries at least {rate}"


def _list_used(report: LinkReport) -> list[MachineShare]:
    return [each for each in report.machines if each.share > 0 or not each.is_spare]


def _name_machine(used: Iterable[MachineShare], usual_rate: float) -> SlowLink | None:
    slow = [each for each in used if each.limit == LINK and each.rate]
    if not slow:
        return None
    slowest = min(slow, key=lambda each: each.rate)
    text = f"the link of {slowest.host} carries {format_rate(slowest.rate)}"
    if usual_rate > slowest.rate:
        text += f", and others {format_rate(usual_rate)}"
    return SlowLink(text, slowest.rate, slowest.machine)


def _name_sites(
    used: Sequence[MachineShare], report: LinkReport, is_limiting: bool
) -> SlowLink | None:
    """Name the slowest link of a site, unless it is as fast as the links within the sites."""
    sites = {each.machine: each.site for each in used if each.site}
    names = sorted(set(sites.values()))
    measured = [each for each in used if each.site and each.site_rate]
    if len(names) < 2 or not measured:
        return None
    inside, across = list[PairRate](), list[PairRate]()
    for pair in report.pairs:
        if pair.sender in sites and pair.server in sites:
            (inside if sites[pair.sender] == sites[pair.server] else across).append(pair)
    if inside and across:
        is_slow = any(pair.is_slow for pair in across)
    else:  # sites of one or two machines are not probed within
        threshold = CLEARLY_SLOW * report.usual_rate
        is_slow = is_limiting or any(pair.rate < threshold for pair in across)
    if not is_slow:
        return None
    slowest = min(measured, key=lambda each: each.site_rate)
    ends = f"site {slowest.site} and the others"
    if len(names) == 2:
        ends = f"sites {names[0]} and {names[1]}"
    text = f"the link between {ends} carries {format_rate(slowest.site_rate)}"
    return SlowLink(text, slowest.site_rate)


def _name_groups(
    machines: dict[str, MachineShare], pairs: Sequence[PairRate], usual_rate: float
) -> SlowLink | None:
    """Name the link between groups of machines, and suggest that they be sites."""
    for fraction in CLEARLY_SLOW, SLOW_BETWEEN_GROUPS:
        slow = {pair for pair in pairs if pair.rate < fraction * usual_rate}
        groups = find_groups(
            [(pair.sender, pair.server) for pair in slow],
            [(pair.sender, pair.server) for pair in pairs if pair not in slow],
        )
        if groups:
            break
    # A site saves bytes only if it has several machines that train.
    if not any(sum(not machines[each].is_spare for each in group) > 1 for group in groups):
        return None
    numbers = {machine: number for number, group in enumerate(groups) for machine in group}
    across = [pair for pair in slow if numbers.get(pair.sender) != numbers.get(pair.server)]
    rate = max(pair.rate for pair in across)  # the others have shared the link while measured
    hosts = tuple(sorted(tuple(sorted(machines[m].host for m in group)) for group in groups))
    names = [format_hosts(group) for group in hosts[:MAX_GROUPS]]
    if len(hosts) > MAX_GROUPS:
        names.append(f"{len(hosts) - MAX_GROUPS} more")
    if len(hosts) == 2:
        text = f"the link between {names[0]} and {names[1]} carries {format_rate(rate)}"
        how = f"pass --site a on {names[0]} and --site b on {names[1]}"
    else:
        text = f"the links between {len(hosts)} groups of machines carry up to {format_rate(rate)}"
        how = f"pass a different --site NAME on each of {'; '.join(names)}"
    hint = f"{how}, so that only one copy of the gradients leaves each group"
    return SlowLink(text, rate, groups=hosts, hint=hint)


def _name_pair(
    machines: dict[str, MachineShare], pairs: Iterable[PairRate], usual_rate: float
) -> SlowLink | None:
    """Name the slowest of the pairs that neither a machine nor a group explains."""
    slow = [pair for pair in pairs if 0 < pair.rate < CLEARLY_SLOW * usual_rate]
    if not slow:
        return None
    slowest = min(slow, key=lambda pair: pair.rate)
    first, second = sorted(machines[each].host for each in (slowest.sender, slowest.server))
    text = f"the link between {first} and {second} carries {format_rate(slowest.rate)}"
    return SlowLink(text, slowest.rate)
