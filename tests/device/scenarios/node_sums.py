"""torch's DistributedDataParallel with ``attach`` on a node that has both ranks."""

import torch
import torch.distributed as dist
from torch.distributed.checkpoint.state_dict import StateDictOptions, set_model_state_dict
from torch.nn.parallel import DistributedDataParallel

import gradsum.torch
from gradsum.worker.features.nodes import Node
from gradsum.worker.session.global_session import default
from tests.device.run import device_scenario
from tests.device.scenarios.ddp import init_native_group, train
from tests.device.scenarios.optimizers import make_mlp


def train_on_node(run, compression=None, **options):
    init_native_group(run)
    default.get().features.keep(Node(run.rank, 2, 2))
    model = DistributedDataParallel(make_mlp().to(run.device), bucket_cap_mb=0.05, **options)
    return train(run, gradsum.torch.attach(model, compression))


@device_scenario(
    plain={},
    unused={"find_unused_parameters": True},
    topk={"compression": "topk:0.1+ef"},
)
def ddp_on_node(run, **options):
    return train_on_node(run, **options)


@device_scenario(service="keys group")
def group_on_node(run):
    return train_on_node(run)


@device_scenario()
def meta_model_on_node(run):
    # As with plain NCCL, torch loads onto the current device, which the script must have set.
    has_nccl = run.device.type == "cuda" and run.habit.has_nccl and run.habit.sets_device
    gradsum.torch.init_node_group("nccl" if has_nccl else "gloo")
    model = torch.nn.Linear(2, 2, bias=False, device="meta")
    options = StateDictOptions(full_state_dict=True, broadcast_from_rank0=True)
    set_model_state_dict(model, {"weight": torch.ones(2, 2, device="cpu")}, options=options)
    assert model.weight.is_cuda == has_nccl
    dist.all_reduce(torch.ones(1, device="cpu"))
    return [model.weight.detach().to(run.device)]
