"""Scripts without a process group, and large all-reduces, whose machines should sum on their GPUs.

Each case returns its ``error`` against a single process, relative to the change of the weights, and
the ``copies`` of the gradients that this rank's machine sends to its host in a step.
"""

import gc

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import gradsum
import gradsum.horovod as hvd
from tests.cuda.cases.common import DEVICE, RANK, SIZE, WIDTH, compute_loss, fake, make_model
from tests.gpu.async_checks import run_pass

STEPS = 3


def _count_copies(step, nbytes):
    torch.cuda.synchronize()
    before = fake.fake_bus_bytes(True)
    step()
    torch.cuda.synchronize()
    return (fake.fake_bus_bytes(True) - before) * torch.cuda.device_count() / nbytes


def _draw(step, rank):
    return torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(SIZE * step + rank))


def _flatten(model):
    return torch.cat([each.detach().flatten().cpu() for each in model.parameters()])


def _measure_error(model, steps_of_rank=lambda rank: STEPS):
    alone = make_model().cpu()
    start = _flatten(alone)
    optimizer = torch.optim.SGD(alone.parameters(), lr=0.5)
    for step in range(STEPS):
        optimizer.zero_grad()
        for rank in range(SIZE):
            if step < steps_of_rank(rank):
                (compute_loss(alone(_draw(step, rank))) / SIZE).backward()
        optimizer.step()
    return float((_flatten(model) - _flatten(alone)).norm() / (_flatten(alone) - start).norm())


def _train(wrap):
    gc.collect()  # frees the last case's optimizer, whose communicator this one takes over
    hvd.init()
    torch.cuda.set_device(hvd.local_rank())
    plain = make_model()
    model, optimizer = wrap(plain, torch.optim.SGD(plain.parameters(), lr=0.5))
    batches = (_draw(step, RANK).to(DEVICE) for step in range(STEPS))

    def step():
        optimizer.zero_grad()
        compute_loss(model(next(batches))).backward()
        optimizer.step()

    nbytes = sum(each.nbytes for each in plain.parameters())
    copies = [_count_copies(step, nbytes) for _ in range(STEPS)]
    gradsum.assert_in_sync(plain)
    return {"error": _measure_error(plain), "copies": copies[-1], "group": dist.is_initialized()}


def horovod():
    return _train(
        lambda model, sgd: (model, hvd.DistributedOptimizer(sgd, model.named_parameters()))
    )


def byteps_ddp():
    return _train(lambda model, sgd: (gradsum.DistributedDataParallel(model), sgd))


def error_feedback():
    options = {"compression": "int8+ef"}
    return _train(
        lambda model, sgd: (model, gradsum.DistributedOptimizer(sgd, model=model, **options))
    )


def _sum_large(add):
    bucket = torch.empty(1 << 19, dtype=torch.bfloat16, device=DEVICE)
    for _ in range(2):
        bucket.fill_(RANK + 1)
        copies = _count_copies(lambda: add(bucket), bucket.nbytes)
    return {"error": float((bucket - SIZE * (SIZE + 1) // 2).abs().max()), "copies": copies}


def manual_sum():
    return _sum_large(lambda bucket: hvd.allreduce_(bucket, op=hvd.Sum))


def large_all_reduce():
    """Sum outside of a backward pass, as ZeRO-1 does, in a process group that is created late."""
    dist.init_process_group("nccl", device_id=DEVICE)
    return _sum_large(dist.all_reduce)


def asynchronous_sum():
    """Sum within a backward pass as Megatron's DDP does, in the group of ``large_all_reduce``."""
    tensor, works = torch.ones(1 << 18, device=DEVICE), []
    run_pass(lambda: works.append(dist.all_reduce(tensor, async_op=True)))
    works[0].wait()
    return {"error": float((tensor - dist.get_world_size()).abs().max())}


def uneven_data():
    """Train with DDP's join(), in the group of ``large_all_reduce``, and destroy that."""
    model = DistributedDataParallel(make_model())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    with model.join():
        for step in range(STEPS - RANK % 2):
            optimizer.zero_grad()
            compute_loss(model(_draw(step, RANK).to(DEVICE))).backward()
            optimizer.step()
    error = _measure_error(model, lambda rank: STEPS - rank % 2)
    dist.destroy_process_group()
    return {"error": error}


def _train_with_zero(stage):
    import deepspeed  # only the newest environment has it

    config = {"zero_optimization": {"stage": stage}, "train_micro_batch_size_per_gpu": 8}
    config |= {"zero_allow_untested_optimizer": True, "gradient_clipping": 0.0}
    config["zero_optimization"] |= {"reduce_bucket_size": 1 << 20, "allgather_bucket_size": 1 << 20}
    torch.cuda.set_device(DEVICE)
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    engine = deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]
    batches = (_draw(step, RANK).to(DEVICE) for step in range(STEPS))

    def step():
        engine.backward(compute_loss(engine(next(batches))))
        engine.step()

    nbytes = sum(each.nbytes for each in model.parameters())
    copies = [_count_copies(step, nbytes) for _ in range(STEPS)]
    return {"error": _measure_error(model), "copies": copies[-1]}


def zero_1():
    return _train_with_zero(1)


def zero_2():
    return _train_with_zero(2)
