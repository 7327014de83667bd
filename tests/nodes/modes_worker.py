"""Makes every kind of carried call under dispatch modes, and checks its values and its path."""

from contextlib import nullcontext
from functools import partial

import torch
import torch.distributed as dist
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.debug import CommDebugMode
from torch.fx.experimental.proxy_tensor import make_fx
from torch.nn.parallel import DistributedDataParallel
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.checkpoint import checkpoint, create_selective_checkpoint_contexts

COUNT = 1 << 15  # enough for a gather to be carried


class Recorder(TorchDispatchMode):
    """Lists the operators, and copies the outputs of each collective as soon as it may."""

    def __init__(self, reads_outputs=True):
        super().__init__()
        self.reads_outputs = reads_outputs
        self.names = []
        self.outputs = []

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        self.names.append(operator.name())
        result = operator(*args, **(kwargs or {}))
        if self.reads_outputs and operator is torch.ops.c10d.allreduce_.default:
            dist.Work.unbox(result[1]).wait()
            self.outputs.append(result[0][0].clone())
        return result


def total(given, op=dist.ReduceOp.SUM):
    given = given.clone()
    dist.all_reduce(given, op)
    return given


def total_later(given):
    given = given.clone()
    dist.all_reduce(given, async_op=True).wait()
    return given


def total_coalesced(given):
    parts = [given.clone(), given.clone()]
    dist.group.WORLD.allreduce_coalesced(parts).wait()
    return parts[1]


def gather(given):
    output = given.new_empty(2 * COUNT)
    dist.all_gather_into_tensor(output, given)
    return output


def gather_list(given):
    outputs = [torch.empty_like(given), torch.empty_like(given)]
    dist.all_gather(outputs, given)
    return torch.cat(outputs)


def gather_coalesced(given):
    output = given.new_empty(2 * COUNT)
    dist.group.WORLD.allgather_into_tensor_coalesced([output], [given]).wait()
    return output


def gather_lists(given):
    outputs = [[torch.empty_like(given)], [torch.empty_like(given)]]
    dist.group.WORLD.allgather_coalesced(outputs, [given]).wait()
    return torch.cat([each for (each,) in outputs])


