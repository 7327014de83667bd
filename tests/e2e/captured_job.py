"""The scenes of test_capture.py. Their ranks write down pieces of what must stay secret.

The arguments are the backend, or "none" for no process group, and the names of the scenes.
Only what crosses the network is planted, so a job without encryption shows every secret.
"""

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import gradsum
from tests.e2e.sniffer import PIECE

JOB = "the-job-of-the-seventh-clinical-trial"
MAX_PIECES = 64  # of one value
SIZES = {"small": 64, "large": 65_536}  # in elements, for calls that choose their path by size


def plant(name, value):
    """Write down evenly spaced pieces of a tensor, a text or bytes, and return the value."""
    data = value.encode() if isinstance(value, str) else value
    if isinstance(value, torch.Tensor):
        data = value.detach().contiguous().view(-1).view(torch.uint8).numpy().tobytes()
    stride = max(len(data) // (PIECE * MAX_PIECES), 1) * PIECE
    pieces = [data[at : at + PIECE] for at in range(0, len(data) - PIECE + 1, stride)]
    with Path("secrets", name).open("ab", buffering=0) as file:
        file.write(b"".join(piece for piece in pieces if len(set(piece)) > 3))
    return value


def draw(name, *shape):
    return plant(name, torch.randn(shape))


def draw_text(name):
    return plant(name, os.urandom(64).hex())


def watch_gradients(name, layer):
    """Plant the gradients of a layer's weight. A mean may divide them before they are sent."""

    def plant_gradient(gradient):
        plant(name, gradient)
        plant(name, gradient / int(os.environ["WORLD_SIZE"]))

    def add_hook(*_):
        if torch.is_grad_enabled():
            layer.weight.register_hook(plant_gradient)

    layer.register_forward_hook(add_hook)


def create_model(*middle):
    return nn.Sequential(nn.Linear(256, 256), *middle, nn.Linear(256, 8))


def train(model, optimizer=None, before_step=lambda: None):
    optimizer = optimizer or torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(2):
        before_step()
        optimizer.zero_grad()
        model(torch.randn(8, 256)).square().mean().backward()
        optimizer.step()


def shard(model):
    from torch.distributed.fsdp import fully_shard

    mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),))
    for module in *model, model:
        fully_shard(module, mesh=mesh)
    return model


# -- scripts for torchrun -----------------------------------------------------------------------


def store():
    """The one secret that gradsum does not protect, which tests the search in every job."""
    key = f"secret of rank {dist.get_rank()}"
    dist.distributed_c10d._get_default_store().set(key, draw_text("store"))


def samples():
    """All elements are equal, so the samples of --verify would show them too."""
    for size, count in SIZES.items():
        different_bytes = (torch.randperm(60)[:4] + 10).to(torch.uint8)
        values = different_bytes.view(torch.float32).repeat(count)
        plant(f"samples: {size}", values.double())
        dist.all_reduce(plant(f"samples: {size}", values))


def ddp():
    model = create_model(nn.BatchNorm1d(256))
    plant("ddp: initial weights", model[0].weight)
    watch_gradients("ddp: gradients", model[0])
    wrapped = DistributedDataParallel(model)
    train(wrapped, before_step=lambda: plant("ddp: buffers", model[1].running_mean))


def compared():
    """Train until ``--compare`` has timed some steps with the script's own backend."""
    model = create_model()
    plant("compared: initial weights", model[0].weight)
    watch_gradients("compared: gradients", model[0])
    wrapped = DistributedDataParallel(model)
    optimizer = torch.optim.SGD(wrapped.parameters(), lr=0.1)
    for _ in range(10):
        train(wrapped, optimizer)


def zero():
    from torch.distributed.optim import ZeroRedundancyOptimizer

    model = DistributedDataParallel(create_model())
    train(model, ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam))
    plant("zero: trained weights", model.module[0].weight)


def fsdp():
    model = create_model(nn.LayerNorm(256))
    nn.init.normal_(model[1].weight)
    watch_gradients("fsdp: gradients", model[0])

    def plant_shards():
        plant("fsdp: weights", model[0].weight.to_local())
        plant("fsdp: small weights", model[1].weight.to_local())

    train(shard(model), before_step=plant_shards)


def checkpoint():
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict

    model = shard(create_model())
    name = plant("checkpoint: names", "the-weights-of-the-model-for-rare-diseases")
    plant("checkpoint: weights", model[0].weight.to_local())
    dcp.save({name: model.state_dict()}, checkpoint_id="checkpoint")
    get_model_state_dict(model, options=StateDictOptions(full_state_dict=True))


