"""The demo's bytes on a link: against the codec, the ring's formula and a real job."""

import re
import sys
from argparse import Namespace
from contextlib import closing

import pytest
import torch

from gradsum.deploy.service.queries import ask
from gradsum.examples import digits, link_bytes, shard_bytes
from gradsum.proto import condensing, kernels
from tests.kernels.payloads import needs_kernels
from tests.support import ROOT
from tests.support.daemons import START, Daemons
from tests.support.polling import until
from tests.support.unmodified import PATH

MODEL_BYTES = 4 * ((1 * 9 + 1) * 16 + (16 * 9 + 1) * 32 + (512 + 1) * 64 + (64 + 1) * 10)
MLP_BYTES = 2 * ((64 + 1) * 256 + 2 * (256 + 1) * 256 + (256 + 1) * 10)
SLICE = link_bytes.SLICE_BYTES // 4  # elements


@pytest.fixture(autouse=True)
def _one_thread():
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


@pytest.fixture(params=[pytest.param("C", marks=needs_kernels), "numpy"])
def has_kernels(request, monkeypatch):
    if request.param == "numpy":
        monkeypatch.setattr(kernels, "native", None)
        monkeypatch.setattr(kernels, "unavailable", "the C extension was not built")
    return request.param == "C"


def bits(tensor):
    return tensor.detach().view(torch.int32)


