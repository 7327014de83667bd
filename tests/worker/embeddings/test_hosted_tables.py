"""Hosted tables against one process with an nn.Embedding. Servers have no sockets."""

import copy
import math
import zipfile

import numpy as np
import pytest
import torch
from torch.nn.utils import clip_grad_norm_ as clip_by_name
from torch.testing import assert_close

from gradsum.errors import MismatchError, PeerLost, StallTimeout, UsageError
from gradsum.worker.calls.join_call import join
from gradsum.worker.data_parallel.optimizer.distributed import wrap
from gradsum.worker.elastic.checkpoint.directory import load_checkpoint, save_checkpoint
from gradsum.worker.embeddings import creation
from gradsum.worker.embeddings.module import Embedding
from gradsum.worker.model_parallel.pipeline.pipeline import Pipeline
from tests.support.bucket import Bucket
from tests.worker.embeddings.training import EXACT, build, export, run_habits, train
from tests.worker.tables import (
    DIM,
    OPTIMIZERS,
    ROWS,
    Model,
    World,
    draw_ids,
    make_plain,
    make_table,
    train_plain,
)

pytestmark = pytest.mark.filterwarnings("ignore:Sparse invariant", "ignore:torch.distributed is")


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
@pytest.mark.parametrize(
    "options",
    [{}, {"padding_idx": 0}, {"bag": True, "mode": "sum"}, {"bag": True, "padding_idx": 1}],
    ids=str,
)
def test_training_equals_one_process(optimizer, options):
    def work(client):
        model, stepper = build(client, optimizer=optimizer, **options)
        initial = model.table.fetch_weight()
        train(client, model, stepper, range(8))
        return initial, export(client, model)

    for initial, found in World(3).run(2, work):
        assert_close(found, train_plain(initial, 2, 8, optimizer, **options), **EXACT)
        if "padding_idx" in options:
            assert not found["table.weight"][options["padding_idx"]].any()


def test_weighted_bags_with_offsets_equal_torch():
    ids, offsets = torch.tensor([5, 5, 0, 9], dtype=torch.int32), torch.tensor([0, 3, 3, 4])
    options = {"bag": True, "mode": "sum", "include_last_offset": True}

    def step(table, lr):
        weights = torch.linspace(1, 2, 4, dtype=torch.float64, requires_grad=True)
        (output := table(ids, offsets.int(), weights)).square().sum().backward()
        torch.optim.SGD(table.parameters(), lr).step()
        return output, weights.grad

    def work(client):
        table = make_table(client, **options)
        plain = make_plain(table.fetch_weight(), **options)
        assert_close(step(table, 0.1), step(plain, 0.1), **EXACT)
        assert_close(table.fetch_weight(), plain.weight, **EXACT)

    World(2).run(1, work)


def test_initial_values_depend_only_on_name_and_seed():
    def work(client, **options):
        return make_table(client, rows=5000, std=0.5, dtype=None, **options).fetch_weight()

    (one,), (three,) = World(1).run(1, work), World(3).run(1, lambda c: work(c, replicas=2))
    assert torch.equal(one, three)
    assert one[:2, 0].tolist() == pytest.approx([-0.631413, -0.339020], abs=1e-6)
    assert abs(one.mean()) < 0.01 and abs(one.std() - 0.5) < 0.01
    assert len(one.unique(dim=0)) == 5000
    for other in {"seed": 1}, {"name": "users"}:
        assert not World(1).run(1, lambda c, other=other: work(c, **other))[0].eq(one).any()


@pytest.mark.filterwarnings("ignore:Detected call of")
@pytest.mark.parametrize(
    "habit",
    [
        "accumulate",
        "scaler",
        "scaler fused",
        "clip",
        "scaler clip accumulate",
        "closure",
        "discard",
        "grad",
        "recompute",
        "cross_barrier",
    ],
)
def test_habits_of_training_loops(habit, caplog):
    def make_optimizer(model):
        return torch.optim.SGD(model.parameters(), lr=0.1, fused="fused" in habit or None)

    def work(client):
        model = Model(make_table(client))
        initial, crosses = model.table.fetch_weight(), habit == "cross_barrier"
        optimizer = wrap(client, make_optimizer(model), model=model, cross_barrier=crosses)
        trace = run_habits(model, optimizer, [client.session.rank], habit)
        return initial, (trace, export(client, model))

    for initial, found in World(2).run(2, work):
        model = Model(make_plain(initial, sparse=False))
        trace = run_habits(model, make_optimizer(model), [0, 1], habit)
        assert trace[1] == (4 if "scaler" in habit else 1)
        assert_close(found, (trace, dict(model.state_dict())), rtol=0, atol=1e-7)
    assert "was modified" not in caplog.text


