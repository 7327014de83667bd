"""Fine-tune a pretrained mixture of experts, and print the losses and peak memory as JSON.

A single process is the reference: it loads and trains the model without gradsum.
"""

import json
import resource

import torch
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

import gradsum
import gradsum.moe

MODEL = "ibm-granite/granite-3.1-1b-a400m-instruct"
TEXTS = ["The capital of France is Paris, on the Seine.", "def add(a, b):\n    return a + b"]
STEPS, TOKENS = 3, 8


def main():
    gradsum.init()
    rank, size = gradsum.rank(), gradsum.size()
    if size == 1:
        model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    else:
        config = AutoConfig.from_pretrained(MODEL)
        with torch.device("meta"):
            model = AutoModelForCausalLM.from_config(config, dtype=torch.float32)
        gradsum.moe.shard(model)
        gradsum.load_pretrained(model, MODEL)
    model.eval()  # no dropout
    optimizer = torch.optim.SGD(model.parameters(), lr=5e-5)
    if size > 1:
        optimizer = gradsum.DistributedOptimizer(optimizer, model=model)
    rows = AutoTokenizer.from_pretrained(MODEL)(TEXTS)["input_ids"]
    batch = torch.tensor([row[:TOKENS] for row in rows]).chunk(size)[rank]
    losses = []
    for _ in range(STEPS):
        optimizer.zero_grad()
        loss = model(batch, labels=batch, use_cache=False).loss
        loss.backward()
        optimizer.step()
        losses.append(gradsum.push_pull(loss.detach(), name="loss").item())
    peaks = torch.zeros(size, dtype=torch.int64)
    peaks[rank] = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    peaks = gradsum.push_pull(peaks, average=False, name="peaks").tolist()
    if rank == 0:
        print(json.dumps({"losses": losses, "peak_bytes": max(peaks)}))


if __name__ == "__main__":
    main()
