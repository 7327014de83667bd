"""Sites through the whole core: their relays (L7), and the heirs of lost shards (L8)."""

from __future__ import annotations

import pytest

from gradsum.proto.control import (
    ChooseRoute,
    Enter,
    Failed,
    Heartbeat,
    Leave,
    MemberReport,
    Refusal,
    Registered,
    Waiting,
)
from gradsum.proto.plans import AtFence, Consumed, FenceAck, PlanAck, PlanMessage
from gradsum.scheduler.plan.plan import Plan

from .driver import hello, relay
from .journal_driver import JournalDriver

LIMIT = 5.0  # seconds for a relay to be replaced
LEASE = 10.0
ELASTIC = {"min_workers": 1, "max_workers": 8}


class Job(JournalDriver):
    """A worker, a server and a relay on each machine. ``sites`` has a letter for each machine."""

    def __init__(self, sites="aaabb", shards=1, **config) -> None:
        count = len(sites)
        super().__init__(count, count, **{"replacement": LIMIT, "lease": LEASE} | config)
        self.shards, self.peers, self.reports = shards, [], {}
        for machine, site in enumerate(sites):
            self.add_machine(machine, site.strip())
        self.acknowledge()

    def add_machine(self, machine: int, site: str) -> None:
        place = {"machine": f"m{machine}", "host": f"host{machine}", "site": site}
        self.send(b"s%d" % machine, hello("server", machine, **place))
        for shard in range(self.shards):
            self.add_relay(machine, site, shard)
        worker = hello("worker", machine, local="relay", launcher=f"l{machine}", **place)
        self.send(b"w%d" % machine, worker)
        self.peers += [b"s%d" % machine, b"w%d" % machine]

    def add_relay(self, machine: int, site: str, shard: int = 0, life: int = 0) -> None:
        peer = b"r%d.%d.%d" % (machine, shard, life)
        greeting = relay(len(self.peers), f"m{machine}", launcher=f"l{machine}", site=site)
        self.send(peer, greeting._replace(host=f"host{machine}", rank=shard, world=self.shards))
        self.peers.append(peer)

    @property
    def plan(self) -> PlanMessage:
        return self.core.job.plans.current

    def beat(self, peer, step=0, epoch=1) -> None:
        report = self.reports.get(peer, MemberReport())._replace(loops=True)
        epoch = self.plan.epoch if self.core.job else 0
        self.send(peer, Heartbeat(self.tokens.get(peer, b"?"), 0, epoch, 0, b"", 0.0, {}, report))

    def acknowledge(self) -> None:
        for peer in self.peers:
            for plan in () if peer.startswith(b"w") else self.got(peer, PlanMessage)[-1:]:
                self.send(peer, PlanAck(plan.epoch))

    def idle(self, seconds: float) -> None:
        for _ in range(round(2 * seconds)):
            self.wait(0.5, beat=tuple(self.peers))
            self.acknowledge()

    def kill(self, *peers: bytes) -> None:
        for peer in peers:
            self.peers.remove(peer)
            self.close(peer)

    def cut_off(self, machine: int) -> None:
        self.peers = [peer for peer in self.peers if peer[1:2] != b"%d" % machine]

    def pass_fence(self) -> None:
        number = self.core.job.plans.fences.current.number
        workers = [b"w%d" % rank for rank in self.core.members.training_ranks]
        for peer in workers:
            self.send(peer, FenceAck(number, True, 0), AtFence(number, {}))
        for peer in workers:
            self.send(peer, Consumed(number))
        self.acknowledge()
        assert self.plan.fence == number

    def describe(self) -> dict[tuple[int, ...], list[str]]:
        """Return, by each relay's ranks, the machine that has the stripes of each shard."""
        plan, found = Plan.of(self.plan), {}
        for peer, shards in plan.carried.items():
            entry = plan.relays[peer]
            for shard in shards:
                found.setdefault(entry.ranks, [None] * entry.shards)[shard] = entry.machine
        return found

    def failures(self, rank: int) -> list[str]:
        return [f"{each.message}; {each.hint}" for each in self.got(b"w%d" % rank, Failed)]


WHOLE = {(0, 1, 2): ["m0", "m1", "m2"], (3, 4): ["m3", "m4"]}


