"""The planner and the simulator count the bytes on the link, as the real encoder produces them."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
import torch

from gradsum.deploy.plan.estimator.link_bytes import PRECISIONS, Encoding, Ratios
from gradsum.proto import condensing, dtypes
from tests.scheduler.simulator.cluster import Cluster
from tests.scheduler.simulator.costs import ProcessCosts, Processors
from tests.scheduler.simulator.fluid_model import service_cost
from tests.scheduler.simulator.profiles import Layer, Profile
from tests.scheduler.simulator.ratios import PLAIN, compute_ratios
from tests.scheduler.simulator.run import simulate

AMP = Encoding("amp")
SUM = Profile("sum", (Layer("a", (25_000_000,), 1e-6, 1e-6),))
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
    early = replace(encoding, divide_last=False)
    assert compute_ratios(early, ranks, pushed) == pytest.approx(real, rel=0.03)


@pytest.mark.parametrize(("ranks", "pushed"), [(3, 1), (5, 1), (6, 2), (24, 8)])
def test_sums_shrink_if_the_job_divides_last(ranks: int, pushed: int) -> None:
    real = [measure_ratio(AMP, summands, 32) for summands in (pushed, ranks)]
    found = compute_ratios(AMP, ranks, pushed)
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
