"""The fake CUDA's own tests. They use nothing of gradsum."""

import contextlib
import copy
import ctypes
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest
import torch
from torch import nn

from tests.support.polling import until

ROOT = Path(__file__).parents[2]
SECONDS = 500
fake = ctypes.CDLL(None)


@pytest.fixture(autouse=True)
def _load_kernels():
    """Launch the kernels that tests use beside a held stream, for which a first launch waits."""
    torch.full((1,), 1.0, device="cuda").add_(2).mul(10)


@contextlib.contextmanager
def held_stream():
    """Yield a stream that runs nothing until the block ends."""
    torch.cuda.synchronize()
    stream = torch.cuda.Stream()
    released = threading.Event()
    hold = ctypes.CFUNCTYPE(None, ctypes.c_void_p)(lambda _: released.wait(SECONDS))
    fake.cudaLaunchHostFunc(ctypes.c_void_p(stream.cuda_stream), hold, None)
    try:
        yield stream
        assert not stream.query(), "the host has waited for the stream"
    finally:
        released.set()
        torch.cuda.synchronize()


def run_python(*words, **variables):
    options = {"capture_output": True, "text": True, "timeout": SECONDS, "cwd": ROOT}
    return subprocess.run([sys.executable, *words], env=os.environ | variables, **options)


@pytest.mark.parametrize(("waits", "expected"), [(False, 10), (True, 30)])
def test_a_missing_stream_wait_gives_a_wrong_value(waits, expected):
    x = torch.ones(1, device="cuda")
    with held_stream() as side:
        with torch.cuda.stream(side):
            x.add_(2)
        if waits:
            torch.cuda.current_stream().wait_stream(side)
        y = x * 10
    assert y.item() == expected


@pytest.mark.parametrize(("records", "expected"), [(False, 70), (True, 10)])
def test_a_missing_record_stream_lets_memory_be_reused_early(records, expected):
    with torch.cuda.stream(torch.cuda.Stream()):  # the allocator has a pool for each stream
        x = torch.ones(1, device="cuda")
        with held_stream() as side:
            with torch.cuda.stream(side):
                y = x * 10
            if records:
                x.record_stream(side)
            del x
            torch.full((1,), 7.0, device="cuda")
    assert y.item() == expected


def test_a_copy_to_pinned_memory_is_asynchronous_and_counted():
    x = torch.ones(3, device="cuda")
    host = torch.zeros(3, pin_memory=True)
    before = fake.fake_bus_bytes(True)
    with held_stream() as side, torch.cuda.stream(side):
        host.copy_(x, non_blocking=True)
        event = side.record_event()
        assert (event.query(), host.tolist()) == (False, [0, 0, 0])
    assert (event.query(), host.tolist()) == (True, [1, 1, 1])
    assert fake.fake_bus_bytes(True) - before == host.nbytes


def test_a_queued_kernel_keeps_the_value_of_a_cpu_scalar():
    x = torch.ones(1, device="cuda")
    factor = torch.tensor(3.0)
    with held_stream() as side, torch.cuda.stream(side):
        y = x * factor
        factor.zero_()
    assert y.item() == 3


def test_a_first_launch_waits_for_all_streams_and_holds_up_copies():
    x = torch.zeros(1, device="cuda")
    host = torch.ones(1, pin_memory=True)
    with ThreadPoolExecutor() as pool:
        with held_stream():
            launch = pool.submit(torch.sinh, x)
            until(fake.fake_running_loads, SECONDS, "the kernel is being loaded")
            download = pool.submit(host.copy_, x, non_blocking=True)
            assert not wait([launch, download], 0.2).done
        assert launch.result(SECONDS).item() == 0
    with held_stream():
        assert torch.sinh(x).item() == 0
    assert host.item() == 0


def test_eager_loading_waits_for_nothing(monkeypatch):
    monkeypatch.setenv("CUDA_MODULE_LOADING", "EAGER")
    x = torch.zeros(1, device="cuda")
    with held_stream():
        assert torch.cosh(x).item() == 1


