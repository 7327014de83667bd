"""Local steps with checkpoints, loaded and edited weights, frozen parameters, and their memory."""

import contextlib
import copy
import io
import pickle
import weakref

import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from gradsum.config import load
from gradsum.errors import MismatchError, UsageError
from gradsum.worker.calls import broadcast, join_call
from gradsum.worker.calls.client import Client
from gradsum.worker.data_parallel.local_sgd.fragment import Fragment
from gradsum.worker.data_parallel.local_sgd.frontends import LocalSteps, wrap_stale
from gradsum.worker.data_parallel.optimizer.distributed import wrap
from gradsum.worker.features.components import LocalStepper
from gradsum.worker.session.local_session import LocalSession
from tests.worker.models import assert_close, assert_equal, weights
from tests.worker.naive import NaiveCluster


class Run:
    """One rank's model and optimizers."""

    def __init__(self, client, dtype=torch.float32, seed=0, momentum=0.9):
        self.client, self.rank, self.dtype = client, client.session.rank, dtype
        self.model = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4)).to(dtype)
        random = torch.Generator().manual_seed(seed)
        for p in self.model.parameters():
            p.data.copy_(torch.randn(p.shape, generator=random) / 2)
        self.inner = torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=momentum)
        self.outer = torch.optim.SGD(self.model.parameters(), lr=0.7, momentum=momentum)
        self.parts = [self.model, self.inner, self.outer]

    def block(self, **options):
        options = {"fragments": 2, "overlap": 3} | options
        return LocalSteps(self.client, self.model, self.inner, 4, outer=self.outer, **options)

    def compute_loss(self, step):
        random = torch.Generator().manual_seed(10 * step + self.rank)
        return self.model(torch.randn(8, 4, generator=random).to(self.dtype)).square().mean()

    def train(self, *steps):
        for step in range(*steps):
            self.inner.zero_grad()
            self.compute_loss(step).backward()
            self.inner.step()

    def save(self):
        file = io.BytesIO()
        torch.save([part.state_dict() for part in self.parts], file)
        return file.getvalue()

    def load(self, saved, order=1):
        states = torch.load(io.BytesIO(saved), weights_only=True)
        for part, state in list(zip(self.parts, states, strict=True))[::order]:
            part.load_state_dict(state)


def run_ranks(work):
    """Run two ranks, which must end with the same weights."""
    first, second = NaiveCluster(2).run(lambda client: weights(work(client).model))
    assert_equal(first, second)
    return first


