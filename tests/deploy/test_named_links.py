"""Slow links, sites and shares, in every place that shows them."""

import json
import shutil
import subprocess
from contextlib import closing

import pytest

from gradsum.deploy.inspect.status import describe
from gradsum.deploy.run.summary import describe_run
from gradsum.deploy.terminal_text import join_printable
from gradsum.scheduler.coordinator.job_history import JobHistory
from gradsum.scheduler.coordinator.members.events import JobOutcome
from gradsum.scheduler.coordinator.status import answers
from gradsum.scheduler.coordinator.status.bottleneck import Bottleneck
from gradsum.scheduler.coordinator.status.job_status import read_status
from gradsum.scheduler.coordinator.status.slow_link import find_slow_link
from gradsum.system.progress_file import ProgressFile, Totals
from tests.deploy.statuses import Meter, text
from tests.scheduler.driver import CoreDriver
from tests.scheduler.link_reports import MBIT, equal, is_across, one_slow, report, two_sites
from tests.scheduler.metrics import scrape

GROUPS = report(equal(6), is_across)
LINK = "the link between host[1-3] and host[4-6] carries 200 Mbit/s"
HINT = (
    "pass --site a on host[1-3] and --site b on host[4-6], so that only one copy of the gradients "
    "leaves each group"
)
SHARE = "share: host4 sums 0% of the bytes; its link is narrow"
LIMITED = {"kind": "link", "member": "", "text": "why"}
MARKUP = "<b>\x1b[2J"


def make_status(links, site="", **more):
    driver = CoreDriver()
    driver.start()
    for member in driver.core.members.everyone():
        member.hello = member.hello._replace(site=site)
    link = find_slow_link(links)
    found = {"shares": links.describe(), "slow_link": link and link._asdict()}
    found["bottleneck"] = LIMITED
    return json.loads(json.dumps(driver.core.status() | found | more))


def list_words(reply):
    lines = join_printable(describe(reply | {"release": "1.0"})).splitlines()
    words = [" ".join(line.split()) for line in lines]
    return words[: words.index("role release who") - 1]


def test_status_says_why_a_machine_has_its_share():
    assert list_words(make_status(one_slow(is_spare=True)))[-5:-2] == [
        "machine share rate reason",
        "host4 0% 200 Mbit/s its link is narrow",
        "host1 25% at least 800 Mbit/s no limit was found",
    ]
    assert {f"slow {LINK}", f"hint {HINT}"} <= set(list_words(make_status(GROUPS)))


def test_top_wraps_the_hint_and_has_the_groups_as_json():
    lines = text(Meter(), make_status(GROUPS), 0.0)
    assert f"slow: {LINK} hint: {HINT}" in " ".join(lines)
    view = Meter().json(make_status(GROUPS), 0.0)
    assert view["slow_link"]["groups"][1] == ["host4", "host5", "host6"]
    assert SHARE in text(Meter(), make_status(one_slow()), 0.0)


def test_a_link_that_is_the_bottleneck_is_named_once():
    reply = make_status(GROUPS, bottleneck={"kind": "link", "member": "", "text": f"{LINK}; why"})
    for lines in list_words(reply), text(Meter(), reply, 0.0):
        assert sum(LINK in line for line in lines) == 1


def test_members_show_their_site_only_if_they_have_one():
    for site, count in ((MARKUP, 3), ("", 0)):
        reply = make_status(report(equal(4)), site)
        for lines in list_words(reply), text(Meter(), reply, 0.0):
            assert sum("<b>?[2J" in line for line in lines) == count
            assert any("site" in line.lower() for line in lines) == bool(site)


