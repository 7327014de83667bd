"""Scripts that use GPU 0 on every rank. These cases must be the last of their job."""

import logging
import logging.handlers
from unittest import mock

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import gradsum
import gradsum.moe
import gradsum.torch
from gradsum.worker.tensors import shared_gpus
from tests.cuda.cases.common import DEVICE, LOCAL

WIDTH = 8


def _make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)).cuda()


def _make_optimizer(parameters):
    return torch.optim.SGD(parameters, lr=0.1)


def _list_warnings(name, run, gpu=0):
    """Return the warnings about GPUs that ``run`` logs, as if it were the start of a new job."""
    if not gradsum.is_initialized():
        gradsum.init()
    torch.cuda.set_device(gpu)
    handler = logging.handlers.BufferingHandler(1000)
    logging.getLogger("gradsum").addHandler(handler)
    make_address = shared_gpus._make_address
    shared_gpus._checked.clear()
    with mock.patch.object(shared_gpus, "_make_address", lambda s, n: make_address(s, name + n)):
        run()
    gradsum.barrier()
    logging.getLogger("gradsum").removeHandler(handler)
    lines = [record.getMessage() for record in handler.buffer if record.levelno >= logging.WARNING]
    return [line for line in lines if "GPU" in line]


def _wrap_optimizer():
    model = _make_model()
    gradsum.DistributedOptimizer(_make_optimizer(model.parameters()), model=model)


def _wrap_local_steps():
    model = _make_model()
    with gradsum.LocalSGD(model, _make_optimizer(model.parameters()), sync_every=2):
        pass


def _attach():
    store = dist.FileStore("attach", gradsum.size())
    dist.init_process_group("gloo", store=store, rank=gradsum.rank(), world_size=gradsum.size())
    gradsum.torch.attach(DistributedDataParallel(_make_model()))
    dist.destroy_process_group()


def _sum_on_backend():
    store = dist.FileStore("backend", gradsum.size())
    dist.init_process_group("gradsum", store=store, rank=gradsum.rank(), world_size=gradsum.size())
    dist.all_reduce(torch.ones(WIDTH, device="cuda"))
    dist.destroy_process_group()


def _run_experts():
    model = gradsum.moe.MoE(WIDTH, gradsum.size())
    gradsum.moe.shard(model)
    model.cuda()(torch.ones(4, WIDTH, device="cuda"))


def _look_up():
    gradsum.HostedEmbedding("shared", 10, WIDTH).cuda()(torch.arange(3))


def _create_pipeline():
    example = torch.ones(4, WIDTH), torch.ones(4, WIDTH)
    gradsum.Pipeline(_make_model(), _make_optimizer, example=example, loss_fn=F.mse_loss, stages=2)


def shared_gpu():
    front_ends = {
        "optimizer": _wrap_optimizer,
        "local steps": _wrap_local_steps,
        "attach": _attach,
        "backend": _sum_on_backend,
        "experts": _run_experts,
        "table": _look_up,
        "pipeline": _create_pipeline,
    }
    return {name: _list_warnings(name, run) for name, run in front_ends.items()}


def reversed_gpus():
    return _list_warnings("reversed", _wrap_optimizer, gpu=1 - LOCAL)


def loss_on_first_gpu():
    """Return a pipeline's loss over that of the CPU, if the script never selects a GPU."""
    torch.cuda.set_device(0)
    weights = torch.arange(WIDTH).cuda()
    inputs = torch.ones(4, WIDTH)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH))
    expected = ((model(inputs) - inputs).square() * weights.cpu()).mean().item()

    def compute_loss(outputs, targets):
        return ((outputs - targets).square().cuda() * weights).mean()

    options = {"example": (inputs, inputs), "loss_fn": compute_loss, "stages": 2}
    pipe = gradsum.Pipeline(model, _make_optimizer, **options)
    return float(pipe.step(inputs, inputs)) / expected


class _Shift(nn.Linear):
    is_armed = False

    def forward(self, inputs):
        if self.is_armed:
            inputs = inputs + torch.ones(WIDTH, device="cuda")
        return super().forward(inputs)


def two_devices():
    """Return the notes of the error of a stage whose device the script has passed.

    Each pipeline has one stage. Even so the error fails the job, so no case can follow.
    """
    torch.cuda.set_device(1 - LOCAL)
    batch = torch.ones(4, WIDTH), torch.ones(4, WIDTH)
    model = nn.Sequential(_Shift(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH))
    pipe = gradsum.Pipeline(
        model, _make_optimizer, example=batch, loss_fn=F.mse_loss, stages=1, device=DEVICE
    )
    _Shift.is_armed = True
    try:
        pipe.step(*batch)
    except (RuntimeError, gradsum.GradsumError) as error:
        return "" if isinstance(error, gradsum.GradsumError) else " ".join(error.__notes__)
    raise AssertionError("the step has not raised")
