"""The ranks of a job learn from the real coordinator whether a link in use is slow."""

import pytest

from gradsum.proto.codec import pack, unpack
from gradsum.proto.control import Failed, Gather, Gathered, Probe
from gradsum.scheduler.links.survey_query import (
    NO_LINKS,
    NO_RATE,
    QUESTION,
    TAG,
    TIMEOUT,
    SurveyRate,
)

from .journal_driver import JournalDriver
from .unequal_job import MB, RATE, TICK, UnequalJob

QUICK = 1000 * MB
FAST = dict.fromkeys("abcdx", QUICK)
REQUEST = 9
both_settings = pytest.mark.parametrize("probe_links", [True, False], ids=["survey", "no survey"])


class AskingJob(UnequalJob):
    """Keeps the replies to the question by the worker that got them."""

    def __init__(self, *args, **options):
        self.replies = {}
        super().__init__(*args, **options)
        self.late = 0.001  # a step takes time even if it uses no link

    def _receive(self, peer, message):
        if isinstance(message, Gathered | Failed) and message.req == REQUEST:
            self.replies[peer] = message
        super()._receive(peer, message)

    def send_question(self, peers=None):
        self.replies.clear()
        for peer in peers or self.workers:
            self.driver.send(peer, Gather(REQUEST, TAG, 1, pack(QUESTION)))

    def wait_for_answer(self, limit=TIMEOUT):
        """Return the answer, which must be the same for all ranks."""
        deadline = self.driver.now + limit + 2 * TICK
        while len(self.replies) < len(self.workers):
            assert self.driver.now < deadline, "no answer"
            self.run(TICK)
        (value,) = {value for reply in self.replies.values() for value in reply.values.values()}
        return SurveyRate(*unpack(value))

    def ask(self, limit=TIMEOUT):
        self.send_question()
        return self.wait_for_answer(limit)


def slow(rate=RATE):
    return SurveyRate(rate, is_slow=True)


def between_racks(one, other):
    return RATE if (one in "ab") != (other in "ab") else QUICK


@both_settings
@pytest.mark.parametrize(
    ("homes", "hosts", "options", "expected"),
    [
        pytest.param("abc", "abcx", {}, slow(), id="slow"),
        pytest.param("ab", "ab", {}, slow(), id="two machines"),
        pytest.param("aabb", "a", {}, slow(), id="one server beside workers"),
        pytest.param("aa", "x", {}, slow(), id="one spare server"),
        pytest.param("abc", "abcx", {"rates": FAST}, SurveyRate(QUICK), id="fast"),
        pytest.param("abcd", "x", {"rates": FAST}, SurveyRate(QUICK), id="fast spare"),
        pytest.param("abc", "abcx", {"rates": FAST | {"b": RATE}}, slow(), id="slow worker"),
        pytest.param("abcd", "x", {"rates": FAST | {"d": RATE}}, slow(), id="slow last worker"),
        pytest.param("abcd", "abcd", {"rates": FAST, "between": between_racks}, slow(), id="racks"),
        pytest.param("aa", "aa", {}, NO_LINKS, id="one machine"),
        pytest.param("aa", "ax", {}, NO_LINKS, id="unused spare"),
        pytest.param("abc", "abc", {"busy": (True, False)}, NO_RATE, id="busy workers"),
        pytest.param("abc", "abc", {"busy": (False, True)}, NO_RATE, id="busy servers"),
        pytest.param("ab", "ab", {"unreachable": "ab"}, NO_RATE, id="unanswered probes"),
    ],
)
def test_all_ranks_learn_of_the_slowest_link_in_use(homes, hosts, options, expected, probe_links):
    assert AskingJob(homes, hosts, probe_links=probe_links, **options).ask() == expected


@both_settings
@pytest.mark.parametrize("machines", [2, 4, 16, 31])
@pytest.mark.parametrize("gbit", [0.2, 1, 1.7, 2.5, 10, 100])
def test_only_links_below_2_gbit_are_slow(gbit, machines, probe_links):
    names = [chr(0x100 + index) for index in range(machines)]
    rates = dict.fromkeys(names, gbit * 125 * MB)
    job = AskingJob(names, names, rates, noise=0.2, probe_seconds=0.25, probe_links=probe_links)
    answer = job.ask()
    assert answer.is_slow == (gbit < 2)
    assert answer.rate == pytest.approx(gbit * 125 * MB, rel=0.2)