def test_l7_a_site_has_one_relay_and_one_share_whatever_its_size() -> None:
    job = Job()
    assert job.describe() == WHOLE
    weights = [server.weight for server in job.plan.servers]
    assert weights == pytest.approx([1 / 6] * 3 + [1 / 4] * 2)
    assert [rank for rank, _ in job.got(b"r1.0.0", PlanMessage)[-1].tokens] == [0, 1, 2]


def test_l7_a_large_site_uses_the_first_shards_of_all_its_machines() -> None:
    shards = Job("aaaaab", shards=16).describe()[0, 1, 2, 3, 4]
    assert shards == [f"m{index % 5}" for index in range(64)]


def test_l7_machines_keep_their_own_relays_if_nothing_leaves_the_site() -> None:
    job, alone = Job("aaa"), {(0,): [""], (1,): [""], (2,): [""]}
    assert job.describe() == alone
    job.send(b"s3", hello("server", 3, machine="spare"))
    job.peers.append(b"s3")
    job.pass_fence()
    assert (job.describe(), len(job.plan.servers)) == (alone, 4)
    job.kill(b"s0", b"s1", b"s2")
    job.idle(2)
    job.pass_fence()
    assert job.describe() == {(0, 1, 2): ["m0", "m1", "m2"]}


def test_l7_the_relays_of_sites_do_not_stand_by() -> None:
    job = Job()
    for worker in job.core.members.workers.values():
        worker.hello = worker.hello._replace(auto_relay=True)
    job.send(b"w0", ChooseRoute(7, True))
    assert job.got(b"w0", Registered) == [Registered(7, ())]
    assert job.describe() == WHOLE


def test_l7_a_name_that_only_some_machines_give_fails_all_of_them_at_once() -> None:
    job = Job("aa ")
    text = (
        "a worker on host0 has the site 'a', but a worker on host2 has no site; give every "
        "training machine one site, with --site NAME or GRADSUM_SITE, or give none a site"
    )
    assert [job.failures(rank) for rank in range(3)] == [[text]] * 3


@pytest.mark.parametrize(("sites", "site"), [("ab", ""), ("  ", "a")])
def test_l7_a_joining_machine_that_differs_is_refused_alone(sites, site) -> None:
    job = Job(sites, **ELASTIC)
    job.add_machine(2, site)
    job.peers.remove(b"w2")
    job.idle(3)
    assert "or give none a site" in job.got(b"w2", Refusal)[0].hint
    assert not job.failures(0)


def test_l7_a_joining_machine_adds_a_shard_and_a_leaving_one_takes_it_along() -> None:
    job = Job(**ELASTIC)
    job.add_machine(5, "b")
    job.idle(1)
    job.send(b"w5", Enter(5))
    job.pass_fence()
    assert job.describe() == {(0, 1, 2): ["m0", "m1", "m2"], (3, 4, 5): ["m3", "m4", "m5"]}
    job.reports[b"w1"] = MemberReport(leaves=True)
    job.idle(1)
    job.pass_fence()
    assert job.describe() == {(0, 2): ["m0", "m2"], (3, 4, 5): ["m3", "m4", "m5"]}
    epoch = job.plan.epoch
    job.send(b"r1.0.0", Leave("shutdown"))
    assert job.core.job.plans.proposal is None and job.plan.epoch == epoch


def test_l8_the_stripes_of_a_lost_machine_are_spread_without_a_wait() -> None:
    job = Job(shards=2, **ELASTIC)
    job.cut_off(1)
    job.idle(LEASE + 1)
    assert job.describe()[0, 1, 2] == ["m0", "m0", "m2", "m0", "m2", "m2"]
    assert dict(job.plan.members).keys() == {0, 2, 3, 4}
    assert not job.got(b"w0", Waiting)[1:] and not job.failures(0)
    job.pass_fence()
    assert job.describe()[0, 2] == ["m0", "m2", "m0", "m2"]


@pytest.mark.parametrize("order", [(b"r1.0.0", b"w1"), (b"w1", b"r1.0.0")])
def test_l8_an_heir_is_inherited_from_in_turn(order) -> None:
    job = Job(**ELASTIC)
    for peer in order:
        job.kill(peer)
        job.idle(1.5)
    assert job.describe()[0, 1, 2] == ["m0", "m0", "m2"]
    job.kill(b"w0", b"r0.0.0")
    job.idle(1.5)
    assert job.describe()[0, 1, 2] == ["m2", "m2", "m2"]


