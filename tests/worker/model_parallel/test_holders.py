"""Parameters that only some ranks hold, against one process that has all of them."""

import copy
import gc
import math

import pytest
import torch
from torch import nn
from torch.nn.utils.clip_grad import clip_grad_norm_ as torch_clip

from gradsum.errors import MismatchError, UsageError
from gradsum.worker.calls import broadcast, join_call
from gradsum.worker.data_parallel.optimizer.distributed import wrap
from gradsum.worker.elastic.state import State
from gradsum.worker.model_parallel.split.guards import guard_state_dicts
from gradsum.worker.model_parallel.split.marking import mark_if_split, mark_split
from gradsum.worker.steps.clip_grad import clip_grad_norm_
from gradsum.worker.tensors.holders import Holders, find_holders, get_holders, set_holders
from tests.worker.model_parallel.holder_runs import OVERLAPPING, SIZE, Model, compare, make_sgd
from tests.worker.naive import NaiveCluster

DISJOINT = {"a": (0,), "b": (1,), "c": (2,)}
IDLE_RANK = {"a": (1,), "b": (1, 2), "z": None}
layouts = pytest.mark.parametrize(
    "layout", [OVERLAPPING, DISJOINT, IDLE_RANK], ids=["overlapping", "disjoint", "idle_rank"]
)


def test_a_record_follows_its_tensor():
    layer, holders = nn.Linear(2, 2, device="meta"), Holders("w", (1,), 0.5, (2, 4, 4))
    set_holders(layer, "weight", holders)
    assert find_holders(layer.state_dict().values()) == [holders, None]
    layer.to_empty(device="cpu").load_state_dict(nn.Linear(2, 2).state_dict(), assign=True)
    for each in (layer.double(), copy.deepcopy(layer)):
        assert find_holders(each.parameters()) == [holders, None]
        assert get_holders(each.weight.data) == holders
        set_holders(each, "weight", None)
        assert get_holders(each.weight) is None


def run_action(action, model, optimizer, wrapped):
    match action:
        case "no_sync" if wrapped:
            with optimizer.no_sync():
                model().backward()
        case "backward" | "no_sync":
            model().backward()
        case "sync" if wrapped:
            optimizer.synchronize()
        case "halve":
            torch._foreach_mul_([p.grad for p in model.parameters()], 0.5)
        case "assign" | "copy":
            parameters = list(model.parameters())
            for p, grad in zip(parameters, torch.autograd.grad(model(), parameters), strict=True):
                p.grad = grad if action == "assign" or p.grad is None else p.grad.copy_(grad)
        case "zero" | "none":
            optimizer.zero_grad(set_to_none=action == "none")
        case "model_zero" | "model_none":
            model.zero_grad(set_to_none=action == "model_none")
        case "step":
            optimizer.step()


