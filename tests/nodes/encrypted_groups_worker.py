"""Scripts that ask for Gloo in a job with keys. The first argument names the scene."""

import atexit
import hashlib
import os
import socket
import subprocess
import sys
from functools import partial

RANK, SIZE = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])


def call_at_exit():
    """Runs after the exit handlers of torch, ZeroMQ and gradsum."""
    noise = torch.rand(500_000, generator=torch.Generator().manual_seed(0))
    dist.broadcast(copy := noise.clone() if RANK == 0 else torch.zeros_like(noise), 0)
    dist.all_reduce(count := torch.ones(1))
    dist.all_gather_object(ranks := [None] * SIZE, RANK)
    assert torch.equal(copy, noise) and count == SIZE and ranks == list(range(SIZE))
    dist.destroy_process_group()
    print("collectives at exit")


if sys.argv[1] == "launched":
    atexit.register(call_at_exit)

import pytest  # noqa: E402
import torch  # noqa: E402
import torch.distributed as dist  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402

import gradsum.torch  # noqa: E402
from gradsum.errors import UsageError  # noqa: E402

c10d = dist.distributed_c10d


def refused(reason):
    return pytest.raises(UsageError, match=rf"(?s){reason}.*--no-encrypt or GRADSUM_ENCRYPT=0")


def is_encrypted(group):
    return group.name() == "gradsum" and group.parts.sealed is not None


def train(group=None, **options):
    """Return the weights and buffers of a model that starts differently on each rank."""
    torch.manual_seed(RANK)
    layers = torch.nn.Embedding(9, 8, sparse=True), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 1)
    model = DistributedDataParallel(torch.nn.Sequential(*layers), process_group=group)
    gradsum.torch.attach(model, **options)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(3):
        optimizer.zero_grad()
        model(torch.randint(9, (4,))).square().mean().backward()
        optimizer.step()
    return torch.cat([each.flatten() for each in model.state_dict().values()])


def create_second_default(name, rank, size):
    """Create a group as libraries do to reach vLLM."""
    store = dist.FileStore(name, -1)
    arguments = size, rank, [], dist.Backend("gloo"), store
    timeout = dist.default_pg_timeout
    return c10d._new_process_group_helper(*arguments, group_name=name, timeout=timeout)[0]


def launched():
    """Two launchers with two workers each."""
    dist.init_process_group("gloo")
    encrypts = os.environ.get("GRADSUM_ENCRYPT") is None
    assert is_encrypted(dist.group.WORLD) == gradsum.is_initialized() == encrypts
    assert dist.get_backend() == "gloo"
    near, _ = dist.new_subgroups_by_enumeration([[0, 1], [2, 3]])
    far, _ = dist.new_subgroups_by_enumeration([[0, 2], [1, 3]])
    assert near.name() == "gloo" and is_encrypted(far) == encrypts
    results = torch.cat([train(sparse_gradients=True), train(compression="bf16")])
    print(f"result {RANK}", hashlib.sha256(results.detach().numpy()).hexdigest())

    assert create_second_default(f"near{RANK // 2}", RANK % 2, 2).name() == "gloo"
    assert c10d._new_group_with_tag([0, 1], backend="gloo", pg_tag="pt2_compile_pg")
    if encrypts:
        with refused("second default group"):
            create_second_default("far", RANK, SIZE)
        with refused("enable_compiler_collectives"):
            c10d._new_group_with_tag(backend="gloo", pg_tag="pt2_compile_pg")
    else:
        assert create_second_default("far", RANK, SIZE).name() == "gloo"


def children():
    """Two launchers with one worker each, whose default group is gradsum's by name."""
    dist.init_process_group("gradsum")
    assert is_encrypted(dist.new_group(backend="gloo"))
    outside = {name: text for name, text in os.environ.items() if "GRADSUM" not in name}
    if RANK == 0:  # on yet another machine
        server = subprocess.Popen([sys.executable, __file__, "server"], env=outside)
        dist.broadcast(torch.ones(1), group=create_second_default("server", 0, 2), group_src=0)
        assert server.wait(300) == 0
    subprocess.run([sys.executable, __file__, "child"], check=True, timeout=300)
    dist.destroy_process_group()


def server():
    socket.gethostname = lambda: "server"
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    dist.broadcast(torch.ones(1), group=create_second_default("server", 1, 2), group_src=0)


def child():
    with refused("child process"):
        dist.init_process_group("gloo", store=dist.FileStore("child", -1), rank=RANK, world_size=2)


def unlaunched():
    """Two workers that gradsum has not started, as under torchrun or Ray."""
    socket.gethostname = lambda: f"host{RANK}"

    def init_process_group(name):
        dist.init_process_group("gloo", store=dist.FileStore(name, -1), rank=RANK, world_size=2)

    init_process_group("first")
    with refused("GRADSUM_OVERRIDE_BACKEND=1"):
        train()
    train(dist.new_group(backend="gradsum"))  # as under ray.train
    dist.destroy_process_group()

    with refused("a node of their own"):
        gradsum.torch.init_node_group()
    dist.destroy_process_group()

    init_process_group("second")  # attach() has joined the job
    assert is_encrypted(dist.group.WORLD)
    gradsum.shutdown()
    dist.barrier()
    for call in dist.all_reduce, partial(dist.broadcast, src=0):
        with refused("has left the job"):
            call(torch.ones(1))
    dist.destroy_process_group()

    init_process_group("third")
    assert dist.group.WORLD.name() == "gloo"
    dist.barrier()
    dist.destroy_process_group()


globals()[sys.argv[1]]()
