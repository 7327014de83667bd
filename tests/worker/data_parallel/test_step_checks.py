"""No step is applied with unequal learning rates, or from unequal initial weights."""

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler

from gradsum.config import load
from gradsum.errors import MismatchError
from gradsum.worker.calls import broadcast
from gradsum.worker.data_parallel.optimizer.distributed import wrap
from gradsum.worker.steps.schedulers import copy_schedulers
from tests.worker.models import assert_equal, backward, data, net, one, sgd, weights
from tests.worker.naive import NaiveCluster, NaiveSession

LOOPS = pytest.mark.parametrize("loop", ["plain", "synchronized", "closure", "cross_barrier"])


@pytest.fixture(autouse=True)
def _with_a_coordinator(monkeypatch):
    monkeypatch.setattr(NaiveSession, "has_coordinator", True)
    monkeypatch.setattr(NaiveSession, "report_fingerprints", lambda *_: None, raising=False)


def wrap_model(client, model, loop="plain"):
    return sgd(
        client, *model.named_parameters(), model=model, cross_barrier=loop == "cross_barrier"
    )


def take_step(optimizer, model, loop="plain", rate=None):
    def closure():
        optimizer.zero_grad()
        model(data(0, 0).to(model[0].weight.dtype)).square().sum().backward()

    if loop != "closure":
        closure()
    if loop == "synchronized":
        optimizer.synchronize()
    if rate is not None:
        optimizer.param_groups[0]["lr"] = rate
    optimizer.step(closure if loop == "closure" else None)
    optimizer.flush()


@LOOPS
@pytest.mark.parametrize("kind", [float, torch.tensor])
def test_unequal_rates_are_refused_on_all_ranks_in_any_step(loop, kind):
    def work(client):
        model = net()
        optimizer = wrap_model(client, model, loop)
        for _ in range(6):
            take_step(optimizer, model, loop)
        before = weights(model)
        with pytest.raises(MismatchError, match="learning rates of opt0 differ"):
            take_step(optimizer, model, loop, kind(0.1 + 0.001 * client.session.rank))
        assert_equal(weights(model), before)

    NaiveCluster(3).run(work)  # the rate of rank 1 is the mean


@pytest.mark.parametrize("loop", ["plain", "synchronized", "closure"])
def test_rates_that_follow_the_size_are_made_equal_after_a_loss(loop):
    def work(client):
        session = client.session
        session.elastic = True
        model = net()
        optimizer = wrap_model(client, model)
        take_step(optimizer, model, loop, 0.003)
        optimizer._gradients.checks._size += session.rank  # only rank 1 has heard of the loss
        for _ in range(5):
            take_step(optimizer, model, loop, 0.003 - 0.001 * session.rank)
            assert optimizer.param_groups[0]["lr"] == 0.003 - 0.001 * session.rank
        for _ in range(2):
            take_step(optimizer, model, loop, 0.003)
        with pytest.raises(MismatchError, match="learning rates of opt0 differ"):
            take_step(optimizer, model, loop, 0.003 - 0.001 * session.rank)
        return weights(model)

    def work_with_equal_rates(client):
        model = net()
        optimizer = wrap_model(client, model)
        for _ in range(8):
            take_step(optimizer, model, loop, 0.003)
        return weights(model)

    expected = NaiveCluster(2).run(work_with_equal_rates)[0]
    for found in NaiveCluster(2).run(work):
        assert_equal(found, expected)


def test_rates_may_be_rounded_and_grouped_differently():
    def work(client):
        rank = client.session.rank
        a, b = one(), one()
        groups = [{"params": [a], "lr": 0.1 * (1 + 1e-7 * rank)}, {"params": [b], "lr": 0.5}]
        optimizer = torch.optim.SGD(groups[::-1] if rank else groups)
        wrap(client, optimizer, [("a", a), ("b", b)])
        for step in range(4):
            backward(a + b, 1.0)
            if step == 1:
                optimizer.synchronize()
            if step not in (1, 2):
                optimizer.step()
            optimizer.zero_grad()
        return a.item(), b.item()

    assert NaiveCluster(2).run(work) == [pytest.approx((-0.2, -1))] * 2


CHANGES = {
    "another initialization": lambda weight: weight.copy_(weight.flip(0) * 0.9),
    "one element": lambda weight: weight[1, 2].add_(0.1),
    "rows in another order": lambda weight: weight.copy_(weight.flip(0)),
}


@LOOPS
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_unequal_weights_are_refused_before_the_first_update(loop, change, dtype):
    def work(client):
        model = net().to(dtype)
        optimizer = wrap_model(client, model, loop)
        if client.session.rank == 1:
            CHANGES[change](model[0].weight.data)
        before = weights(model)
        with pytest.raises(MismatchError, match=r"0\.weight' differs.*\n.*broadcast_parameters"):
            take_step(optimizer, model, loop)
        assert_equal(weights(model), before)

    NaiveCluster(3).run(work)


