"""One rank that fine-tunes distilgpt2 over Gloo and over gradsum, and compares the weights.

Arguments: the precision (float32 or bf16). Rank 0 prints the results of all ranks as JSON.
"""

import copy
import json
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from transformers import AutoModelForCausalLM, AutoTokenizer

import gradsum
import gradsum.torch
from gradsum import config
from gradsum.deploy.inspect.status import fetch_status

MODEL = "distilbert/distilgpt2"
TEXT = Path(__file__).parents[2] / "LICENSE"
STEPS, TOKENS = 4, 6  # few tokens: most processors emulate bf16 slowly


def finetune(pretrained, batches, style, autocast):
    """Train a copy of the model and return its parameters."""
    torch.manual_seed(gradsum.rank())  # the same dropout masks in every style
    model = copy.deepcopy(pretrained).train()
    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-5)
    if style == "optimizer":
        optimizer = gradsum.DistributedOptimizer(optimizer, model.named_parameters())
    else:
        model = DistributedDataParallel(model)
    if style == "attach":
        gradsum.torch.attach(model)
    for batch in batches:
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.bfloat16, enabled=autocast):
            loss = model(input_ids=batch, labels=batch).loss
        loss.backward()
        optimizer.step()
    return [parameter.detach() for parameter in model.parameters()]


def measure_distance(ours, theirs):
    """Return the largest difference between two lists of parameters, or NaN."""
    return (
        torch.stack([(a - b).abs().max() for a, b in zip(ours, theirs, strict=True)]).max().item()
    )


def main(autocast):
    pretrained = AutoModelForCausalLM.from_pretrained(MODEL)
    tokens = AutoTokenizer.from_pretrained(MODEL)(" ".join(TEXT.read_text().split()[:500]))
    gradsum.init()
    dist.init_process_group("gloo")
    rank, size = gradsum.rank(), gradsum.size()
    data = torch.tensor(tokens["input_ids"][: size * STEPS * TOKENS])
    batches = data.view(size, STEPS, 1, TOKENS)[rank]
    expected = finetune(pretrained, batches, "gloo", autocast)
    distances = {"pretrained": measure_distance(pretrained.parameters(), expected)}
    for style in ("attach", "optimizer"):
        distances[style] = measure_distance(
            finetune(pretrained, batches, style, autocast), expected
        )
    ranks = [None] * size
    dist.all_gather_object(ranks, distances)
    if rank == 0:
        members = fetch_status(config.load({}, os.environ), 60.0)["members"]
        sent = STEPS * sum(parameter.nbytes for parameter in expected)
        print(json.dumps({"ranks": ranks, "members": members, "bytes_per_style": sent}))
    gradsum.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1] == "bf16")
