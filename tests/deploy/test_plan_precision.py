"""``gradsum plan`` counts the bytes on the link, as the real encoder produces them."""

from __future__ import annotations

import json
from typing import Any

import pytest
import torch

from gradsum.cli import entry_point as cli
from gradsum.proto import condensing, dtypes
from gradsum.scheduler.estimator.cluster import Cluster
from gradsum.scheduler.estimator.costs import ProcessCosts, Processors
from gradsum.scheduler.estimator.fluid_model import service_cost
from gradsum.scheduler.estimator.link_bytes import PLAIN, PRECISIONS, Encoding, Ratios
from gradsum.scheduler.estimator.profiles import Layer, Profile
from gradsum.scheduler.estimator.run import simulate

AMP = Encoding("amp")
SUM = Profile("sum", (Layer("a", (25_000_000,), 1e-6, 1e-6),))
WORDS = ["plan", "--model", "resnet50", "--workers", "4", "--gbps", "1", "--step-ms", "1"]
VALUES = {
    "fp32": torch.float32,
    "amp": torch.bfloat16,
    "amp-fp16": torch.float16,
    "bf16": torch.bfloat16,
    "fp16": torch.float16,
}


def measure_ratio(encoding: Encoding, summands: int, ranks: int) -> float:
    """Condense a sum of Gaussian gradients that DDP has divided by ``ranks``."""
    held = torch.bfloat16 if encoding.precision == "bf16" else torch.float32
    wire = VALUES.get(encoding.compression, held)
    drawn = torch.randn(summands, 16384, generator=torch.Generator().manual_seed(ranks))
    pushes = (drawn.to(VALUES[encoding.precision]).to(held) * (1 / ranks)).to(wire)
    payload = memoryview(pushes.float().sum(0).to(wire).view(torch.uint8).numpy())
    code = dtypes.CODES[str(wire).removeprefix("torch.")]
    condensed = condensing.condense(payload, code, ranks, condensing.EVERYTHING)
    return 1.0 if condensed is None else len(memoryview(condensed)) / len(payload)


@pytest.mark.parametrize(
    "encoding", [*map(Encoding, PRECISIONS), Encoding("amp", "bf16"), Encoding("fp32", "fp16")]
)
@pytest.mark.parametrize(
    ("ranks", "pushed"),
    [(2, 1), (3, 1), (4, 1), (6, 1), (6, 2), (8, 4), (16, 1), (24, 8), (64, 32), (512, 8)],
)
def test_the_table_agrees_with_the_encoder(encoding: Encoding, ranks: int, pushed: int) -> None:
    real = [measure_ratio(encoding, summands, ranks) for summands in (pushed, ranks)]
    assert encoding.compute_ratios(ranks, pushed) == pytest.approx(real, rel=0.03)


@pytest.mark.parametrize(("ranks", "pushed"), [(3, 1), (5, 1), (6, 2), (24, 8)])
def test_sums_shrink_if_the_job_divides_last(ranks: int, pushed: int) -> None:
    real = [measure_ratio(AMP, summands, 32) for summands in (pushed, ranks)]
    found = Encoding("amp", divide_last=True).compute_ratios(ranks, pushed)
    assert found == pytest.approx(real, rel=0.03)


def test_a_relay_pushes_a_sum_and_some_payloads_stay_plain() -> None:
    def ratios(machines: int, encoding: Encoding = AMP, **more: Any) -> Ratios:
        return Cluster.equal(machines, 0, 1e8, encoding=encoding, **more).ratios

    assert ratios(2, per_machine=4) == (ratios(4).sum, ratios(8).sum)
    assert ratios(2, per_machine=4, relays=False) == ratios(8)
    assert ratios(1, per_machine=4) == PLAIN
    assert ratios(4, Encoding("amp", condense=False)) == ratios(4, Encoding("amp", "int8")) == PLAIN


@pytest.mark.parametrize(
    ("servers", "cost"), [(0, 0.75 * (0.25 + 0.5)), (1, 4 / 3 * 0.5), (2, 1.2 * 0.5), (8, 0.5)]
)
def test_the_busiest_link_carries_its_mix_of_pushes_and_sums(servers: int, cost: float) -> None:
    assert service_cost(4, servers, 1.0, Ratios(0.25, 0.5)) == pytest.approx(cost)


@pytest.mark.parametrize(("workers", "servers"), [(2, 0), (3, 0), (4, 2), (4, 4), (32, 0)])
def test_a_simulated_sum_takes_as_long_as_its_bytes_on_the_link(workers: int, servers: int) -> None:
    cluster = Cluster.equal(workers, servers, 2e8, encoding=AMP)
    least = SUM.nbytes * service_cost(workers, servers, 2e8, cluster.ratios)
    assert least <= simulate(SUM, cluster, barrier=True).seconds <= 1.15 * least


def test_condensing_costs_a_worker_its_time_for_each_plain_byte_in_both_directions() -> None:
    cpu = Processors(ProcessCosts(), ProcessCosts(), shards=4, condensing=1e-9)
    cluster = Cluster.equal(2, 2, 1e13, processors=cpu, encoding=AMP)
    found = simulate(SUM, cluster, barrier=True, slice_bytes=1 << 20)
    assert found.seconds == pytest.approx(0.2, rel=0.05)


@pytest.mark.parametrize(
    ("more", "gain", "ring"),
    [
        ("--no-condense", 1.0, 1.0),
        ("", 1.17, 1.0),
        ("--precision amp", 2.24, 1.0),
        ("--precision bf16", 1.4, 0.5),
        ("--compression int8", 3.94, 1.0),
    ],
)
def test_the_gain_over_a_ring_follows_the_bytes(
    more: str, gain: float, ring: float, capsys: pytest.CaptureFixture[str]
) -> None:
    assert cli.main([*WORDS, "--servers", "0", "--json", *more.split()]) == 0
    found = json.loads(capsys.readouterr().out)
    (row,) = found["rows"]
    assert found["all_reduce"] == pytest.approx(1.283 * ring, rel=0.01)
    assert found["all_reduce"] / row["best_seconds"] == pytest.approx(gain, rel=0.03)
    assert 0.9 * gain < row["gain"] < 1.03 * gain
    sent = 0.75 * (found["push_bytes"] + found["sum_bytes"])
    assert row["link"] == pytest.approx(sent / found["rate"] / row["seconds"])


def test_the_text_names_the_precision_and_servers_that_do_harm(
    capsys: pytest.CaptureFixture[str],
) -> None:
    def plan(*more: str) -> str:
        assert cli.main([*WORDS, "--servers", "0,1", *more]) == 0
        return capsys.readouterr().out

    plain, amp = plan(), plan("--precision", "amp")
    assert "pass --precision amp" in plain and "can be slower" not in plain
    assert "pass --precision amp" not in amp and "can be slower" in amp
    assert "gradients: bfloat16 values in float32" in amp
    assert [line[0] for line in amp.splitlines() if "<- enough" in line] == ["0"]
    odd = plan("--precision", "amp", "--workers", "3")
    assert "3 is no power of two" in odd and "power of two" not in amp
    assert max(map(len, (plain + amp + odd).splitlines())) <= 100


def test_the_command_knows_a_job_that_divides_last(capsys: pytest.CaptureFixture[str]) -> None:
    words = [*WORDS, "--workers=3", "--servers=0", "--precision=amp", "--divide-last", "--json"]
    assert cli.main(words) == 0
    (row,) = json.loads(capsys.readouterr().out)["rows"]
    assert row["gain"] == pytest.approx(2.3, rel=0.05)