@pytest.mark.parametrize(("dtype", "overlap"), [(torch.float32, 0), (torch.bfloat16, 5)])
def test_a_run_resumes_from_any_step(dtype, overlap):
    def work(client):
        plain, saving, saved = Run(client, dtype), Run(client, dtype), []
        with plain.block(overlap=overlap):
            plain.train(10)
        with saving.block(overlap=overlap):
            for step in range(10):
                saved.append(saving.save())
                saving.train(step, step + 1)
        assert_equal(weights(saving.model), weights(plain.model))
        for step, state in enumerate(saved):
            run = Run(client, dtype, seed=1 + client.session.rank)
            if step % 3 == 0:
                run.load(state)
            with run.block(overlap=overlap, offload=True):
                if step % 3:
                    run.train(step // 2)
                    run.load(state, 1 if step % 3 == 1 else -1)
                run.train(step, 10)
            assert_equal(weights(run.model), weights(plain.model))
        return plain

    run_ranks(work)


@pytest.mark.parametrize("loaders", [(0,), (0, 1)])
def test_one_rank_saves_after_a_flush(loaders):
    def work(client):
        first, second = Run(client), Run(client, seed=1)
        with first.block() as block:
            first.train(7)
            block.flush()
            first.inner.state.clear()
            saved = client.session.gather("file", first.save())[0]
            first.train(7, 14)
        if first.rank in loaders:
            second.load(saved)
        with second.block():
            second.train(7, 14)
        assert_equal(weights(second.model), weights(first.model))
        return second

    run_ranks(work)


def test_with_slack_one_rank_loads_and_broadcasts():
    def work(client):
        first, second = Run(client), Run(client, seed=1 + client.session.rank)
        for run in (first, second):
            wrap_stale(client, run.inner, None, None, None, slack=2, window=1)
        first.train(5)
        if first.rank == 0:
            second.load(first.save())
        broadcast.parameters(client, second.model.state_dict())
        broadcast.optimizer_state(client, second.inner)
        second.inner.flush()
        if first.rank == 0:
            assert_equal(weights(second.model), weights(first.model))
        second.train(5)
        client.flush()
        return second

    run_ranks(work)


@pytest.mark.parametrize("how", ["load_state_dict", "data", "broadcast", "different"])
def test_loaded_weights_replace_nans_and_rounds_in_flight(how):
    def fresh(client):
        run = Run(client, seed=5, momentum=0)
        with run.block() as block:
            for _ in range(5):
                block.skip_step()
            run.train(8 * (how != "different"))
        return run

    def loading(client):
        run, source = Run(client, momentum=0), Run(client, seed=5).model
        run.model[0].bias.data.fill_(float("nan"))
        with run.block():
            run.train(5)
            if how == "load_state_dict":
                run.model.load_state_dict(source.state_dict())
            elif how == "different":
                state = {name: 2 * run.rank * v for name, v in source.state_dict().items()}
                run.model.load_state_dict(state)
            elif how == "data" or run.rank == 0:
                for p, value in zip(run.model.parameters(), weights(source), strict=True):
                    p.data.copy_(value)
            if how == "broadcast":
                broadcast.parameters(client, run.model.state_dict())
            run.train(8 * (how != "different"))
        return run

    assert_equal(run_ranks(loading), run_ranks(fresh))


@pytest.mark.parametrize("edit", ["clamp", "clamp on one rank", "lookahead"])
def test_edits_count_as_part_of_the_delta(edit):
    def train(run, step, slow):
        for p, kept in zip(run.model.parameters(), slow, strict=True):
            if edit == "lookahead" and step % 3 == 2:
                p.data.copy_(kept.lerp_(p.data, 0.5))
            elif edit == "clamp" or (edit == "clamp on one rank" and run.rank):
                p.data.clamp_(-0.3, 0.3)
        run.train(step, step + 1)

    def local(client):
        run = Run(client)
        slow = weights(run.model)
        with LocalSteps(client, run.model, run.inner, 4):
            for step in range(12):
                train(run, step, slow)
                join_call.require_in_sync(client, run.model)
        return run

    def by_hand(client):
        run = Run(client)
        slow = weights(run.model)
        for step in range(12):
            train(run, step, slow)
            for p in run.model.parameters() if step % 4 == 3 else ():
                p.data.copy_(sum(client.session.gather("p", p.data.clone()).values()) / 2)
        return run

    assert_close(run_ranks(local), run_ranks(by_hand))


def test_swapping_other_weights_in_and_out_changes_nothing():
    def work(client, ranks):
        run, average = Run(client, torch.bfloat16), Run(client, seed=3).model
        with run.block(overlap=0):
            for step in range(9):
                run.train(step, step + 1)
                if run.rank in ranks:
                    own = copy.deepcopy(run.model.state_dict())
                    run.model.load_state_dict(average.state_dict())
                    run.model.load_state_dict(own)
                client.session.barrier()
            assert b"gradsum" not in pickle.dumps(run.model)
        return run

    plain, *swapped = (run_ranks(lambda c, r=r: work(c, r)) for r in [(), (1,), (0, 1)])
    for found in swapped:
        assert_equal(found, plain)


def test_parameters_are_added_frozen_and_unfrozen():
    """Each step adds 1 on rank 0 and 3 on rank 1 to the trainable parameters."""

    def work(client):
        rank, model = client.session.rank, nn.ParameterList(torch.zeros(n) for n in (2, 3, 1000))
        model[2].requires_grad_(False)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        with LocalSteps(client, model, optimizer, 4, fragments=2, overlap=1):
            for step in range(14):
                model[0].requires_grad_(step < 3 or step >= 11)
                model[1].requires_grad_(step < 5)
                if step == 7:
                    model.append(torch.full((2,), 200.0 * rank))
                    optimizer.add_param_group({"params": [model[3]]})
                for p in model:
                    p.grad = torch.full_like(p, -1.0 - 2 * rank) if p.requires_grad else None
                optimizer.step()
        return [p[0].item() for p in model]

    cluster = NaiveCluster(2)
    assert cluster.run(work) == [[12, 10, 0, 114]] * 2
    sums = [name for name in cluster.pushes if name.startswith("outer")]
    assert all(cluster.table[cluster.table.key(name)].nbytes < 1000 for name in sums)


def test_ranks_that_freeze_different_parameters_are_told():
    def work(client):
        run = Run(client)
        with run.block():
            run.model[0].bias.requires_grad_(run.rank == 0)
            run.train(8)

    with pytest.raises(MismatchError, match="trains other parameters"):
        NaiveCluster(2).run(work)


def test_a_flush_averages_the_results_of_outer_optimizers_that_differ():
    def work(client, rates):
        run = Run(client)
        with run.block():
            run.outer.param_groups[0]["lr"] = rates[run.rank]
            run.train(1)
        return weights(run.model)

    first, second = NaiveCluster(2).run(lambda client: work(client, (0.6, 0.8)))
    assert_equal(first, second)
    assert_close(first, NaiveCluster(2).run(lambda client: work(client, (0.7, 0.7)))[0])


def test_skipped_steps_count():
    def work(client, by_scaler):
        run, scaler = Run(client), torch.amp.GradScaler("cpu")
        with run.block(overlap=0) as block:
            for step in range(8):
                skips = run.rank == 1 and step in (1, 2)
                run.inner.zero_grad()
                if by_scaler:
                    scaler.scale(run.compute_loss(step) * (torch.inf if skips else 1)).backward()
                    scaler.step(run.inner)
                    scaler.update()
                elif skips:
                    block.skip_step()
                else:
                    run.train(step, step + 1)
                client.session.barrier()
        return run

    assert_equal(run_ranks(lambda c: work(c, True)), run_ranks(lambda c: work(c, False)))


def test_deltas_below_the_precision_of_bfloat16_add_up():
    def work(client):
        model = nn.ParameterList([torch.full((2,), 128.0, dtype=torch.bfloat16)])
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        wrap_stale(client, optimizer, None, None, None, slack=2, window=1)
        for _ in range(12):
            model[0].grad = torch.full_like(model[0], -float(client.session.rank == 0))
            optimizer.step()
        optimizer.flush()
        return model[0].tolist()

    assert NaiveCluster(4).run(work) == [[131.0, 131.0]] * 4


class LiveTensors(TorchDispatchMode):
    """Records the peak size of the storages that operations have created."""

    def __init__(self, known):
        super().__init__()
        self.known = {tensor.data_ptr() for tensor in known}
        self.live = weakref.WeakSet()
        self.peak = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **(kwargs or {}))
        for each in result if isinstance(result, list | tuple) else [result]:
            if isinstance(each, torch.Tensor) and each.data_ptr() not in self.known:
                self.live.add(each.untyped_storage())
        self.peak = max(self.peak, sum(storage.nbytes() for storage in self.live))
        return result


