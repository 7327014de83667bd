"""``gradsum plan`` for unequal links and sites."""

from __future__ import annotations

import json
from typing import Any

import pytest

from gradsum.cli import entry_point as cli
from gradsum.deploy.plan.run import BYTES_PER_GBIT
from gradsum.scheduler.estimator.cluster import Cluster
from gradsum.scheduler.estimator.fluid_model import service_cost
from gradsum.scheduler.estimator.link_bytes import UNCONDENSED, Encoding
from gradsum.scheduler.estimator.profiles import Layer, Profile
from gradsum.scheduler.estimator.run import simulate
from gradsum.scheduler.estimator.topology import Topology, load_service

TWO_SITES = "--workers 6 --gbps 1 --sites 3,3 --site-gbps 0.2"


@pytest.fixture
def text(capsys: pytest.CaptureFixture[str]) -> Any:
    def run(words: str) -> str:
        assert cli.main(["plan", "--model", "resnet50", *words.split()]) == 0
        return capsys.readouterr().out

    return run


@pytest.fixture
def plan(text: Any) -> Any:
    return lambda words: json.loads(text(f"--json {words}"))


def read_links(estimate: Any, field: str) -> list[float]:
    return [round(link[field], 3) for link in estimate["links"]]


@pytest.mark.parametrize(
    ("words", "limit"),
    [
        ("--workers 4 --gbps 0.4 --spare-gbps 0.04", 1.01),
        ("--workers 4 --gbps 0.4 --spare-gbps 0.4,0.1", 1.16),
        ("--workers 4 --gbps 3x0.8,0.2", 1.5),
        (TWO_SITES, 1.67),
        ("--workers 4 --gbps 4x0.4", 1.0),
    ],
)
def test_the_limits_without_condensing(plan: Any, words: str, limit: float) -> None:
    ours = plan(f"{words} --no-condense --step-ms 0.001")["gradsum"]
    assert round(ours["transfer_gain"], 2) == round(ours["gain"], 2) == limit
    condensed = plan(words)["gradsum"]
    assert condensed["transfer_gain"] == pytest.approx(ours["transfer_gain"] * 32 / 27.3)


def test_a_slow_machine_carries_only_its_own_gradients(plan: Any) -> None:
    found = plan("--workers 4 --gbps 0.8,0.2,2x0.8 --no-condense")
    assert read_links(found["gradsum"], "share") == [0.333, 0, 0.333, 0.333]
    assert read_links(found["gradsum"], "copies") == [1.667, 1, 1.667, 1.667]
    assert found["gradsum"]["limited_by"] == found["ring"]["limited_by"] == ["machine 1"]
    one_copy = found["nbytes"] / (0.2 * BYTES_PER_GBIT)
    assert found["gradsum"]["transfer_seconds"] == pytest.approx(one_copy)
    assert (found["compute"], found["assumed"]) == (pytest.approx(one_copy), True)
    assert found["without_site"] is found["without_spares"] is found["site_gain"] is None


def test_a_spare_gets_the_share_that_it_can_carry(plan: Any) -> None:
    found = plan("--workers 4 --gbps 0.4 --spare-gbps 0.4,0.1 --no-condense")
    assert read_links(found["gradsum"], "share") == [*[0.149] * 4, 0.324, 0.081]
    assert found["without_spares"]["gain"] == pytest.approx(1)
    assert plan("--workers 4 --gbps 0.4 --spare-gbps 0.1 --servers 2") == plan(
        "--workers 4 --gbps 0.4 --spare-gbps 2x0.1"
    )


def test_one_copy_leaves_each_of_two_sites(plan: Any) -> None:
    found = plan(f"{TWO_SITES} --no-condense --step-ms 0.001")
    assert read_links(found["gradsum"], "copies") == [*[1.889] * 6, 1, 1]
    assert read_links(found["without_site"], "copies") == [*[1.667] * 6, 3, 3]
    assert found["site_gain"] == pytest.approx(3, rel=1e-3)
    assert found["gradsum"]["limited_by"] == ["site 0", "site 1"]


def test_sites_differ_in_size_and_rate(plan: Any) -> None:
    equal = plan("--workers 6 --gbps 10 --sites 3x2 --site-gbps 0.2 --no-condense")
    assert equal["gradsum"]["transfer_gain"] == pytest.approx((10 / 6) / (4 / 3))
    found = plan("--workers 6 --gbps 10 --sites 3,2,1 --site-gbps 1,1,0.2 --no-condense")
    assert read_links(found["gradsum"], "share") == [*[0.167] * 3, 0.25, 0.25, 0, 0.5, 0.5, 0]
    assert read_links(found["gradsum"], "copies")[-3:] == [1.5, 1.5, 1]
    assert found["gradsum"]["limited_by"] == ["site 2"]


def test_the_round_trip_delays_every_step(plan: Any) -> None:
    near, far = plan(TWO_SITES), plan(f"{TWO_SITES} --site-rtt-ms 60")
    for system in ("ring", "gradsum", "without_site"):
        assert far[system]["seconds"] - near[system]["seconds"] == pytest.approx(0.06 - 200e-6)


