"""``gradsum plan`` for unequal links and sites."""

from __future__ import annotations

import json
import random
from pathlib import Path

import pytest

from gradsum.deploy.cli import arguments
from gradsum.deploy.plan.estimator.collective_times import SERVED, STRATEGIES
from gradsum.deploy.plan.estimator.rates import GOODPUT
from tests.benchmarks.known_rows import KNOWN_ROWS
from tests.deploy.plans import build_parsers_once as build_parsers_once
from tests.deploy.plans import plan, print_plan, read_refusal
from tests.scheduler.simulator.cluster import Cluster
from tests.scheduler.simulator.profiles import Layer, Profile
from tests.scheduler.simulator.run import simulate

DOCS = Path(__file__).parents[2] / "docs"
SUM = "--parameters 4M --workers-per-machine 1 --precision fp32 --compute-ms 0.1"
PLAIN_SUM = f"{SUM} --no-condense"
TWO_SITES = "--workers 6 --gbps 1 --sites 3,3 --site-gbps 0.2"


def read_links(found, field):
    return [round(getattr(link, field), 3) for link in found.network.links]


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_equal_links_and_one_site_change_nothing(strategy):
    job = f"--strategy {strategy} --parameters 1B --workers 4"
    plain = plan(f"{job} --gbps 10")
    for words in ("--gbps 4x10", "--gbps 10 --sites 4 --site-gbps 1 --site-rtt-ms 50"):
        found = plan(f"{job} {words}")
        assert (found.gradsum, found.nccl, found.flags) == (plain.gradsum, plain.nccl, plain.flags)
    if strategy in SERVED:
        plain = plan(f"{job} --gbps 10 --servers 3")
        found = plan(f"{job} --gbps 4x10 --spare-gbps 3x10")
        assert (found.gradsum, found.servers) == (plain.gradsum, plain.servers)


def test_a_site_of_one_machine_is_a_machine_with_the_slower_link():
    job = "--parameters 1B --workers 4"
    sites = plan(f"{job} --gbps 10,10,2,10 --sites 4x1 --site-gbps 5,20,20,8")
    machines = plan(f"{job} --gbps 5,10,2,8")
    assert sites.gradsum.seconds == pytest.approx(machines.gradsum.seconds)
    assert sites.nccl == machines.nccl


def test_sites_with_fast_links_are_best_left_unnamed(capsys):
    job = "--parameters 1B --workers 6 --gbps 1"
    words = f"{job} --sites 3,3 --site-gbps 100"
    (unnamed,) = plan(words).better
    assert (unnamed.seconds, unnamed.flags) == (plan(job).gradsum.seconds, plan(job).flags)
    text = print_plan(capsys, words)
    assert "--site gains nothing here" in text and "$SITE" not in text


@pytest.mark.parametrize("strategy", ["fsdp2", "fsdp1", "zero3"])
def test_shards_go_at_the_pace_of_the_slowest_link(strategy):
    job = f"--strategy {strategy} --parameters 8B --workers 3 --gbps"
    assert plan(f"{job} 25,5,40").gradsum == plan(f"{job} 5").gradsum


@pytest.mark.parametrize("seed", range(40))
def test_a_faster_link_never_lengthens_a_step(seed):
    draw = random.Random(seed)
    sizes = [draw.randint(1, 3) for _ in range(draw.randint(2, 3))]
    job = f"--parameters 1B --workers {sum(sizes)} --precision {draw.choice(['fp32', 'amp'])}"
    links = {"--gbps": sum(sizes)}
    if seed % 2:
        job += f" --sites {','.join(map(str, sizes))}"
        links["--site-gbps"] = len(sizes)
    else:
        job += f" --strategy {draw.choice(SERVED)}"
    if seed % 3 == 0:
        job += " --server-vcpus 4"
        links["--spare-gbps"] = 2
    rates = {flag: draw.choices([1, 2, 5, 10], k=count) for flag, count in links.items()}

    def estimate():
        words = [f"{flag} {','.join(map(str, values))}" for flag, values in rates.items()]
        return plan(" ".join([job, *words]))

    before = estimate()
    for values in rates.values():
        for index in range(len(values)):
            values[index] *= draw.choice([1.1, 2, 5])
            after = estimate()
            assert after.gradsum.seconds <= before.gradsum.seconds * (1 + 1e-9), rates
            assert after.nccl.seconds <= before.nccl.seconds, rates
            before = after


