"""The election of ``--failover``, and the list from which it chooses."""

import random
from itertools import count

import pytest

from gradsum.config import load
from gradsum.deploy.cli import entry_point
from gradsum.deploy.failover.contacts import MAX_LEARNED, Contacts
from gradsum.deploy.failover.core import Action, FailoverCore, Machine
from gradsum.deploy.failover.election import Election
from gradsum.deploy.failover.reporter import Reporter
from gradsum.deploy.launch.listed_machines import choose_own, parse_list
from gradsum.errors import Unreachable
from gradsum.proto.control import LauncherReply, LauncherReport, LauncherState

LEASE, SUSPECT, TICK = 4.0, 1.0, 0.5


class Cluster:
    """Listed machines, of which those on one side hear each other. A majority runs a job."""

    def __init__(self, size, rng):
        self.size, self.now, self._rng, self._names = size, 0.0, rng, count()
        self.elections, self.names, self.sides, self.running = {}, {}, [0] * size, set()

    def boot(self, place):
        self.names[place] = name = f"launcher {next(self._names)}"
        self.elections[place] = Election(name, self.size, LEASE, SUSPECT, self.now)
        self.running.discard(place)

    def lose(self, place):
        self.elections.pop(place, None)
        self.running.discard(place)

    def reply(self, place, stage=None):
        owner = LauncherReport(self.names[place], "", "", "", (), (3, 2, 0), 1, place)
        owner = owner._replace(place=place, hosts=self.elections[place].hosts)
        stage = stage or ("running" if place in self.running else "waiting")
        return LauncherReply(owner, stage, 0, None, 0, False, False, None, "")

    def list_followers(self, place):
        return [
            other
            for other, election in self.elections.items()
            if election.host and election.host.reply.owner.launcher == self.names[place]
            if self.sides[other] == self.sides[place]
        ]

    def run(self, seconds):
        for _ in range(int(seconds / TICK)):
            self.now += TICK
            for place, election in self._rng.sample([*self.elections.items()], len(self.elections)):
                for other in self.elections:
                    if self.sides[other] == self.sides[place]:
                        election.record(other, self.reply(other), self.now)
                election.decide(self.now, is_able=True)
                assert election.hosts or place not in self.running, "a job that runs has yielded"
                has_majority = 2 * len(self.list_followers(place)) > self.size
                self.running.discard(place)
                self.running |= {place} if election.hosts and has_majority else set()

    @property
    def hosts(self):
        return [place for place, election in sorted(self.elections.items()) if election.hosts]


def start_cluster(size, seed=0):
    cluster = Cluster(size, random.Random(seed))
    for place in range(size):
        cluster.boot(place)
    cluster.run(4 * TICK)
    return cluster


@pytest.mark.parametrize("seed", range(4))
def test_after_any_losses_and_partitions_all_follow_one_host_for_good(seed):
    rng = random.Random(seed)
    for _ in range(25):
        cluster = start_cluster(size := rng.randint(1, 5), seed)
        for _ in range(8):
            place = rng.randrange(size)
            rng.choice((cluster.boot, cluster.lose))(place)
            cluster.sides = [rng.random() < 0.2 for _ in range(size)]
            cluster.run(rng.choice((0.5, 2, 6)))
        cluster.sides = [0] * size
        cluster.boot(rng.randrange(size))
        cluster.run(2 * LEASE + 4 * TICK)
        (host,) = cluster.hosts
        assert len(cluster.list_followers(host)) == len(cluster.elections)
        cluster.run(2 * LEASE)
        assert cluster.hosts == [host]


def test_the_first_living_machine_takes_over_after_the_lease_and_keeps_its_job():
    cluster = start_cluster(3)
    assert cluster.hosts == [0]
    cluster.sides[0] = 1
    cluster.run(LEASE)
    assert cluster.hosts == [0]
    cluster.run(4 * TICK)
    assert (cluster.hosts, cluster.running) == ([0, 1], {1})
    cluster.sides[0] = 0
    cluster.run(2 * TICK)
    assert cluster.hosts == [1] and len(cluster.list_followers(1)) == 3


def test_a_job_below_its_minimum_yields_even_to_one_that_has_not_started():
    cluster = start_cluster(2)
    election = cluster.elections[0]
    rival = cluster.reply(1, "waiting")
    election.record(0, cluster.reply(0, "short"), cluster.now)
    election.record(1, rival._replace(owner=rival.owner._replace(hosts=True)), cluster.now)
    election.decide(cluster.now, is_able=True)
    assert not election.hosts and election.host.number == 1