def test_compression_shrinks_only_our_bytes(plan: Any) -> None:
    plain, small = (plan(f"{TWO_SITES} --no-condense --compression {c}") for c in ("none", "bf16"))
    assert small["ring"] == plain["ring"]
    assert small["gradsum"]["transfer_gain"] == pytest.approx(2 * plain["gradsum"]["transfer_gain"])


@pytest.mark.parametrize("spares", [0, 1, 4])
def test_equal_links_cost_what_the_other_report_says(spares: int) -> None:
    loads = load_service(Topology((1e9,) * 4, (1e9,) * spares), Encoding(), names_sites=False)
    expected = service_cost(4, spares, 1e9, Encoding().compute_ratios(4))
    assert max(load.cost for load in loads) * 1e9 == pytest.approx(expected * 1e9)


@pytest.mark.parametrize("workers", [2, 4])
def test_a_spare_costs_no_time_although_sums_are_larger(plan: Any, workers: int) -> None:
    found = plan(f"--workers {workers} --gbps 1 --spare-gbps 1,0.1 --precision amp")
    assert found["gradsum"]["gain"] >= found["without_spares"]["gain"] - 1e-6


def test_a_slow_machine_of_a_site_sums_nothing(plan: Any) -> None:
    found = plan("--workers 6 --gbps 5x1,0.25 --sites 3,3 --site-gbps 0.2 --no-condense")
    assert read_links(found["gradsum"], "share") == [*[0.167] * 3, 0.25, 0.25, 0, 0.5, 0.5]
    assert read_links(found["gradsum"], "copies")[5] == 1.667  # its relay shard still works
    assert found["gradsum"]["limited_by"] == ["machine 5"]


def test_the_loads_are_those_of_a_simulated_step() -> None:
    machines, spares = (4e7, 4e7, 4e7, 3e7), (4e7, 1e7)
    shape = Profile("sum", (Layer("sum", (4_000_000,), 1e-6, 1e-6),))
    carried = simulate(shape, Cluster(machines, spares), barrier=True).carried
    loads = load_service(Topology(machines, spares), UNCONDENSED, names_sites=False)
    copies = [max(both) / shape.nbytes for both in carried]
    assert [load.copies for load in loads] == pytest.approx(copies, abs=0.03)


def test_the_text_is_that_of_the_manual(text: Any, repository: Any) -> None:
    section = (
        (repository / "docs/reference/planning.md").read_text().partition("## Unequal links")[2]
    )
    words = section.partition("gradsum plan --model resnet50")[2].partition("\n")[0]
    assert section.partition("```picture\n")[2].partition("```")[0] in text(words)


def test_the_text_says_when_sites_do_not_pay(text: Any) -> None:
    out = text("--workers 6 --gbps 1 --sites 3,3 --site-gbps 10 --workers-per-machine 8")
    assert "--site gains nothing here" in out and "its GPUs sum first" in out
    many = text("--workers 8 --gbps 1,9,1,1,9,1,9,1 --spare-gbps 9")
    assert "machine 0, machines 2-3 and 2 more" in many and "without spares" in many
    assert max(map(len, (out + many).splitlines())) <= 100


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("--gbps 1,2", "--gbps has 2 rates for 4 worker machines"),
        ("--gbps 1,,2", "--gbps: '' is not a number above 0"),
        ("--gbps 0x1", "--gbps: '0' is not a number from 1"),
        ("--gbps 10000x1,1", "--gbps: the list has more than 10000 values"),
        ("--gbps 3x1,1e308", "--gbps has the rate 1e+308"),
        ("--gbps 4x1 --servers 2", "--servers needs --spare-gbps"),
        ("--spare-gbps nan", "--spare-gbps: 'nan' is not a number above 0"),
        ("--spare-gbps 1,2 --servers 3", "--spare-gbps has 2 rates for 3 --servers"),
        ("--spare-gbps 1 --servers 0", "--spare-gbps contradicts --servers 0"),
        ("--spare-gbps 1 --servers 0..4", "--servers takes one number"),
        ("--spare-gbps 1 --workers 1", "at least 2 worker machines"),
        ("--spare-gbps 1 --plot a.png", "--plot does not apply"),
        ("--spare-gbps 1 --cores 2", "--cores does not apply"),
        ("--sites 2,2", "--sites needs --site-gbps"),
        ("--sites 4 --site-gbps 1", "--sites names only one site"),
        ("--sites 4,0 --site-gbps 1", "--sites: '0' is not a number from 1"),
        ("--sites 2,3 --site-gbps 1", "--sites has 5 machines, but --workers is 4"),
        ("--sites 2,2 --site-gbps 3x1", "--site-gbps has 3 rates for 2 sites"),
        ("--sites 2,2 --site-gbps 1 --site-rtt-ms=-1", "--site-rtt-ms: '-1' is not a number"),
        ("--site-gbps 1", "--site-gbps needs --sites"),
        ("--site-rtt-ms 0", "--site-rtt-ms needs --sites"),
    ],
)
def test_bad_input_is_refused_by_name(
    words: str, said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    try:
        code = cli.main(f"plan --model resnet50 --workers 4 --gbps 1 {words}".split())
    except SystemExit as end:
        code = end.code
    assert code == 2 and said in capsys.readouterr().err