@layouts
@pytest.mark.parametrize("mode", ["plain", "cross_barrier", "two_optimizers"])
def test_the_scale_is_applied_once(layout, mode):
    loops = [
        "backward step none",
        "backward backward step zero",  # an undeclared second pass
        "no_sync backward step none",
        "backward sync halve sync sync step model_none",
        "backward sync backward sync step model_zero",
        "backward none backward step none",
        "backward step backward step none",
        "assign backward step none",
        *(["assign step copy step assign backward step"] if mode == "plain" else []),
    ]

    def train(client, model):
        optimizers = [make_sgd(model) for _ in range(1 + (mode == "two_optimizers"))]
        for optimizer in optimizers if client else ():
            crossing = mode == "cross_barrier"
            wrap(client, optimizer, model=model if crossing else None, cross_barrier=crossing)
        for index, loop in enumerate(loops):
            for action in loop.split() * 2:
                run_action(action, model, optimizers[index // 3 % len(optimizers)], client)
            if client and index == 0:
                client.session.barrier()
                client.session.pack(4096)
        model.state_dict()  # applies delayed steps

    compare(layout, train)


def test_a_single_holder_neither_sends_nor_copies():
    def train(client, model):
        optimizer = wrap(client, make_sgd(model), None, "bf16") if client else make_sgd(model)
        (parameter, *_), addresses = model.parameters(), []
        parameter.register_hook(lambda grad: addresses.append(grad.data_ptr()))
        for _ in range(3):
            optimizer.zero_grad()
            model().backward()
            optimizer.step()
            assert parameter.grad.data_ptr() == addresses[-1]

    cluster, _, _ = compare(DISJOINT, train)
    assert not cluster.handed and not len(cluster.table)


def test_sums_instead_of_means():
    def train(client, model):
        optimizer = wrap(client, make_sgd(model), average=False) if client else make_sgd(model)
        for passes in (1, 1, 2):
            optimizer.zero_grad()
            for _ in range(passes):
                (model() / (SIZE if client else 1)).backward()
            optimizer.step()

    compare(OVERLAPPING, train)


def test_a_later_optimizer_may_have_other_holders():
    def work(client):
        rank, model, optimizers = client.session.rank, nn.Linear(1, 1), []
        mark_split(client)
        for ranks in ((0, 1), (1, 2), (0,)):  # the other ranks keep a placeholder
            set_holders(model, "weight", Holders("weight", ranks, 0.25))
            model.zero_grad()
            optimizers.append(wrap(client, make_sgd(model), model=model))
            model(torch.tensor([rank + 1.0])).backward()
            optimizers[-1].step()
            assert rank not in ranks or model.weight.grad == sum(r + 1 for r in ranks) / 4
        with pytest.raises(UsageError, match="the ranks that hold 'weight' have changed"):
            optimizers[0].step()

    NaiveCluster(SIZE).run(work)


@pytest.mark.parametrize("layout", [OVERLAPPING, DISJOINT, IDLE_RANK, {"z": None}])
@pytest.mark.parametrize("own", [True, False], ids=["gradsum", "torch"])
def test_clipping_uses_the_norm_of_the_whole_model(layout, own):
    def train(client, model):
        optimizer, norms = wrap(client, make_sgd(model)) if client else make_sgd(model), []
        for order in (2, 1, 3.5, "inf", -math.inf):
            optimizer.zero_grad()
            model().backward()
            args = model.parameters(), 0.1, order
            clip = nn.utils.clip_grad_norm_ if client else torch_clip
            norms.append(float(clip_grad_norm_(client, *args) if client and own else clip(*args)))
            optimizer.step()
        return norms

    _, expected, norms = compare(layout, train)
    assert norms == [norms[0]] * SIZE and norms[0] == pytest.approx(expected, abs=1e-5)


@layouts
@pytest.mark.parametrize("fused", [False, True])
def test_all_ranks_skip_an_overflow_of_one(layout, fused):
    def train(client, model):
        optimizer, scaler = make_sgd(model, fused=fused), torch.amp.GradScaler("cpu", 64.0)
        if hasattr(model, "a"):
            model.a.register_hook(lambda grad: grad + (math.inf if model.calls in (2, 3) else 0))
        if client:
            wrap(client, optimizer)
        for step in range(5):
            model.zero_grad()
            scaler.scale(model()).backward()
            if step % 2:
                scaler.unscale_(optimizer)
            scaler.step(optimizer)
            scaler.update()
        assert scaler.get_scale() == 16

    compare(layout, train)


def test_the_collector_finds_gradient_hooks_without_their_parameters():
    """A parameter might hide them in the middle of a collection."""

    def work(client):
        model = Model(OVERLAPPING, client)
        return model, wrap(client, make_sgd(model))

    model, _optimizer = NaiveCluster(SIZE).run(work)[1]
    for name in "_backward_hooks", "_post_accumulate_grad_hooks":
        assert dict in map(type, gc.get_referrers(getattr(model.a, name))), name


@layouts
@pytest.mark.parametrize("root", [1, None], ids=["broadcasts", "State"])
def test_tensors_are_copied_among_their_holders(layout, root):
    def work(client):
        rank, model = client.session.rank, Model(layout, client)
        optimizer = torch.optim.SGD(model.parameters(), lr=rank, momentum=0.5)
        for name, parameter in model.named_parameters():
            parameter.data.fill_(10 * ord(name) + rank)
            optimizer.state[parameter]["momentum_buffer"] = -parameter.data
        if layout is not DISJOINT:
            with pytest.raises(MismatchError, match=r"holders: [bd] \(rank . differs"):
                join_call.require_in_sync(
                    client, {k: v for k, v in model.state_dict().items() if k != "a"}
                )
        if root is None:
            State(client, {"model": model, "optimizer": optimizer}).sync()
        else:
            broadcast.parameters(client, model.state_dict(), root)
            broadcast.optimizer_state(client, optimizer, root)
        assert optimizer.param_groups[0]["lr"] == (root or 0)
        for name, parameter in model.named_parameters():
            ranks = layout[name] or range(SIZE)
            assert (parameter == 10 * ord(name) + (root if root in ranks else ranks[0])).all()
            assert optimizer.state[parameter]["momentum_buffer"].equal(-parameter)

    NaiveCluster(SIZE).run(work)


def test_unsupported_uses_are_refused():
    def work(client):
        model = Model(OVERLAPPING, client)
        optimizer = wrap(client, make_sgd(model))
        model().backward()
        optimizer.synchronize()
        torch_clip(model.z, 1.0)
        if client.session.rank == 0:
            nn.utils.clip_grad_norm_(model.z, 1.0)
        with pytest.raises(UsageError, match="only some of the parameters"):
            nn.utils.clip_grad_norm_(model.d, 1.0)
        nn.utils.clip_grad_value_(model.parameters(), 1.0)
        with pytest.raises(UsageError, match="call gradsum.clip_grad_norm_"):
            torch_clip(model.parameters(), 1.0)
        with pytest.raises(UsageError, match=r"join\(\) does not support a model that is split"):
            join_call.join(client, ())
        first = next(model.parameters())
        first.grad = first.grad * math.inf
        with pytest.raises(RuntimeError, match="non-finite"):
            clip_grad_norm_(client, model.parameters(), 1.0, error_if_nonfinite=True)
        with pytest.raises(UsageError, match="replaced between two synchronizations"):
            optimizer.synchronize()
        client.session.elastic = True
        with pytest.raises(UsageError, match="this job is elastic"):
            mark_if_split(client, make_sgd(model))

    NaiveCluster(SIZE).run(work)


def make_sliced(client):
    rank, model = client.session.rank, nn.Sequential(nn.Linear(3, 2))
    set_holders(model[0], "weight", Holders("0.weight", (rank,), 0.5, (2 * rank, 2 * rank + 2, 4)))
    mark_split(client)
    return model


def test_a_copy_of_a_slice_is_not_broadcast():
    def work(client):
        model = make_sliced(client)
        for module in (model, model[0], nn.ModuleDict({"module": model})):
            with pytest.raises(UsageError, match="a copy of '0.weight'"):
                broadcast.parameters(client, copy.deepcopy(module.state_dict()))
        guard_state_dicts(model, client.session.rank)
        with pytest.raises(UsageError, match="State would overwrite"):
            State(client, {"model": model, "average": copy.deepcopy(model.state_dict())}).sync()
        full = torch.full((4, 3), client.session.rank)
        broadcast.parameters(client, {"0.weight": full})
        assert not full.any()
        broadcast.parameters(client, nn.Linear(3, 2).named_parameters())

    NaiveCluster(2).run(work)


class Lars(torch.optim.SGD):
    """Scales each gradient by the norm of its tensor, or of each of its rows."""

    def __init__(self, parameters, dim=None):
        super().__init__(parameters, lr=0.1)
        self.dim = dim

    def step(self):
        for parameter in (p for group in self.param_groups for p in group["params"]):
            if parameter.grad is not None:
                parameter.grad /= parameter.grad.norm(dim=self.dim, keepdim=True)
        super().step()


def test_an_optimizer_of_slices_must_treat_rows_separately(caplog):
    def work(client):
        model = make_sliced(client)
        (optimizer := Lars([model[0].bias])).step()
        optimizer.add_param_group({"params": model[0].weight})
        wrapped = wrap(client, Lars(model.parameters()), model=model)
        for refused in (optimizer, wrapped):
            with pytest.raises(UsageError, match=r"Lars computes .* '0.weight\["):
                refused.step()

    def work_by_rows(client):
        Lars(make_sliced(client).parameters(), dim=-1).step()

    NaiveCluster(2).run(work)
    NaiveCluster(2).run(work_by_rows)
    assert "elementwise" not in caplog.text
