"""Seeds with large slices: condensed payloads change no sum, whatever is lost on the way."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import replace

import numpy as np
import pytest

from gradsum.proto.condensing import EVERYTHING, NOTHING, ZERO_ROWS
from tests.kernels.payloads import needs_kernels
from tests.sim.cluster import Cluster, run
from tests.sim.condensed import MIXED, draw_large, enlarge
from tests.sim.oracle import Oracle
from tests.sim.workload import draw

pytestmark = needs_kernels

QUICK = range(24)
LONG = range(1_000, 4_000)


def test_sums_are_exact_at_all_levels() -> None:
    frames = defaultdict(Counter)  # by what happened in their job
    for seed in QUICK:
        cluster = run(draw_large(seed))
        job, relays = cluster.job, cluster.machines.processes if cluster.machines else []
        traits = {
            "any": True,
            "deterministic": job.deterministic,
            "bfloat16": any(spec.wire == "bfloat16" for spec in job.early),
            "running values": cluster.answers.count,
            "lost worker": cluster.oracle.killed,
            "lost server": any(server.killed for server in cluster.servers),
            "lost relay": any(len(lives) > 1 for lives in relays),
        }
        for trait, is_present in traits.items():
            frames[trait].update(cluster.network.condensed if is_present else {})
    for kind in ("PUSH", "SUM"):
        assert all(counts[kind, EVERYTHING] >= 10 for counts in frames.values()), frames
        assert frames["any"][kind, ZERO_ROWS] >= 10, frames


def test_e5_a_condensed_sum_is_handed_to_the_next_server() -> None:
    jobs = (replace(draw_large(seed), aimed=True) for seed in range(LONG.start))
    clusters = (run(job) for job in jobs if job.failures and job.workers > 2)
    assert any(cluster.network.condensed["GIVEN", EVERYTHING] for cluster in clusters)


@pytest.mark.long
@pytest.mark.timeout(0)
@pytest.mark.parametrize("start", LONG[::500])
def test_many_seeds(start: int) -> None:
    for seed in range(start, start + 500):
        run(draw_large(seed))


def divided_gradient(spec, key, rank, version):
    """Return bfloat16 values after DDP has divided them by 3. Their sums are rounded."""
    values = np.random.default_rng((key, rank, version)).standard_normal(spec.elements, "f4")
    values.view("<u2")[::2] = 0
    return (values * np.float32(1 / 3)).astype(spec.dtype)


def test_s6_all_levels_give_the_same_bits(monkeypatch: pytest.MonkeyPatch) -> None:
    def record(oracle, rank, op, spec, pushed, there):
        received[-1][spec.name, op.version, rank] = op.sink.values.tobytes()

    monkeypatch.setattr("tests.sim.program.payload", divided_gradient)
    monkeypatch.setattr(Oracle, "judge", record)
    job = replace(draw(3, domains=False), workers=3, last=(3,) * 3, fences=(), late=[])
    job = replace(enlarge(job), deterministic=True, placed=False)
    job.early = [spec._replace(dtype="float32", wire="float32") for spec in job.early]
    received, clusters = [], []
    for levels in ((NOTHING,), (EVERYTHING,), MIXED):
        received.append({})
        clusters.append(Cluster(replace(job, levels=levels)))
        clusters[-1].run()
    assert len(received[0]) > 20 and received[0] == received[1] == received[2]
    assert not clusters[0].network.condensed
    for worker in clusters[1].workers:
        assert worker.core.counters["pushed"] < 0.5 * worker.core.counters["pushed_plain"]
