"""What AutoFreeze has frozen stays frozen, is equal on all ranks, and is released by close()."""

import copy
import pickle
from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional as F
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from gradsum.worker.calls import join_call
from gradsum.worker.data_parallel.optimizer.distributed import wrap
from gradsum.worker.elastic.checkpoint.state_dict import gather_state_dict
from tests.worker.freezing.helpers import (
    Encoder,
    assert_equal,
    auto_freeze,
    freeze_by_hand,
    make_adamw,
    make_batch,
    train,
    train_by_hand,
)
from tests.worker.freezing.rank_runs import (
    make_gloo_group,
    make_pipe,
    run_ranks,
    set_up,
    train_pipe,
)
from tests.worker.naive import NaiveCluster

pytestmark = pytest.mark.filterwarnings("ignore:`broadcast_buffers` is deprecated")


@pytest.fixture(autouse=True)
def capture_only_warnings(caplog):
    caplog.set_level("WARNING")


def distribute(way, client, model, optimizer, store):
    if way == "DDP":
        group = make_gloo_group(store, client.session.rank)
        return DistributedDataParallel(model, process_group=group, broadcast_buffers=False)
    wrap(client, optimizer, model=model)
    return model


@pytest.mark.usefixtures("gloo")
@pytest.mark.parametrize("way", ["DistributedOptimizer", "DDP", "unhooked"])
def test_other_code_cannot_unfreeze_blocks(way, caplog):
    def script(client, model, rank):
        model, optimizer, _ = set_up(model, client=client)
        forward = distribute(way, client, model, optimizer, store)
        for step in range(7):
            model.requires_grad_(True)
            for module in model.modules():
                module.training = True
                if way == "unhooked" and step > 1:  # as under torch.compile
                    for hook in module._forward_pre_hooks.values():
                        hook.function = None
            train(forward, optimizer, [step], rank)
        assert not model.layers[2].dropout.training and not model.position.requires_grad
        return model.state_dict()

    caplog.set_level("INFO", "gradsum.worker")
    store = dist.HashStore()
    assert_equal(run_ranks(script), [train_by_hand(Encoder(), 2)] * 2)
    assert "WARNING" not in caplog.text
    assert caplog.text.count("call close() first") == 2


def test_unfreezing_before_a_recomputation_changes_nothing():
    model = Encoder(tie="shared")
    for layer in model.layers:
        layer._compiled_call_impl = partial(checkpoint, layer._call_impl, use_reentrant=False)
    model, optimizer, _ = set_up(model, schedule=[2])
    train(model, optimizer, range(2))
    loss = model(*make_batch(0))
    model.requires_grad_(True)
    loss.backward()
    assert model.layers[0].linear.weight.grad is None


def test_a_module_that_is_added_to_a_frozen_block_is_frozen():
    model, optimizer, _ = set_up(schedule=[2])
    train(model, optimizer, range(2))
    model.layers[1].linear = nn.Sequential(model.layers[1].linear)
    model.layers[1].linear[0].adapter = added = nn.Linear(8, 8)
    train(model, optimizer, [2])
    assert not added.training and not added.weight.requires_grad


def with_norms():
    model = Encoder()
    for layer in model.layers:
        layer.dropout = nn.BatchNorm1d(8)
    return model


@pytest.mark.usefixtures("gloo")
@pytest.mark.parametrize("way", ["DistributedOptimizer", "DDP"])
def test_frozen_buffers_are_those_of_the_first_rank(way):
    def script(client, model, rank, count):
        model, optimizer, _ = set_up(model, client=client, schedule=[count])
        train(distribute(way, client, model, optimizer, store), optimizer, range(2), rank)
        return [dict(layer.named_buffers()) for layer in model.layers]

    store = dist.HashStore()
    first, second = run_ranks(lambda *args: script(*args, 0), with_norms())
    store = dist.HashStore()
    found = run_ranks(lambda *args: script(*args, 3), with_norms())
    assert_equal(found, [first, first[:3] + second[3:]])


