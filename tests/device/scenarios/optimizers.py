"""DistributedOptimizer, and the calls that it is made of."""

import contextlib
from functools import partial

import pytest
import torch
from torch import nn

import gradsum
import gradsum.horovod as hvd
from gradsum.errors import MismatchError
from tests.device.run import device_scenario
from tests.support.polling import until


def make_mlp():
    return nn.Sequential(
        nn.Linear(32, 512), nn.Tanh(), nn.Linear(512, 64), nn.Tanh(), nn.Linear(64, 4)
    )


def compute_loss(run, model, step):
    return model(run.draw(step, 8, 32)).float().square().mean()


@device_scenario(
    plain={},
    cross_barrier={"cross_barrier": True},
    bf16={"compression": "bf16"},
    int8={"compression": "int8"},
    topk={"compression": "topk:0.1+ef"},
    clipping={"max_norm": 0.1},
)
def optimizer(run, max_norm=None, **options):
    model = make_mlp().to(run.device)
    inner = torch.optim.SGD(model.parameters(), 0.1, 0.9)
    wrapped = gradsum.DistributedOptimizer(inner, model=model, **options)

    def clip():
        wrapped.synchronize()
        gradsum.clip_grad_norm_(model.parameters(), max_norm)

    run.train(wrapped, partial(compute_loss, run, model), "data_parallel", clip=max_norm and clip)
    gradsum.flush()
    return list(model.parameters())


@device_scenario(
    plain={},
    int8={"compression": "int8+ef"},
    nesterov={"compression": "topk:0.1+ef+nesterov:0.9"},
    randomk={"compression": "randomk:0.5+ef", "budget": "random_codings"},
)
def fused_scaler(run, budget="data_parallel", **options):
    """Rank 1 overflows in step 2, which must leave no trace in the residuals."""
    model = make_mlp().to(run.device)
    inner = torch.optim.SGD(model.parameters(), 0.1, fused=True)
    wrapped = gradsum.DistributedOptimizer(inner, model=model, **options)
    scaler = torch.amp.GradScaler(run.device.type)

    def overflow(step):
        return compute_loss(run, model, step) * (1e36 if (step, run.rank) == (2, 1) else 1)

    run.train(wrapped, overflow, budget, scaler=scaler)
    assert scaler.get_scale() == 2.0**15
    if options:
        assert wrapped.state_dict()["gradsum"]["shared"][0]["compression"] == {"steps": 4}
    return list(model.parameters())


@device_scenario()
def push_pull(run):
    results = []
    for step in range(4):
        x = run.draw(step, 50, 40)
        with run.budget("data_parallel", step=step):
            results.append(gradsum.push_pull(x.t(), name="transposed"))
            results += gradsum.push_pull([x[0], x[1].half(), x.long()], name="list", average=False)
            handle = gradsum.push_pull_async(x * 2, name="doubled")
            results.append(gradsum.push_pull_inplace(x, name="own") + gradsum.synchronize(handle))
    return results


@device_scenario()
def broadcast(run):
    torch.manual_seed(run.rank)
    model = nn.Sequential(make_mlp(), nn.BatchNorm1d(4)).to(run.device)
    inner = torch.optim.SGD(model.parameters(), 0.1, 0.9)
    model(run.draw(0, 8, 32)).sin().sum().backward()
    inner.step()
    gradsum.broadcast_parameters(model.state_dict(), 0)
    gradsum.broadcast_optimizer_state(inner, 0)
    gradsum.assert_in_sync(model)
    return [*model[0][0].parameters(), inner.state[model[1].weight]["momentum_buffer"]]


@device_scenario()
def horovod(run):
    results = []
    for step in range(3):
        x = run.draw(step, 4, 3)
        with run.budget("data_parallel", step=step):
            results.append(hvd.synchronize(hvd.allreduce_async(x, name="mean")))
        handles = [hvd.allgather_async(x, name="all"), hvd.broadcast_async(x, 0, name="root")]
        handles.append(hvd.allreduce_async(x, op=hvd.Max, name="max"))
        results += [*map(hvd.synchronize, handles), hvd.alltoall(x), hvd.reducescatter(x)]
        assert {each.device for each in results} == {run.device}
    return results


@device_scenario()
def horovod_mismatch(run):
    """Rank 0 sends its data early, which must be discarded."""
    results = []
    for step in range(5):
        is_odd = step in (2, 3)
        given = [run.draw(step, 3), run.draw(step, 2 + (is_odd and run.rank))]
        with pytest.raises(MismatchError) if is_odd else contextlib.nullcontext():
            hvd.grouped_allreduce_(given, name="pair")
        results += given
    return results


@device_scenario()
def drift(run):
    model = nn.Sequential(nn.Embedding(16, 32, max_norm=1.0), make_mlp()).to(run.device)
    model[0].requires_grad_(False)  # the drift of a summed parameter would end the job
    wrapped = gradsum.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model=model)
    with run.stage.listening():
        run.train(wrapped, lambda step: model(run.draw(step, 2, high=16)).float().square().mean())
        gradsum.barrier()
        until(lambda: run.rank or "'0.weight' differs" in str(run.stage.notices), 60, "a warning")
    run.stage.notices.clear()
    return list(model[1].parameters())
