"""``sparse_gradients=True`` beside other features, and its bytes on the wire."""

from __future__ import annotations

import itertools
import time
from functools import partial

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel
from torch.optim import SGD, Adagrad, SparseAdam

import gradsum
import gradsum.torch
from gradsum.deploy.service.queries import ask
from gradsum.errors import UsageError
from gradsum.proto.transport.keys import keys_of
from gradsum.worker.tensors.holders import Holders, set_holders
from tests.e2e.scenarios import sparse
from tests.e2e.scenarios.ddp import gloo
from tests.e2e.scenarios.sparse import ROWS, WIDTH, compare, dice, sparse_sum
from tests.e2e.stage import Stage, close, equal, scenario
from tests.support.polling import until

WAYS = ("optimizer", "attach")


def draw_ids(*key: int) -> torch.Tensor:
    return (ROWS * torch.rand(60, generator=dice(*key)) ** 4).long()


class Tower(nn.Module):
    """A table below four blocks. ``tie`` shares it with a second table or with the head."""

    def __init__(self, tie: str = "") -> None:
        super().__init__()
        torch.manual_seed(0)
        if tie == "head first":  # DDP goes by the first module that has the parameter
            self.head = nn.Linear(WIDTH, ROWS)
        self.words = nn.Embedding(ROWS, WIDTH, sparse=True)
        self.more = nn.Embedding(ROWS, WIDTH, sparse=True)
        self.blocks = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(4)))
        self.head = nn.Linear(WIDTH, ROWS if "head" in tie else 3)
        if tie:
            (self.head if "head" in tie else self.more).weight = self.words.weight

    def forward(self, ids: torch.Tensor, skip: bool = False) -> torch.Tensor:
        hidden = self.words(ids) if skip else self.words(ids) + self.more(ids // 2)
        return self.head(self.blocks(hidden)).square().mean()


def distribute(way: str, model: nn.Module, optimizer, **ddp_options) -> nn.Module:
    if way == "optimizer":
        gradsum.DistributedOptimizer(optimizer, model=model, sparse_gradients=True)
        return model
    ddp = DistributedDataParallel(model, **ddp_options)
    return gradsum.torch.attach(ddp, sparse_gradients=True)


def train(forward, optimizer, ranks, steps=range(4)) -> None:
    for step in steps:
        optimizer.zero_grad()
        for rank in ranks:
            (forward(draw_ids(rank, step)) / len(ranks)).backward()
        optimizer.step()


def train_alone(stage: Stage, model: nn.Module, steps=range(4), **options) -> nn.Module:
    train(model, SGD(model.parameters(), lr=0.25, **options), range(stage.size), steps)
    return model


@scenario(services=("keys",), limit=90.0, long=True)
def sparse_gradients_of_a_compiled_model(stage: Stage) -> None:
    with gloo(stage):
        for way in WAYS:
            torch.compiler.reset()
            model = Tower()
            optimizer = SGD(model.parameters(), lr=0.25)
            compiled = torch.compile(distribute(way, model, optimizer), backend="aot_eager")
            train(compiled, optimizer, [stage.rank])
            assert model.words.weight.grad.is_sparse
            compare(stage, model, train_alone(stage, Tower()), way)


@scenario(services=("keys",), long=True)
def sparse_tables_freeze_with_the_first_block(stage: Stage) -> None:
    with gloo(stage):
        for way in WAYS:
            model, alone = Tower(), train_alone(stage, Tower(), range(2))
            optimizer = SGD(model.parameters(), lr=0.25)
            forward = distribute(way, model, optimizer)
            freezer = gradsum.AutoFreeze(model, optimizer, schedule={2: 2})
            train(forward, optimizer, [stage.rank], range(5))
            equal(freezer.frozen, 2)
            for module in (alone.words, alone.more, alone.blocks[:2]):
                module.requires_grad_(False)
            compare(stage, model, train_alone(stage, alone, range(2, 5)), way)


class TableOnTop(Tower):
    """Has a table that goes on training while the blocks freeze."""

    def forward(self, ids: torch.Tensor, skip: bool = False) -> torch.Tensor:
        return self.head(self.blocks(self.words(ids)) * self.more(ids // 2)).square().mean()


@scenario(services=("keys",), long=True)
def a_sparse_table_above_frozen_blocks_goes_on(stage: Stage) -> None:
    with gloo(stage):
        for way in WAYS:
            model, alone = TableOnTop(), train_alone(stage, TableOnTop(), range(2))
            optimizer = SGD(model.parameters(), lr=0.25)
            forward = distribute(way, model, optimizer)
            gradsum.AutoFreeze(model, optimizer, schedule={2: 2})
            train(forward, optimizer, [stage.rank], range(5))
            assert model.more.weight.grad.is_sparse
            for module in (alone.words, alone.blocks[:2]):
                module.requires_grad_(False)
            compare(stage, model, train_alone(stage, alone, range(2, 5)), way)


@scenario(services=("keys",), limit=40.0, long=True)
def hosted_and_replicated_tables_are_clipped_together(stage: Stage) -> None:
    clips = (gradsum.clip_grad_norm_, lambda *given: nn.utils.clip_grad_norm_(*given))
    with gloo(stage):
        for count, (way, clip, order) in enumerate(itertools.product(WAYS, clips, (2, "inf"))):
            model, alone = Tower(), Tower()
            model.more = gradsum.HostedEmbedding(f"more{count}", ROWS, WIDTH, partitions=1)
            model.more.load(alone.more.weight.detach())
            optimizer, plain = (SGD(each.parameters(), lr=0.25) for each in (model, alone))
            forward = distribute(way, model, optimizer)
            for step in range(3):
                optimizer.zero_grad()
                plain.zero_grad()
                forward(draw_ids(stage.rank, step)).backward()
                (sum(alone(draw_ids(rank, step)) for rank in range(2)) / 2).backward()
                for parameter in alone.parameters():
                    parameter.grad = parameter.grad.to_dense()
                norm = nn.utils.clip_grad_norm_(alone.parameters(), 0.05, order)
                assert norm > 0.05
                close(clip(model.parameters(), 0.05, order), norm)
                optimizer.step()
                plain.step()
            close(model.words.weight, alone.words.weight)
            close(model.head.weight, alone.head.weight)
            with torch.no_grad():
                close(model.more(torch.arange(ROWS)), alone.more.weight)


@scenario(services=("keys",), long=True)
def the_clipping_of_torch_accepts_sparse_tables(stage: Stage) -> None:
    """Frameworks call it. With the optimizer, ranks take turns to skip a table."""
    with gloo(stage):
        for way in WAYS:
            model, idle = sparse.Tables(), way == "optimizer"
            optimizer = SGD(model.parameters(), lr=0.25)
            forward = distribute(way, model, optimizer)
            for step in range(5):
                optimizer.zero_grad()
                forward(stage.rank, step, 0, idle).backward()
                nn.utils.clip_grad_norm_(model.parameters(), 0.1)
                optimizer.step()
            ranks = sparse.everybody(stage)
            compare(stage, model, sparse.train_alone(ranks, SGD, range(5), 1, False, 0.1, idle))


@scenario(ranks=(1,), services=("alone",), limit=120.0, long=True)
def the_trainer_clips_a_sparse_table(stage: Stage) -> None:
    import transformers

    sizes = {"vocab_size": 64, "hidden_size": 16, "intermediate_size": 16}
    config = transformers.LlamaConfig(**sizes, num_hidden_layers=1, num_attention_heads=2)
    tokens = torch.randint(64, (16, 8), generator=dice(0))
    data, models = [{"input_ids": row, "labels": row} for row in tokens], []
    for is_sparse in (True, False):
        torch.manual_seed(0)
        model = transformers.LlamaForCausalLM(config)
        model.get_input_embeddings().sparse = is_sparse
        optimizer = SGD(model.parameters(), lr=0.5)
        if is_sparse:
            distribute("optimizer", model, optimizer)
        options = {"use_cpu": True, "save_strategy": "no", "report_to": [], "disable_tqdm": True}
        given = transformers.TrainingArguments(stage.folder, max_grad_norm=0.1, **options)
        transformers.Trainer(model, given, train_dataset=data, optimizers=(optimizer, None)).train()
        models.append(model)
    compare(stage, *models)


@scenario(ranks=(1,), services=("keys",), long=True)
def sparse_gradients_that_share_their_values_are_clipped_once(stage: Stage) -> None:
    """Autograd gives two tables whose rows are added the same memory."""
    hosted = gradsum.HostedEmbedding("beside", 10, WIDTH)
    for clip in (gradsum.clip_grad_norm_, nn.utils.clip_grad_norm_):
        model = Tower()
        model(draw_ids(0)).backward()
        before = [p.grad.to_dense().clone() for p in model.parameters()]
        norm = clip([*model.parameters(), *hosted.parameters()], 0.01)
        for parameter, grad in zip(model.parameters(), before, strict=True):
            close(parameter.grad.to_dense(), grad * 0.01 / norm, 1e-7)


@scenario(services=("keys",), long=True)
def tied_sparse_tables_with_attach(stage: Stage) -> None:
    with gloo(stage):
        options = ("gradient_as_bucket_view", "find_unused_parameters", "static_graph")
        for tie, option in itertools.product(("", "table", "head first"), options):
            model = Tower(tie)
            optimizer = SGD(model.parameters(), lr=0.25)
            train(distribute("attach", model, optimizer, **{option: True}), optimizer, [stage.rank])
            compare(stage, model, train_alone(stage, Tower(tie)), f"{tie} {option}")
        ddp = distribute("attach", Tower("head"), None)
        with pytest.raises(RuntimeError, match="sparse gradient"):
            ddp(draw_ids(stage.rank)).backward()
        stage.meet()


@scenario(services=("keys",), long=True)
def an_unused_sparse_table_with_attach_is_an_error(stage: Stage) -> None:
    with gloo(stage):
        for find in (True, False):
            ddp = distribute("attach", Tower(), None, find_unused_parameters=find)
            with pytest.raises(RuntimeError, match="sparse gradient|finished reduction"):
                for step in range(2):
                    ddp(draw_ids(stage.rank, step), skip=True).backward()
            stage.meet()


@scenario(services=("keys",), limit=40.0, long=True)
def sparse_gradients_refuse_split_and_sharded_models(stage: Stage) -> None:
    from torch.distributed.fsdp import fully_shard

    refused = partial(pytest.raises, UsageError)
    with gloo(stage):
        model = fully_shard(Tower(), mesh=init_device_mesh("cpu", (stage.size,)))
        with refused(match=r"sparse_gradients=True does not support fully_shard\(\)"):
            gradsum.torch.attach(model, sparse_gradients=True)
        with refused(match=r"fully_shard"):
            distribute("optimizer", model, SGD(model.parameters()))
        model = Tower()
        set_holders(model.head, "bias", Holders("head.bias", (0,), 1.0))
        for way in WAYS:
            with refused(match="sparse_gradients=True does not support a model that is split"):
                distribute(way, model if way == "optimizer" else Tower(), SGD(model.parameters()))


@scenario(services=("keys",), limit=40.0, long=True)
def the_state_of_sparse_optimizers_is_saved_and_broadcast(stage: Stage) -> None:
    """The momentum of SGD is itself sparse, with another number of rows after every step."""
    kinds = (partial(SGD, momentum=0.5), Adagrad, SparseAdam)

    def build(kind):
        model = Tower()
        optimizer = kind([model.words.weight, model.more.weight], lr=0.25)
        return distribute("optimizer", model, optimizer), optimizer

    for count, kind in enumerate(kinds):
        path = stage.folder / f"sparse state {count}"
        model, optimizer = build(kind)
        train(model, optimizer, [stage.rank], range(2))
        gradsum.save_checkpoint(path, model, optimizer)
        train(model, optimizer, [stage.rank], range(2, 4))
        for broadcast in (False, True):
            resumed, other = build(kind)
            gradsum.load_checkpoint(path, resumed, other)
            if broadcast:
                if stage.rank and kind is not Adagrad:
                    other.state.clear()
                gradsum.broadcast_optimizer_state(other, root_rank=0)
            train(resumed, other, [stage.rank], range(2, 4))
            compare(stage, resumed, model, f"{kind} {broadcast}")


def make_ones(ids: torch.Tensor) -> torch.Tensor:
    values = torch.ones(len(ids), 64)
    return torch.sparse_coo_tensor(ids[None], values, (200_000, 64), check_invariants=True)


ROW_BYTES = 64 * 4 + 4  # with its index


@scenario(services=("keys",), long=True)
def sparse_sums_push_and_pull_at_most_the_union(stage: Stage) -> None:
    for count in (400, 2000, 10_000, 60_000):
        ids = [torch.randperm(200_000, generator=dice(rank))[:count] for rank in range(2)]
        before = stage.counters()
        sparse_sum(make_ones(ids[stage.rank]), name="table")
        keys = "pushed_plain", "pulled_plain"
        pushed, pulled = (stage.counters()[key] - before[key] for key in keys)
        union = len(torch.cat(ids).unique()) * ROW_BYTES
        close(pulled / union, 1.0, 0.03)
        assert 0.97 * count * ROW_BYTES <= pushed <= 1.03 * union, (count, pushed, union)


def count_server_bytes(stage: Stage) -> int:
    """Return what the servers have received, once their reports have stopped changing."""
    settings, reports = stage.session.settings, []
    keys = keys_of(settings, "worker")

    def is_settled() -> bool:
        servers = ask(stage.place.coordinator, 10.0, keys)["servers"]
        reports.append(sum(server["info"].get("bytes_in_plain", 0) for server in servers))
        time.sleep(settings.heartbeat)
        return len(reports) > 2 and len(set(reports[-3:])) == 1

    until(is_settled, 30.0, "the servers' counters")
    return reports[-1]


@scenario(services=("keys relay", "keys"), limit=40.0, long=True)
def a_relay_sends_the_rows_of_its_machine_once(stage: Stage) -> None:
    ids = [torch.randperm(30_000, generator=dice(rank))[:20_000] * 6 for rank in range(2)]
    before = count_server_bytes(stage)
    stage.meet()
    total = sparse_sum(make_ones(ids[stage.rank]), name="table")
    equal(total.values(), (make_ones(ids[0]) + make_ones(ids[1])).coalesce().values())
    sent = count_server_bytes(stage) - before
    stage.meet()
    union, both = len(total.values()) * ROW_BYTES, sum(map(len, ids)) * ROW_BYTES
    if stage.session.relayed:
        close(sent / union, 1.0, 0.02)
    else:
        assert 0.98 * both <= sent <= 2.04 * union, (sent, both, union)
