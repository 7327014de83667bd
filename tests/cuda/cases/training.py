"""The usual ways to train with torch alone."""

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed import fsdp
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.checkpoint.state_dict import (
    StateDictOptions,
    get_model_state_dict,
    set_model_state_dict,
)
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

from tests.cuda.cases.common import (
    BF16,
    DEVICE,
    LOCAL,
    RANK,
    SIZE,
    WIDTH,
    make_model,
    train,
    within,
)


def _train(model, optimizer=None, steps=4):
    """Return the losses and the norms of the last gradients, which show a wrong sum sooner."""
    losses = train(model, optimizer, steps)
    gradients = [parameter.grad for parameter in model.parameters()]
    shards = [each.to_local() if isinstance(each, DTensor) else each for each in gradients]
    return {"losses": losses, "norms": [shard.norm().item() for shard in shards]}


def _replicate(*last_layers, **options):
    model = torch.nn.Sequential(make_model(), *last_layers).to(DEVICE)
    return DistributedDataParallel(model, device_ids=[LOCAL], **options)


def _make_grid():
    return dist.init_device_mesh("cuda", (2, SIZE // 2), mesh_dim_names=("across", "within"))


def _shard(*last_layers, **options):
    model = torch.nn.Sequential(*make_model(), *last_layers).to(DEVICE)
    for module in (*model, model):
        fsdp.fully_shard(module, **options)
    return model


def ddp():
    return _train(_replicate(bucket_cap_mb=0.2), steps=12)


def ddp_unused():
    return _train(_replicate(find_unused_parameters=True, gradient_as_bucket_view=True))


def ddp_static():
    return _train(_replicate(static_graph=True))


def ddp_buffers():
    norm = torch.nn.BatchNorm1d(WIDTH)
    return [_train(_replicate(norm)), norm.running_mean.norm().item()]


def ddp_sync_batch_norm():
    norm = torch.nn.SyncBatchNorm(WIDTH)
    return [_train(_replicate(norm)), norm.running_mean.norm().item()]


def ddp_rms_norm():
    return _train(_replicate(torch.nn.RMSNorm(WIDTH)))


@within(BF16)
def ddp_bf16_hook():
    model = _replicate()
    model.register_comm_hook(None, default_hooks.bf16_compress_hook)
    return _train(model)


def ddp_powersgd():
    model = _replicate()
    state = powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2)
    model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return _train(model)


def ddp_join():
    model = _replicate()
    with model.join():
        return _train(model, steps=2 + RANK)


def zero_redundancy():
    model = _replicate()
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.5, momentum=0.5)
    result = _train(model, optimizer)
    optimizer.consolidate_state_dict()
    return result


def fsdp2():
    return _train(_shard())


def fsdp2_rms_norm():
    return _train(_shard(torch.nn.RMSNorm(WIDTH)))


@within(BF16)
def fsdp2_bf16():
    return _train(_shard(mp_policy=fsdp.MixedPrecisionPolicy(torch.bfloat16, torch.float32)))


def fsdp2_offload():
    return _train(_shard(offload_policy=fsdp.CPUOffloadPolicy()))


def fsdp2_local_reshard():
    return _train(_shard(reshard_after_forward=SIZE // 2))


def hsdp():
    return _train(_shard(mesh=_make_grid()))


@within(BF16)
def hsdp_bf16():
    return _train(_shard(mesh=_make_grid(), mp_policy=fsdp.MixedPrecisionPolicy(torch.bfloat16)))


def fsdp1():
    options = {"device_id": LOCAL, "sync_module_states": True}
    return _train(fsdp.FullyShardedDataParallel(make_model(), **options))


def fsdp1_hybrid():
    options = {"device_mesh": _make_grid(), "sharding_strategy": fsdp.ShardingStrategy.HYBRID_SHARD}
    return _train(fsdp.FullyShardedDataParallel(make_model(), **options))


def tensor_parallel():
    mesh, plan = _make_grid(), {"0.0": ColwiseParallel(), "1.0": RowwiseParallel()}
    model = parallelize_module(make_model(layers=2), mesh["within"], plan)
    result = _train(fsdp.fully_shard(model, mesh=mesh["across"]))
    return [result, torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0).full_tensor().item()]


def pipeline():
    model = make_model()
    stage = PipelineStage(model, RANK, SIZE, DEVICE)
    schedule = Schedule1F1B(stage, SIZE, torch.nn.functional.mse_loss)
    data = torch.randn(2 * SIZE, WIDTH).to(DEVICE) + RANK
    inputs = [data] if RANK == 0 else []
    schedule.step(*inputs, target=data if RANK == SIZE - 1 else None)
    return model[0][0].weight.grad.norm().log().item()  # the first stage's is tiny


def checkpoints():
    saved, loaded, model = _shard(), _shard(), _shard()
    train(saved)
    dcp.save(get_model_state_dict(saved), checkpoint_id="saved")
    dcp.load(get_model_state_dict(loaded), checkpoint_id="saved")
    to_first = StateDictOptions(full_state_dict=True, cpu_offload=True)
    from_first = StateDictOptions(full_state_dict=True, broadcast_from_rank0=True)
    set_model_state_dict(model, get_model_state_dict(loaded, options=to_first), options=from_first)
    gloo = dist.new_group(backend="gloo")
    saving = dcp.async_save(get_model_state_dict(model), checkpoint_id="later", process_group=gloo)
    result = _train(model)
    saving.result()
    return result
