"""F8: the coordinator measures links and processors, and the servers' shares follow them."""

import math
import random
from itertools import islice

import pytest

from gradsum.proto.control import MemberReport, Probe, Probed
from gradsum.scheduler.coordinator.changes.share_controller import START, ShareController
from gradsum.scheduler.coordinator.members.events import Send
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.coordinator.members.outbox import Outbox
from gradsum.scheduler.links.probe_meter import MAX_SECONDS, PROBE_TIMEOUT, ProbeMeter
from gradsum.scheduler.links.survey import Survey
from gradsum.scheduler.plan.placement import balance, slowest, weights

from .driver import CoreDriver, hello
from .journal_driver import JournalDriver
from .unequal_job import MB, RATE, UnequalJob

LARGE = 400_000_000  # numbers of a model beside which the last slice of a step takes no time
RING = dict.fromkeys("abcd", 0.25)


def equal_shares(homes, hosts):
    return pytest.approx(dict(zip(hosts, weights(homes, hosts), strict=True)))


@pytest.mark.parametrize("name", ["", "localhost"])
def test_a_slow_spare_has_no_share_from_the_first_plan_on(name):
    """Machines that were made from one image may all have the same name."""
    job = UnequalJob("abcd", "abcdx", {"x": 5 * MB}, name=name)
    assert job.shares == pytest.approx(RING | {"x": 0.0}) and job.plan.epoch == 1
    assert job.startup < 1.5
    entry = job.describe("x")
    assert (entry["limit"], entry["rate"], entry["is_spare"]) == ("link", 5 * MB, True)
    assert entry["reason"] == (
        "its link carries 40 Mbit/s, and others 400 Mbit/s; the job would be no faster with it"
    )
    job.run(30)
    assert job.fences == 0 and job.probes < 20
    assert any("rebalancing servers by bandwidth" in text for text in job.driver.logs("info"))


def test_training_machines_without_servers_are_not_logged_as_a_change_of_shares():
    job = UnequalJob("abc", "xyz", {})
    job.run(5)
    assert job.describe("a")["reason"] == "it has no server, or none that all machines reach"
    assert [text for text in job.driver.logs("info") if "rebalancing" in text] == []


@pytest.mark.parametrize(
    ("homes", "hosts", "slow"),
    [
        ("abcd", "abcdxy", {"y": 0.25}),
        ("abcd", "abcdxy", {"x": 0.25, "y": 0.5}),
        ("abcd", "abcdwxyz", dict.fromkeys("wxyz", 0.25)),
        ("ab", "abuvwxyz", dict.fromkeys("uvwxyz", 0.02)),
        ("abcd", "abcdx", {"x": 0.75}),
        ("abcd", "abcd", {"d": 0.25}),
        ("abcd", "abcd", {"b": 0.25, "c": 0.25}),
        ("abcdefgh", "abcdefghx", {"a": 0.5, "x": 0.1}),
        ("ab", "xy", {"y": 0.1}),
        ("ab", "abx", {"x": 0.1}),
        ("abc", "xyz", {"x": 0.3, "a": 0.5}),
        ("a", "xy", {"x": 0.1}),
    ],
)
def test_the_first_shares_are_near_the_optimum(homes, hosts, slow):
    rates = {machine: RATE * slow.get(machine, 1) for machine in homes + hosts}
    job = UnequalJob(homes, hosts, rates, numbers=LARGE)
    assert job.compute_time() <= 1.06 * job.compute_time(balance(homes, hosts, rates))
    if own := [home for home in homes if home in hosts]:
        assert job.compute_time() <= 1.001 * job.compute_time(balance(homes, own, rates))
    assert {m for m in rates if job.describe(m)["limit"]} == slow.keys()
    job.run(20)
    assert job.fences == 0


def test_a_slow_training_machine_carries_only_its_own_gradients():
    job = UnequalJob("abcd", "abcd", {"d": RATE / 4})
    assert job.shares == pytest.approx({"a": 1 / 3, "b": 1 / 3, "c": 1 / 3, "d": 0.0})


def test_the_only_training_machine_keeps_its_sums():
    job = UnequalJob("aa", "ax")
    assert job.shares == {"a": 1.0, "x": 0.0}
    assert job.describe("x")["reason"] == "the only training machine sums without a link"


@pytest.mark.parametrize(("machine", "factor"), [("x", 0.1), ("x", 0.5), ("d", 0.25)])
def test_shares_follow_a_link_that_changes_and_recovers(machine, factor):
    job = UnequalJob("abcd", "abcdx", numbers=LARGE)
    for _ in range(2):
        job.run(10)
        job.rates[machine] = factor * RATE
        job.run(40)
        rates = dict.fromkeys("abcdx", RATE) | job.rates
        assert job.compute_time() <= 1.05 * job.compute_time(balance("abcd", "abcdx", rates))
        job.rates.clear()
        job.run(40)
        assert job.shares == equal_shares("abcd", "abcdx")
        assert job.describe(machine)["reason"] == ""
    assert job.fences == 4


