"""A small model with the experts interface, and helpers for tests that shard it."""

import copy
import functools
import threading

import torch
from torch import nn
from torch.testing import assert_close

from gradsum.worker.features.components import Resource
from gradsum.worker.model_parallel.moe import shard
from gradsum.worker.tensors.holders import get_holders
from tests.worker.naive import NaiveCluster

WIDTH = 5  # odd, so that packed rows need padding
_host = threading.local()
_find_machine = shard.machine


class Experts(nn.Module):
    """A loop that skips idle experts, like Hugging Face's eager implementation."""

    def __init__(self, count):
        super().__init__()
        self.num_experts = count
        self.weight = nn.Parameter(torch.randn(count, WIDTH, WIDTH) / 2)
        self.post_expert_norm = nn.Identity()

    def forward(self, hidden, top_k_index, top_k_weights):
        output = torch.zeros_like(hidden)
        for expert in range(self.num_experts):
            token, slot = torch.where(top_k_index == expert)
            if len(token):
                rows = self.post_expert_norm((hidden[token] @ self.weight[expert]).tanh())
                output.index_add_(0, token, (rows * top_k_weights[token, slot, None]).to(output))
        return output


class Block(nn.Module):
    def __init__(self, experts, top_k):
        super().__init__()
        self.gate, self.experts, self.top_k = nn.Linear(WIDTH, experts), Experts(experts), top_k
        self.register_buffer("bias", torch.zeros(experts))

    def forward(self, x):
        scores = self.gate(x).sigmoid()
        index = (scores + self.bias).topk(self.top_k).indices
        return self.experts(x, index, scores.gather(1, index)).add_(x)


def make_model(experts=4, top_k=2):
    torch.manual_seed(0)
    return nn.Sequential(Block(experts, top_k), Block(experts, top_k))


def local_rows(whole, part):
    """Return the rows of ``whole`` that correspond to the sharded tensor ``part``."""
    holders = get_holders(part)
    return whole[slice(*holders.rows[:2])] if holders and holders.rows else whole


def shard_on(hosts, client, model, replicas=1, **options):
    """Shard as if rank ``r`` ran on the machine ``hosts[r]``. Other threads are not affected."""
    shard.machine = lambda: getattr(_host, "name", None) or _find_machine()
    _host.name = hosts[client.session.rank]
    shard.shard_model(client, model, replicas, **options)


def run_ranks(size, work):
    clients = []
    try:
        return NaiveCluster(size).run(lambda client: clients.append(client) or work(client))
    finally:
        for client in clients:
            for each in client.features.select(Resource):
                each.abort()


def compare(model, tokens, replicas=1, call=None, input_grad=None, atol=1e-6, hosts=None):
    """Compare outputs and all gradients with one process; rank r has ``tokens[r]`` tokens."""
    call = call or (lambda model, x: model(x))
    dtype = next(model.parameters()).dtype
    x, grad = torch.randn(2, sum(tokens), WIDTH, dtype=dtype)
    grad = grad / 8
    input_grad = input_grad or [True] * len(tokens)
    close = functools.partial(assert_close, atol=atol, rtol=0)
    parts = [copy.deepcopy(model) for _ in tokens]
    expected = call(model, x.requires_grad_())
    expected.backward(grad)

    def work(client):
        rank = client.session.rank
        if hosts:
            shard_on(hosts, client, parts[rank], replicas, by_machine=True)
        else:
            shard.shard_model(client, parts[rank], replicas)
        own = x.detach().split(tokens)[rank].requires_grad_(input_grad[rank])
        output = call(parts[rank], own)
        output.backward(grad.split(tokens)[rank])
        close(output, expected.split(tokens)[rank])
        if own.requires_grad:
            close(own.grad, x.grad.split(tokens)[rank])

    run_ranks(len(tokens), work)
    for name, whole in model.named_parameters():
        total = torch.zeros_like(whole)
        for part in parts:
            if (own := dict(part.named_parameters()).get(name)) is not None:
                assert (own.grad is None) == (whole.grad is None), name
                local_rows(total, own).add_(0 if own.grad is None else own.grad)
        if whole.grad is not None:
            close(total, whole.grad)
    return parts