def scatter(given):
    output = given.new_empty(COUNT // 2)
    dist.reduce_scatter_tensor(output, given, dist.ReduceOp.AVG)
    return output


def scatter_list(given):
    output = given.new_empty(COUNT // 2)
    dist.reduce_scatter(output, list(given.chunk(2)))
    return output


def scatter_coalesced(given):
    output = given.new_empty(COUNT // 2)
    options = dist.ReduceScatterOptions()
    dist.group.WORLD.reduce_scatter_tensor_coalesced([output], [given], options).wait()
    return output


COALESCED = (total_coalesced, gather_coalesced, gather_lists, scatter_coalesced)
"""torch has no meta kernels for these, so they refuse fake tensors on every backend."""


def count_forwarded(device):
    """Return the number of collectives that Gloo or NCCL has run."""
    return dist.group.WORLD._get_backend(device)._get_sequence_number_for_group()


def check_call(call, given, expected, has_meta_kernel):
    before = count_forwarded(given.device)
    with Recorder() as recorder:
        result = call(given)
    assert torch.equal(result, expected)
    assert sum(name.startswith("c10d::") for name in recorder.names) == 1, recorder.names
    assert all(torch.equal(output, expected) for output in recorder.outputs)
    tracers = [{}, {"pre_dispatch": True}]
    if has_meta_kernel:
        tracers.append({"tracing_mode": "fake"})
    for options in tracers:
        graph = make_fx(lambda x: call(x), **options)(torch.ones_like(given))
        assert torch.equal(graph(given), expected), options
    if has_meta_kernel and dist.get_rank() == 0:  # a fake call needs no other rank
        with FakeTensorMode() as mode:
            assert call(mode.from_tensor(given)).shape == expected.shape
    with CommDebugMode() if dist.get_rank() == 0 else nullcontext() as counter:
        result = call(given)
    assert torch.equal(result, expected)
    assert counter is None or counter.get_total_counts() == 1
    assert count_forwarded(given.device) == before


class Total(torch.autograd.Function):
    @staticmethod
    def forward(context, given):
        return total(given)

    @staticmethod
    def backward(context, gradient):
        return total(gradient)


def check_hidden_operators(given):
    """The mode sees the same operators as with Gloo and NCCL, also while the script waits."""
    with Recorder(reads_outputs=False) as recorder:
        total_later(given)
    assert recorder.names == ["aten::clone", "c10d::allreduce_"]


def check_selective_checkpoints(given, summed):
    for saved in [], [torch.ops.aten.clone.default, torch.ops.c10d.allreduce_.default]:
        leaf = given.clone().requires_grad_()
        contexts = partial(create_selective_checkpoint_contexts, saved)
        output = checkpoint(
            lambda x: Total.apply(x).square(), leaf, use_reentrant=False, context_fn=contexts
        )
        output.sum().backward()
        assert torch.equal(leaf.grad, 4 * summed)


def check_ddp_with_a_mode_on_one_rank(device):
    model = DistributedDataParallel(torch.nn.Linear(4, 1, bias=False, device=device))
    for _ in range(3):
        model.zero_grad()
        with Recorder(reads_outputs=False) if dist.get_rank() == 0 else nullcontext():
            model(torch.full((1, 4), 2.0 + 2 * dist.get_rank(), device=device)).sum().backward()
        assert model.module.weight.grad.tolist() == [[3.0] * 4]


def check_fsdp_with_a_mode_on_one_rank(device):
    model = fully_shard(torch.nn.Linear(COUNT, 2, bias=False, device=device))
    for _ in range(3):
        model.zero_grad()
        given = torch.full((1, COUNT), 2.0 + 2 * dist.get_rank(), device=device)
        with Recorder(reads_outputs=False) if dist.get_rank() == 0 else nullcontext():
            model(given).sum().backward()
        assert model.weight.grad.to_local().unique().tolist() == [3.0]


def main():
    device = torch.device("cuda", 0) if torch.cuda.is_available() else torch.device("cpu")
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    rank = dist.get_rank()
    inputs = [torch.arange(COUNT, device=device) * factor for factor in (2.0, 4.0)]
    summed = inputs[0] + inputs[1]
    dist.broadcast(torch.ones(1, device=device), 0)
    for call, expected in [
        (total, summed),
        (lambda given: total(given, dist.ReduceOp.AVG), summed / 2),
        (total_later, summed),
        (total_coalesced, summed),
        (gather, torch.cat(inputs)),
        (gather_list, torch.cat(inputs)),
        (gather_coalesced, torch.cat(inputs)),
        (gather_lists, torch.cat(inputs)),
        (scatter, summed.chunk(2)[rank] / 2),
        (scatter_list, summed.chunk(2)[rank]),
        (scatter_coalesced, summed.chunk(2)[rank]),
    ]:
        check_call(call, inputs[rank], expected, call not in COALESCED)
    check_hidden_operators(inputs[rank])
    check_selective_checkpoints(inputs[rank], summed)
    check_ddp_with_a_mode_on_one_rank(device)
    check_fsdp_with_a_mode_on_one_rank(device)
    assert torch.equal(total(inputs[rank], dist.ReduceOp.MAX), inputs[1])
    sparse = total(torch.eye(2).to_sparse())
    assert torch.equal(sparse.to_dense(), 2 * torch.eye(2))
    with FakeTensorMode() as mode:
        dist.broadcast(mode.from_tensor(summed), 0)
        total(mode.from_tensor(summed), dist.ReduceOp.MAX)
    assert torch.equal(total(inputs[rank]), summed)
    dist.destroy_process_group()
    print(f"rank {rank} has checked all calls")


if __name__ == "__main__":
    main()
