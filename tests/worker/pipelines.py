"""Trains a Pipeline, and one process on the global batch, with the same script."""

import copy

import torch
from torch import nn
from torch.nn import functional as F

from gradsum.worker.elastic.checkpoint.state_dict import gather_state_dict
from gradsum.worker.model_parallel.pipeline.pipeline import Pipeline


def make_mlp():
    torch.manual_seed(0)
    hidden = (nn.Sequential(nn.Linear(8, 8), nn.Tanh()) for _ in range(3))
    return nn.Sequential(nn.Linear(4, 8), nn.ReLU(inplace=True), *hidden, nn.Linear(8, 3))


def make_points(sizes=(11, 12, 3, 1, 9)):
    torch.manual_seed(1)
    return [(torch.randn(size, 4), torch.randint(3, (size,))) for size in sizes]


class LanguageModel(nn.Module):
    """Has tied weights, and shifts its labels."""

    def __init__(self, width=8):
        super().__init__()
        torch.manual_seed(0)
        self.embedding = nn.Embedding(16, width)
        self.layers = nn.ModuleList(
            nn.Sequential(nn.Linear(width, width), nn.Tanh()) for _ in range(4)
        )
        self.head = nn.Linear(width, 16)
        self.head.weight = self.embedding.weight

    def forward(self, input_ids, attention_mask, labels=None):
        hidden = self.embedding(input_ids)
        for layer in self.layers:
            hidden = layer(hidden)
        output = {"logits": (logits := self.head(hidden))}
        if labels is not None:
            output["loss"] = F.cross_entropy(logits[:, :-1].flatten(0, 1), labels[:, 1:].flatten())
        return output


def make_texts(sizes=(11, 12, 3, 1, 9)):
    """Lengths change. Only later batches have padding, and samples without any label."""
    torch.manual_seed(1)
    batches = []
    for step, size in enumerate(sizes):
        length = 5 + step % 4
        ids = torch.randint(1, 16, (size, length))
        mask = torch.arange(length) < (torch.randint(2, length, (size, 1)) if step else ids + 9)
        labels = ids.masked_fill(~mask, -100)
        labels[1 : 1 + step % 4] = -100
        batches.append({"input_ids": ids, "attention_mask": mask.long(), "labels": labels})
    return batches


def make_sgd(parameters):
    return torch.optim.SGD(parameters, lr=0.05, momentum=0.5, weight_decay=0.01)


def call(function, batch):
    return function(**batch) if isinstance(batch, dict) else function(*batch)


def shard(pipe, batch):
    """The first of two pipelines gets a third of the samples."""

    def take(tensor):
        return tensor.tensor_split([len(tensor) // 3][: pipe.replicas - 1])[pipe.replica]

    if isinstance(batch, dict):
        return {name: take(tensor) for name, tensor in batch.items()}
    return tuple(map(take, batch))


def make_pipe(client, model, example, **options):
    options = {"microbatches": 3, "device": "cpu", **options}
    return Pipeline(client, copy.deepcopy(model), make_sgd, example=example, **options)


def train_whole(model, batches, loss_fn=None, max_grad_norm=None, scaler=None, dtype=None, **_):
    model, losses = copy.deepcopy(model), []
    optimizer = make_sgd(model.parameters())
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
    scaler = torch.amp.GradScaler("cpu", enabled=scaler is not None, **scaler or {})
    for batch in batches:
        optimizer.zero_grad()
        with torch.autocast("cpu", dtype, dtype is not None):
            loss = loss_fn(model(batch[0]), batch[1]) if loss_fn else model(**batch)["loss"]
        scaler.scale(loss).backward()
        if max_grad_norm:
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), max_grad_norm)
        scaler.step(optimizer)
        scaler.update()
        scheduler.step()
        losses.append(loss.item())
    return dict(model.state_dict()), losses, scaler.get_scale()


def train_pipe(client, model, batches, scaler=None, dtype=None, device="cpu", **options):
    scaler = torch.amp.GradScaler(device, enabled=scaler is not None, **scaler or {})
    pipe = make_pipe(client, model, batches[0], scaler=scaler, device=device, **options)
    scheduler, losses = torch.optim.lr_scheduler.ExponentialLR(pipe.optimizer, 0.95), []
    with torch.autocast(device, dtype, dtype is not None):  # its cache must not outlive a step
        for batch in batches:
            call(pipe.evaluate, shard(pipe, batch))
            losses.append(call(pipe.step, shard(pipe, batch)).item())
            scheduler.step()
    return dict(gather_state_dict(client, pipe.model, False)), losses, scaler.get_scale()


def assert_same(found, expected, tolerance=1e-5):
    torch.testing.assert_close(found, expected, atol=tolerance, rtol=0, equal_nan=True)
