"""What a script does to a table's anchor, name or state dict reaches the rows, or is refused."""

import contextlib
import copy
import functools
import gc
import io
import threading

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import optim
from torch.nn.parallel import DistributedDataParallel
from torch.testing import assert_close

from gradsum.errors import MismatchError, UsageError
from gradsum.worker.data_parallel.optimizer.distributed import wrap
from gradsum.worker.elastic.checkpoint.directory import load_checkpoint, save_checkpoint
from gradsum.worker.embeddings import creation, gradient, optimizers
from gradsum.worker.embeddings.calls import Calls
from gradsum.worker.embeddings.job import JobTables, LateFindings
from gradsum.worker.steps.clip_grad import clip_grad_norm_
from tests.support.process_groups import process_group
from tests.worker.embeddings.training import EXACT, build, export, train
from tests.worker.tables import ROWS, Model, World, draw_ids, make_plain, make_table, train_plain

pytestmark = pytest.mark.filterwarnings("ignore:Sparse invariant")
IDS = torch.tensor([1, 2])


@pytest.fixture(autouse=True)
def capture_only_warnings(caplog):
    caplog.set_level("WARNING")


@pytest.fixture(autouse=True)
def small_heap():
    """Spare the collections and searches the objects of other tests."""
    gc.freeze()
    yield
    gc.unfreeze()


def step(table, optimizer, count=1):
    for _ in range(count):
        optimizer.zero_grad()
        table(IDS).square().sum().backward()
        optimizer.step()


# -- state dicts ----------------------------------------------------------------------------------


@pytest.mark.parametrize("other", ["rate", "data", "nothing"])
def test_a_state_dict_fits_only_the_rows_of_its_run(other, tmp_path):
    def run(client, lr, steps, **options):
        model, optimizer = build(client, lr=lr, **options)
        train(client, model, optimizer, steps)
        model.table.save(tmp_path / f"{client.session.rank}{lr}{steps}.npz")
        return model, copy.deepcopy(model.state_dict())

    _, (_, state) = World(1).run(2, lambda client: run(client, 0.1, [0, 1]))

    def work(client):
        lr, steps = 0.2 if other == "rate" else 0.1, [0, 2 if other == "data" else 1]
        model, _ = run(client, lr, steps, replicas=2)
        model.load_state_dict(state)
        if other != "nothing":
            with pytest.raises(MismatchError, match="step 2 of table 'items'.* has other rows"):
                model(draw_ids(0, 0))
            model.table.load(tmp_path / "00.1[0, 1].npz")
        model(draw_ids(0, 0))
        assert_close(model.state_dict(), state, rtol=0, atol=0)

    World(3).run(2, work)


def test_the_dense_weights_of_another_run_load_without_the_entries_of_its_table(caplog):
    def work(client):
        models = []
        for lr in 0.1, 0.2:
            model, optimizer = build(client, lr=lr)
            train(client, model, optimizer, range(2))
            models.append(model)
        first, second = (export(client, model) for model in models)
        saved = models[0].state_dict()
        dense = {name: value for name, value in saved.items() if not name.startswith("table.")}
        model.load_state_dict(dense, strict=False)
        model(draw_ids(0, 0))
        assert_close(export(client, model), first | {"table.weight": second["table.weight"]})

    World(1).run(1, work)
    assert "anchor" not in caplog.text


def test_a_lost_server_does_not_change_the_version():
    def run(world, loses):
        def work(client):
            model, optimizer = build(client, replicas=2)
            train(client, model, optimizer, range(2))
            if loses and client.session.rank == 0:  # with a round in flight
                world.kill("s1")
            train(client, model, optimizer, range(2, 4))
            return model.state_dict()["table.version"].tolist()

        return world.run(2, work)

    first, second = run(World(2), False)
    assert run(World(3), True) == [first, first] == [second, second]


