"""Every kind of row of ``make bench-cuda`` runs at a tiny size, and has NCCL's values."""

from dataclasses import replace

import pytest

from benchmarks.driver import Options, measure_rows
from benchmarks.rows import CUDA_ROWS, SCALE_ROWS
from benchmarks.scale.costs import RESOURCES
from benchmarks.scale.rows import create_comparison

pytestmark = pytest.mark.long

MBIT, BLOCKS = 1000, 2


def shrink_row(row, blocks=BLOCKS):
    jobs = {
        label: replace(spec, mbit=MBIT).with_options(blocks=blocks)
        for label, spec in row.contenders.items()
    }
    return replace(row, contenders=jobs)


def test_tiny_rows_are_measured_at_their_ratios():
    groups = measure_rows(list(map(shrink_row, CUDA_ROWS)), Options(turns=1, runs=1))
    for result in (result for group in groups for result in group):
        if "skipped" in result:
            pytest.skip(result["skipped"])
        assert "failed" not in result, result["failed"]
        name, ((ours,), (nccl,)) = result["name"], result["contenders"].values()
        (sent,) = nccl["samples"]["nccl_bytes"]
        assert ours["samples"]["nccl_bytes"][0] < 0.01 * sent, name
        # The hook halves the bytes, ZeRO-3 keeps its last blocks, and four fake GPUs form no ring.
        ranks = nccl["spec"].get("workers", 2)  # a result omits the defaults
        if name not in ("cuda-ddp-hook-2", "cuda-zero3-2") and ranks == 2:
            ratio = sent * 1514 / 1448 * 8e-6 / MBIT / nccl["summary"]["compute_s"]
            assert ratio == pytest.approx(nccl["summary"]["ratio"], rel=0.01), name


def test_a_step_of_the_scale_model_takes_no_less_than_its_busiest_resource():
    rows = [replace(row, group="all") for row in SCALE_ROWS if "scale-4x40-" in row.name]
    (results,) = measure_rows([shrink_row(row, blocks=4) for row in rows], Options(turns=1))
    for result in results:
        if "skipped" in result:
            pytest.skip(result["skipped"])
        assert "failed" not in result, result["failed"]
        for (job,) in result["contenders"].values():
            busy = {name: job["samples"][f"{name}_s"][0] for name in RESOURCES}
            assert busy["gpu"] == pytest.approx(5 / 3)
            assert job["samples"]["seconds"][0] > max(busy.values()), result["name"]


@pytest.mark.parametrize("kind", ["pipeline", "experts"])
def test_a_split_model_sends_fewer_bytes_with_encryption_and_none_over_nccl(kind):
    (row,) = (row for row in SCALE_ROWS if row.name == f"split-8x100-{kind}")
    ((result,),) = measure_rows([shrink_row(row)], Options(turns=1))
    if "skipped" in result:
        pytest.skip(result["skipped"])
    assert "failed" not in result, result["failed"]
    ours, plain = (job["samples"] for (job,) in result["contenders"].values())
    assert ours["nccl_bytes"] == [0]
    assert ours["link_bytes"][0] < 0.9 * (plain["link_bytes"][0] + plain["nccl_bytes"][0])
    assert ours["seconds"][0] > max(ours[f"{name}_s"][0] for name in RESOURCES)


@pytest.mark.parametrize(("machine", "winner"), [("8x25", "gradsum"), ("8x100pcie", "NCCL")])
def test_compare_all_picks_the_winner_of_a_row_of_the_scale_model(machine, winner):
    row = shrink_row(create_comparison(machine, "fsdp"), blocks=4)
    ((result,),) = measure_rows([row], Options(turns=1))
    assert "failed" not in result, result["failed"]
    (job,) = result["contenders"]["gradsum"]
    print(f"{row.name}: {job['summary']['verdict']}")
    assert f"Continuing with {winner}" in job["summary"]["verdict"]


def test_compare_gives_the_sums_of_zero_2_to_nccl():
    row = shrink_row(create_comparison("8x100", "zero2", "COMPARE"), blocks=4)
    ((result,),) = measure_rows([row], Options(turns=1))
    assert "failed" not in result, result["failed"]
    (job,) = result["contenders"]["gradsum"]
    assert "Continuing with NCCL" in job["summary"]["verdict"]


def test_a_step_of_vgg_takes_no_less_than_its_busiest_resource():
    rows = []
    for row in SCALE_ROWS:
        if row.name in ("scale-vgg-4+4", "scale-vgg-4+4-relay"):
            jobs = {label: replace(spec, timed_mbit=100) for label, spec in row.contenders.items()}
            rows.append(replace(row, contenders=jobs))
    ((group, relay),) = measure_rows(rows, Options(turns=1))
    for result in group, relay:
        if "skipped" in result:
            pytest.skip(result["skipped"])
        assert "failed" not in result, result["failed"]
        for label, link_ms in ("gradsum", 185), ("NCCL", 278):
            (job,) = result["contenders"][label]
            busy = {name: job["samples"][f"{name}_ms"][0] for name in RESOURCES}
            assert busy["gpu"] == pytest.approx(170, rel=0.01)
            assert 0.99 * link_ms < busy["link"] < 1.25 * link_ms
            assert 1e3 * job["samples"]["seconds"][0] > max(busy.values()), result["name"]
