"""The model, formulas and gradients of the scale model's VGG-16. tests/cuda runs its rows."""

import pytest
import torch

from benchmarks.rows import SCALE_ROWS
from benchmarks.scale import vgg
from benchmarks.scale.costs import RESOURCES
from benchmarks.scale.ledger import Ledger
from benchmarks.scale.vgg_model import compute_gradients


def test_the_narrow_layers_have_the_proportions_of_vgg_16():
    layers = vgg.list_layers()
    assert vgg.FULL_BYTES == 4 * 138_357_544
    assert sum(layer.products for layer in layers) == pytest.approx(15.47e9, rel=1e-3)
    for full, narrow in zip(layers, vgg.list_layers(vgg.NARROWING), strict=True):
        share = full.nbytes / vgg.FULL_BYTES
        assert narrow.nbytes / vgg.MODEL_BYTES == pytest.approx(share, abs=1e-3)
    assert sum(vgg.divide_computation()[-3:]) / vgg.MODEL_BYTES == pytest.approx(0.008, rel=0.01)


@pytest.mark.parametrize(
    ("system", "uses_relay", "has_cpu_servers", "milliseconds"),
    [
        ("nccl", False, False, {"link": 1.5 * 553.4 / 2.989}),
        (
            "gradsum",
            False,
            False,
            {"down": 11.5, "host": 52.7, "up": 11.5, "local": 7.45, "servers": 48.4},
        ),
        (
            "gradsum",
            True,
            True,
            {"down": 92.2, "host": 155.7, "up": 92.2, "servers": 77.5, "relay": 135.4},
        ),
    ],
)
def test_the_busy_times_are_those_of_the_full_size(
    system, uses_relay, has_cpu_servers, milliseconds
):
    costs = vgg.list_costs(uses_relay=uses_relay, has_cpu_servers=has_cpu_servers)
    expected = vgg.expect_bytes(system, uses_relay=uses_relay)
    ledger = Ledger(costs, expected, 1e3 * vgg.SCALE)
    for charge, nbytes in expected.items():
        ledger.add_charge(charge, nbytes)
    busy = dict.fromkeys(RESOURCES, 0) | {"gpu": 170} | milliseconds
    assert ledger.sum_busy_times() == pytest.approx(busy, rel=0.01)


def test_the_gradients_are_dense_and_use_all_bits_of_float32():
    for layer, (weight, _) in zip(
        vgg.list_layers(vgg.NARROWING), compute_gradients(1), strict=True
    ):
        assert weight.shape == layer.shape
        assert weight.isfinite().all()
        assert weight.flatten(1).any(1).all(), "a unit is inactive"
    weight, _ = compute_gradients(1)[-3]
    assert (weight == 0).float().mean() < 0.001
    assert (weight.view(torch.int32) & 1).float().mean() > 0.45


def test_only_the_rows_that_say_so_condense():
    rows = [row for row in SCALE_ROWS if row.name.startswith("scale-vgg")]
    assert len(rows) == 13
    for row in rows:
        ours, nccl = row.contenders.values()
        assert (("CONDENSE", "0") not in ours.settings) == ("condensed" in row.title)
        assert f"{ours.machines}+{ours.servers}" in row.name
        assert (nccl.machines, nccl.options, nccl.timed_mbit) == (4, ours.options, ours.timed_mbit)
