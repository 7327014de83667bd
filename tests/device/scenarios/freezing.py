"""AutoFreeze and the feature cache."""

import pytest
import torch
from torch import nn

import gradsum
from gradsum.errors import UsageError
from tests.device.run import device_scenario
from tests.device.scenarios.ddp import init_native_group


class Encoder(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(64, 64)
        self.layers = nn.ModuleList(nn.Sequential(nn.Linear(64, 64), nn.Tanh()) for _ in range(4))
        self.head = nn.Linear(64, 2)

    def forward(self, input_ids, attention_mask, uses_padding=False):
        hidden = self.embedding(input_ids)
        for layer in self.layers:
            hidden = layer(hidden)
        return self.head((hidden if uses_padding else hidden * attention_mask[..., None]).mean(1))


def make_bert():
    from transformers import BertConfig, BertForSequenceClassification

    sizes = {"vocab_size": 64, "hidden_size": 64, "intermediate_size": 64}
    config = BertConfig(**sizes, num_hidden_layers=3, num_attention_heads=2, return_dict=False)
    return BertForSequenceClassification(config).eval()


def make_batch(run, *seeds):
    """Return two padded samples for each seed."""
    mask = torch.arange(8) < torch.tensor([[8], [5]] * len(seeds))
    ids = torch.cat([run.draw(seed, 2, 8, high=64) for seed in seeds])
    return {"input_ids": ids, "attention_mask": mask.to(run.device, non_blocking=True)}


def distribute(run, model, ddp, fused=None):
    optimizer = torch.optim.SGD(model.parameters(), 0.1, fused=fused)
    if not ddp:
        return model, gradsum.DistributedOptimizer(optimizer, model=model)
    init_native_group(run)
    return gradsum.torch.attach(nn.parallel.DistributedDataParallel(model)), optimizer


@device_scenario(
    schedule={"schedule": {4: 2}},
    schedule_ddp={"schedule": {4: 2}, "ddp": True},
    norms={},
    norms_ddp={"ddp": True},
    norms_scaler={"scales": True},
)
def freezing(run, schedule=None, ddp=False, scales=False):
    model = Encoder().to(run.device)
    model.layers[2][0].weight.data *= 0.1  # this block's gradient is larger than the earlier ones
    model.layers[1][0].weight.data *= 10
    wrapped, optimizer = distribute(run, model, ddp, scales or None)
    freezer = gradsum.AutoFreeze(wrapped, optimizer, every=4, schedule=schedule)
    scaler = torch.amp.GradScaler(run.device.type, enabled=scales)
    for step in range(8):
        is_measured = schedule is None and step % 4 == 3
        name = "freezing_norms" if is_measured else "freezing"
        # Step 3 freezes. DDP then has a new reducer, which reorders its buckets two steps later.
        is_change = step == 3 or (ddp and step == 5)
        with run.budget(None if is_change else name, 1 + scales, step=step):
            optimizer.zero_grad()
            with run.autocast():
                loss = wrapped(**make_batch(run, step)).float().square().mean()
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
    assert freezer.frozen
    return [torch.tensor(freezer.frozen), *model.parameters()]


@device_scenario(optimizer={}, ddp={"ddp": True}, bert={"bert": True}, tolerance=1e-4)
def feature_cache(run, ddp=False, bert=False):
    """The last steps have only hits, only misses, and both."""
    model = (make_bert() if bert else Encoder()).to(run.device)
    wrapped, optimizer = distribute(run, model, ddp)
    cache = gradsum.FeatureCache(model, run.folder / "features", adaptive=False)
    gradsum.AutoFreeze(wrapped, optimizer, schedule={1: 2}, cache=cache)
    for step, seeds in enumerate([(0, 1), (0, 1), (0, 1), (1, 0), (2, 3), (3, 4), (4, 2)]):
        # transformers itself reads the mask, to see whether the batch has any padding.
        with run.budget("feature_cache" if step > 2 else None, 1 + bert):
            optimizer.zero_grad()
            with run.autocast():
                output = wrapped(**make_batch(run, *seeds))
            (output[0] if bert else output).float().sub(1).square().mean().backward()
            optimizer.step()
    assert (cache.stats.hits, cache.stats.misses) == (14, 10), cache.stats
    cache.close()
    return [p for name, p in model.named_parameters() if name.endswith("weight")]


def make_frozen(run):
    model = Encoder().to(run.device)
    model.embedding.requires_grad_(False)
    model.layers[:2].requires_grad_(False).eval()
    return model


@device_scenario(next_pass={"then": "run"}, close={"then": "close"}, save={"then": "save"})
def cached_padding(run, then):
    """A loss that begins to use padding is reported, even if no other pass follows."""
    model, batch = make_frozen(run), make_batch(run, 0)
    cache = gradsum.FeatureCache(model, run.folder / f"features{run.rank}", adaptive=False)
    for _ in range(2):
        model(**batch).sum().backward()
    with pytest.raises(UsageError, match="padded positions"):
        model(**batch, uses_padding=True).sum().backward()
        {"close": cache.close, "save": model.state_dict, "run": lambda: model(**batch)}[then]()
    output = model(**batch, uses_padding=True)
    cache.close()
    return [output]


@device_scenario()
def cache_is_complete_after_close(run):
    model, batch = make_frozen(run), make_batch(run, 0)
    for hits in 0, 2:
        cache = gradsum.FeatureCache(model, run.folder / "features", ignore_padding=True)
        output = model(**batch)
        cache.close()
        assert cache.stats.hits == hits
    return [output]


class Noise(nn.Module):
    def forward(self, hidden):
        return hidden + torch.rand_like(hidden)


@device_scenario()
def cache_keeps_the_generator(run):
    """The trial run of a random block does not change the numbers that it then draws."""
    model, batch = make_frozen(run), make_batch(run, 0)
    model.layers[0].append(Noise().eval())
    torch.manual_seed(1)
    expected = model(**batch)
    cache = gradsum.FeatureCache(model)
    torch.manual_seed(1)
    assert torch.equal(model(**batch), expected)
    cache.close()
    return [torch.tensor(cache.stats.hits)]