@pytest.mark.parametrize(
    ("links", "expected"),
    [
        (report(equal(4)), []),
        (one_slow(is_spare=True), [SHARE]),
        (one_slow(is_spare=True, host=MARKUP), [SHARE.replace("host4", "<b>?[2J")]),
        (GROUPS, [f"slow: {LINK}"]),
        (two_sites(), ["slow: the link between sites east and west carries 190 Mbit/s"]),
    ],
)
def test_the_summary_names_the_link_of_a_job_too_short_for_a_bottleneck(tmp_path, links, expected):
    history = JobHistory()
    history.record("job").finder.add_sample([], 0.0, links)
    history.finish(JobOutcome("job", "done", "", 4, 2), 0.0)
    with closing(ProgressFile(str(tmp_path), 0)) as file:
        file.write(Totals(2, 1.0, 2.0, 100, 0))
    lines = describe_run(tmp_path, {"job": None, "service": {"finished": history.finished()}})
    assert lines[2].startswith("bottleneck: unknown") and lines[3:] == expected


@pytest.mark.parametrize("kind", ["link", "computation", "straggler", "processor"])
def test_advice_about_links_needs_a_job_that_links_limit(tmp_path, kind):
    found = Bottleneck(kind, "", "why")
    history = JobHistory()
    finder = history.record("job").finder
    finder.add_sample([], 0.0, GROUPS)
    finder.last = found
    history.finish(JobOutcome("job", "done", "", 4, 2), 0.0)
    assert bool(history.finished()[0]["slow_link"]["hint"]) == (kind == "link")
    with closing(ProgressFile(str(tmp_path), 0)) as file:
        file.write(Totals(2, 1.0, 2.0, 100, 0))
    summary = describe_run(tmp_path, {"job": None, "service": {"finished": history.finished()}})
    older = make_status(GROUPS, bottleneck=found._asdict())  # 0.9.0 always sends its hint
    for lines in summary, list_words(older), text(Meter(), older, 0.0):
        assert ("--site" in " ".join(lines)) == (LINK in " ".join(lines)) == (kind == "link")


def test_metrics_have_the_link_and_each_machine():
    found = scrape(make_status(one_slow(host="host1")))  # two machines have this name
    labels = ("job_name=job", "host=host1", "site=", "machine=id-host4")
    names = ("share_ratio", "rate_bytes_per_second", "slow")
    assert [found[f"gradsum_machine_{name}", *labels] for name in names] == [0, 200 * MBIT, 1]
    for links, rate, sites in ((GROUPS, 200 * MBIT, 2), (report(equal(4)), None, 0)):
        found = scrape(make_status(links))
        assert found.get(("gradsum_slow_link_bytes_per_second", "job_name=job")) == rate
        assert found["gradsum_suggested_sites", "job_name=job"] == sites


@pytest.mark.skipif(shutil.which("node") is None, reason="needs Node.js to run the page's script")
def test_the_page_shows_the_hint_the_sites_and_the_shares_as_text():
    script = answers.page().body.decode().partition("<script>")[2].partition("\nfind(")[0]
    replies = [make_status(GROUPS), make_status(one_slow(host=MARKUP, site="east"), "east")]
    replies = [read_status(reply) for reply in replies]
    document = """
        const location = {search: ""}, elements = {};
        const element = () => ({
          parts: [], setAttribute() {}, append(...parts) { this.parts.push(...parts); },
          replaceChildren(...parts) { this.parts = parts; }});
        const document = {createElement: element, getElementById: id => elements[id] ??= element()};
        const read = node => node.parts ? node.parts.flatMap(read) : [node];
    """
    showing = f"""
        heading = notice = topology = steps = events = () => {{}};
        console.log(JSON.stringify({json.dumps(replies)}.map(status => {{
          showJob({{status, time: 0, steps: [], tensors: []}});
          return ["limit", "shares", "members"].map(id => read(find(id)).join("|"));
        }})));
    """
    source = document + script + showing
    output = subprocess.check_output(["node"], input=source, encoding="utf-8", timeout=60)
    (limit, _, unnamed), (_, shares, members) = json.loads(output)
    assert limit.endswith(f"Slow link|: {LINK}.|Hint|: {HINT}.") and "Site" not in unnamed
    assert f"|{MARKUP}|east|0%|200 Mbit/s|its link is narrow|" in shares
    assert "|worker 0|host|east|" in members