def test_a_link_that_slows_down_before_the_first_step_is_found():
    job = UnequalJob("abcd", "abcdx")
    job.rates["x"] = 5 * MB
    job.run(12)
    assert job.shares["x"] == 0


@pytest.mark.parametrize("seed", range(6))
def test_noise_and_a_slow_rank_move_nothing(seed):
    homes, hosts = [("ab", "ab"), ("abcd", "abcdx"), ("abcd", "wxyz")][seed % 3]
    job = UnequalJob(homes, hosts, noise=0.4, seed=seed)
    for job.late in (0.0, 2.0, 0.0):
        for _ in range(15):
            job.run(1)
            assert job.shares == equal_shares(homes, hosts)
    assert job.fences == 0


@pytest.mark.parametrize("lucky", range(6))
def test_one_probe_that_is_too_fast_blames_no_machine(lucky):
    class LuckyJob(UnequalJob):
        def _draw_noise(self):
            return 1.5 if self.probes == lucky + 1 and self.plan is None else 1.0

    assert LuckyJob("abcd", "abcd").shares == pytest.approx(RING)


def test_a_pace_that_falls_back_to_the_rate_of_the_links_is_no_alarm():
    job = UnequalJob("abcd", "abcd")
    job.rates = dict.fromkeys("abcd", 1.28 * RATE)
    job.run(10)
    job.rates.clear()
    job.run(10)
    assert job.fences == 0


@pytest.mark.parametrize(
    ("homes", "hosts", "noise"),
    [("abcd", "wxyz", 0.3), ("abcd", "wxyz", 0.8), ("abcdefgh", "stuvwxyz", 0.3)],
)
def test_a_survey_ends_although_its_probes_share_one_limit(homes, hosts, noise):
    for seed in range(100):
        rng, survey = random.Random(seed), Survey()
        survey.set_places(list(homes), list(hosts))
        for samples in islice(survey.measure(), 5 * len(homes + hosts)):
            for sample in samples:
                sample.rate = RATE / len(samples) * (1 - noise * rng.random())
        assert not survey.due, seed


@pytest.mark.parametrize("rate", [5 * MB, RATE])
def test_a_late_spare_is_measured_before_it_gets_a_share(rate):
    job = UnequalJob("abcd", "abcd", {"x": rate})
    job.run(5)
    job.add_server("x")
    while len(job.plan.servers) == 4:
        job.run(0.125)
    assert job.shares["x"] == pytest.approx(1 / 3 if rate == RATE else 0)
    job.run(20)
    assert job.fences == 1 and job.paused <= 0.5


def test_measurements_survive_the_loss_and_arrival_of_other_servers():
    job = UnequalJob("abcd", "abcdxy", {"x": 2 * MB})
    job.kill_server("y")
    job.run(5)
    assert job.shares == pytest.approx(RING | {"x": 0.0})
    job.add_server("z")
    job.run(5)
    assert (job.shares["x"], job.shares["z"]) == pytest.approx((0, 1 / 3))


def test_a_spare_without_a_share_takes_over_from_the_last_server():
    job = UnequalJob("ab", "xy", {"y": 0.5 * MB})
    assert job.shares == {"x": 1.0, "y": 0.0}
    job.kill_server("x")
    job.run(30)
    assert job.shares == {"y": 1.0}


def test_a_restarted_coordinator_measures_again():
    job = UnequalJob("abcd", "abcdx", {"x": 5 * MB}, driver=JournalDriver)
    job.run(2)
    job.driver.restart()
    job.run(5)
    assert job.shares["x"] == 0 and job.describe("x")["limit"] == "link"
    job.rates.clear()
    job.run(12)
    assert job.shares == equal_shares("abcd", "abcdx")


def test_a_deterministic_job_follows_its_links_with_the_same_slices():
    job = UnequalJob("abcd", "abcdx", deterministic=True, auto_slices=True)
    size, job.rates["x"] = job.plan.slice_bytes, 5 * MB
    job.run(15)
    assert (job.shares["x"], job.plan.slice_bytes) == (0, size)


@pytest.mark.parametrize(
    ("machine", "rate"), [("x", 0.6 * RATE), ("x", 0.05 * RATE), ("d", 0.3 * RATE)]
)
def test_a_slow_processor_counts_like_a_slow_link(machine, rate):
    job = UnequalJob("abcd", "abcdx")
    job.run(5)
    job.processors[machine] = rate
    job.run(15)
    assert job.compute_time() <= job.compute_time(RING)
    entry = job.describe(machine)
    assert entry["limit"] == "processor" and entry["reason"].startswith("its processor")
    fences = job.fences
    job.run(30)
    assert job.fences <= fences + 1
    job.processors.clear()
    job.run(40)
    assert job.shares == equal_shares("abcd", "abcdx")