@pytest.mark.parametrize(
    ("options", "copies"),
    [
        ({}, 2),
        ({"outer": True}, 2),
        ({"outer": True, "fragments": 4}, 1.25),
        ({"outer": True, "fragments": 4, "overlap": 1}, 1.5),
        ({"slack": 2}, 5),
    ],
)
def test_peak_memory(options, copies, monkeypatch):
    """Besides ``copies`` of the model, there may be a temporary of the size of one parameter."""
    monkeypatch.setattr(Fragment, "is_ready", lambda _: False)  # the worst case for slack
    model = nn.ParameterList(torch.zeros(20_000) for _ in range(16))
    inner, outer = (torch.optim.SGD(model.parameters(), lr=0.5) for _ in range(2))
    for p in model:
        p.grad = torch.ones_like(p)
    with contextlib.ExitStack() as stack:
        client = stack.enter_context(contextlib.closing(Client(LocalSession(load({}, {})))))
        counter = stack.enter_context(LiveTensors([*model, *(p.grad for p in model)]))
        if "slack" in options:
            stack.callback(wrap_stale(client, inner, None, None, None, window=1, **options).flush)
        else:
            options = options | {"outer": outer if options else None}
            stack.enter_context(LocalSteps(client, model, inner, 4, **options))
        for _ in range(6):
            inner.step()
    assert copies <= counter.peak / sum(p.nbytes for p in model) < copies + 1.5 / 16


@pytest.mark.parametrize("how", ["load_state_dict", "data", "broadcast", "different", "uneven"])
@pytest.mark.parametrize("overlap", [0, 3])
def test_weights_that_are_loaded_last_stay(how, overlap):
    def work(client):
        run, source = Run(client), Run(client, seed=5).model
        with run.block(overlap=overlap):
            run.train(6 + (run.rank * (1 + bool(overlap)) if how == "uneven" else 1))
            if how == "data":
                for p, value in zip(run.model.parameters(), weights(source), strict=True):
                    p.data.copy_(value)
            elif how != "broadcast" or run.rank == 0:
                factor = 2 * run.rank if how == "different" else 1
                run.model.load_state_dict({k: factor * v for k, v in source.state_dict().items()})
            if how == "broadcast":
                broadcast.parameters(client, run.model.state_dict())
        assert_equal(weights(run.model), weights(source))
        return run

    run_ranks(work)


