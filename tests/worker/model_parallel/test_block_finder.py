"""The block finder, and how Pipeline, AutoFreeze and FeatureCache use its candidates."""

import copy
import logging

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from gradsum.errors import GradsumError, UsageError
from gradsum.worker.freezing.feature_cache import FeatureCache
from gradsum.worker.model_parallel.blocks import find_candidates
from gradsum.worker.model_parallel.pipeline.pipeline import Pipeline
from tests.worker.freezing.helpers import Block, assert_equal, auto_freeze
from tests.worker.naive import NaiveCluster


class Backbone(nn.Module):
    def __init__(self, depth=4):
        super().__init__()
        self.embedding = nn.Embedding(16, 8)
        self.layers = nn.ModuleList(Block(9, 0.0) for _ in range(depth))

    def forward(self, ids):
        hidden = self.embedding(ids)
        for layer in self.layers:
            hidden = layer(hidden)
        return hidden


def wrapped(depth=4):
    torch.manual_seed(0)
    return nn.Sequential(Backbone(depth), nn.Linear(8, 16))


def mlp(*widths):
    pairs = zip(widths, widths[1:], strict=False)
    return nn.Sequential(*(m for a, b in pairs for m in (nn.Linear(a, b), nn.ReLU())))


def stage(depth):
    return nn.Sequential(*(Block(1, 0.0) for _ in range(depth)))


def holder(**children):
    return nn.ModuleDict(children)


IDS = torch.arange(8)


def train(model, optimizer, steps):
    for step in range(steps):
        optimizer.zero_grad()
        F.cross_entropy(model(IDS), IDS + step % 8).backward()
        optimizer.step()


def list_warnings(caplog):
    return [r.getMessage() for r in caplog.records if r.levelno >= logging.WARNING]


@pytest.mark.parametrize(
    ("make", "expected"),
    [
        (wrapped, ("", "0.layers", [])),
        (lambda: holder(net=wrapped()), ("net", "net.0.layers", [])),
        (lambda: nn.Sequential(wrapped()), ("", "0.0.layers", [])),
        (lambda: nn.Sequential(nn.Embedding(999, 8), stage(3), mlp(8, 8, 2)), ("", "1", [])),
        (lambda: nn.Sequential(mlp(8, 8, 8, 8), nn.Linear(8, 2)), ("", "0", [])),
        (
            lambda: nn.Sequential(holder(layer1=stage(2), layer2=stage(2)), nn.Linear(8, 2)),
            ("", "0.layer1,0.layer2", []),
        ),
        (lambda: nn.Sequential(stage(2), stage(3), stage(6), nn.Linear(8, 2)), ("", "", [])),
        (lambda: nn.Sequential(mlp(8, 8, 8, 8), mlp(8, 2, 2, 2)), ("", "", [])),
        (lambda: nn.Sequential(nn.Linear(8, 8), holder(experts=stage(4))), ("", "", [])),
        (lambda: holder(body=stage(4), head=mlp(8, 8, 2)), ("body", "body", [])),
        (lambda: holder(a=Backbone(2), b=Backbone(9)), ("b.layers", "b.layers", ["a.layers"])),
        (lambda: holder(user=mlp(8, 8, 8), item=mlp(8, 8, 8)), ("user", "user", ["item"])),
        (
            lambda: nn.Sequential(holder(query=wrapped(), document=wrapped())),
            ("", "0.query.0.layers", ["0.document.0.layers"]),
        ),
        (lambda: nn.Sequential(Backbone(), holder(x=stage(2))), ("", "", ["0.layers", "1.x"])),
    ],
)
def test_the_candidate_blocks_are_found(make, expected):
    assert find_candidates(make()) == expected


def test_a_freezer_looks_through_a_wrapper_and_logs_once(caplog, tmp_path):
    caplog.set_level(logging.INFO, "gradsum.worker")
    model, reference = wrapped(), wrapped()
    optimizer, by_hand = (torch.optim.SGD(m.parameters(), 0.1) for m in (model, reference))
    freezer = auto_freeze(model, optimizer, schedule=[2], cache=tmp_path)
    train(model, optimizer, 2), train(model, optimizer, 3)
    freezer.close()
    train(reference, by_hand, 2)
    nn.ModuleList([reference[0].embedding, reference[0].layers[:2]]).requires_grad_(False)
    train(reference, by_hand, 3)
    assert_equal(model.state_dict(), reference.state_dict(), 1e-6)
    assert freezer.cache.stats.hits == 16
    assert caplog.text.count("blocks='0.layers'") == 1 and not list_warnings(caplog)