@pytest.mark.parametrize(
    ("homes", "hosts", "moves"),
    [
        ("abcd", "abcdx", True),
        ("ab", "abx", True),
        ("abcd", "abcdxy", False),
        ("abcd", "abcd", False),
        ("abcd", "wxyz", False),
    ],
)
def test_large_sums_move_shares_only_where_a_spare_would_do_harm(homes, hosts, moves):
    job = UnequalJob(homes, hosts)
    job.sum_ratio = 1.6
    job.run(20)
    assert job.fences == moves
    assert job.compute_time() <= 1.001 * job.compute_time(dict.fromkeys(homes, 1 / len(homes)))
    assert ("1.6 times as large" in job.describe(hosts[-1])["reason"]) == moves


@pytest.mark.parametrize("near", ["abc", "ace", "ab", "abcdx"])
@pytest.mark.parametrize("hosts", ["abcdef", "abcdefx"])
def test_a_slow_link_between_two_groups_blames_no_machine(near, hosts):
    def between(one, other):
        return math.inf if (one in near) == (other in near) else RATE / 5

    job = UnequalJob("abcdef", hosts, between=between)
    assert job.shares == equal_shares("abcdef", hosts)
    pairs = job.driver.core.status()["shares"]["pairs"]
    assert {pair["is_slow"] for pair in pairs} == {False, True}
    assert all(p["is_slow"] == (between(p["sender"], p["server"]) < RATE) for p in pairs)


def test_a_probe_without_an_answer_delays_the_start_only_until_its_deadline():
    job = UnequalJob("abcd", "abcdx", unreachable="x")
    assert job.startup < PROBE_TIMEOUT + 1.5
    job.run(15)
    assert job.shares == pytest.approx(RING | {"x": 0.0}) and job.fences <= 1
    assert job.describe("x")["reason"].startswith("no probe has measured its link")
    job.unreachable = ""
    job.run(10)
    assert job.shares == equal_shares("abcd", "abcdx")


def test_spares_that_are_the_only_servers_sum_without_a_measurement():
    assert UnequalJob("ab", "xy", unreachable="xy").shares == {"x": 0.5, "y": 0.5}


def test_a_survey_keeps_within_the_timeout_of_the_script():
    assert UnequalJob("ab", "abx", unreachable="x", report=MemberReport(timeout=3.0)).startup < 2


def test_a_survey_ends_when_a_rank_is_signaled():
    job = UnequalJob("abcd", "abcd", unreachable="x")
    job.add_server("x")
    job.run(1)
    job.report = MemberReport(signaled=True)
    job.run(5)
    assert 0 < job.paused < 1.5 and job.fences == 1 and job.shares["x"] == 0


@pytest.mark.parametrize(
    ("homes", "hosts", "slow"), [("abcd", "abcd", "d"), ("ab", "abuvwxyz", "uvwxyz")]
)
def test_slow_probes_continue_at_later_fences(homes, hosts, slow):
    job = UnequalJob(homes, hosts, dict.fromkeys(slow, RATE / 10), probe_seconds=2.0)
    assert sum(job.shares[host] for host in hosts if host not in homes) == 0
    job.run(45)
    assert {machine for machine in hosts if job.describe(machine)["limit"]} == set(slow)
    assert sum(job.shares[machine] for machine in slow) < 0.25


def test_shares_do_not_exceed_a_machines_memory():
    memory = {"a": 1e9, "x": 64e9}
    assert UnequalJob("aa", "ax", memory=memory).shares == {"a": 0.0, "x": 1.0}
    job = UnequalJob("ab", "abx", {"x": RATE / 50}, memory={"a": 8e6, "b": 8e6, "x": 64e9})
    job.run(5)
    assert job.shares == pytest.approx({"a": 0.375, "b": 0.375, "x": 0.25})


def test_a_large_drop_is_followed_at_once_after_false_alarms():
    job = UnequalJob("abcd", "abcdx")
    job.load = 1.0
    for number in range(20):
        job.processors = dict.fromkeys("abcdx", RATE / 1.5) if number % 2 else {}
        job.run(5)
    job.processors, job.rates["x"] = {}, RATE / 10
    job.run(12)
    assert job.fences == 1 and job.shares["x"] == 0


def test_a_machine_whose_near_partners_are_disturbed_is_not_rated_by_far_ones():
    def between(one, other):
        if (one in "abc") != (other in "abc"):
            return RATE / 5
        return {"ab": 0.55, "bc": 0.4}.get("".join(sorted(one + other)), 1) * RATE

    assert UnequalJob("abcdef", "abcdef", between=between).describe("b")["rate"] >= 0.4 * RATE