def step_fused(kind, **options):
    """Return a channels_last parameter and its fused optimizer, after one step."""
    values = torch.ones(2, 3, 2, 2, device="cuda")
    parameter = nn.Parameter(values.to(memory_format=torch.channels_last))
    parameter.grad = torch.ones_like(parameter)
    optimizer = getattr(torch.optim, kind)([parameter], lr=0.5, fused=True, **options)
    optimizer.step()
    torch.testing.assert_close(parameter.detach(), values / 2)
    return parameter, optimizer


@pytest.mark.parametrize(
    ("kind", "options", "name"),
    [
        ("Adam", {}, "exp_avg"),
        ("AdamW", {"amsgrad": True, "weight_decay": 0}, "max_exp_avg_sq"),
        ("SGD", {"momentum": 0.9}, "momentum_buffer"),
        ("SGD", {}, "grad"),
    ],
)
def test_a_fused_optimizer_refuses_unequal_strides(kind, options, name):
    parameter, optimizer = step_fused(kind, **options)
    if name == "grad":
        parameter.grad = parameter.grad.contiguous()
    else:
        optimizer.state[parameter][name] = optimizer.state[parameter][name].contiguous()
    with pytest.raises(RuntimeError, match="must have same dtype, device, and layout"):
        optimizer.step()


def test_a_fused_optimizer_refuses_a_step_count_on_the_cpu():
    parameter, optimizer = step_fused("Adam")
    optimizer.state[parameter]["step"] = optimizer.state[parameter]["step"].cpu()
    with pytest.raises(RuntimeError, match="state_steps is on cpu"):
        optimizer.step()


def test_an_operator_without_a_cpu_kernel_is_an_error():
    gates = torch.ones(1, 3, device="cuda")
    with pytest.raises(NotImplementedError, match="no kernel for aten::_thnn_fused_gru_cell"):
        torch.ops.aten._thnn_fused_gru_cell(gates, gates, gates[:, :1])


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
def test_an_unknown_compiled_kernel_is_an_error():
    x = torch.ones(2, 2, device="cuda:0")
    with pytest.raises(RuntimeError, match="fake CUDA: cannot launch .*add_padding"):
        torch.nested.nested_tensor([x, x[:1]]).to_padded_tensor(0)


@pytest.mark.parametrize("other", ["cpu", "cuda:1"])
def test_operands_on_two_devices_are_an_error(other):
    with pytest.raises(RuntimeError, match="same device"):
        torch.ones(2, device="cuda:0") + torch.ones(2, device=other)


def test_the_host_cannot_read_device_memory():
    script = """
import ctypes, resource
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
pointer = ctypes.c_void_p()
print(ctypes.CDLL(None).cudaMalloc(ctypes.byref(pointer), 8), flush=True)
ctypes.string_at(pointer, 8)
"""
    done = run_python("-c", script)
    assert done.stdout == "0\n"
    assert -done.returncode in (signal.SIGSEGV, signal.SIGBUS)


FORKING = """
import ctypes, os
fake = ctypes.CDLL(None)
out = ctypes.byref(ctypes.c_void_p())

def use_cuda(name):
    statuses = fake.cudaGetDevice(out), fake.cudaMalloc(out, 8), fake.cudaEventCreate(out)
    print(name, *statuses, fake.cudaDeviceSynchronize(), fake.fake_refused_calls(), flush=True)

def fork(name):
    if not (child := os.fork()):
        use_cuda(name)
        os._exit(0)
    os.waitpid(child, 0)

fork("before")
fake.cudaSetDevice(0)
fork("after")
use_cuda("parent")
"""


def test_calls_fail_in_a_child_that_was_forked_after_the_first_use():
    done = run_python("-c", FORKING)
    expected = ["before 0 0 0 0 0", "after 3 3 3 3 4", "parent 0 0 0 0 0"]
    assert done.stdout.splitlines() == expected, done.stderr