@pytest.mark.parametrize(
    "case", ["broadcast after wrapping", "rounding", "frozen", "declared own", "drift off"]
)
def test_correct_beginnings_are_accepted(case):
    def work(client):
        model = net()
        weight = model[0].weight.requires_grad_(case != "frozen")
        if case == "declared own":
            model._ddp_params_and_buffers_to_ignore = ["0.weight"]
        optimizer = wrap_model(client, model)
        if client.session.rank == 1:
            weight.data.mul_(1 + 2e-7 if case == "rounding" else 2)
            model(data(0, 0))
        if case == "broadcast after wrapping":
            broadcast.parameters(client, model.state_dict(), 1)
        before = model[2].bias.clone()
        take_step(optimizer, model)
        assert not torch.equal(model[2].bias, before)

    NaiveCluster(2, drift="off" if case == "drift off" else "auto").run(work)


class Restoring(torch.optim.SGD):
    """Returns from a rank's own perturbation inside its step, as SAM does."""

    def perturb(self, noise):
        (parameter,) = self.param_groups[0]["params"]
        self.kept = parameter.detach().clone()
        parameter.data.add_(noise)

    def step(self, closure=None):
        if closure is not None:
            closure()
        (parameter,) = self.param_groups[0]["params"]
        parameter.data.copy_(self.kept - parameter.grad)


@pytest.mark.parametrize("has_closure", [False, True])
def test_noise_that_the_step_removes_is_no_difference(monkeypatch, has_closure):
    reports = [[], []]
    monkeypatch.setattr(
        NaiveSession, "report_fingerprints", lambda self, sent: reports[self.rank].append(sent)
    )

    def work(client):
        p = one()
        optimizer = wrap(client, Restoring([p]), [("p", p)])
        for _ in range(3):
            optimizer.zero_grad()
            optimizer.perturb(client.session.rank)
            if has_closure:
                optimizer.step(lambda: backward(p, 1.0))
            else:
                backward(p, 1.0)
                optimizer.step()
        return p.item()

    assert NaiveCluster(2).run(work) == [one().item() - 3] * 2
    assert len(reports[0]) >= 2
    assert reports[0][:2] == reports[1][:2]


def test_unequal_weights_of_an_unknown_optimizer_are_refused_in_its_first_step():
    def work(client):
        p = nn.Parameter(torch.ones(1) * client.session.rank)
        optimizer = wrap(client, Restoring([p]), [("p", p)])
        optimizer.perturb(0.0)
        backward(p, 1.0)
        with pytest.raises(MismatchError, match="begin with different weights"):
            optimizer.step()

    NaiveCluster(2).run(work)


def test_a_rank_that_compares_nothing_keeps_no_other_waiting():
    def work(client):
        client.session.settings = load({"drift": "off"} if client.session.rank else {}, {})
        model = net()
        optimizer = wrap_model(client, model)
        for _ in range(2):
            take_step(optimizer, model)
        return weights(model)

    assert_equal(*NaiveCluster(2).run(work))


def test_added_parameters_are_compared_too():
    def work(client):
        a, b = one(), nn.Parameter(torch.ones(1) * client.session.rank)
        optimizer = wrap(client, torch.optim.SGD([a]))
        optimizer.step()
        optimizer.add_param_group({"params": [b]})
        with pytest.raises(MismatchError, match=r"'opt0/group1\.0' differs"):
            optimizer.step()

    NaiveCluster(2).run(work)


def warm_up_and_decay(optimizer):
    parts = [lr_scheduler.LinearLR(optimizer, 0.1), lr_scheduler.MultiStepLR(optimizer, [2])]
    return lr_scheduler.SequentialLR(optimizer, parts, [4])


@pytest.mark.parametrize(
    "create",
    [
        warm_up_and_decay,
        lambda optimizer: lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=20),
        lambda optimizer: lr_scheduler.CosineAnnealingLR(optimizer, 20),
    ],
)
def test_schedulers_continue_from_the_state_of_the_root(create):
    def work(client):
        optimizer = sgd(client, ("p", one()), momentum=0.9)
        scheduler = create(optimizer)
        with optimizer.skip_synchronize():
            for _ in range(1 + 4 * client.session.rank):
                optimizer.step()
                scheduler.step()
        broadcast.optimizer_state(client, optimizer, 1)
        copy_schedulers(client, optimizer, 1)
        rates = []
        for _ in range(5):
            optimizer.step()
            scheduler.step()
            rates.append(optimizer.param_groups[0]["lr"])
        return scheduler.last_epoch, rates

    first, second = NaiveCluster(2).run(work)
    assert first == second and first[0] == 10