def test_a_schedule_that_fits_the_wrapper_keeps_its_meaning(caplog):
    optimizer = torch.optim.SGD((model := wrapped()).parameters(), 0.1)
    auto_freeze(model, optimizer, schedule=[1])
    train(model, optimizer, 2)
    assert not any(p.requires_grad for p in model[0].parameters())
    assert "blocks='0.layers'" in list_warnings(caplog)[0]


@pytest.mark.parametrize("depth", [2, 4])
@pytest.mark.parametrize("blocks", ["", None])
def test_a_saved_state_keeps_its_blocks(blocks, depth):
    optimizer = torch.optim.SGD((model := wrapped(depth)).parameters(), 0.1)
    freezer = auto_freeze(model, optimizer, schedule="geometric", blocks=blocks)
    train(model, optimizer, 2)
    second = auto_freeze(resumed := wrapped(depth), schedule="geometric")
    second.load_state_dict(freezer.state_dict())
    assert second.state_dict() == freezer.state_dict()
    flags = [[p.requires_grad for p in each.parameters()] for each in (model, resumed)]
    assert flags[0] == flags[1] and sum(flags[0]) == (2 if blocks == "" else 2 + depth)


def test_the_features_of_a_whole_backbone_still_hit(tmp_path):
    for blocks, hits in ("", 0), (None, 8):
        (model := wrapped())[0].requires_grad_(False).eval()
        cache = FeatureCache(model, tmp_path, blocks=blocks)
        model(IDS[:, None])
        cache.close()
        assert cache.stats.hits == hits


class Towers(nn.Module):
    def __init__(self, is_listed):
        super().__init__()
        towers = {"query": Backbone(), "document": Backbone()}
        self.towers = nn.ModuleList(towers.values()) if is_listed else nn.ModuleDict(towers)

    def forward(self, ids):
        return torch.cat([tower(ids) for tower in self.towers.children()], 1)


@pytest.mark.parametrize("is_listed", [False, True])
def test_two_towers_are_named(is_listed, caplog):
    optimizer = torch.optim.SGD((model := Towers(is_listed)).parameters(), 0.1)
    auto_freeze(model, optimizer, schedule=[1])
    if is_listed:  # the towers themselves would be the blocks, but run side by side
        with pytest.raises(UsageError, match="do not run one after another") as caught:
            train(model, optimizer, 2)
        message = str(caught.value)
    else:
        train(model, optimizer, 2)
        (message,) = list_warnings(caplog)
    assert all(f"'towers.{name}.layers'" in message for name in model.towers._modules)


@pytest.mark.parametrize(
    ("size", "cut", "path"),
    [(2, None, ""), (2, [1], ""), (2, [3], "0.layers"), (3, None, "0.layers")],
)
def test_a_pipeline_looks_through_a_wrapper_only_if_it_must(size, cut, path):
    def script(client):
        pipe = Pipeline(
            client,
            copy.deepcopy(model),
            lambda parameters: torch.optim.SGD(parameters, 0.1),
            example=(IDS, IDS),
            loss_fn=F.cross_entropy,
            cut=cut,
            device="cpu",
        )
        pipe.step(IDS, IDS)
        return pipe._info.path, pipe.step(IDS, IDS).item()

    model = wrapped()
    results = NaiveCluster(size).run(script)
    train(model, torch.optim.SGD(model.parameters(), 0.1), 1)
    assert results == [(path, pytest.approx(F.cross_entropy(model(IDS), IDS).item()))] * size


def test_a_refused_pipeline_names_the_other_candidates():
    def script(client):
        options = {"example": (IDS, IDS), "loss_fn": F.cross_entropy, "cut": [9], "device": "cpu"}
        model = Towers(False)
        model.forward = lambda ids: model.towers.document(ids)
        Pipeline(client, model, torch.optim.SGD, **options)

    with pytest.raises(GradsumError, match=r"blocks='towers\.document\.layers'"):
        NaiveCluster(2).run(script)
