"""Six ranks under two launchers, with a relay. Each rank prints its results as JSON."""

from __future__ import annotations

import json

import torch
import torch.distributed as dist
from torch import nn

import gradsum
import gradsum.torch
from tests.promises.models import flatten, make_blocks, make_mlp, make_sgd, train
from tests.promises.program_rank import encode
from tests.promises.v0_4_0.data.bits import digest, make_noise, summarize
from tests.promises.v0_4_0.data.over_tcp import FLOATS, make_special_values
from tests.promises.v0_4_0.data.sharded import flatten_shards, shard
from tests.support.process_groups import KEPT


def sum_divided_gradients():
    """Sum gradients of autocast that were divided by the number of ranks, as DDP does."""
    results = []
    for scale in (1.0, 2.0**-118, 2.0**100):
        gradient = (make_noise(gradsum.rank(), 50_000).bfloat16() * scale).float()
        divided = gradient / gradsum.size(), gradient * (1 / gradsum.size())
        results += [digest(gradsum.push_pull(each, False, "divided")) for each in divided]
    return results


def average_special_values():
    return [digest(gradsum.push_pull(make_special_values(t), name=str(t))) for t in FLOATS]


def compress():
    gradient = make_noise(gradsum.rank(), 50_000)
    forms = "bf16", "int8", "topk:0.1"
    return [summarize(gradsum.push_pull(gradient, name=f, compression=f)) for f in forms]


def train_replicas():
    model = nn.parallel.DistributedDataParallel(make_mlp(gradsum.rank()))
    gradsum.torch.attach(model)
    train(model, make_sgd(model), range(3))
    return flatten(model)


def train_shards():
    model = gradsum.torch.attach(shard(make_blocks()))
    train(model, make_sgd(model), range(4))
    return flatten_shards(model)


def main():
    gradsum.torch.init_node_group("gloo")
    KEPT.append(dist.group.WORLD)
    programs = [sum_divided_gradients, average_special_values, compress, train_replicas]
    if torch.__version__ >= "2.7":  # for attach() of FSDP2
        programs.append(train_shards)
    results = {"rank": gradsum.rank()} | {each.__name__: encode(each()) for each in programs}
    print(json.dumps(results), flush=True)


if __name__ == "__main__":
    torch.set_num_threads(1)
    main()
