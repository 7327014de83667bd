"""Until it is synchronized, a gradient is this rank's own, and no write to it is lost."""

import itertools

import numpy as np
import pytest
import torch
from torch import nn

from gradsum.errors import UsageError
from gradsum.worker.data_parallel.optimizer import own_gradient
from tests.worker.models import backward, sgd
from tests.worker.naive import NaiveCluster

WRITES = {
    "data": lambda p: p.grad.data.clamp_(-1, 1),
    "one element": lambda p: p.grad.data[2].fill_(0),
    "detach": lambda p: p.grad.detach().mul_(2),
    "foreach": lambda p: torch._foreach_mul_([p.grad.data], 2),
    "assigned": lambda p: setattr(p, "grad", p.grad * 2),
    "assigned data": lambda p: setattr(p.grad, "data", p.grad * 2),
}
PATHS = pytest.mark.parametrize("pack_bytes", [0, 1000], ids=["alone", "packed"])


@pytest.fixture
def lanes():
    """None for the CPU. tests/device/units repeats the tests that use this on a device."""


def warm_up(client, pack_bytes, *, set_to_none=True, **how):
    """Return an optimizer whose hooks push the gradients of its two parameters."""
    a = nn.Parameter(torch.zeros(8))
    b = nn.Parameter(torch.zeros(8))
    optimizer = sgd(client, ("a", a), ("b", b), lr=1.0, **how)
    client.session.pack(pack_bytes)
    client.session.pack_bytes = pack_bytes
    backward(a + b, 0.0)
    optimizer.step()
    optimizer.zero_grad(set_to_none)
    client.session.barrier()
    return optimizer, a, b


@PATHS
@pytest.mark.parametrize("set_to_none", [True, False])
@pytest.mark.parametrize("write", WRITES)
def test_a_write_is_refused(lanes, pack_bytes, set_to_none, write):
    def work(client):
        optimizer, a, b = warm_up(client, pack_bytes, set_to_none=set_to_none)
        backward(a + b, 5.0)
        WRITES[write](b)
        with pytest.raises(UsageError, match="'opt0/b' was modified"):
            optimizer.step()
        assert a.tolist() == b.tolist() == [0] * 8

    NaiveCluster(1).run(work)


@PATHS
@pytest.mark.parametrize("compression", ["none", "fp16"])
@pytest.mark.parametrize("set_to_none", [True, False])
def test_the_mean_arrives_only_with_synchronize(lanes, pack_bytes, compression, set_to_none):
    def work(client):
        optimizer, a, b = warm_up(client, pack_bytes, compression=compression)
        for step in range(1, 5):
            own = 2.0 * step * client.session.rank
            backward(a + b, own)
            client.session.barrier()  # the sums are complete
            grad = a.grad
            alias = b.grad.detach()
            assert grad.tolist() == alias.tolist() == [own] * 8
            if step == 3:
                a.grad.data = a.grad.clone()
            del alias
            alias = b.grad.data if step == 2 else b.grad
            optimizer.synchronize()
            assert grad is a.grad and grad.tolist() == alias.tolist() == [step] * 8
            optimizer.step()
            optimizer.zero_grad(set_to_none)
        assert a.tolist() == b.tolist() == [-10] * 8

    NaiveCluster(2).run(work)


@PATHS
@pytest.mark.parametrize("is_early", [False, True])
@pytest.mark.parametrize("value", [5.0, float("nan")])
def test_numpy_may_read_but_not_write(pack_bytes, is_early, value):
    def work(client):
        optimizer, a, b = warm_up(client, pack_bytes, set_to_none=False)
        array = b.grad.numpy() if is_early else None
        backward(a + b, value * client.session.rank)
        array = array if is_early else b.grad.numpy()
        optimizer.step()
        np.testing.assert_array_equal(array, np.full(8, value / 2))
        optimizer.zero_grad(set_to_none=False)
        backward(a + b, 5.0)
        array[3] = 1
        with pytest.raises(UsageError, match="'opt0/b' was modified"):
            optimizer.step()

    NaiveCluster(2).run(work)


@PATHS
def test_a_hook_cannot_write_to_a_gradient_that_was_sent(pack_bytes):
    def work(client):
        optimizer, a, b = warm_up(client, pack_bytes)
        b.register_post_accumulate_grad_hook(lambda p: p.grad.data.clamp_(-1, 1).is_cpu and None)
        backward(a + b, 5.0)
        with pytest.raises(UsageError, match="'opt0/b' was modified"):
            optimizer.step()

    NaiveCluster(2).run(work)


@PATHS
@pytest.mark.parametrize("case", ["views", "no lazy clones", "shared memory"])
def test_gradients_that_are_copied(monkeypatch, pack_bytes, case):
    if case == "no lazy clones":
        monkeypatch.setattr(own_gradient, "_can_clone_lazily", lambda device: False)

    def work(client):
        client.session.sharing = case == "shared memory"
        optimizer, a, b = warm_up(client, pack_bytes)
        flat = torch.zeros(16)
        if case == "views":
            a.grad, b.grad = flat.split(8)
        for _ in range(3):
            optimizer.zero_grad(set_to_none=False)
            backward(a + b, 2.0 * client.session.rank)
            client.session.barrier()
            assert a.grad.tolist() == [2 * client.session.rank] * 8
            optimizer.step()
        assert a.tolist() == b.tolist() == [-3] * 8
        assert case != "views" or flat.tolist() == [1] * 16
        optimizer.zero_grad(set_to_none=False)
        backward(a + b, 5.0)
        b.grad.data.clamp_(-1, 1)
        with pytest.raises(UsageError, match="'opt0/b' was modified"):
            optimizer.step()

    NaiveCluster(2, share_gradients=case == "shared memory").run(work)


@pytest.mark.parametrize("set_to_none", [True, False])
def test_a_usual_step_copies_nothing_and_reuses_its_buffer(set_to_none):
    def work(client):
        optimizer, a, b = warm_up(client, 0, set_to_none=set_to_none)
        addresses = []
        for _ in range(4):
            backward(a + b, 1.0)
            own = torch._C._data_address(a.grad)
            assert torch._C._is_cow_tensor(a.grad)
            optimizer.step()
            addresses.append((own, a.grad.data_ptr()))
            optimizer.zero_grad(set_to_none)
        for (own, _), (_, mean) in itertools.pairwise(addresses):
            assert mean == own, "a mean arrives in the memory of the previous gradient"

    NaiveCluster(2).run(work)


def test_a_write_to_a_sparse_gradient_is_refused():
    def work(client):
        table = nn.Embedding(5, 2, sparse=True)
        optimizer = sgd(client, ("table", table.weight), model=table, sparse_gradients=True)
        table(torch.tensor([1, 3])).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        table(torch.tensor([1, 3])).sum().backward()
        table.weight.grad._values().data.mul_(2)
        with pytest.raises(UsageError, match="was modified"):
            optimizer.step()

    NaiveCluster(1).run(work)