def test_runs_that_branch_from_a_file_of_an_earlier_release_are_told_apart(tmp_path):
    def work(client):
        table, states = make_table(client), []
        for value in 1, 2:
            np.savez(tmp_path / "old.npz", weight=np.full((ROWS, 4), value * 1.0), step=5, origin=7)
            table.load(tmp_path / "old.npz")
            states.append(copy.deepcopy(table.state_dict()))
        table.load_state_dict({"anchor": torch.zeros(1), "version": torch.tensor([5, 7])})
        assert table(IDS).eq(2).all()
        table.load_state_dict(states[0])
        with pytest.raises(MismatchError, match="has other rows"):
            table(IDS)

    World(1).run(1, work)


def test_a_plain_model_refuses_the_state_dict():
    def work(client):
        table = make_table(client)
        with pytest.raises(RuntimeError, match='Missing key.*"weight"'):
            make_plain(table.fetch_weight()).load_state_dict(table.state_dict())

    World(1).run(1, work)


def pickle_state(state):
    torch.save(state, file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


@pytest.mark.parametrize("then", ["step", "load", "end", "earlier step"])
@pytest.mark.parametrize("copies", [False, True])
def test_a_state_dict_that_is_saved_without_its_rows_is_refused(copies, then):
    def work(client):
        model, optimizer = build(client)
        train(client, model, optimizer, range(1))
        state = model.state_dict()
        if copies:
            state = {key: value.detach().cpu() for key, value in copy.deepcopy(state).items()}
        if then == "earlier step":
            train(client, model, optimizer, range(2))
        with pytest.raises(MismatchError, match="without the rows of table 'items' at step 1"):
            pickle_state(state)
            if then == "step":
                train(client, model, optimizer, range(1))
            elif then == "load":
                model.table.load(torch.zeros(ROWS, 4))
            elif then == "end":
                model.table.close()
                client.features.get(LateFindings).close()

    World(1).run(1, work)


def test_a_state_dict_may_be_read_or_saved_with_its_rows(tmp_path, caplog):
    def work(client):
        model, optimizer = build(client)
        pickle_state(model.state_dict())  # the seed determines the initial rows
        for way in "read", "rows first", "rows last", "fetch", "dense", "best":
            train(client, model, optimizer, range(1))
            if way == "rows first":
                model.table.save(tmp_path / "items.npz")
            state = copy.deepcopy(model.state_dict())
            if way == "dense":
                pickle_state({k: v for k, v in state.items() if not k.startswith("table.")})
            elif way not in ("read", "best"):
                assert {type(value) for value in pickle_state(state).values()} == {torch.Tensor}
            if way in ("rows last", "best"):
                model.table.save(tmp_path / "items.npz")
            elif way == "fetch":
                model.table.fetch_weight()
        train(client, model, optimizer, range(1))
        assert pickle_state(state)["table.version"][0] == 6
        model.table.close()
        client.features.get(LateFindings).close()

    World(1).run(2, work)
    assert not caplog.text


# -- code on the anchor ---------------------------------------------------------------------------


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
@pytest.mark.parametrize("way", ["data", "state dict", "snapshot", "frozen"])
def test_averaged_and_restored_parameters_are_refused(way, dtype):
    def work(client):
        table = make_table(client, dtype=dtype).requires_grad_(way != "frozen")
        optimizer, mean = optim.SGD(table.parameters(), 0.1), table.anchor.detach().float().clone()
        for index in range(6):
            optimizer.step() if way == "frozen" else step(table, optimizer)
            mean.lerp_(table.anchor.detach().float(), 0.3 if way != "snapshot" else index == 2)
        refusal = pytest.raises(MismatchError, match="anchor of table 'items' was overwritten")
        with contextlib.nullcontext() if way == "frozen" else refusal:
            if way == "state dict":
                table.load_state_dict(table.state_dict() | {"anchor": mean})
            else:
                table.anchor.data.copy_(mean)
            table(IDS)

    World(1).run(1, work)


WRITES = {
    "clamp": lambda tensor: tensor.clamp_(-0.1, 0.1),
    "clamp data": lambda tensor: tensor.data.clamp_(-0.1, 0.1),
    "assign data": lambda tensor: setattr(tensor, "data", torch.clamp(tensor.data, -0.1, 0.1)),
    "scale data": lambda tensor: tensor.data.mul_(1 - 1e-5),
    "scale a list": lambda tensor: torch._foreach_mul_([tensor.data.view(-1)], 0.5),
}


@pytest.mark.parametrize("write", WRITES)
def test_a_write_to_the_parameters_after_a_step_is_refused(write):
    def work(client):
        table = make_table(client)
        step(table, optim.SGD(table.parameters(), 0.1))
        with torch.no_grad():
            WRITES[write](table.anchor)
        with pytest.raises(MismatchError, match="anchor of table 'items' was overwritten"):
            table.fetch_weight()

    World(1).run(1, work)


def test_a_decay_just_before_the_step_is_refused():
    def work(client):
        table = make_table(client)
        step(table, optimizer := optim.SGD(table.parameters(), 0.1))
        optimizer.zero_grad()
        table(IDS).sum().backward()
        table.anchor.data.mul_(0.999)
        with pytest.raises(MismatchError, match="was overwritten"):
            optimizer.step()

    World(1).run(1, work)


@pytest.mark.parametrize("rows_first", [False, True])
def test_a_script_may_write_the_anchor_if_it_writes_the_rows_too(rows_first):
    def work(client):
        table = make_table(client)
        torch.nn.init.normal_(table.anchor)
        table.double().load(torch.ones(ROWS, 4))
        step(table, optimizer := optim.SGD(table.parameters(), 0.25))
        anchor, rows = pickle_state([table.anchor.data.cpu(), table.fetch_weight()])
        table.anchor.data.copy_(anchor)  # as a broadcast does
        table(IDS)
        table.load(torch.zeros(ROWS, 4))
        if rows_first:
            table.load(rows)
        table.anchor.data.copy_(anchor)
        if not rows_first:
            table.load(rows)
        step(table, optimizer)
        assert table(IDS).eq(0.25).all()

    World(1).run(1, work)


@pytest.mark.parametrize("when", ["step", "closure", "next pass"])
@pytest.mark.parametrize("write", WRITES)
def test_a_write_to_the_gradient_is_refused_before_the_step(write, when):
    def work(client):
        model, optimizer = build(client)
        rows = model.table.fetch_weight()

        def backward():
            model(draw_ids(0, 0)).backward()
            optimizer.synchronize()
            WRITES[write](model.table.anchor.grad)

        with pytest.raises(UsageError, match="gradient of table 'items' was modified"):
            if when == "closure":
                optimizer.step(backward)
            elif when == "next pass":
                model.table(IDS).sum().backward()
                WRITES[write](model.table.anchor.grad)
                model.table(IDS).sum().backward()
            else:
                backward()
            optimizer.step()
        assert torch.equal(model.table.fetch_weight(), rows)

    World(1).run(1, work)


@pytest.mark.parametrize("clamps", [False, True])
def test_a_hook_may_read_the_gradient_but_not_clamp_it(clamps):
    def work(client):
        model, optimizer = build(client)
        norms = []
        hook = (lambda g: g.clamp(-1, 1)) if clamps else (lambda g: norms.append(g.norm()))
        model.table.anchor.register_hook(hook)
        refusal = pytest.raises(UsageError, match="gradient of table 'items' was modified")
        with refusal if clamps else contextlib.nullcontext():
            train(client, model, optimizer, range(2))
        assert model.state_dict()["table.version"][0] == len(norms) == (0 if clamps else 2)

    World(1).run(2, work)


ZEROS = {
    "data": lambda parameter: parameter.grad.data.zero_(),
    "detach": lambda parameter: parameter.grad.detach().fill_(0),
    "none": lambda parameter: setattr(parameter, "grad", None),
    "new": lambda parameter: setattr(parameter, "grad", torch.zeros_like(parameter)),
}


@pytest.mark.parametrize("zero", ZEROS)
def test_a_script_may_read_its_gradients_and_zero_them_itself(zero, caplog):
    def work(client):
        table = make_table(client, std=0)
        optimizer = optim.SGD(table.parameters(), 1)
        for _ in range(3):
            table(IDS).sum().backward()
            assert pickle_state(table.anchor.grad.data).clamp_(-1, 1).norm() == 0
            optimizer.step()
            torch.autograd.grad(table(IDS).sum(), table.anchor)
            ZEROS[zero](table.anchor)
        table(IDS).sum().backward()
        optimizer.step()
        (table(IDS).sum() + table.anchor.sum()).backward()  # as the other network of a GAN does
        table.anchor.grad.mul_(2)
        optimizer.zero_grad(set_to_none=False)
        table(IDS).sum().backward()
        optimizer.step()
        assert table(IDS).eq(-5).all()

    World(1).run(1, work)
    assert not caplog.text


@pytest.mark.parametrize("way", ["plain", "wrapped", "cross_barrier", "no pass"])
def test_a_missing_zero_grad_is_refused(way):
    def work(client):
        table = make_table(client, std=0)
        optimizer = optim.SGD(table.parameters(), 1)
        if way in ("wrapped", "cross_barrier"):
            wrap(client, optimizer, model=table, cross_barrier=way == "cross_barrier")
        table(IDS).sum().backward()
        optimizer.step()
        if way != "no pass":
            table(IDS).sum().backward()
        with pytest.raises(UsageError, match="'items' was not reset after its last step"):
            optimizer.step()
        assert table.fetch_weight()[IDS].eq(-1).all()

    World(1).run(2, work)


def test_averaging_the_gradients_by_hand_only_warns(caplog):
    def work(client):
        table = make_table(client, std=0)
        (table(IDS).sum() * (1 + client.session.rank)).backward()
        table.anchor.grad.data.div_(2)
        optim.SGD(table.parameters(), 1).step()
        assert table(IDS).eq(-1.5).all()

    World(1).run(2, work)
    assert "was modified through its anchor" in caplog.text


@pytest.mark.parametrize("as_view", [False, True])
def test_the_writes_of_ddp_and_those_to_its_other_gradients_are_allowed(as_view):
    class Optional(Model):
        def forward(self, uses_table):
            rows = self.table(IDS).sum() if uses_table else 0
            return rows + self.head.weight.sum()

    def work(client):
        model = Optional(make_table(client, std=0))
        ddp = DistributedDataParallel(
            model, gradient_as_bucket_view=as_view, find_unused_parameters=True
        )
        optimizer = optim.SGD(model.parameters(), 1)
        for _ in range(3):
            optimizer.zero_grad(set_to_none=False)
            with ddp.no_sync():
                ddp(True).backward()
            ddp(False).backward()
            model.head.weight.grad.clamp_(-1, 1)
            optimizer.step()
        assert model.table(IDS).eq(-3).all()
        optimizer.zero_grad()
        ddp(True).backward()
        model.table.anchor.grad.data.clamp_(-1, 1)
        with pytest.raises(UsageError, match="was modified"):
            optimizer.step()

    with process_group("gloo", dist.HashStore(), 0, 1):
        World(1).run(1, work)


@pytest.mark.parametrize("cross_barrier", [False, True])
def test_weight_decay_conversions_and_checkpoints_are_not_reported(cross_barrier, caplog, tmp_path):
    def work(client):
        model = Model(make_table(client, optimizer="adagrad", lr=0.1))
        optimizer = optim.Adam(model.parameters(), 0.1, weight_decay=0.5)
        wrap(client, optimizer, model=model, cross_barrier=cross_barrier)
        train(client, model, optimizer, range(3))
        optimizer.flush()
        torch.save(model.state_dict(), file := io.BytesIO())
        model.table.save(tmp_path / "items.npz")
        train(client, model, optimizer, range(3))
        optimizer.flush()
        model.load_state_dict(torch.load(io.BytesIO(file.getvalue()), weights_only=True))
        model.table.load(tmp_path / "items.npz")
        for dtype in torch.float16, torch.bfloat16, torch.float64:
            model.table.to(dtype)(IDS)

    World(1).run(2, work)
    assert not caplog.text


@pytest.mark.parametrize("passes", [1, 2])
def test_a_penalty_on_the_anchor_is_refused(passes):
    def work(client):
        table = make_table(client)
        step(table, optimizer := optim.SGD(table.parameters(), 0.1))
        optimizer.zero_grad()
        rows = table.fetch_weight()
        (table(IDS).sum() + sum(p.square().sum() for p in table.parameters())).backward()
        if passes == 2:
            table(IDS).sum().backward()
        with pytest.raises(UsageError, match=r"a penalty on parameters\(\) does not reach"):
            optimizer.step()
        assert torch.equal(table.fetch_weight(), rows)

    World(1).run(1, work)


def test_resetting_trained_rows_is_refused():
    def work(client):
        table = make_table(client)
        table.reset_parameters()
        step(table, optim.SGD(table.parameters(), 0.1))
        with pytest.raises(UsageError, match="cannot reset the rows of table 'items'"):
            table.reset_parameters()

    World(1).run(1, work)


# -- optimizers -----------------------------------------------------------------------------------


SGD = functools.partial(optim.SGD, lr=0.1)
ADAGRAD = functools.partial(optim.Adagrad, lr=0.1, eps=0.01, initial_accumulator_value=0.5)
ADAM = functools.partial(optim.SparseAdam, lr=0.1, betas=(0.5, 0.6))


@pytest.mark.parametrize("is_loaded", [False, True])
@pytest.mark.parametrize(
    "phases",
    [[ADAGRAD, ADAGRAD], [ADAM, ADAM], [SGD, ADAM, ADAGRAD, SGD], [ADAGRAD, "continued"]],
    ids=["adagrad", "adam", "all", "continued"],
)
def test_a_table_takes_the_rule_and_the_state_of_each_optimizer(phases, is_loaded, caplog):
    def run(table):
        optimizer = None
        for make in phases:
            if make == "continued":
                state = pickle_state(optimizer.state_dict())
                optimizer = phases[0](table.parameters())
                optimizer.load_state_dict(state)
            else:
                optimizer = make(list(table.parameters()))
            if hasattr(table, "prefetch"):
                table.prefetch(IDS)
            step(table, optimizer, 2)

    def work(client):
        table = make_table(client, replicas=2)
        if is_loaded:
            table.load(torch.ones(ROWS, 4))
        plain = make_plain(table.fetch_weight())
        run(table)
        run(plain)
        assert_close(table.fetch_weight(), plain.weight, **EXACT)

    World(3).run(2, work)
    assert not caplog.text


@pytest.mark.parametrize("make", [ADAGRAD, ADAM], ids=["adagrad", "adam"])
def test_a_rule_that_was_taken_resumes_with_its_state(make, tmp_path):
    def work(client, saves):
        table = make_table(client)
        plain = make_plain(table.fetch_weight())
        parts = {"model": table, "optimizer": make(list(table.parameters()))}
        if saves:
            save_checkpoint(client, tmp_path / "start", parts)
            step(table, parts["optimizer"], 2)
            load_checkpoint(client, tmp_path / "start", parts)
            step(table, parts["optimizer"], 2)
            save_checkpoint(client, tmp_path / "run", parts)
        else:
            load_checkpoint(client, tmp_path / "run", parts)
        step(table, parts["optimizer"], 2)
        step(plain, make(list(plain.parameters())), 4)
        assert_close(table.fetch_weight(), plain.weight, **EXACT)

    for saves in True, False:
        World(2).run(2, functools.partial(work, saves=saves))


def test_a_stored_optimizer_continues_the_state_of_a_table(repository):
    def work(client):
        table = make_table(client)
        plain = make_plain(table.fetch_weight())
        step(table, ADAGRAD(table.parameters()))
        optimizer = ADAGRAD(table.parameters())
        path = repository / "tests/samples/hosted_optimizer.pt"
        optimizer.load_state_dict(torch.load(path, weights_only=True))
        step(table, optimizer)
        step(plain, ADAGRAD(plain.parameters()), 2)
        assert_close(table.fetch_weight(), plain.weight, **EXACT)

    World(1).run(1, work)


@pytest.mark.parametrize("is_loaded", [False, True])
def test_initial_rows_change_their_rule_in_place_and_others_need_room(is_loaded):
    def work(client):
        table = make_table(client)
        if is_loaded:
            table.load(torch.ones(ROWS, 4))
        refusal = pytest.raises(UsageError, match="cannot change to the rule 'adagrad'.* bytes")
        with refusal if is_loaded else contextlib.nullcontext():
            step(table, ADAGRAD(table.parameters()))

    World(1, memory=512 * (2 * 32 + 4)).run(2, work)


@pytest.mark.parametrize(
    ("options", "kind", "arguments", "text"),
    [
        ({}, optim.Adam, {}, "cannot train with the rule of Adam"),
        ({"lr": 0.1}, optim.RMSprop, {}, "cannot train with the rule of RMSprop"),
        ({}, optim.SGD, {"momentum": 0.9}, "with SGD's momentum=0.9"),
        ({}, optim.Adagrad, {"weight_decay": 0.1}, "with Adagrad's weight_decay=0.1"),
        ({"optimizer": "sparse_adam"}, optim.AdamW, {}, "with AdamW's weight_decay=0.01"),
    ],
)
def test_a_rule_that_tables_lack_is_refused_before_it_is_applied(options, kind, arguments, text):
    def work(client):
        table = make_table(client, **options)
        rows = table.fetch_weight()
        with pytest.raises(UsageError, match=text):
            step(table, kind(table.parameters(), lr=0.1, **arguments))
        assert torch.equal(table.fetch_weight(), rows)

    World(1).run(2, work)


@pytest.mark.parametrize(
    ("make", "change", "text"),
    [
        (SGD, {"momentum": 0.9}, "with SGD's momentum=0.9"),
        (ADAGRAD, {"weight_decay": 0.1}, "with Adagrad's weight_decay=0.1"),
        (ADAM, {"betas": (0.4, 0.6)}, "the options of SparseAdam have changed"),
    ],
)
def test_an_option_that_changes_later_is_refused(make, change, text):
    def work(client):
        table = make_table(client)
        step(table, optimizer := make(list(table.parameters())))
        optimizer.param_groups[0].update(change)
        with pytest.raises(UsageError, match=text):
            step(table, optimizer)

    World(1).run(1, work)


def test_optimizers_cannot_take_turns_with_one_state():
    def work(client):
        table = make_table(client)
        first, second = (ADAGRAD(table.parameters()) for _ in range(2))
        for _ in range(2):
            step(table, first)
            second.zero_grad()
            second.step()  # without a gradient
        step(table, second)
        with pytest.raises(UsageError, match="two optimizers take turns"):
            step(table, first)

    World(1).run(2, work)


def test_a_frozen_table_may_be_in_any_optimizer(caplog):
    def work(client):
        model = Model(make_table(client).requires_grad_(False))
        rows = model.table.fetch_weight()
        train(client, model, optim.AdamW(model.parameters()), range(3))
        assert torch.equal(model.table.fetch_weight(), rows)

    World(1).run(1, work)
    assert not caplog.text


@pytest.mark.parametrize("lr", [None, 0.1])
def test_a_rule_of_its_own_outlasts_optimizers_and_names_what_it_omits(lr, caplog):
    caplog.set_level("INFO", "gradsum.worker")

    def work(client):
        table = make_table(client, optimizer="adagrad", lr=lr)
        plain = make_plain(table.fetch_weight())
        for _ in range(2):
            step(table, optim.AdamW(table.parameters(), 0.1))
        step(plain, optim.Adagrad(plain.parameters(), 0.1), 2)
        assert_close(table.fetch_weight(), plain.weight, **EXACT)

    World(1).run(1, work)
    notice = "table 'items' has its own rule 'adagrad', without AdamW's weight_decay"
    assert [(each.levelname, each.message) for each in caplog.records] == [("INFO", notice)]


@pytest.mark.parametrize("rule", [None, "sgd"])
def test_a_subclass_with_its_own_step_is_reported(rule, caplog):
    class Lars(optim.SGD):
        def step(self):
            return super().step()

    def work(client):
        table = make_table(client, optimizer=rule)
        step(table, wrap(client, Lars(table.parameters(), 0.1), model=table), 2)

    World(1).run(1, work)
    assert ["what Lars.step() adds" in text for text in caplog.messages] == [True] * (rule is None)


@pytest.mark.parametrize("way", ["left out", "cross_barrier", "steps less often", "no optimizer"])
def test_a_table_may_be_left_out_of_the_steps(way, caplog, monkeypatch):
    searches, search = [], optimizers._find_optimized
    monkeypatch.setattr(optimizers, "_find_optimized", lambda: searches.append(1) or search())
    monkeypatch.setattr(optimizers, "_WARN_AFTER", 4)

    def work(client):
        model = Model(make_table(client, lr=0.1 if way == "steps less often" else None))
        dense = optim.SGD(model.head.parameters(), 0.01)
        if way == "cross_barrier":
            wrap(client, dense, model=model, cross_barrier=True)
        elif way == "no optimizer":
            dense.step = lambda: None
        own = optim.SGD(model.table.parameters()) if way == "steps less often" else None
        for _ in range(2):
            train(client, model, dense, range(3))
            if own:
                own.step()
                own.zero_grad()

    World(1).run(1, work)
    assert len(searches) == (way == "steps less often")
    assert len(caplog.messages) == caplog.text.count("does not train") == (way == "no optimizer")


@pytest.mark.parametrize("cross_barrier", [False, True])
@pytest.mark.parametrize("options", [{"optimizer": "adagrad"}, {"lr": 0.1}], ids=str)
def test_a_table_with_a_rule_but_no_optimizer_is_refused(options, cross_barrier):
    def work(client):
        model = Model(make_table(client, **options))
        dense = optim.SGD(model.head.parameters(), 0.01)
        wrap(client, dense, model=model, cross_barrier=cross_barrier)
        with pytest.raises(UsageError, match="'items' does not train, since its anchor is in no"):
            train(client, model, dense, range(4))

    World(1).run(1, work)


def test_an_optimizer_that_the_search_cannot_see_causes_no_error():
    def work(client):
        model = Model(make_table(client, lr=0.1))
        rows = model.table.fetch_weight()
        dense, own = (optim.SGD(part.parameters(), 0.01) for part in (model.head, model.table))
        gc.freeze()
        train(client, model, dense, range(3))
        own.step()
        assert not torch.equal(model.table.fetch_weight(), rows)

    World(1).run(1, work)


@pytest.mark.parametrize("wraps", [False, True])
@pytest.mark.parametrize("way", ["plain", "closure", "keyword"])
def test_sparse_adam_equals_one_process(way, wraps, caplog):
    def work(client):
        model = Model(make_table(client, optimizer="sparse_adam"))
        initial, sparse = model.table.fetch_weight(), optim.SparseAdam([model.table.anchor], 0.1)
        dense = wrap(client, optim.SGD(model.head.parameters(), 0.01), model=model)
        if wraps:
            wrap(client, sparse, model=model)
        for index in range(4):
            sparse.zero_grad(set_to_none=False), dense.zero_grad()

            def backward(index=index):
                model(draw_ids(client.session.rank, index)).backward()

            if way == "plain":
                backward(), sparse.step()
            else:
                sparse.step(backward) if way == "closure" else sparse.step(closure=backward)
            dense.step()
        return initial, export(client, model)

    for initial, found in World(2).run(2, work):
        assert_close(found, train_plain(initial, 2, 4, "sparse_adam"), **EXACT)
    assert not caplog.text


# -- names ----------------------------------------------------------------------------------------


def test_a_model_that_is_gone_frees_its_name_and_its_rows():
    world = World(1)

    def work(client):
        for _ in range(3):
            model = Model(make_table(client))
            model.cycle = [model]
            del model
        client.session.barrier()
        return world.engines["s0"].used, client.features.find(JobTables).open[
            2
        ]._table.spec.shard_bytes * 256

    used, of_one = world.run(2, work)[0]
    assert used <= of_one


def test_a_name_is_freed_while_another_thread_is_collecting(monkeypatch):
    collecting, tried, collect = threading.Event(), threading.Event(), gc.collect

    class SlowFinalizer:
        def __del__(self):
            collecting.set()
            tried.wait(60)

    def collect_slowly():
        garbage = SlowFinalizer()
        garbage.cycle = garbage
        del garbage
        while not collecting.is_set():
            collect()

    def work(client):
        model = Model(make_table(client))
        model.cycle = [model]
        threading.Thread(target=collect_slowly, daemon=True).start()
        assert collecting.wait(60)
        del model
        monkeypatch.setattr(gc, "collect", lambda: (collect(), tried.set()))
        make_table(client)
        return list(client.features.find(JobTables).open)

    gc.disable()  # so that only that thread runs the finalizer
    try:
        assert World(1).run(1, work) == [[1]]
    finally:
        gc.enable()


def test_the_next_model_may_take_a_name_and_both_keep_their_rows(tmp_path):
    def work(client):
        first, optimizer = build(client)
        initial = first.table.fetch_weight()
        train(client, first, optimizer, range(2))
        second, other = build(client)
        with pytest.raises(UsageError, match="already exists"):
            make_table(client)
        train(client, second, other, range(3))
        with pytest.raises(UsageError, match="two tables of one checkpoint are named 'items'"):
            save_checkpoint(client, tmp_path, {"first": first, "second": second})
        return initial, export(client, first), export(client, second)

    for initial, *found in World(2).run(2, work):
        assert_close(found, [train_plain(initial, 2, steps) for steps in (2, 3)], **EXACT)


# -- traffic --------------------------------------------------------------------------------------


def test_clipping_sends_all_requests_before_it_waits(monkeypatch):
    events, start, wait = [], Calls.start, Calls.wait
    monkeypatch.setattr(Calls, "start", lambda *a, **k: events.append("start") or start(*a, **k))
    monkeypatch.setattr(Calls, "wait", lambda *a, **k: events.append("wait") or wait(*a, **k))

    def work(client):
        tables = torch.nn.ModuleList(make_table(client, name=name) for name in "abc")
        sum(table(IDS).sum() * (index + 1) for index, table in enumerate(tables)).backward()
        events.clear()
        assert clip_grad_norm_(client, tables.parameters(), 1) == pytest.approx((8 * 14) ** 0.5)
        assert events == sorted(events)

    World(2).run(1, work)


def test_only_gradients_determine_the_size_that_is_tuned_for(monkeypatch):
    sizes = []
    monkeypatch.setattr(gradient, "tune_partitions", lambda *args: sizes.append(args[-1]))

    def work(client):
        table = make_table(client, partitions="auto")
        table(torch.arange(ROWS))
        step(table, optim.SGD(table.parameters(), 0.1), 4)

    World(2).run(1, work)
    assert sizes == [len(IDS)]


def test_similar_tables_share_one_measurement(monkeypatch):
    probes, open_table = [], creation.open_table

    def record(session, network, spec, key, *args):
        probes.extend([spec.name] * ("/" in key and session.rank == 0))
        return open_table(session, network, spec, key, *args)

    def work(client):
        for name, rows in {"a": 3, "b": 3, "c": 4, "large": 12}.items():
            table = make_table(client, name=name, partitions="auto")
            optimizer = optim.SGD(table.parameters(), 0.1)
            for _ in range(4):
                table(torch.arange(rows - client.session.rank)).sum().backward()
                optimizer.step()
                optimizer.zero_grad()

    monkeypatch.setattr(creation, "open_table", record)
    World(2).run(2, work)
    assert probes == ["a", "a", "large", "large"]