@pytest.mark.parametrize("then", ["step", "unscale", "clip"])
@pytest.mark.parametrize("in_place", [True, False])
def test_manual_scaling_of_the_gradient_is_refused(in_place, then):
    def work(client):
        model, optimizer = build(client)
        scaler = torch.amp.GradScaler("cpu", enabled=then == "unscale")
        scaler.scale(model(draw_ids(client.session.rank, 0))).backward()
        optimizer.synchronize()
        for parameter in model.parameters():
            parameter.grad = parameter.grad.div_(4) if in_place else parameter.grad / 4
        if then == "clip":
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1e-3)
        with pytest.raises(UsageError, match="gradient of table 'items' was modified"):
            scaler.step(optimizer)

    World(1).run(2, work)


def test_manual_scaling_is_refused_with_an_unwrapped_optimizer():
    def work(client):
        table = make_table(client)
        table(torch.tensor([1])).sum().backward()
        table.anchor.grad /= 2
        with pytest.raises(UsageError, match="gradient of table 'items' was modified"):
            torch.optim.SGD(table.parameters(), 1).step()

    World(1).run(1, work)


def test_zeroing_a_module_in_place_discards_the_gradient():
    def work(client):
        table = make_table(client)
        initial = table.fetch_weight()
        table(torch.tensor([1])).sum().backward()
        table.zero_grad(set_to_none=False)
        torch.optim.SGD(table.parameters(), 1).step()
        assert torch.equal(table.fetch_weight(), initial)

    World(1).run(1, work)


def test_maximize_is_followed():
    def work(client):
        table = make_table(client, std=0)
        optimizer = torch.optim.SGD(table.parameters(), 1, maximize=True)
        for _ in range(3):
            table(torch.tensor([1])).sum().backward()
            optimizer.step()
            table.anchor.grad.zero_()
        assert table.fetch_weight()[1].eq(3).all()

    World(1).run(1, work)


def test_an_unused_prefetch_expires():
    def work(client):
        table = make_table(client)
        table.prefetch(torch.tensor([1]))
        optimizer = torch.optim.SGD(table.parameters(), 1)
        return [optimizer.step() or len(table._table._prefetches) for _ in range(10)]

    assert World(1).run(1, work) == [[1] * 8 + [0] * 2]


def test_a_frozen_table_does_not_change_or_count_steps():
    def work(client):
        model, optimizer = build(client, optimizer="sparse_adam")
        initial = model.table.requires_grad_(False).fetch_weight()
        train(client, model, optimizer, range(3))
        assert torch.equal(model.table.fetch_weight(), initial)
        return int(model.state_dict()["table.version"][0])

    assert World(2).run(2, work) == [0, 0]


def test_only_distinct_rows_are_fetched_and_prefetches_repeat_only_changed_ones():
    world = World(2)

    def count():
        return sum(engine.counters["rows_fetched"] for engine in world.engines.values())

    def work(client):
        table = make_table(client, lr=1.0)
        initial, before = table.fetch_weight(), count()
        output = table(torch.tensor([7, 7, 8, 7]))
        assert count() - before == 2
        table.prefetch(upcoming := torch.tensor([8, 9, 10, 11]))
        output.sum().backward()
        torch.optim.SGD(table.parameters(), 0).step()
        assert_close(table(upcoming), initial[8:12] - torch.tensor([[1], [0], [0], [0]]), **EXACT)
        assert count() - before == 2 + 4 + 1
        table.prefetch(upcoming)
        table.load(-initial)
        assert torch.equal(table(upcoming), -initial[8:12])

    world.run(1, work)


# -- checkpoints ----------------------------------------------------------------------------------


@pytest.mark.parametrize("optimizer", ["adagrad", "sparse_adam"])
def test_a_checkpoint_resumes_exactly_on_other_servers(optimizer, tmp_path):
    def work(client, steps, resumes):
        model, stepper = build(client, optimizer=optimizer, replicas=1 + resumes, name="a/b")
        if resumes:
            load_checkpoint(client, tmp_path, {"model": model, "optimizer": stepper})
        for step in steps:
            train(client, model, stepper, [step])
            save_checkpoint(client, tmp_path, {"model": model, "optimizer": stepper})
        return export(client, model)

    expected = World(1).run(2, lambda client: work(client, range(6), False))
    World(2).run(2, lambda client: work(client, range(3), False))
    found = World(3).run(2, lambda client: work(client, range(3, 6), True))
    assert_close(found, expected, rtol=0, atol=0)
    (path,) = tmp_path.glob("*.npz")
    assert torch.equal(Embedding.read_weight(path), expected[0]["table.weight"])
    with np.load(path) as arrays:
        assert arrays["step"] == 6
        assert np.array_equal(arrays["weight"], expected[0]["table.weight"])


