"""The copy streams of a device, and the threads that use them."""

import ctypes
import threading
from types import SimpleNamespace

import torch

from gradsum.worker.interfaces import IO_THREAD
from gradsum.worker.tensors.lanes import RELAXED, lanes_of
from gradsum.worker.tensors.staging_ring import SegmentPool, StagingRing
from tests.device import simulator
from tests.support.polling import until


def test_lanes_are_made_once():
    first, second = lanes_of(torch.device("cuda", 1)), lanes_of(torch.device("cuda", 0))
    assert lanes_of(torch.device("cuda", 1)) is first is not second
    assert lanes_of(torch.device("cpu")) is None


def test_events_name_the_stream_that_orders_them(lanes):
    runs = lanes.run_outbound, lanes.run_outbound, lanes.run_inbound
    first, second, back = (run(lambda: None, [], []) for run in runs)
    assert first.stream is second.stream is not back.stream


def test_the_io_thread_selects_the_device_and_allows_captures_before_a_query(monkeypatch):
    calls = []
    driver = SimpleNamespace(cuThreadExchangeStreamCaptureMode=lambda m: calls.append(m._obj.value))
    monkeypatch.setattr(ctypes, "CDLL", {"libcuda.so.1": driver}.get)
    ready = lanes_of(torch.device("cuda", 1)).record_event()
    ready.event = SimpleNamespace(query=lambda: calls.append(torch.cuda.current_device()))
    thread = threading.Thread(target=ready.done, name=IO_THREAD)
    thread.start()
    thread.join(10)
    ready.done()  # a user's thread keeps its device and its mode
    assert calls == [RELAXED, 1, 0]


def test_no_lane_waits_for_the_kernel_of_a_future_with_callbacks(lanes):
    with torch.cuda.device(lanes.device), simulator.hold_stream():
        future = torch.futures.Future(devices=[lanes.device])
        future.set_result(torch.ones(1, device=lanes.device))
        for _ in range(32):  # the size of torch's pool
            future.add_done_callback(lambda done: None)
        for run in lanes.run_outbound, lanes.run_inbound, lanes.run_staged:
            until(run(lambda: None, [], []).done, 30)


def test_a_ring_does_not_wait_for_a_tensor_that_is_still_computed(lanes):
    """Such as DDP's map of used parameters, which follows the whole backward pass."""
    ring = StagingRing(SegmentPool(1 << 20), lanes)
    chunk, start = torch.ones(8, device=lanes.device), lanes.record_event()
    with torch.cuda.device(lanes.device), simulator.hold_stream():
        late = lanes.run_outbound(lambda: None, [], [lanes.record_event()])
        _, (memory, ready) = ring.stage_chunk(chunk, "float32", False, start)
        until(ready.done, 30)
        assert memory.cast("f").tolist() == [1.0] * 8 and not late.done()