def test_servers_on_loopback_are_not_probed():
    driver = CoreDriver(workers=2, servers=2)
    for index, host in enumerate("ab"):
        driver.send(b"s%d" % index, hello("server", index, host=host))
        driver.send(b"w%d" % index, hello("worker", index, host=host))
    driver.acknowledge()
    assert not driver.got(b"w0", Probe) and not driver.got(b"w1", Probe)


@pytest.mark.parametrize("rate", [math.nan, math.inf, -1.0, 0.0])
def test_a_rate_that_is_none_counts_as_not_measured(rate):
    job = UnequalJob("abcd", "abcd")
    job.add_server("x")
    while not job._probing:
        job.run(0.125)
    ((peer, result),) = job._probing
    job._probing = [(b"s0", result._replace(rate=1.0)), (peer, Probed(result.token, rate))]
    job.run(2)
    assert job.shares["x"] == 0 and not job.describe("x")["limit"]


@pytest.mark.parametrize("seed", range(30))
def test_no_shares_are_faster_than_the_balanced_ones(seed):
    rng = random.Random(seed)
    homes = "abcde"[: rng.randint(2, 5)]
    hosts = homes[rng.randint(0, 1) :] + "xyz"[: rng.randint(0, 3)]
    rates = {machine: rng.choice((1.0, 1.0, 0.5, 0.1)) for machine in homes + hosts}
    ratio = rng.choice((1.0, 1.6, 3.0))
    shares = list(balance(homes, hosts, rates, ratio).values())
    assert sum(shares) == pytest.approx(1) and min(shares) >= 0
    best = slowest(homes, hosts, rates, shares, ratio)
    for _ in range(100):
        other = [abs(share + rng.gauss(0, 0.1)) for share in shares]
        other = [share / sum(other) for share in other]
        assert best <= 1.03 * slowest(homes, hosts, rates, other, ratio)


@pytest.mark.parametrize(
    ("rate", "burst", "trip", "stall"),
    [
        (5 * MB, 400e3, 1e-4, 0),
        (25 * MB, 800e3, 1e-4, 0),
        (50 * MB, 400e3, 1e-4, 0.02),
        (0.5 * MB, 128e3, 1e-4, 0),
        (25 * MB, 0, 0.06, 0),
        (1000 * MB, 0, 1e-4, 0),
    ],
)
def test_a_probe_measures_a_shaped_link_despite_its_burst_and_a_stall(rate, burst, trip, stall):
    meter, now, free, echoes = ProbeMeter(0.12, 0.0), 0.0, -burst / rate, []
    while not meter.is_over(now):
        while size := meter.take_frame(now):
            free = max(free, now - burst / rate) + size / rate
            echoes.append(max(free, now) + trip)
        now = echoes.pop(0)
        now = max(now, 0.04 + stall) if now > 0.04 else now
        meter.record_echo(0, now)
    assert meter.compute_rate() == pytest.approx(rate, rel=0.08) and meter.end <= MAX_SECONDS


def test_sites_are_measured_within_and_between():
    """Machine c is slow within its site, and the third site has a slow uplink."""
    sites = dict(zip("abcdefgh", "11122233", strict=True))
    members = Membership(len(sites), len(sites), lambda: random.randbytes(16))
    for rank, (host, site) in enumerate(sites.items()):
        address, where = f"tcp://192.0.2.{rank}:1", {"host": host, "site": site}
        members.enter(rank, b"w%d" % rank, hello("worker", rank, **where), 0.0)
        members.enter(rank, b"s%d" % rank, hello("server", rank, data=address, **where), 0.0)
    outbox = Outbox(members)
    shares = ShareController(members, outbox)
    while shares.measure(START, 0.0):
        for order in (action for action in outbox.take() if isinstance(action, Send)):
            if (worker := members.by_peer(order.peer)).is_worker:
                ends = {worker.machine, order.message.server.machine}
                crossed = {sites[end] for end in ends}
                rate = 100 if len(crossed) == 1 else 5 if "3" in crossed else 20
                rate = min(rate, 10) if "c" in ends else rate
                shares.record(worker, Probed(order.message.token, rate * MB))
    found = shares.weigh(list(members.workers.values()), list(members.servers.values()))
    assert found == pytest.approx((1 / 4, 1 / 4, 0, 1 / 6, 1 / 6, 1 / 6, 0, 0))


@pytest.mark.parametrize(("numbers", "is_used"), [(4_000_000, False), (LARGE, True)])
def test_a_slow_spare_sums_only_if_it_gains_more_than_its_last_slice_costs(numbers, is_used):
    job = UnequalJob("abcd", "abcdx", {"x": RATE / 3}, numbers=numbers)
    job.run(20)
    assert bool(job.shares["x"]) == is_used and job.fences <= 1
