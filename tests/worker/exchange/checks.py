"""Checks of an exchange's group, for any device."""

import torch

from gradsum.worker.exchange import open_exchange
from tests.worker.naive import NaiveCluster

COUNTS = [[2, 1, 0], [3, 0, 0], [0, 0, 0]]
LAYER = "the forward pass of 'experts'"


def run(size, work, **settings):
    return NaiveCluster(size, **settings).run(lambda client: work(open_exchange(client).group()))


def check_collectives(group, device="cpu"):
    me, size = group.index, group.size
    counts = [row[:size] for row in COUNTS[:size]]
    assert group.all_gather_ints(range(me), "ints") == [list(range(i)) for i in range(size)]
    assert group.all_gather_object({"a": (me,)}, "objects") == [{"a": (i,)} for i in range(size)]
    for dtype in (torch.float64, torch.bfloat16):
        like = {"dtype": dtype, "device": device}
        inputs = [
            torch.arange(2 * sum(row), **like).view(2, sum(row)).t() + 10 * i
            for i, row in enumerate(counts)
        ]
        expected = torch.cat([x.split(row)[me] for x, row in zip(inputs, counts, strict=True)])
        rows = inputs[me].requires_grad_()
        received = group.all_to_all(rows, counts[me], [row[me] for row in counts], LAYER)
        assert torch.equal(received, expected)
        (received.square().sum() * 2**me).backward()
        parts = rows.split(counts[me])
        assert torch.equal(rows.grad, torch.cat([2 * 2**i * x for i, x in enumerate(parts)]))
        for op, value in {"sum": sum(range(size + 1)), "max": size, "min": 1}.items():
            for shape in [(), (0,), (3, 2)]:
                tensor = torch.full(shape, me + 1, **like).t()
                group.all_reduce(tensor, "reduce", op)
                assert tensor.eq(value).all()
                group.broadcast(tensor.fill_(me), group.ranks[-1], "broadcast")
                assert tensor.eq(size - 1).all()
    assert group.all_to_all(rows[:0], [0] * size, [0] * size, "nothing").shape == (0, 2)


def draw(seed, *shape):
    """Return the same bfloat16 values on every rank."""
    generator = torch.Generator().manual_seed(seed)
    return torch.randn(shape, generator=generator, device="cpu").bfloat16()


def check_large_calls(group, device="cpu", rows=40):
    """Check an uneven all-to-all with its gradient, a broadcast and a sum, in rows of 2 kB."""
    me, members = group.index, range(group.size)
    counts = [[rows * ((i + 2 * j + 1) % 4) for j in members] for i in members]
    inputs = [draw(i, sum(row), 1024) for i, row in enumerate(counts)]
    expected = torch.cat([x.split(row)[me] for x, row in zip(inputs, counts, strict=True)])
    sent = inputs[me].to(device, copy=True).requires_grad_()
    received = group.all_to_all(sent, counts[me], [row[me] for row in counts], LAYER)
    received.backward(2 * received.detach())
    assert torch.equal(received.detach().cpu(), expected)
    assert torch.equal(sent.grad.cpu(), 2 * inputs[me])
    weights = draw(me, 3 * rows, 1024).to(device).t()
    group.broadcast(weights, group.ranks[1], "broadcast")
    assert torch.equal(weights.cpu().t(), draw(1, 3 * rows, 1024))
    parts = [draw(i, 3 * rows + 1, 1023).round() for i in members]
    total = group.all_reduce(parts[me].to(device, copy=True), "sum")
    assert torch.equal(total.cpu(), sum(parts))


def check_sends(group, device="cpu"):
    def create(rank, step):
        large = torch.full((1 << 20,), 10.0 * rank + step, device=device)
        return [large, large[:0], large[:6:2].long(), large[0] > 10]

    me, other = group.ranks[group.index], group.ranks[1 - group.index]
    for step in range(3):
        tensors = create(me, step)
        group.send(tensors, other, "send", {"step": step})
        tensors[0].zero_()
    group.check_in("a collective between sends and receives")
    for step in range(3):
        tensors, meta = group.recv(other, device, "receive")
        for found, expected in zip(tensors, create(other, step), strict=True):
            assert found.dtype == expected.dtype and torch.equal(found, expected)
        assert meta == {"step": step}