def test_buffers_are_equalized_without_a_rank_that_ran_out_of_data():
    def script(client, model, rank):
        model, optimizer, _ = set_up(model, client=client, schedule=[2])
        wrap(client, optimizer, model=model)
        train(model, optimizer, range(3 if rank else 1), rank)
        mean = model.layers[1].dropout.running_mean.clone()
        join_call.join(client, ())
        return mean

    _, second, third = run_ranks(script, with_norms(), NaiveCluster(3))
    assert second.any() and torch.equal(second, third)


def test_the_replicas_of_a_pipeline_have_equal_frozen_buffers():
    def script(client, model, _):
        auto_freeze(pipe := make_pipe(client, model, stages=1), client=client, schedule=[2])
        train_pipe(pipe, range(3))
        gather_state_dict(client, pipe.model, False)
        return dict(pipe.model.layers[:2].named_buffers())

    assert_equal(*run_ranks(script, with_norms()))


def test_close_leaves_nothing_in_the_model(tmp_path):
    def describe(model):
        return [
            {k: len(v) if "hooks" in k else 0 for k, v in vars(m).items()} for m in model.modules()
        ]

    model, optimizer, freezer = set_up(cache=tmp_path)
    train(model, optimizer, range(3))
    snapshot = copy.deepcopy(model)
    freezer.close()
    assert describe(model) == describe(Encoder())
    assert b"gradsum" not in pickle.dumps(model)
    for each in (model, snapshot):
        assert [layer.training for layer in each.train().layers] == [False] * 2 + [True] * 4
        each.layers[1].requires_grad_(True)
        assert [layer.dropout.training for layer in each.train().layers[:2]] == [False, True]
        assert all(module.training for module in each.requires_grad_(True).train().modules())


def test_blocks_that_are_unfrozen_after_train_leave_eval_mode(caplog):
    model, optimizer, freezer = set_up()
    train(model, optimizer, range(3))
    freezer.close()
    model.requires_grad_(True)(*make_batch(0)).backward()
    optimizer.step()
    assert all(module.training for module in model.modules())
    assert not caplog.text


@pytest.mark.usefixtures("gloo")
@pytest.mark.parametrize("way", ["DistributedOptimizer", "DDP"])
def test_blocks_that_are_unfrozen_after_close_are_averaged_again(way):
    def script(client, model, rank):
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        freezer = auto_freeze(model, optimizer, client=client, schedule=[1, 2])
        forward = distribute(way, client, model, optimizer, store)
        train(forward, optimizer, range(4), rank)
        freezer.close()
        train(forward, optimizer, [4], rank)
        model.requires_grad_(True)
        train(forward, optimizer, [5, 6], rank)
        return model.state_dict()

    store, reference = dist.HashStore(), Encoder()
    optimizer = torch.optim.SGD(reference.parameters(), 0.1)
    for step, count in enumerate([0, 0, 1, 1, 2, 0, 0]):
        reference.requires_grad_(True).zero_grad()
        if count:
            freeze_by_hand(reference, count)
        (sum(reference(*make_batch(step, rank)) for rank in range(2)) / 2).backward()
        optimizer.step()
    assert_equal(run_ranks(script), [reference.state_dict()] * 2, 1e-6)


