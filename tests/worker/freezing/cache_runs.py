"""Compares a model that has a feature cache with one that has none."""

import collections
import copy

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

ROWS = collections.deque()  # the batch size of each call of a frozen block
record_rows = ROWS.extend  # a block that named the deque would not be cached


class Block(nn.Module):
    def __init__(self, extra=None):
        super().__init__()
        self.linear, self.scale, self.extra = nn.Linear(8, 8), 1.0, extra
        self.register_buffer("shift", torch.zeros(8))

    def forward(self, x, mask):
        record_rows([] if self.training else [len(x)])
        x = self.linear(x + pool(x, mask)[:, None]).tanh() * self.scale + self.shift + x
        return (self.extra(self, x) if self.extra else x), None


def pool(x, mask):
    return (x * mask[..., None]).sum(1) / mask.sum(1, keepdim=True)


class Encoder(nn.Module):
    def __init__(self, extra=None, seed=0):
        super().__init__()
        torch.manual_seed(seed)
        self.embedding = nn.Embedding(99, 8).requires_grad_(False)
        self.layers = nn.ModuleList(Block(extra if i == 1 else None) for i in range(7))
        self.layers[:3].requires_grad_(False).eval()

    def forward(self, input_ids, attention_mask, mode=None):
        x, kept = self.embedding(input_ids), []
        for layer in self.layers:
            if mode == "checkpoint":
                x = checkpoint(layer, x, attention_mask, use_reentrant=False)[0]
            else:
                x = layer(x * 0.5 if mode == "between" else x, attention_mask)[0]
            kept += [x] if mode == "keep" else []
        x = sum(kept, x)
        return x.mean(1) if mode == "unmasked" else pool(x, attention_mask)


def make_batches(seed, count=12, left=False, device="cpu", size=4):
    generator = torch.Generator().manual_seed(0)
    ids = torch.randint(1, 99, (99, 9), generator=generator)
    for rows in torch.randperm(count, generator=generator.manual_seed(seed)).split(size):
        mask = (torch.arange(max(rows % 7) + 3) < rows[:, None] % 7 + 3).long()
        batch = {"input_ids": ids[rows, : mask.shape[1]] * mask, "attention_mask": mask}
        yield {name: (t.flip(1) if left else t).to(device) for name, t in batch.items()}


def compare(model, batches, tolerance=1e-5, **options):
    """Assert equal outputs and gradients, and return the samples times frozen blocks computed."""
    reference, computed = copy.deepcopy(model), 0
    for batch in batches:
        results = []
        for module in reference, model:
            ROWS.clear()
            torch.default_generator.manual_seed(0)
            module.zero_grad()
            output = module(**batch, **options)
            logits = getattr(output, "logits", output)
            if logits.requires_grad:
                logits.mean().backward()
            results.append((output, [p.grad for p in module.parameters() if p.grad is not None]))
        torch.testing.assert_close(*results, atol=tolerance, rtol=tolerance)
        computed += sum(ROWS)
    return computed