@pytest.mark.parametrize("more_steps", [0, 6])
def test_nans_in_the_outer_momentum_do_not_undo_a_load(more_steps):
    def work(client, poisoned):
        run = Run(client, momentum=0)
        run.outer.param_groups[0]["momentum"] = 0.9
        with run.block() as block:
            if poisoned:
                run.model[0].bias.data[0] = float("nan")
                run.train(8)
                block.flush()
            run.model.load_state_dict(Run(client, seed=5).model.state_dict())
            run.train(more_steps)
        return run

    assert_equal(run_ranks(lambda c: work(c, True)), run_ranks(lambda c: work(c, False)))


def test_a_last_load_on_one_rank_is_refused_on_all():
    def work(client):
        run = Run(client)
        with pytest.raises(UsageError, match="only some ranks have loaded weights"), run.block():
            run.train(3)
            if run.rank == 0:
                run.model.load_state_dict(Run(client, seed=5).model.state_dict())

    NaiveCluster(2).run(work)


def test_a_load_directly_before_join_is_refused():
    def work(client):
        run = Run(client)
        with pytest.raises(UsageError, match="load them after join"), run.block():
            run.train(1)
            run.model.load_state_dict(Run(client, seed=5).model.state_dict())
            client.features.select(LocalStepper)[0].leave()

    NaiveCluster(2).run(work)


def split_optimizer(run):
    """Leave the matrices to ``run.inner``, and return an optimizer of the biases."""
    matrices, biases = ([p for p in run.model.parameters() if p.ndim == n] for n in (2, 1))
    run.inner = torch.optim.SGD(matrices, lr=0.1, momentum=0.9)
    return torch.optim.SGD(biases, lr=0.1, momentum=0.9)


def train_with_both(run, steps, step_others):
    for step in range(steps):
        run.model.zero_grad()
        run.compute_loss(step).backward()
        run.inner.step()
        step_others()


@pytest.mark.parametrize("steps", [1, 9])
@pytest.mark.parametrize("by_hand", [False, True])
def test_parameters_that_are_never_averaged_are_refused(steps, by_hand):
    def work(client):
        run = Run(client)
        second, bias = split_optimizer(run), run.model[0].bias
        step = (lambda: bias.data.sub_(bias.grad)) if by_hand else second.step
        with pytest.raises(UsageError, match="never averaged.*'0.bias'"), run.block():
            train_with_both(run, steps, step)
            assert steps == 1, "a round reports it, not only the end of the block"

    NaiveCluster(2).run(work)


@pytest.mark.parametrize("is_diloco", [False, True])
def test_a_head_of_each_rank_is_kept_outside_of_the_model(is_diloco, caplog):
    def work(client):
        model = nn.ParameterDict({"body": torch.zeros(()), "head": torch.zeros(())})
        body, head, outer = (torch.optim.SGD([model[n]], 1.0) for n in ("body", "head", "body"))
        shared = nn.ParameterDict({"body": model.body})
        with LocalSteps(client, shared, body, 2, outer=outer if is_diloco else None):
            for _ in range(6):
                model.zero_grad()
                (-(model.body + model.head) * (1 + client.session.rank)).backward()
                body.step()
                head.step()
        return model.body.item(), model.head.item()

    assert NaiveCluster(2).run(work) == [(9, 6), (9, 12)]
    assert not caplog.messages


def test_one_block_for_each_optimizer_equals_one_optimizer():
    def work(client, split):
        run = Run(client)
        optimizers = [split_optimizer(run)] if split else []
        with contextlib.ExitStack() as stack:
            for optimizer in (run.inner, *optimizers):
                stack.enter_context(
                    LocalSteps(client, run.model, optimizer, 4, outer=run.outer, overlap=1)
                )
            train_with_both(run, 10, optimizers[0].step if split else lambda: None)
        return run

    assert_equal(run_ranks(lambda c: work(c, True)), run_ranks(lambda c: work(c, False)))


@pytest.mark.parametrize("other", ["unchanged", "wrapped", "summed by hand", "moving average"])
def test_other_parameters_are_accepted_unless_training_makes_them_differ(other):
    def work(client):
        run = Run(client)
        second, bias = split_optimizer(run), run.model[0].bias
        teacher = run.model.teacher = nn.Parameter(torch.zeros(4, 4))
        if other == "wrapped":
            wrap(client, second, None)
        step = {
            "unchanged": lambda: None,
            "wrapped": second.step,
            "summed by hand": lambda: bias.data.sub_(
                sum(client.session.gather("gradient", bias.grad).values())
            ),
            "moving average": lambda: teacher.data.lerp_(run.model[0].weight.data, 0.1),
        }[other]
        with run.block():
            train_with_both(run, 9, step)
        del run.model.teacher
        return run

    run_ranks(work)