def test_a_slow_spare_without_a_share_does_not_count():
    assert AskingJob("abc", "abcx", FAST | {"x": MB}).ask() == SurveyRate(QUICK)


def test_links_that_the_survey_has_found_fast_are_not_probed_again():
    job = AskingJob("abc", "abc", FAST)
    before = job.probes
    assert job.ask(limit=0) == SurveyRate(QUICK)
    assert job.probes == before


def test_the_slow_probes_of_the_survey_count_as_proofs():
    probes = {}
    for probe_links in True, False:
        job = AskingJob("aa", "x", probe_links=probe_links)
        before = job.probes
        assert job.ask() == slow()
        probes[probe_links] = job.probes - before
    assert probes[True] < probes[False]


def test_an_overloaded_machine_does_not_make_a_fast_link_slow():
    """Such probes were seen at 10 Gbit/s, without a thread that seemed busy."""
    rates = iter([104, 168, 111, 165, 168, 173, 279])
    job = AskingJob("aa", "x", FAST, probe_links=False, between=lambda *_: next(rates) * MB)
    assert job.ask() == SurveyRate(279 * MB)


def test_a_distant_link_is_found_slow_although_its_probes_take_long():
    job = AskingJob("aa", "x", {"a": 120 * MB, "x": QUICK}, probe_links=False, probe_seconds=2.5)
    assert job.ask() == slow(120 * MB)


def test_without_a_survey_only_the_question_is_probed_and_the_shares_stay_equal():
    job = AskingJob("abc", "abcx", FAST | {"x": MB}, probe_links=False)
    shares = job.shares
    job.send_question(job.workers[1:])
    job.run(5)
    assert job.probes == 0, "a rank may still be using the links"
    job.send_question(job.workers[:1])
    assert job.wait_for_answer() == slow(MB)
    probes = job.probes
    job.run(60)
    assert job.probes == probes
    assert job.shares == shares
    assert job.describe("x")["rate"] == 0


def test_processors_that_were_busy_during_the_survey_hide_nothing():
    job = AskingJob("abc", "abc", busy=(True, True))
    job.busy = False, False
    assert job.ask() == slow()


def test_a_short_stall_timeout_shortens_the_probes():
    job = AskingJob("ab", "ab", unreachable="ab", probe_links=False, stall_timeout=5.0)
    assert job.ask(limit=2) == NO_RATE


@both_settings
@pytest.mark.parametrize("is_probing", [False, True], ids=["before", "during"])
def test_a_restarted_coordinator_probes_again_and_keeps_its_answer(is_probing, probe_links):
    options = {"driver": JournalDriver, "probe_seconds": 0.25, "probe_links": probe_links}
    job = AskingJob("abc", "abc", **options)
    if is_probing:
        job.send_question()
        job.run(TICK)
        assert not job.replies
    job.driver.restart()
    job.driver.back(*job.workers)
    assert job.ask() == slow()
    job.rates.update(FAST)
    job.driver.restart()
    job.driver.back(*job.workers)
    assert job.ask(limit=0) == slow(), "a rank that has missed the answer gets the same one"


def test_a_server_that_is_lost_during_the_probes_does_not_count():
    job = AskingJob("ab", "abx", FAST | {"x": MB}, probe_seconds=0.25, probe_links=False)
    job.send_question()
    job.kill_server("x")
    assert job.wait_for_answer() == SurveyRate(QUICK)


def test_no_machine_takes_part_in_two_probes_at_once():
    """A new server makes a survey due while the question is being probed."""

    class Job(AskingJob):
        def _receive(self, peer, message):
            if isinstance(message, Probe) and peer in self.workers:
                ends = {self.machines[peer], message.server.machine}
                for sender, result in self._probing:
                    assert ends.isdisjoint({self.machines[sender], targets[result.token]})
                targets[message.token] = message.server.machine
            super()._receive(peer, message)

    targets = {}
    job = Job("ab", "ab", busy=(True, False), probe_seconds=0.5)
    job.send_question()
    job.add_server("x")
    assert job.wait_for_answer() == NO_RATE
    job.run(10)
    assert job.shares["x"] > 0
