"""What happens under dispatch modes if a release of torch does not run the backend's kernels."""

import subprocess
import sys

import pytest
import torch
import torch.distributed as dist
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.fx.experimental.proxy_tensor import make_fx

import gradsum.torch
from gradsum.errors import UsageError
from gradsum.worker.compat.dispatch import OperatorLog
from gradsum.worker.data_parallel.backend import dispatch_modes
from tests.support.process_groups import process_group


@pytest.fixture
def _changed_torch(monkeypatch):
    monkeypatch.setattr(dispatch_modes, "_register_kernels", object)
    monkeypatch.setattr(dispatch_modes, "_start_call", lambda *_: dispatch_modes.HandledWork())
    monkeypatch.setattr(dispatch_modes, "_load_kernels", dispatch_modes._load_kernels.__wrapped__)
    with process_group("gradsum", dist.HashStore(), 0, 1):
        yield
    gradsum.shutdown()


def total(given):
    dist.all_reduce(given)
    return given


@pytest.mark.usefixtures("_changed_torch")
def test_tracers_are_refused_and_other_modes_go_on():
    with pytest.raises(UsageError, match=r"under make_fx or FakeTensorMode needs .* torch 2\."):
        make_fx(total)(torch.ones(2))
    with pytest.raises(UsageError, match="under make_fx or FakeTensorMode"), FakeTensorMode():
        total(torch.ones(2))
    with OperatorLog():
        assert total(torch.full((2,), 3.0)).tolist() == [3.0, 3.0]


def test_a_program_without_modes_registers_no_kernel(monkeypatch):
    monkeypatch.setattr(dispatch_modes, "_load_kernels", pytest.fail)
    with process_group("gradsum", dist.HashStore(), 0, 1):
        assert total(torch.ones(2)).tolist() == [1.0, 1.0]
    gradsum.shutdown()


def test_the_trial_does_not_import_dynamo():
    """That import takes over a second, and many scripts never need it."""
    script = (
        "import sys\n"
        "from gradsum.worker.data_parallel.backend import dispatch_modes\n"
        "assert dispatch_modes._load_kernels() is not None\n"
        "assert 'torch._dynamo' not in sys.modules\n"
    )
    subprocess.run([sys.executable, "-c", script], check=True, timeout=120)
