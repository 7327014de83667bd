"""Which link is named, and when sites are suggested, from given measurements."""

from __future__ import annotations

import random
from itertools import combinations, islice
from typing import Any

import pytest

from gradsum.proto.control import Heartbeat
from gradsum.scheduler.coordinator.bottleneck_finder import BottleneckFinder
from gradsum.scheduler.coordinator.members.member import MemberState
from gradsum.scheduler.coordinator.status.bottleneck import format_rate
from gradsum.scheduler.coordinator.status.host_names import format_hosts
from gradsum.scheduler.coordinator.status.slow_link import find_slow_link
from gradsum.scheduler.links.link_report import LinkReport, PairRate
from gradsum.scheduler.links.machine_groups import find_groups

from .driver import CoreDriver
from .link_reports import MBIT, equal, is_across, machine, one_slow, report, two_sites


def group(sizes: tuple[int, ...], seed: int, wrong: float = 0, missing: float = 0) -> Any:
    """Return true groups of shuffled machines, and those found from partly wrong pairs."""
    rng = random.Random(seed)
    names = [f"m{number}" for number in range(sum(sizes))]
    rng.shuffle(names)
    rest = iter(names)
    groups = [sorted(islice(rest, size)) for size in sizes]
    slow, fast = [], []
    for pair in combinations(names, 2):
        is_slow = not any(set(pair) <= set(each) for each in groups)
        if rng.random() >= missing:
            (slow if is_slow != (rng.random() < wrong) else fast).append(pair)
    return sorted(groups), sorted(find_groups(slow, fast))


@pytest.mark.parametrize("sizes", [(2, 2), (3, 3), (4, 2), (30, 2), (3, 3, 3), (3, 3, 1)])
def test_groups_of_any_size_are_found(sizes: tuple[int, ...]) -> None:
    for seed in range(5):
        expected, found = group(sizes, seed)
        assert found == expected


@pytest.mark.parametrize("sizes", [(16, 16), (22, 10)])
def test_groups_are_found_despite_wrong_and_missing_pairs(sizes: tuple[int, ...]) -> None:
    for seed in range(20):
        expected, found = group(sizes, seed, wrong=0.05, missing=0.2)
        assert found == expected


@pytest.mark.parametrize(
    ("sizes", "wrong"),
    [((1, 1), 0), ((3, 1), 0), ((4, 1, 1), 0), ((6,), 0.1), ((32,), 0.3), ((31, 1), 0.05)],
)
def test_noise_and_slow_machines_are_no_groups(sizes: tuple[int, ...], wrong: float) -> None:
    assert not any(group(sizes, seed, wrong, missing=0.1)[1] for seed in range(20))


@pytest.mark.parametrize("first", [2, 12, 16])
def test_pairs_of_neighbors_are_enough(first: int) -> None:
    pairs = [(f"{n:02}", f"{(n + apart) % 32:02}") for n in range(32) for apart in (1, 2)]
    slow = [pair for pair in pairs if (int(pair[0]) < first) != (int(pair[1]) < first)]
    names = [f"{n:02}" for n in range(32)]
    assert sorted(find_groups(slow, set(pairs) - set(slow))) == [names[:first], names[first:]]


@pytest.mark.parametrize(
    ("hosts", "text"),
    [
        ("n3 n1 n2 n10 n9", "n[1-3,9-10]"),
        ("gpu09.lab gpu10.lab gpu12.lab login", "gpu[09-10,12].lab,login"),
        ("n1 n01 n02", "n[1,01-02]"),
        ("ip-10-0-0-7 ip-10-0-1-7", "ip-10-0-0-7,ip-10-0-1-7"),
        (" ".join("abcdefghijklmnopqr"), "a,b,c,d,e,f,g,h,i,j,k,l,m,n,o,p (and 2 more)"),
    ],
)
def test_hosts_are_listed_as_ranges(hosts: str, text: str) -> None:
    assert format_hosts(hosts.split()) == text


def test_a_very_slow_link_has_a_rate() -> None:
    assert format_rate(0.25 * MBIT) == "0.25 Mbit/s"


SLOW_MACHINE = "the link of host4 carries 200 Mbit/s, and others 800 Mbit/s"
SLOW_PAIR = "the link between host1 and host3 carries 200 Mbit/s"


@pytest.mark.parametrize(
    ("links", "text"),
    [
        (LinkReport(), None),
        (report(equal(6)), None),
        (one_slow(), SLOW_MACHINE),
        (one_slow(is_spare=True, share=0.05), SLOW_MACHINE),
        (one_slow(is_spare=True), None),  # it carries nothing
        (one_slow(limit="processor"), None),
        (report(equal(6), lambda *pair: pair == ("host1", "host3")), SLOW_PAIR),
        (two_sites(), "the link between sites east and west carries 190 Mbit/s"),
        (two_sites(lambda *_: False), None),
    ],
)
def test_the_slow_link_is_named_without_a_hint(links: LinkReport, text: str | None) -> None:
    found = find_slow_link(links)
    assert (found and found.text) == text
    assert not found or (found.groups, found.hint) == ((), "")


def test_two_groups_get_a_hint_whatever_a_slow_spare_does() -> None:
    spare = machine("host9", is_spare=True, rate=40 * MBIT, limit="link", share=0.01)
    found = find_slow_link(report([*equal(6), spare], is_across))
    assert found is not None
    assert found.text == "the link between host[1-3] and host[4-6] carries 200 Mbit/s"
    assert found.groups == (("host1", "host2", "host3"), ("host4", "host5", "host6"))
    assert found.hint.startswith("pass --site a on host[1-3] and --site b on host[4-6], so that")