def meet(steps, runs="rr", stages=("running", "running"), paces=(0, 0)):
    """Let two hosts hear each other, each a tick late, and return which of them still host."""
    elections = [Election(name, 2, LEASE, SUSPECT, 0.0) for name in "ab"]
    for election in elections:
        election.hosts = True
    for tick in range(12):
        replies = []
        for place, each in enumerate(elections):
            owner = LauncherReport("ab"[place], "", "", "", (), (2, 1, 0), 1, place, place=place)
            owner = owner._replace(hosts=each.hosts, lead=each.lead, has_rival=each.has_rival)
            reply = LauncherReply(owner, stages[place], 0, None, 0, False, True, None, "")
            progress = 0, steps[place] + tick * paces[place], 0
            replies.append(reply._replace(run=runs[place], progress=progress))
        for place, election in enumerate(elections):
            for other in (0, 1) if tick else (place,):
                election.record(other, replies[other], tick * TICK)
            election.decide(tick * TICK, is_able=True)
    return "".join(name for name, each in zip("ab", elections, strict=True) if each.hosts)


@pytest.mark.parametrize(
    ("steps", "options", "hosts"),
    [
        ((90, 250), {}, "b"),
        ((250, 90), {}, "a"),
        ((90, 90), {}, "a"),
        ((90, 91), {"paces": (5, 5)}, "b"),  # each hears only of steps that it has passed
        ((90, 95), {"paces": (9, 5)}, "b"),  # the first overtakes it after the comparison
        ((90, 250), {"runs": "rs"}, "ab"),
        ((90, 250), {"stages": ("running", "waiting")}, "b"),
        ((91, 90), {"stages": ("short", "running")}, "b"),
    ],
)
def test_of_two_jobs_of_one_run_the_one_that_is_behind_yields(steps, options, hosts):
    assert meet(steps, **options) == hosts


def test_learned_addresses_are_bounded_and_displace_only_silent_ones():
    contacts = Contacts(["first:7700"], LEASE)
    for wrong in "", "name:7700", "0.0.0.0:7700", "10.0.0.1:0", "10.0.0.1:x":
        assert contacts.learn_address(wrong, 0.0) is None
    numbers = [contacts.learn_address(f"10.0.0.1:{port}", 0.0) for port in range(1, 100)]
    assert [*filter(None, numbers)] == [*range(1, MAX_LEARNED + 1)]
    contacts.note_alive(1, now := 31 * LEASE)
    new = contacts.learn_address("10.0.0.2:1", now)
    assert contacts.list_due(now) == {0: "first:7700", 1: "10.0.0.1:1", new: "10.0.0.2:1"}
    assert contacts.list_due(36 * LEASE).keys() == set(range(new + 1)) - {2}


def test_a_pause_of_the_launcher_loses_no_machine():
    cluster = start_cluster(2)
    cluster.elections[1].decide(cluster.now + 10 * LEASE, is_able=True)
    assert cluster.elections[1].host.number == 0


@pytest.mark.parametrize(
    ("text", "coordinator", "listed"),
    [
        ("a, b:7701,::1,[::2],[::3]:5,a", None, "a:7700 b:7701 [::1]:7700 [::2]:7700 [::3]:5"),
        ("a,b", "b:9", "a:9 b:9"),
        ("b,c:1", "a:9", "a:9 b:9 c:1"),
    ],
)
def test_entries_get_the_port_of_the_coordinator_which_is_listed_too(text, coordinator, listed):
    assert " ".join(map(str, parse_list(text, coordinator))) == listed


@pytest.mark.parametrize(
    ("own", "bind", "rank", "chosen"),
    [
        ({1: "10.0.0.2"}, None, 0, (1,)),
        ({1: "10.0.0.2"}, "10.1.0.2", 0, (1,)),
        ({0: "127.0.0.1", 1: "127.0.0.2"}, "127.0.0.2", 0, (1,)),
        ({0: "127.0.0.1", 1: "127.0.0.2"}, "127.0.0.9", 0, ()),
        ({0: "127.0.0.1", 1: "127.0.0.1"}, "127.0.0.1", 1, (1,)),
        ({0: "127.0.0.1", 1: "127.0.0.2"}, None, 2, ()),
        ({0: "127.0.0.1", 1: "127.0.0.2"}, None, None, (0, 1)),
    ],
)
def test_launchers_of_one_machine_take_different_entries(own, bind, rank, chosen):
    assert choose_own(own, bind, rank) == chosen


ELASTIC = "--serve --min-workers 1"