class UniqueId(ctypes.Structure):
    _fields_ = (("bytes", ctypes.c_char * 128),)


def create_communicator():
    """Return NCCL's status, and a communicator of one rank."""
    name = UniqueId()
    communicator = ctypes.c_void_p()
    assert fake.ncclGetUniqueId(ctypes.byref(name)) == 0
    return fake.ncclCommInitRank(ctypes.byref(communicator), 1, name, 0), communicator


@pytest.mark.parametrize("end", ["ncclCommDestroy", "ncclCommAbort"])
def test_a_communicator_takes_device_memory_until_its_end(end, tmp_path, monkeypatch):
    monkeypatch.setenv("FAKE_DIR", str(tmp_path))
    free = torch.cuda.mem_get_info()[0]
    reserved = torch.cuda.memory_reserved()
    status, communicator = create_communicator()
    assert (status, torch.cuda.memory_reserved()) == (0, reserved)
    assert free - torch.cuda.mem_get_info()[0] == 400 << 20
    assert getattr(fake, end)(communicator) == 0
    assert torch.cuda.mem_get_info()[0] == free


def test_the_cache_of_torch_can_leave_no_room_for_a_communicator(tmp_path, monkeypatch):
    monkeypatch.setenv("FAKE_DIR", str(tmp_path))
    tensors = []
    while torch.cuda.mem_get_info()[0] > 300 << 20:  # they are never written, so they cost no RAM
        tensors.append(torch.empty(200 << 20, dtype=torch.uint8, device="cuda"))
    tensors.clear()
    refused, _ = create_communicator()
    torch.cuda.empty_cache()
    status, communicator = create_communicator()
    assert (refused, status) == (1, 0)  # ncclUnhandledCudaError, ncclSuccess
    fake.ncclCommDestroy(communicator)


def test_restoring_the_generator_repeats_its_draws():
    x = torch.ones(256, device="cuda")
    state = torch.cuda.get_rng_state()
    first = nn.functional.dropout(x)
    assert not torch.equal(nn.functional.dropout(x), first)
    torch.cuda.set_rng_state(state)
    assert torch.equal(nn.functional.dropout(x), first)


def test_a_graph_runs_only_when_it_is_replayed():
    x = torch.ones(1, device="cuda")
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        x.add_(x * 2)
        with pytest.raises(RuntimeError, match="captur"):
            x.item()
    for expected in (1, 3, 9):
        assert x.item() == expected
        graph.replay()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("is_affine", [False, True])
@pytest.mark.parametrize("shape", [(5,), (4, 5)])
def test_rms_norm_equals_the_cpu(shape, is_affine, dtype):
    torch.manual_seed(0)
    original = nn.RMSNorm(shape, elementwise_affine=is_affine, dtype=dtype)
    for weight in original.parameters():
        nn.init.normal_(weight)
    data, gradient = torch.randn(2, 3, 4, 5, dtype=dtype)
    results = []
    for device in ("cuda", "cpu"):
        norm = copy.deepcopy(original).to(device)
        x = data.to(device).requires_grad_()
        y = norm(x)
        results.append([y, *torch.autograd.grad(y, [x, *norm.parameters()], gradient.to(device))])
    torch.testing.assert_close(*results, check_device=False)


def test_nccl_and_sync_batch_norm_give_the_right_values_on_three_ranks(tmp_path):
    done = run_python("-m", "tests.cuda.fake.nccl_checks", FAKE_DIR=str(tmp_path), FAKE_GPUS="3")
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count("passed on nccl.") == 3


def test_the_build_names_a_missing_compiler(tmp_path):
    done = run_python("-m", "tests.cuda.fake.build", tmp_path, CXX=str(tmp_path / "c++"))
    assert done.returncode == 1
    assert "needs a C++ compiler" in done.stderr
