"""What a script does to a table's anchor, name or state dict reaches the rows, or is reported."""

import copy
import gc
import io
import threading

import numpy as np
import pytest
import torch
from torch import optim
from torch.testing import assert_close

from gradsum.errors import MismatchError, UsageError
from gradsum.worker.checkpoint.directory import save_checkpoint
from gradsum.worker.data_parallel.optimizer.distributed import wrap
from gradsum.worker.embeddings import creation, gradient, optimizers
from gradsum.worker.embeddings.calls import Calls
from gradsum.worker.embeddings.job import JobTables
from gradsum.worker.steps.clip_grad import clip_grad_norm_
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


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
@pytest.mark.parametrize("way", ["data", "state dict", "snapshot", "frozen"])
def test_averaged_and_restored_parameters_are_reported(way, dtype, caplog):
    def work(client):
        table = make_table(client, dtype=dtype).requires_grad_(way != "frozen")
        optimizer, mean = optim.SGD(table.parameters(), 0.1), table.anchor.detach().float().clone()
        for index in range(6):
            optimizer.step() if way == "frozen" else step(table, optimizer)
            mean.lerp_(table.anchor.detach().float(), 0.3 if way != "snapshot" else index == 2)
        assert "overwritten" not in caplog.text
        if way == "state dict":
            table.load_state_dict(table.state_dict() | {"anchor": mean})
        else:
            table.anchor.data.copy_(mean)
        table(IDS), table(IDS)

    World(1).run(1, work)
    assert caplog.text.count("anchor of table 'items' was overwritten") == (way != "frozen")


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


def test_a_penalty_on_the_anchor_is_reported_and_changes_no_norm(caplog):
    def work(client):
        table = make_table(client)
        optimizer = optim.SGD(table.parameters(), 0.1)
        for _ in range(3):
            optimizer.zero_grad()
            (table(IDS).sum() + sum(p.abs().sum() for p in table.parameters())).backward()
            assert clip_grad_norm_(client, table.parameters(), 9) == pytest.approx(8**0.5)
            optimizer.step()

    World(1).run(1, work)
    assert caplog.text.count("a penalty on parameters() does not reach the rows") == 1


def test_resetting_trained_rows_is_reported(caplog):
    def work(client):
        table = make_table(client)
        table.reset_parameters()
        assert not caplog.text
        step(table, optim.SGD(table.parameters(), 0.1))
        table.reset_parameters()

    World(1).run(1, work)
    assert "does not reset the rows of table 'items'" in caplog.text


# -- optimizers -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("options", "kind", "arguments", "text"),
    [
        ({}, optim.Adagrad, {}, "(?s)not the rule of Adagrad.*pass optimizer='adagrad'"),
        ({"lr": 0.1}, optim.RMSprop, {}, "uses SGD, not the rule of RMSprop"),
        ({}, optim.SGD, {"momentum": 0.9}, "without SGD's momentum=0.9"),
        ({"optimizer": "sparse_adam"}, optim.AdamW, {}, "without AdamW's weight_decay=0.01"),
        ({"optimizer": "sparse_adam"}, optim.SparseAdam, {"betas": (0.5, 0.6)}, "pass betas="),
    ],
)
def test_a_rule_that_was_not_chosen_is_refused_before_it_is_applied(options, kind, arguments, text):
    def work(client):
        table = make_table(client, **options)
        rows = table.fetch_weight()
        with pytest.raises(UsageError, match=text):
            step(table, kind(table.parameters(), lr=0.1, **arguments))
        assert torch.equal(table.fetch_weight(), rows)

    World(1).run(2, work)


def test_a_frozen_table_may_be_in_any_optimizer(caplog):
    def work(client):
        model = Model(make_table(client).requires_grad_(False))
        rows = model.table.fetch_weight()
        train(client, model, optim.AdamW(model.parameters()), range(3))
        assert torch.equal(model.table.fetch_weight(), rows)

    World(1).run(1, work)
    assert not caplog.text


@pytest.mark.parametrize(
    ("options", "kind", "arguments", "text"),
    [
        ({"optimizer": "adagrad"}, optim.Adam, {}, "with the learning rate of Adam"),
        ({"optimizer": "adagrad", "lr": 1}, optim.Adagrad, {"eps": 0.1}, "pass eps="),
        ({"optimizer": "adagrad", "eps": 0.1}, optim.Adagrad, {"eps": 0.1}, None),
        ({"optimizer": "sgd", "lr": 0.1}, optim.AdamW, {}, None),
        ({}, optim.SGD, {}, None),
    ],
)
def test_another_rule_than_the_optimizers_is_reported_once(options, kind, arguments, text, caplog):
    def work(client):
        table = make_table(client, **options)
        step(table, kind(table.parameters(), lr=0.1, **arguments), 2)

    World(1).run(1, work)
    assert [text in message for message in caplog.messages] == [True] * bool(text)


@pytest.mark.parametrize("way", ["fixed", "assigned", "own"])
def test_a_schedule_that_misses_the_table_is_reported(way, caplog):
    def work(client):
        table = make_table(client, lr=0.1, optimizer="sgd" if way == "own" else None)
        optimizer = optim.SGD(table.parameters(), 0.1)
        for _ in range(3):
            step(table, optimizer)
            optimizer.param_groups[0]["lr"] /= 2
            table.lr /= 2 if way == "assigned" else 1

    World(1).run(1, work)
    assert caplog.text.count("keeps lr=0.1 while SGD's rate changes") == (way == "fixed")


@pytest.mark.parametrize("then", ["nothing", "load", "reset"])
def test_state_that_outlives_its_optimizer_is_reported(then, caplog):
    def work(client):
        table = make_table(client, optimizer="adagrad")
        first, second = (optim.Adagrad(table.parameters(), 0.1) for _ in range(2))
        step(table, first)
        if then == "load":
            second.load_state_dict(first.state_dict())
        elif then == "reset":
            table.load(table.fetch_weight())
        step(table, second)

    World(1).run(1, work)
    assert ("keeps its optimizer state" in caplog.text) == (then == "nothing")


@pytest.mark.parametrize("way", ["plain", "cross_barrier", "steps less often"])
def test_a_table_in_no_optimizer_is_reported(way, caplog, monkeypatch):
    searches, search = [], optimizers._find_optimized
    monkeypatch.setattr(optimizers, "_find_optimized", lambda: searches.append(1) or search())

    def work(client):
        model = Model(make_table(client, lr=0.1 if way == "steps less often" else None))
        dense = optim.SGD(model.head.parameters(), 0.01)
        if way == "cross_barrier":
            wrap(client, dense, model=model, cross_barrier=True)
        own = optim.SGD(model.table.parameters()) if way == "steps less often" else None
        for _ in range(2):
            train(client, model, dense, range(3))
            if own:
                own.step()

    World(1).run(1, work)
    count = caplog.text.count("'items' does not train, since its anchor is in no optimizer")
    assert (count, len(searches)) == (way != "steps less often", 1)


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
    probes, open_table = [], creation._open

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

    monkeypatch.setattr(creation, "_open", record)
    World(2).run(2, work)
    assert probes == ["a", "a", "large", "large"]