def test_a_plain_state_dict_is_uploaded_and_a_hosted_one_needs_its_rows(tmp_path, caplog):
    plain = Model(make_plain(torch.arange(ROWS * DIM).double().view(ROWS, DIM) / 999)).state_dict()

    def work(client):
        model, optimizer = build(client)
        model.load_state_dict(plain)
        assert_close(export(client, model), dict(plain), rtol=0, atol=0)
        train(client, model, optimizer, range(2))
        state = copy.deepcopy(model.state_dict())
        model.table.save(tmp_path / "items.npz")
        train(client, model, optimizer, range(1))
        assert not caplog.text
        model.load_state_dict(state)
        model.load_state_dict(model.state_dict())
        for use in lambda: model(draw_ids(0, 0)), lambda: export(client, model):
            with pytest.raises(MismatchError, match="from step 2 of table 'items'.* at step 3"):
                use()
        model.table.load(tmp_path / "items.npz")
        train(client, model, optimizer, range(1))
        model.state_dict()

    World(2).run(2, work)
    assert not caplog.text


def test_a_state_dict_needs_the_pretrained_rows_of_a_frozen_table():
    def work(client):
        first, second = make_table(client), make_table(client, name="again")
        first.load(weight := torch.ones(ROWS, DIM))
        second.load_state_dict(first.state_dict())
        with pytest.raises(MismatchError, match="the table has other rows"):
            second(torch.tensor([1]))
        second.load(weight)
        assert second(torch.tensor([1])).eq(1).all()

    World(1).run(1, work)


@pytest.mark.parametrize(
    ("damage", "error"),
    [
        (lambda path: path.write_bytes(path.read_bytes()[:-100]), UsageError),
        (
            lambda path: path.write_bytes(path.read_bytes().replace(bytes(64), b"?" * 64, 1)),
            UsageError,
        ),
        (lambda path: path.write_text(""), UsageError),
        (lambda path: np.savez(path, other=np.zeros(3)), UsageError),
        (lambda path: np.savez(path, weight=np.zeros((ROWS + 1, DIM))), MismatchError),
        (lambda path: path.unlink(), FileNotFoundError),
    ],
)
def test_a_damaged_checkpoint_changes_no_row(damage, error, tmp_path):
    path = tmp_path / "items.npz"

    def work(client):
        model, optimizer = build(client, optimizer="adagrad")
        model.table.save(path)
        train(client, model, optimizer, range(1))
        before = model.table.fetch_weight()
        if client.session.rank == 0:
            damage(path)
        with pytest.raises(error, match="items.npz"):
            model.table.load(path)
        assert torch.equal(model.table.fetch_weight(), before)

    World(1).run(2, work)


def test_on_a_bucket_a_table_is_written_without_seeking_and_never_overwritten(tmp_path):
    path = tmp_path / "items.npz"
    path.write_bytes(b"PK, and then a kill")

    def work(client):
        model, optimizer = build(client, optimizer="adagrad")
        parts = {"model": model, "optimizer": optimizer}
        for step in range(2):
            train(client, model, optimizer, [step])
            save_checkpoint(client, tmp_path / "run", parts)
        model.table.save(path)
        saved = model.table.fetch_weight()
        train(client, model, optimizer, [2])
        with pytest.raises(UsageError, match="cannot replace it"):
            model.table.save(path)
        load_checkpoint(client, tmp_path / "run", parts)
        assert torch.equal(model.table.fetch_weight(), saved)
        assert np.array_equal(np.load(path)["weight"], saved.numpy())

    with Bucket(tmp_path):
        World(1).run(2, work)
    (file,) = tmp_path.glob("run/*.npz")
    with zipfile.ZipFile(file) as archive:  # the flag says that a member's size follows its data
        assert all(member.flag_bits & 8 for member in archive.infolist())


def test_a_failed_save_keeps_the_former_file(tmp_path):
    world, path = World(1), tmp_path / "items.npz"

    def work(client):
        table = make_table(client)
        table.save(path)
        saved = path.read_bytes()
        world.kill("s0")
        with pytest.raises(PeerLost, match="table 'items'; table server s0:1 was lost"):
            table.save(path)
        assert (list(tmp_path.iterdir()), path.read_bytes()) == ([path], saved)

    world.run(1, work)