def test_l8_a_whole_site_may_be_lost() -> None:
    job = Job(**ELASTIC)
    job.cut_off(3)
    job.cut_off(4)
    job.idle(LEASE + LIMIT + 2)
    assert dict(job.plan.members).keys() == {0, 1, 2} and not job.failures(0)


def test_l8_a_shard_on_a_live_machine_is_replaced() -> None:
    job = Job()
    job.kill(b"r1.0.0")
    job.idle(2)
    job.add_relay(1, "a", life=1)
    job.idle(LIMIT + 1)
    assert job.describe() == WHOLE
    assert [len(entry.relays) for entry in job.plan.machines] == [1, 2, 1, 1, 1]


def test_l8_a_replacement_that_comes_after_the_heir_waits_for_a_fence() -> None:
    job = Job()
    job.kill(b"r1.0.0")
    job.idle(LIMIT + 2)
    job.add_relay(1, "a", life=1)
    job.idle(1)
    assert job.describe()[0, 1, 2] == ["m0", "m0", "m2"] and not job.failures(1)
    job.pass_fence()
    assert job.describe() == WHOLE


def test_l8_a_machine_may_be_lost_while_the_coordinator_is_away() -> None:
    job = Job(**ELASTIC)
    job.kill(b"w0", b"r0.0.0")
    job.idle(1.5)
    job.restart()
    job.cut_off(1)
    job.idle(LEASE + 2)
    assert job.describe() == WHOLE | {(0, 1, 2): ["m2"] * 3}
    assert dict(job.plan.members).keys() == {2, 3, 4}


def report_silence(job: Job, silent: dict[int, list[int]], *, has_met: bool) -> None:
    job.idle(LEASE + 1)
    for rank, shards in silent.items():
        unreached = () if has_met else tuple(shards)
        seconds = dict.fromkeys(shards, LEASE)
        job.reports[b"w%d" % rank] = MemberReport(silent=seconds, unreached=unreached)
        job.beat(b"w%d" % rank)
    job.idle(1)


@pytest.mark.parametrize("config", [{}, ELASTIC])
def test_l7a_machines_that_never_reach_each_other_fail_the_job(config) -> None:
    job = Job(**config)
    report_silence(job, {3: [1], 4: [0]}, has_met=False)
    (text,) = set(job.failures(0))
    assert text.startswith("in site 'b', rank 4 on host4 cannot reach relay 3 (host3:")
    assert text.endswith("or give these machines different sites")


@pytest.mark.parametrize("silent", [{0: [1], 1: [0, 2], 2: [1]}, {1: [0]}, {0: [1], 2: [1]}])
def test_l7a_an_elastic_job_evicts_the_machine_that_is_cut_off_from_its_site(silent) -> None:
    job = Job(**ELASTIC)
    report_silence(job, silent, has_met=True)
    assert "cannot reach" in job.failures(1)[0] and not job.failures(0)
    job.cut_off(1)
    job.reports.clear()
    job.idle(LEASE + 1)
    assert dict(job.plan.members).keys() == {0, 2, 3, 4}
    assert "m1" not in job.describe()[0, 1, 2]
    assert 1 not in job.core.members.servers


def test_l7a_a_silent_shard_is_not_blamed_on_the_rank_that_misses_it() -> None:
    """Of two machines, neither is a majority."""
    job = Job(**ELASTIC)
    job.idle(LEASE + 1)
    job.cut_off(4)
    job.idle(LEASE - 2)
    job.reports[b"w3"] = MemberReport(silent={1: LEASE})
    job.idle(3)
    assert dict(job.plan.members).keys() == {0, 1, 2, 3} and not job.failures(3)


def test_l7a_comes_before_the_rule_for_servers() -> None:
    """That would evict the two machines that miss the server of the third."""
    job = Job(**ELASTIC)
    job.idle(LEASE + 1)
    for machine in (0, 2):
        job.reports[b"r%d.0.0" % machine] = MemberReport(silent={1: LEASE})
        job.reports[b"w%d" % machine] = MemberReport(silent={1: LEASE - 1})
    job.idle(1)
    assert len(job.plan.members) == 5


@pytest.mark.parametrize(("reachable", "closed"), [(3, 4), (4, 3)])
def test_l7a_of_two_machines_the_one_that_admits_no_connection_goes(reachable, closed) -> None:
    job = Job(**ELASTIC)
    report_silence(job, {reachable: [closed - 3]}, has_met=True)
    assert "cannot reach" in job.failures(closed)[0] and not job.failures(reachable)