def sparse():
    model = DistributedDataParallel(nn.Embedding(5000, 16, sparse=True))
    ids = plant("sparse: token IDs", torch.randperm(5000)[:256].sort().values)
    gradient = draw("sparse: gradients", 256, 16)
    plant("sparse: gradients", gradient / dist.get_world_size())
    model(ids).backward(gradient)


def make_calls(scene, group=None):
    """Make each call of torch.distributed that has a payload, with each of SIZES."""
    ranks = dist.get_process_group_ranks(group or dist.group.WORLD)
    first, last, own = ranks[0], ranks[-1], dist.get_rank()
    for size, count in SIZES.items():

        def one(call, size=size, count=count):
            return draw(f"{scene}: {size} {call}", count)

        def each(call):
            return [one(call) for _ in ranks]

        outputs = [torch.empty(count) for _ in ranks]
        whole = torch.empty(count * len(ranks))
        dist.broadcast(one("broadcast"), last, group)
        dist.all_reduce(one("sum"), group=group)
        dist.all_reduce(one("maximum"), dist.ReduceOp.MAX, group, async_op=True).wait()
        dist.all_reduce_coalesced(each("coalesced sum"), group=group)
        dist.reduce(one("reduce"), first, group=group)
        dist.all_gather(outputs, one("all_gather"), group)
        dist.all_gather_into_tensor(whole, one("all_gather_into_tensor"), group)
        dist.reduce_scatter_tensor(outputs[0], torch.cat(each("reduce_scatter")), group=group)
        dist.gather(one("gather"), outputs if own == first else None, first, group)
        dist.scatter(outputs[0], each("scatter") if own == first else None, first, group)
        dist.all_to_all_single(whole, torch.cat(each("all_to_all")), group=group)
        if own in (first, last):
            peer = last if own == first else first
            (dist.send if own == first else dist.recv)(one("send"), peer, group)
            send = dist.P2POp(dist.isend, one("batch of sends"), peer, group)
            receive = dist.P2POp(dist.irecv, outputs[0], peer, group)
            for work in dist.batch_isend_irecv([send, receive]):
                work.wait()


def calls():
    make_calls("calls")


def subgroups():
    ends = [0, dist.get_world_size() - 1]
    for backend in dict.fromkeys([None, sys.argv[1], "gloo"]):
        group = dist.new_group(ends, backend=backend)
        if dist.get_rank() in ends:
            make_calls("subgroups", group)


def dtypes():
    for dtype in torch.bfloat16, torch.float16, torch.float64, torch.complex64:
        dist.all_reduce(plant(f"dtypes: {dtype}", torch.randn(4096, dtype=dtype)))
    for dtype in torch.uint8, torch.int8, torch.int32, torch.int64:
        dist.all_reduce(plant(f"dtypes: {dtype}", torch.randint(1, 128, [4096], dtype=dtype)))
    dist.all_reduce(plant("dtypes: bits", torch.randint(1 << 60, [4096])), dist.ReduceOp.BXOR)


def functional_calls():
    group = dist.group.WORLD
    for size, count in SIZES.items():
        for call, arguments in (
            (functional.broadcast, [0]),
            (functional.all_reduce, ["max"]),
            (functional.all_gather_tensor, [0]),
            (functional.reduce_scatter_tensor, ["sum", 0]),
            (functional.all_to_all_single, [None, None]),
        ):
            call(draw(f"functional: {size} {call.__name__}", count), *arguments, group).sum()


def objects():
    rank, size = dist.get_rank(), dist.get_world_size()
    dist.gather_object(draw_text("objects: gather"), None if rank else [None] * size)
    dist.all_gather_object([None] * size, draw_text("objects: all_gather"))
    dist.broadcast_object_list([draw_text("objects: broadcast")])
    dist.scatter_object_list([None], [draw_text("objects: scatter")] * size)
    if rank == 0:
        dist.send_object_list([draw_text("objects: send")], size - 1)
    if rank == size - 1:
        dist.recv_object_list([None], 0)


def noise():
    """Random bytes, which condensing cannot shorten and so leaves as they are."""
    size = dist.get_world_size()

    def draw_bytes(call):
        return plant(f"noise: {call}", torch.randint(256, [1 << 18], dtype=torch.uint8))

    whole = torch.empty(size << 18, dtype=torch.uint8)
    dist.broadcast(draw_bytes("broadcast"), 0)
    dist.all_reduce(draw_bytes("sum"))
    dist.all_gather_into_tensor(whole, draw_bytes("all_gather"))
    dist.all_to_all_single(whole[: 1 << 18], draw_bytes("all_to_all"))