@pytest.mark.parametrize(
    ("words", "named"),
    [
        ("--failover 127.0.0.1 --failover 127.0.0.2", "--failover is given twice"),
        ("--failover 127.0.0.1 --standalone", "cannot be combined with --standalone"),
        ("--failover 127.0.0.1 --serve", "with --min-workers"),
        ("--failover 127.0.0.1 --serve --min-workers 2", "--min-workers 2 exceeds"),
        (f"--failover 127.0.0.1 {ELASTIC} --table-servers 1", "with table servers"),
        (f"--failover 127.0.0.1 {ELASTIC} --coordinator [::1]:1,[::1]:2", "list in --coordinator"),
        (f"--failover 127.0.0.1,,127.0.0.2 {ELASTIC}", "empty entry"),
        (f"--failover 127.0.0.1:0 {ELASTIC}", "no address that other machines can reach"),
        (f"--failover 127.0.0.1:x {ELASTIC}", "is not HOST:PORT"),
        (f"--failover {'127.0.0.1,' * 16}127.0.0.1 {ELASTIC}", "more than 16 machines"),
    ],
)
def test_what_cannot_be_combined_is_refused_by_name(words, named, capsys):
    assert entry_point.main(["launch", *words.split(), "--", "true"]) == 2
    assert named in capsys.readouterr().err


def test_a_failover_is_named_if_the_host_is_lost_before_it_has_reported_the_start():
    listed, settings = ("10.0.0.1:7700", "10.0.0.2:7700"), load({}, {})
    own = LauncherReport("second", "b", "j", "command", listed, (2, 1, 0), 1, 1)
    host = own._replace(launcher="first", rank=0, place=0, hosts=True)
    reporter = Reporter(own, listed, settings, print, 0.0)
    core = FailoverCore(reporter, settings, print, 0.0, joins=False)
    idle = Machine(LauncherState.ACTIVE, False, False, False, 0, False)
    reporter.receive(0, LauncherReply(host, "waiting", 1, None, 0, False, False, None, ""), 0.0)
    core.observe(idle, 0.0)
    core.begin_start(core.find_seat(), reporter.election.host, 0)
    for second in range(1, 2 * int(settings.lease)):
        core.observe(idle._replace(has_workers=True, is_node=True, has_joined=True), second)
    assert reporter.report.failover == listed[0]


@pytest.mark.parametrize(
    ("is_unlisted", "has_reached", "rounds"),
    [(True, False, 1), (True, True, 5), (False, False, 5)],
)
def test_only_a_replacement_that_never_reaches_its_job_gives_up_early(
    is_unlisted, has_reached, rounds
):
    listed = ("10.0.0.1:7700", "10.0.0.2:7700")
    settings = load({"start_timeout": 100}, {})
    own = LauncherReport("new", "c", "j", "command", listed, None, 1, None)
    reporter = Reporter(own, listed, settings, print, 0.0)
    core = FailoverCore(
        reporter, settings, print, 0.0, joins=True, rounds=5, is_unlisted=is_unlisted
    )
    if has_reached:  # a host that has no ranks to give, and then falls silent
        host = own._replace(launcher="first", sizes=(2, 1, 0), rank=0, place=0, hosts=True)
        reply = LauncherReply(host, "waiting", None, None, 0, False, False, None, "")
        reporter.receive(0, reply, 0.0)
    idle = Machine(LauncherState.ACTIVE, False, False, False, 0, False)
    with pytest.raises(Unreachable, match=f"after {100 * rounds + 1} s"):
        for second in range(1000):
            core.observe(idle, second)
            core.decide(idle)


@pytest.mark.parametrize("is_in_ending", [False, True])
def test_the_next_host_waits_for_a_leader_that_saves_but_not_for_other_workers(is_in_ending):
    listed = ("10.0.0.1:7700", "10.0.0.2:7700")
    settings = load({"stall_timeout": 100}, {})
    own = LauncherReport("second", "b", "j", "command", listed, (2, 1, 0), 1, 1)
    host = own._replace(launcher="first", rank=0, place=0, hosts=True)
    reporter = Reporter(own, listed, settings, print, 0.0)
    core = FailoverCore(reporter, settings, print, 0.0, joins=False)
    machine = Machine(LauncherState.ACTIVE, True, True, True, 0, False, is_in_ending=is_in_ending)
    reply = LauncherReply(host, "running", 1, 0, 0, False, False, None, "")
    reporter.receive(0, reply, 0.0)
    core.observe(machine._replace(has_joined=False), 0.0)
    core.begin_start(core.find_seat(), reporter.election.host, 0)
    core.observe(machine, 0.0)
    reply = reply._replace(owner=host._replace(launcher="next"), stage="waiting")
    actions = set()
    for second in range(1, 150):
        reporter.receive(0, reply, second)
        core.observe(machine, second)
        actions.add(core.decide(machine))
    assert (Action.KILL_WORKERS in actions) == (not is_in_ending)
