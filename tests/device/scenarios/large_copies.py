"""Large tensors are copied in portions while their slices are on the link, with the same bits."""

import contextlib
import sys

import pytest
import torch
from torch import nn

import gradsum
from gradsum.worker.tensors import lanes, large_copies
from tests.device.counting_lanes import CountingLanes, count_copies
from tests.device.run import device_scenario

PORTION = 20_000  # bytes; no multiple of a slice
LENGTH = 50_001
UNPACKED = 270_001  # elements of a gradient that is too large to share a buffer
SLICES = "slices of 4097"


@contextlib.contextmanager
def small_portions():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(large_copies, "PORTION_BYTES", PORTION)
        yield patch


class StalledBus(CountingLanes):
    """Lanes whose downloads stop after some copies, and continue only once an upload has begun."""

    def __init__(self, device, free_copies):
        super().__init__(device)
        self._free_copies = free_copies
        self._hold = contextlib.ExitStack()

    def copy(self, target, source):
        if not target.is_cpu:
            self._hold.close()
        elif len(self.sent) == self._free_copies:
            self._hold.enter_context(sys.modules["tests.device.simulator"].hold_stream())
        super().copy(target, source)


def sum_on_a_stalled_bus(run, patch, free_copies):
    bus = None
    if run.device.type != "cpu":
        bus = StalledBus(run.device, free_copies)
        patch.setitem(lanes._lanes, run.device, bus)
    handle = gradsum.push_pull_async(run.draw(0, LENGTH) * 2, name="stalled", average=False)
    return gradsum.synchronize(handle), bus


@device_scenario(service=SLICES, tolerance=0)
def a_sum_is_uploaded_before_its_tensor_has_left_the_device(run):
    """Without the overlap in either direction, the sum would never end."""
    with small_portions() as patch:
        total, bus = sum_on_a_stalled_bus(run, patch, free_copies=2)
    if bus:
        assert bus.sent == [PORTION] * 10 + [4]
        assert PORTION <= bus.received[0] <= 2 * PORTION
        assert sum(bus.received) == total.nbytes
        assert bus.waits == 0
    assert torch.equal(total.cpu(), 2 * sum(run.draw(0, LENGTH, rank=r).cpu() for r in (0, 1)))
    return [total]


def skip_the_wait_for_kernels(patch):
    def create(download, lanes, source, host, after):
        begin(download, lanes, source, host, ())

    begin = large_copies.PortionedDownload.__init__
    patch.setattr(large_copies.PortionedDownload, "__init__", create)
    return 2


def skip_the_wait_for_portions(patch):
    patch.setattr(large_copies.PortionedDownload, "count_ready", lambda _: 2 * PORTION)
    return 0


@device_scenario(
    service=SLICES,
    kernels={"plant": skip_the_wait_for_kernels},
    portions={"plant": skip_the_wait_for_portions},
)
def a_missing_wait_of_a_large_copy_is_found(run, plant):
    with small_portions() as patch:
        total, bus = sum_on_a_stalled_bus(run, patch, free_copies=plant(patch))
    if bus:
        total.cpu()
        faults = sys.modules["tests.device.simulator"].faults
        assert any("without waiting for" in each for each in faults), dict(faults)
        faults.clear()
    return [torch.zeros(1)]


@device_scenario(service=SLICES, tolerance=0)
def large_tensors_of_every_kind(run):
    def draw(step):
        return run.draw(step, 10, 20, 15, 17)

    tensors = {
        "channels last": draw(0).contiguous(memory_format=torch.channels_last),
        "strided": draw(1)[:, ::2],
        "float64": draw(2).double(),
        "float16": draw(3).half(),
        "bfloat16": draw(4).bfloat16(),
        "int32": run.draw(5, LENGTH, high=1000).int(),
        "conjugate": torch.complex(draw(6), draw(7)).conj(),
    }
    results = []
    with small_portions(), count_copies(run.device) as bus:
        for name, tensor in tensors.items():
            results.append(gradsum.push_pull(tensor, name=name))
            results.append(gradsum.push_pull_inplace(tensor, name=name))
        results += [gradsum.push_pull(draw(8), name=it, compression=it) for it in ("fp16", "bf16")]
    if bus:
        assert max(bus.sent) == PORTION
        assert len(bus.received) >= 2 * (len(results) - len(tensors)) + len(tensors)
    return [torch.view_as_real(it.resolve_conj()) if it.is_complex() else it for it in results]


@device_scenario(service="relay shards", tolerance=0, plain={}, crossing={"cross_barrier": True})
def large_gradients(run, **options):
    """In every other step, only one rank has a gradient for the second weight."""

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.first, self.second = (nn.Parameter(torch.zeros(UNPACKED)) for _ in range(2))

        def forward(self, step):
            loss = (self.first * run.draw(step, UNPACKED)).sum()
            if step % 2 == 0 or run.rank:
                loss = loss + (self.second * run.draw(step + 10, UNPACKED)).sum()
            return loss

    model = Model().to(run.device)
    with small_portions(), count_copies(run.device) as bus:
        inner = torch.optim.SGD(model.parameters(), 0.5)
        optimizer = gradsum.DistributedOptimizer(inner, model=model, **options)
        run.train(optimizer, model, "data_parallel")
        optimizer.synchronize()
        weights = list(model.state_dict().values())
    assert not bus or max(bus.sent) == PORTION
    return weights