class Tagger(nn.Module):
    def __init__(self, is_nested):
        super().__init__()
        torch.manual_seed(0)
        self.embedding = nn.Embedding(16, 8)
        layer = nn.TransformerEncoderLayer(8, 2, 8, 0.0, batch_first=True)
        self.encoder = nn.TransformerEncoder(layer, 3, enable_nested_tensor=is_nested)

    def forward(self, ids, labels):
        mask = torch.arange(4) > torch.tensor([[1], [3]])
        hidden = self.encoder(self.embedding(ids.view(2, 4)), src_key_padding_mask=mask)
        return F.cross_entropy(hidden[:, 0], labels[:2] % 8)


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested")
def test_a_transformer_encoder_trains_with_frozen_first_layers():
    results = []
    for is_nested in (False, True):
        model, optimizer, freezer = set_up(Tagger(is_nested), schedule=[1, 2])
        train(model, optimizer, range(5))
        with torch.no_grad():
            losses = [model.train(mode)(*make_batch(0)) for mode in (True, False)]
        freezer.close()
        train(model, optimizer, [5])
        assert model.requires_grad_(True).train().encoder.use_nested_tensor == is_nested
        results.append((losses, model.state_dict()))
    assert_equal(*results, 1e-5)


class Twice(nn.Module):
    def __init__(self, is_recurrent):
        super().__init__()
        self.net, self.bridge, self.is_recurrent = Encoder(), nn.Linear(8, 8), is_recurrent

    def encode(self, hidden):
        for layer in self.net.layers:
            hidden = layer(hidden)
        return hidden

    def forward(self, ids, labels):
        first = self.bridge(self.encode(self.net.embedding(ids)))
        second = self.encode(first if self.is_recurrent else self.net.embedding(labels))
        return F.cross_entropy(self.net.head(first * second), labels)


@pytest.mark.parametrize("is_recurrent", [False, True])
def test_the_stem_of_blocks_that_run_twice(is_recurrent, caplog):
    model, optimizer, _ = set_up(Twice(is_recurrent), schedule=[2])
    train(model, optimizer, range(3))
    assert not model.net.embedding.weight.requires_grad and not model.net.embedding.training
    assert model.bridge.weight.requires_grad and model.bridge.training and not caplog.text


class Pretrained(Encoder):
    def get_input_embeddings(self):
        return self.embedding


class Prompted(nn.Module):
    """Adds a new part with a gradient of a chosen size to a backbone's embeddings."""

    def __init__(self, gain, is_inside=False):
        super().__init__()
        self.net, self.gain = Pretrained(), gain
        owner = self.net if is_inside else self
        owner.projector = vars(self)["part"] = nn.Sequential(nn.Linear(8, 8), nn.Dropout(0.0))
        nn.init.zeros_(self.part[0].weight), nn.init.zeros_(self.part[0].bias)

    def forward(self, ids, labels):
        hidden = self.net.embedding(ids) + self.gain * self.part(torch.eye(8))
        for layer in self.net.layers:
            hidden = layer(hidden)
        return F.cross_entropy(self.net.head(hidden), labels)


@pytest.mark.parametrize(
    ("gain", "is_inside", "idle", "schedule", "is_trainable", "warning"),
    [
        (9, False, 0, None, True, "leaves 'projector.0.weight'"),
        (1e-4, False, 0, None, False, None),
        (9, True, 2, None, True, "leaves"),
        (9, True, 0, None, False, "freezes 'net.projector.0.weight'"),
        (9, False, 0, [2], False, "freezes 'projector.0.weight'"),
    ],
)
def test_a_new_part_is_ranked_or_named(
    gain, is_inside, idle, schedule, is_trainable, warning, caplog
):
    def script(client, model, rank):
        model.net.layers[:idle].requires_grad_(False)
        optimizer = make_adamw(model.parameters())
        freezer = auto_freeze(model, optimizer, client=client, schedule=schedule)
        wrap(client, optimizer, model=model)
        train(model, optimizer, range(5), rank)
        assert freezer.frozen >= 2 and model.net.embedding.weight.requires_grad == bool(idle)
        return model.part[0].weight.requires_grad, model.part[1].training

    caplog.set_level("INFO", "gradsum.worker")
    assert run_ranks(script, Prompted(gain, is_inside)) == [(is_trainable, is_trainable)] * 2
    assert caplog.text.count(warning) == 2 if warning else "projector" not in caplog.text
    assert ("WARNING" in caplog.text) == bool(warning and not is_trainable)