@pytest.mark.parametrize(
    ("words", "limit"),
    [
        ("--workers 4 --gbps 0.4 --spare-gbps 0.04", 1.01),
        ("--workers 4 --gbps 0.4 --spare-gbps 0.4,0.1", 1.16),
        ("--workers 4 --gbps 3x0.8,0.2", 1.5),
        (TWO_SITES, 1.67),
        ("--workers 6 --gbps 10 --sites 3x2 --site-gbps 0.2", 1.25),
        ("--workers 4 --gbps 4x0.4", 1.0),
    ],
)
def test_the_gain_of_the_links_with_and_without_condensing(words, limit):
    def find_gain(job):
        found = plan(f"{job} {words}")
        return found.nccl.busy["link"] / found.gradsum.busy["link"]

    assert round(find_gain(PLAIN_SUM), 2) == limit
    assert find_gain(SUM) == pytest.approx(find_gain(PLAIN_SUM) * 32 / 27.3)


def test_a_slow_machine_carries_only_its_own_gradients():
    found = plan(f"{PLAIN_SUM} --workers 4 --gbps 0.8,0.2,2x0.8")
    assert read_links(found, "share") == [0.333, 0, 0.333, 0.333]
    assert read_links(found, "copies") == [1.667, 1, 1.667, 1.667]
    assert found.gradsum.busy["link"] == pytest.approx(4e6 * 32 / (0.2e9 * GOODPUT))


def test_a_cpu_machine_gets_the_share_that_it_can_carry():
    job = f"{PLAIN_SUM} --workers 4 --gbps 0.4"
    found = plan(f"{job} --spare-gbps 0.4,0.1")
    assert read_links(found, "share") == [*[0.149] * 4, 0.324, 0.081]
    assert found.servers.get_row(0).seconds == plan(job).gradsum.seconds
    assert [row.servers for row in found.servers.rows] == [0, 1, 2]
    assert plan(f"{job} --spare-gbps 0.1 --servers 2") == plan(f"{job} --spare-gbps 2x0.1")


def test_twice_as_many_cpu_machines_make_up_for_half_the_rate():
    job = f"{PLAIN_SUM} --workers 4 --gbps 1 --servers 0..20"
    full = plan(job).servers
    half = plan(f"{job} --spare-gbps 0.5").servers
    assert (full.recommended, half.recommended) == (4, 8)
    assert half.best_seconds == pytest.approx(full.best_seconds)


def test_one_copy_leaves_each_of_two_sites():
    found = plan(f"{PLAIN_SUM} {TWO_SITES}")
    assert read_links(found, "copies") == [*[1.889] * 6, 1, 1]
    assert found.network.site_gain == pytest.approx(3, rel=1e-2)


def test_sites_differ_in_size_and_rate():
    found = plan(f"{PLAIN_SUM} --workers 6 --gbps 10 --sites 3,2,1 --site-gbps 1,1,0.2")
    assert read_links(found, "share") == [*[0.167] * 3, 0.25, 0.25, 0, 0.5, 0.5, 0]
    assert read_links(found, "copies")[-3:] == [1.5, 1.5, 1]


def test_a_slow_machine_limits_its_site():
    found = plan(f"{PLAIN_SUM} {TWO_SITES} --gbps 5x1,0.25")
    busiest = max(found.network.links, key=lambda link: link.seconds)
    assert (busiest.kind, busiest.number) == ("machine", 5)


def test_the_round_trip_delays_every_step_once():
    near = plan(f"{SUM} {TWO_SITES} --micro-batches 3")
    far = plan(f"{SUM} {TWO_SITES} --micro-batches 3 --site-rtt-ms 60")
    assert far.gradsum.seconds - near.gradsum.seconds == pytest.approx(0.06)
    assert far.nccl.seconds - near.nccl.seconds == pytest.approx(0.06)