def test_the_stored_format_still_opens(repository):
    def work(client):
        table = make_table(client, rows=3, optimizer="adagrad", lr=0.5)
        table.load(repository / "tests/samples/hosted_table.npz")
        table(torch.tensor([2])).sum().backward()
        torch.optim.SGD(table.parameters(), 0).step()
        return table.fetch_weight()[:, 0].tolist(), int(table.state_dict()["version"][0])

    assert World(2).run(1, work) == [(pytest.approx([0, 4, 8 - 0.5 / 2]), 8)]


# -- bad input ------------------------------------------------------------------------------------


def test_bad_ids_are_named_and_training_continues():
    def work(client):
        table = make_table(client)
        for bad in -1, ROWS, 2**62:
            for call in table, table.prefetch:
                with pytest.raises(IndexError, match=f"id {bad} is out of range for table 'items'"):
                    call(torch.tensor([3, bad]))
        with pytest.raises(TypeError, match="torch.float32"):
            table(torch.ones(2))
        assert torch.equal(table(torch.tensor(ROWS - 1)), table.fetch_weight()[-1])

    World(2).run(1, work)


@pytest.mark.parametrize(
    ("servers", "options", "error", "message"),
    [
        (2, lambda rank: {"rows": 9 + rank}, MismatchError, "rows is .*9.*10"),
        (2, lambda _: {"rows": 10**9}, UsageError, "needs 36 GB .* s0:1 has 1.07 GB"),
        (0, lambda _: {}, UsageError, "needs 1 table server, .* knows none"),
        (1, lambda _: {"replicas": 2}, UsageError, "needs 2 table servers, .* knows 1"),
        (1, lambda _: {"optimizer": "adam"}, ValueError, "sgd, adagrad, sparse_adam"),
        (1, lambda _: {"lr": -1}, ValueError, "lr must be"),
        (1, lambda _: {"padding_idx": ROWS}, UsageError, "padding_idx"),
    ],
)
def test_bad_tables_are_refused_on_all_ranks(servers, options, error, message, monkeypatch):
    monkeypatch.setattr(creation, "GRACE_SECONDS", 0)

    def work(client):
        with pytest.raises(error, match=message):
            make_table(client, partitions="auto", **options(client.session.rank))

    (world := World(servers)).run(2, work)
    assert not any(engine.used for engine in world.engines.values())


def test_unsupported_uses_are_refused_by_name():
    def work(client):
        model, _ = build(client)
        model(draw_ids(0, 0)).backward()
        calls = {
            "join": lambda: join(client, ()),
            "Pipeline": lambda: Pipeline(client, model, torch.optim.SGD, example=draw_ids(0, 0)),
            "imported by name": lambda: clip_by_name(model.parameters(), 1),
            "clip_grad_value_": lambda: torch.nn.utils.clip_grad_value_(model.parameters(), 1),
            "cannot be copied": lambda: copy.deepcopy(model),
            "already exists": lambda: make_table(client),
        }
        for text, call in calls.items():
            with pytest.raises(UsageError, match=f"(?=.*'items').*{text}"):
                call()
        model.table.close()
        with pytest.raises(UsageError, match="is closed"):
            model(draw_ids(0, 0))
        client.session.elastic = True
        with pytest.raises(UsageError, match="this job is elastic"):
            make_table(client)

    World(1).run(1, work)


@pytest.mark.parametrize("cause", ["step size", "number of skipped steps"])
def test_ranks_that_step_differently_are_named(cause):
    def work(client):
        rank = client.session.rank
        table = make_table(client, lr=1 + rank * (cause == "step size"))
        optimizer, scaler = torch.optim.SGD(table.parameters(), 1), torch.amp.GradScaler("cpu")
        factor = math.inf if rank and cause != "step size" else 1
        scaler.scale(table(torch.tensor([1])).sum() * factor).backward()
        scaler.step(optimizer)
        with pytest.raises(MismatchError, match=f"'items', the {cause} is . on rank 0, but"):
            table.fetch_weight()

    World(2).run(2, work)


@pytest.mark.parametrize(
    ("leaves", "error", "message"),
    [(True, PeerLost, "rank 1, which has exited"), (False, StallTimeout, "waits for rank 1")],
)
def test_a_rank_that_does_not_step_is_named(leaves, error, message):
    def work(client):
        table = make_table(client)
        if client.session.rank == 0:
            torch.optim.SGD(table.parameters(), 1).step()
            with pytest.raises(error, match=message):
                table(torch.tensor([1]))
        elif leaves:
            table.close()
        client.session.barrier()

    World(1).run(
        2, work, heartbeat=0.01, **({} if leaves else {"stall_warning": 0.1, "stall_timeout": 0.3})
    )