def test_probes_that_load_has_lowered_name_no_link() -> None:
    links = report(equal(6), is_across)
    lowered = tuple(pair._replace(rate=max(pair.rate, 500 * MBIT)) for pair in links.pairs)
    assert find_slow_link(links._replace(pairs=lowered)) is None
    assert find_groups([("b", "c")], [("a", "b"), ("c", "d")]) == []


@pytest.mark.parametrize("limit", ["", "link"])
def test_groups_are_found_in_the_probes_of_overloaded_machines(limit: str) -> None:
    across = {"62": 85, "51": 108, "34": 177, "24": 190, "25": 190, "16": 194}
    inside = {"32": 408, "56": 461, "12": 533, "13": 829, "64": 965, "45": 982}
    pairs = tuple(
        PairRate(f"id-host{one}", f"id-host{other}", rate * MBIT, rate < 800)
        for (one, other), rate in (across | inside).items()
    )
    machines = [each._replace(limit=limit * (each.host == "host2")) for each in equal(6)]
    found = find_slow_link(LinkReport(tuple(machines), pairs, 960 * MBIT))
    assert found is not None and found.text.endswith("and host[4-6] carries 194 Mbit/s")
    assert found.groups[0] == (("host1", "host3") if limit else ("host1", "host2", "host3"))
    assert found.hint.endswith("the other machines need a site too") == bool(limit)


def test_three_groups_get_a_hint() -> None:
    found = find_slow_link(report(equal(6), lambda a, b: int(a[-1]) % 3 != int(b[-1]) % 3))
    assert found is not None and "each of host[1,4]; host[2,5]; host[3,6]," in found.hint


def test_groups_of_one_training_machine_get_no_hint() -> None:
    machines = [each._replace(is_spare=each.host not in ("host1", "host4")) for each in equal(6)]
    found = find_slow_link(report(machines, is_across))
    assert found is not None and not found.hint


class Job:
    """Workers on host1 and host4 that send all the time, the first a little more."""

    def __init__(self) -> None:
        self.driver, self.finder, self.step = CoreDriver(), BottleneckFinder(), 0
        self.driver.start()
        self.workers = self.driver.core.members.workers
        for worker, host in zip(self.workers.values(), ("host1", "host4"), strict=True):
            worker.hello = worker.hello._replace(host=host, machine=f"id-{host}")

    def run(self, links: LinkReport, waiting: tuple[float, float] = (0.9, 0.9)) -> Any:
        driver = self.driver
        for _ in range(6):
            driver.now += 1
            self.step += 1
            for peer, waits, sends in zip((b"w0", b"w1"), waiting, (0.9, 0.8), strict=True):
                info = {"waited": waits * self.step, "pushed": sends * 1e7 * self.step}
                beat = Heartbeat(driver.tokens[peer], self.step, 1, 0, b"", 0.0, info)
                driver.send(peer, beat._replace(info=info | {"uplink": 1e7}))
            self.finder.add_sample(driver.core.members.everyone(), driver.now, links)
        return self.finder.current(driver.now)


WAITS = "workers wait for sums 90% of the time"
SENDS = f"{WAITS}; worker 0 sends 90% of the time, at 80 Mbit/s"


@pytest.mark.parametrize(
    ("links", "member", "text"),
    [
        (one_slow(), "worker 1", f"{SLOW_MACHINE}; {WAITS}"),
        (two_sites(), "worker 0", f"{find_slow_link(two_sites()).text}; {WAITS}"),
        (one_slow(is_spare=True), "worker 0", f"{SENDS}; each machine's link carries at least 800"),
        (report(equal(2)), "worker 0", f"{SENDS}; the link between host1 and host2 carries at"),
        (LinkReport(), "worker 0", SENDS),
    ],
)
def test_the_bottleneck_is_the_slow_link_and_not_the_busiest_sender(
    links: LinkReport, member: str, text: str
) -> None:
    found = Job().run(links)
    assert found[:2] == ("link", member) and found.text.startswith(text)


@pytest.mark.parametrize("sites", ["ab", "aabb", "abc"])
def test_a_link_between_small_sites_is_slow_only_while_it_limits_the_job(sites: str) -> None:
    machines = [machine(f"host{n}", site=s, site_rate=800 * MBIT) for n, s in enumerate(sites)]
    links = report(machines)
    across = [p for p in links.pairs if sites[int(p.sender[-1])] != sites[int(p.server[-1])]]
    across[0] = across[0]._replace(rate=500 * MBIT, is_slow=True)  # noise
    links = links._replace(pairs=tuple(across))
    assert find_slow_link(links) is None
    idle, limited = Job(), Job()
    assert idle.run(links, waiting=(0.01, 0.01)).kind == "computation"
    assert idle.finder.slow_link is None
    assert limited.run(links).text.startswith("the link between site")
    assert limited.finder.slow_link.rate == 800 * MBIT


def test_a_rank_that_computes_slowly_is_named_with_its_host() -> None:
    job = Job()
    found = job.run(report(equal(4)), waiting=(0.7, 0.01))
    assert found.kind == "straggler" and found.text.endswith("; worker 1 runs on host4")
    assert job.finder.slow_link is None


def test_the_slow_link_follows_the_job_but_not_its_end() -> None:
    job = Job()
    assert SLOW_MACHINE in job.run(one_slow()).text
    assert SLOW_MACHINE not in job.run(report(equal(4))).text
    job.run(one_slow())
    for worker in job.workers.values():
        worker.state = MemberState.LEFT
        job.finder.add_sample(job.driver.core.members.everyone(), 200.0, one_slow(is_spare=True))
        assert job.finder.slow_link.text == SLOW_MACHINE