def test_a_slice_shrinks_and_returns_with_the_same_bits(has_kernels):
    values = torch.randn(SLICE).bfloat16().float()
    values[: SLICE // 2] = 0
    values[-3:] = torch.tensor([-0.0, torch.inf, torch.nan])
    restored, nbytes = link_bytes.transmit(values, 4)
    assert restored.data_ptr() != values.data_ptr()
    assert torch.equal(bits(restored), bits(values))
    least, most = (0.15, 0.25) if has_kernels else (0.5, 0.51)
    assert least < nbytes / values.nbytes < most


def test_a_changed_bit_is_an_error(monkeypatch):
    monkeypatch.setattr(condensing, "open_body", lambda _, length: b"\1" + bytes(length - 1))
    with pytest.raises(RuntimeError, match="changed a bit"):
        link_bytes.transmit(torch.zeros(SLICE), 2)


def test_a_push_to_the_own_server_is_not_counted(monkeypatch):
    """Each machine has numbers in only one slice, and zeros take 4 bytes."""
    monkeypatch.setattr(kernels, "native", None)
    numbers, zeros = torch.rand(SLICE) + 1, torch.zeros(SLICE)
    first, second = torch.cat([numbers, zeros]), torch.cat([zeros, 2 * numbers])
    for gradients, push in (([first, second], 4), ([second, first], numbers.nbytes)):
        traffic = link_bytes.Traffic()
        assert torch.equal(link_bytes.sum_on_servers(gradients, traffic), first + second)
        assert (traffic.pushes, traffic.sums) == (2 * push, 2 * numbers.nbytes)


@pytest.mark.parametrize("machines", [2, 4])
def test_the_training_is_that_of_the_digits_example(machines):
    data = digits.Data()
    model, _ = link_bytes.train(data, machines, False, 1, 1)
    reference = digits.train_alone(Namespace(epochs=1, seed=1), data, machines)
    for found, wanted in zip(model.parameters(), reference.parameters(), strict=True):
        assert torch.equal(bits(found), bits(wanted))


def test_the_table_has_the_formula_of_the_ring_and_the_savings(has_kernels, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["link_bytes"])
    monkeypatch.setattr(digits, "TRAIN_IMAGES", 256)  # a short epoch
    assert link_bytes.main() == 0
    text = capsys.readouterr().out
    rows = re.findall(r"(float32|bfloat16 autocast) +(\d) +(\S+) kB +(\S+) kB +(\d+)%", text)
    assert [row[:2] for row in rows] == [
        (precision, machines) for precision in ("float32", "bfloat16 autocast") for machines in "24"
    ]
    for precision, machines, ring, ours, saved in rows:
        n, fraction = int(machines), float(ours) / float(ring)
        assert ring == f"{2 * (n - 1) / n * MODEL_BYTES / 1e3:.1f}"
        assert int(saved) == pytest.approx(100 * (1 - fraction), abs=0.6)
        if not has_kernels:
            assert fraction == 1
        elif precision == "float32":
            assert 0.8 < fraction < 0.9
        else:
            assert 0.35 < fraction < 0.55
    assert "only where the link is the limit" in text
    assert ("the C extension was not built" in text) is not has_kernels
    rows = re.findall(r"(FSDP|FSDP with LoRA) +(\d) +(\S+) kB +(\S+) kB", text)
    assert [row[:2] for row in rows] == [(j, n) for j in ("FSDP", "FSDP with LoRA") for n in "24"]
    assert rows[0][2] == f"{3 * MLP_BYTES / 2 / 1e3:.1f}"
    for job, _, ring, ours in rows:
        if job == "FSDP":
            least, most = (0.25, 0.33) if has_kernels else (0.34, 0.43)
        else:
            least, most = 0.01, 0.05
        assert least < float(ours) / float(ring) < most


@pytest.mark.parametrize(("machines", "gpus"), [(2, 1), (3, 2), (2, 8)])
def test_shards_arrive_whole_and_unchanged_ones_cost_nothing(machines, gpus):
    links = shard_bytes.ShardLinks(machines, gpus)
    weights = [torch.randn(101, 300).bfloat16(), torch.randn(5).bfloat16()]  # both are padded
    for is_cached in False, False, True:
        links.reset_counts()
        assert all(map(torch.equal, links.gather_weights(weights), weights, strict=True))
        assert (links.sent == 0) is is_cached
    signs = [weight.sign() for weight in weights]
    means = links.average_gradients([[rank * s for s in signs] for rank in range(links.ranks)])
    assert all(
        map(torch.equal, means, [(links.ranks - 1) / 2 * sign for sign in signs], strict=True)
    )


def run_job(folder, size, autocast):
    """Return the bytes on the network of an epoch of stock DDP, from the job's status."""

    def has_all_bytes():
        assert all(rank.running for rank in ranks), [rank.tail for rank in ranks]
        network.update(ask(daemons.address, 20.0, None).get("network") or {})
        return min(network.get("gradients", 0), network.get("sums", 0)) >= expected

    network, expected = {}, size * digits.steps_per_epoch(size) * MODEL_BYTES
    env = {"GRADSUM_TRANSPORT": "tcp", "GRADSUM_SLICE_BYTES": str(link_bytes.SLICE_BYTES)}
    with closing(Daemons(folder, **env)) as daemons:
        daemons.start(size, 0, size)
        job = {"GRADSUM_COORDINATOR": daemons.address, "WORLD_SIZE": str(size), "PYTHONPATH": PATH}
        for _ in range(size):
            daemons.spawn(
                [sys.executable, "-m", "gradsum", "server", "--shards=1"], name="server", **job
            )
        script = ROOT / "tests/e2e/link_bytes_worker.py"
        words = [sys.executable, str(script), str(folder), str(autocast)]
        ranks = [daemons.spawn(words, RANK=str(rank), **job) for rank in range(size)]
        until(has_all_bytes, 3 * START, lambda: f"the status has all bytes: {network}")
        (folder / "end").touch()
        assert [rank.wait(START) for rank in ranks] == [0] * size
    assert network["gradients"] == network["sums"] == pytest.approx(expected, rel=0.001)
    return network


@needs_kernels
@pytest.mark.parametrize(("machines", "autocast"), [(2, False), (4, True)])
def test_a_real_job_reports_the_same_bytes(tmp_path, machines, autocast):
    """Within 0.2%: neither counts headers, but DDP may order a bucket differently.

    This job also reaches each worker's own server over TCP, which is 1 of ``machines``.
    """
    network = run_job(tmp_path, machines, autocast)
    _, traffic = link_bytes.train(digits.Data(), machines, autocast, 1, 1)
    remote = (machines - 1) / machines
    assert traffic.pushes == pytest.approx(remote * network["gradients_condensed"], rel=0.002)
    assert traffic.sums == pytest.approx(remote * network["sums_condensed"], rel=0.002)