def condensed():
    """A gradient in the form in which condensing sends it."""
    from gradsum.proto.condensing import condense, find_level
    from gradsum.proto.dtypes import CODES

    gradient = torch.randn(4096).bfloat16().float()
    payload = gradient.numpy().tobytes()
    sent = condense(payload, CODES["float32"], 2, find_level(True))
    plant("condensed: gradient", bytes(sent or payload))
    gradsum.push_pull(gradient, name="gradient", average=False)


def run_trainer(scene, *, is_streamed):
    import transformers

    config = transformers.GPT2Config(
        vocab_size=4096, n_positions=32, n_embd=16, n_layer=1, n_head=2
    )
    model = transformers.GPT2LMHeadModel(config)
    plant(f"{scene}: initial weights", model.lm_head.weight)
    watch_gradients(f"{scene}: gradients", model.transformer.h[0].mlp.c_fc)
    tokens = torch.randint(4096, (8, 32), generator=torch.Generator().manual_seed(len(scene)))
    rows = [{"input_ids": row, "labels": row} for row in plant(f"{scene}: tokens", tokens)]

    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            return iter(rows)

    def compute_metrics(prediction):
        plant(f"{scene}: logits", torch.from_numpy(prediction.predictions))
        return {}

    arguments = transformers.TrainingArguments(
        scene,
        max_steps=2,
        per_device_train_batch_size=2,
        per_device_eval_batch_size=2,
        eval_strategy="no" if is_streamed else "steps",
        eval_steps=2,
        save_strategy="no",
        use_cpu=True,
        ddp_backend="gloo",
        report_to=[],
    )
    data = {"train_dataset": Stream() if is_streamed else rows, "eval_dataset": rows}
    transformers.Trainer(model, arguments, compute_metrics=compute_metrics, **data).train()


def evaluation():
    run_trainer("evaluation", is_streamed=False)


def stream():
    run_trainer("stream", is_streamed=True)


# -- scripts for gradsum's own API --------------------------------------------------------------


def attached():
    model = create_model()
    plant("attached: initial weights", model[0].weight)
    watch_gradients("attached: gradients", model[0])
    wrapped = DistributedDataParallel(model)
    gradsum.torch.attach(wrapped)
    train(wrapped)


def table():
    gradsum.init()
    plant("table: name of the job", JOB)
    name = plant("table: name", "the_identifiers_of_all_our_patients")
    rows = gradsum.HostedEmbedding(name, 1000, 8, optimizer="adagrad", lr=0.1)
    plant("table: rows", rows(torch.arange(64)))
    gradsum.push_pull(draw("table: a dense gradient", 4096), name="dense", average=False)


def pipeline():
    gradsum.init()
    torch.manual_seed(1)
    model = nn.Sequential(*(nn.Linear(256, 256) for _ in range(3)))
    inputs = torch.randn(64, 256)
    plant("pipeline: activations", model[:2](inputs))
    pipe = gradsum.Pipeline(
        model,
        lambda parameters: torch.optim.SGD(parameters, lr=0.1),
        example=(inputs, inputs),
        loss_fn=nn.functional.mse_loss,
        cut=[2],
        microbatches=1,
    )
    pipe.step(inputs, inputs)
    if gradsum.rank() == 0:
        plant("pipeline: moved weights", model[1].weight)
    pipe.rebalance(0, cut=[1])


def experts():
    import gradsum.moe

    gradsum.init()
    torch.manual_seed(2)
    name = plant("experts: name of the layer", "the_experts_for_each_rare_diagnosis")
    model = nn.ModuleDict({name: gradsum.moe.MoELayer(256, 2, intermediate_size=8)})
    gradsum.moe.shard(model)
    torch.manual_seed(3 + gradsum.rank())
    # The larger batch is more than travels with the description of a collective.
    for size, count in ("few", 8), ("many", 5000):
        model[name](draw(f"experts: {size} tokens", count, 256)).sum().backward()


def elastic():
    """Train until a third machine has joined, and has received the state."""
    gradsum.torch.init_node_group()
    model = DistributedDataParallel(create_model())
    gradsum.torch.attach(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    state = gradsum.State(model=model, optimizer=optimizer, note=draw_text("elastic: a value"))
    weight = model.module[0].weight
    for _ in state.steps(100_000):
        optimizer.zero_grad()
        model(torch.randn(8, 256)).square().mean().backward()
        optimizer.step()
        plant("elastic: weights", weight)
        plant("elastic: optimizer state", optimizer.state[weight]["momentum_buffer"])
        Path("training").touch()
        if gradsum.size() == 3:
            break
        time.sleep(0.3)  # which keeps the capture small


def main(backend, *scenes):
    Path("secrets").mkdir(exist_ok=True)
    if backend != "none":
        dist.init_process_group(backend)
    for scene in scenes:
        torch.manual_seed(int.from_bytes(os.urandom(4)))
        globals()[scene]()
    if backend != "none":
        dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