@pytest.mark.parametrize(
    ("machines", "spares"),
    [((0.4, 0.4, 0.4, 0.3), (0.4, 0.1)), ((0.8, 0.8, 0.8, 0.2), ()), ((0.4,) * 4, (0.2,) * 3)],
)
def test_the_loads_and_the_step_are_those_of_the_simulator(machines, spares):
    words = f"{PLAIN_SUM} --workers 4 --gbps {','.join(map(str, machines))}"
    if spares:
        words += f" --spare-gbps {','.join(map(str, spares))}"
    found = plan(words)
    shape = Profile("sum", (Layer("sum", (4_000_000,), 1e-6, 1e-6),))
    rates = [tuple(gbps * 1e9 / 8 * GOODPUT for gbps in each) for each in (machines, spares)]
    simulated = simulate(shape, Cluster(*rates), barrier=True)
    copies = [max(both) / shape.nbytes for both in simulated.carried]
    assert read_links(found, "copies") == pytest.approx(copies, abs=0.03)
    assert found.gradsum.seconds == pytest.approx(simulated.seconds, rel=0.1)


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("net-spare-40", "--workers 4 --gbps 0.4 --spare-gbps 0.04"),
        ("net-spare-100", "--workers 4 --gbps 0.4 --spare-gbps 0.4,0.1"),
        ("net-slow", "--workers 4 --gbps 3x0.8,0.2"),
        ("net-sites", TWO_SITES),
        ("net-sites-60ms", f"{TWO_SITES} --site-rtt-ms 60"),
        ("net-sites-3", f"{TWO_SITES} --sites 2,2,2"),
    ],
)
def test_the_published_steps_are_longer_than_the_planned_transfers(name, words):
    """The rows do not record their computation, so the plan has none."""
    rows = KNOWN_ROWS.values()
    (seconds,) = (row["seconds"] for row in rows if row["name"] == name)
    found = plan(f"{SUM} {words}")
    assert 1.2 <= seconds["gradsum"] / found.gradsum.seconds <= 1.8
    assert 1.0 <= seconds["Gloo"] / found.nccl.seconds <= 1.5


def test_the_command_names_the_site(capsys):
    lines = print_plan(capsys, f"{SUM} {TWO_SITES}").replace("$SITE", "east").splitlines()
    (command,) = (line.split() for line in lines if line.startswith("  gradsum run "))
    assert arguments.parse(command[1:]).site == "east"


def test_the_json_has_the_links_only_if_they_were_given(capsys):
    assert "network" not in json.loads(print_plan(capsys, f"{SUM} --json"))
    found = json.loads(print_plan(capsys, f"{SUM} {TWO_SITES} --json"))
    network = found["network"]
    assert network["site_gain"] == network["without_site_seconds"] / found["gradsum"]["seconds"]
    assert max(link["seconds"] for link in network["links"]) == found["gradsum"]["busy"]["link"]
    assert list(network["links"][0]) == ["kind", "number", "gbps", "share", "copies", "seconds"]


def test_the_text_is_that_of_the_manual(capsys):
    section = (DOCS / "reference/planning.md").read_text().partition("\n## Unequal links")[2]
    words = section.partition("```bash run\ngradsum plan ")[2].partition("\n")[0]
    picture = section.partition("```picture\n")[2].partition("```")[0]
    assert "--site makes it" in picture
    assert picture in print_plan(capsys, words)


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("--gbps 1,2", "--gbps has 2 rates for 4 --workers"),
        ("--gbps 1,,2", "--gbps: '' is not a number above 0"),
        ("--gbps 0x1", "--gbps: '0' is not a number from 1"),
        ("--gbps 10000x1,1", "--gbps: the list has more than 10000 values"),
        ("--gbps 3x1,1e308", "--gbps 1e+308 is not a rate"),
        ("--gbps 3x1,2 --servers 2", "--servers needs --spare-gbps"),
        ("--spare-gbps nan", "--spare-gbps: 'nan' is not a number above 0"),
        ("--spare-gbps 1,2 --servers 3", "--spare-gbps has 2 rates for 3 --servers"),
        ("--spare-gbps 1 --servers 0", "--spare-gbps contradicts --servers 0"),
        ("--gbps 3x1,2 --plot a.png", "--plot needs --spare-gbps"),
        ("--spare-gbps 1 --workers 1", "--spare-gbps does not apply to --workers 1"),
        ("--sites 2,2", "--sites needs --site-gbps"),
        ("--sites 2,2 --site-gbps 1 --strategy hsdp", "--sites does not apply to --strategy hsdp"),
        ("--sites 4,0 --site-gbps 1", "--sites: '0' is not a number from 1"),
        ("--sites 2,3 --site-gbps 1", "--sites has 5 machines, but --workers is 4"),
        ("--sites 2,2 --site-gbps 3x1", "--site-gbps has 3 rates for 2 sites"),
        ("--sites 2,2 --site-gbps 1 --site-rtt-ms=-1", "--site-rtt-ms: '-1' is not a number"),
        ("--site-gbps 1", "--site-gbps needs --sites"),
        ("--site-rtt-ms 0", "--site-rtt-ms needs --sites"),
    ],
)
def test_bad_input_is_refused_by_name(words, said, capsys):
    assert said in read_refusal(capsys, f"--model resnet50 --workers 4 --gbps 1 {words}")
