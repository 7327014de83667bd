"""--compare: ranks switch at the same call whatever the script does, and the user gets one line."""

import contextlib
import io

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

import gradsum
import gradsum.torch
from gradsum.worker.data_parallel.backend.comparison_core import BLOCKS, Path
from tests.e2e.stage import scenario
from tests.support.comparison import shorten_comparison
from tests.support.process_groups import process_group


@contextlib.contextmanager
def compare(stage, text, *, winner=Path.BACKEND, is_set=True, speaker=0):
    """Run a job, of which only ``speaker`` must print a line, with ``text``."""
    store = dist.FileStore(str(stage.folder / f"store {text}"), stage.size)
    with shorten_comparison(winner, BLOCKS), contextlib.redirect_stderr(io.StringIO()) as output:
        stage.again(compare=is_set)
        with process_group("gradsum", store, stage.rank, stage.size):
            yield
            stage.meet()
        stage.again()
    lines = [line for line in output.getvalue().splitlines() if "--compare" in line]
    assert [text in line for line in lines] == [True] * (stage.rank == speaker), lines


def make_model():
    torch.manual_seed(0)
    return torch.nn.Linear(6, 4, dtype=torch.float64)


def compute_loss(model, rank, step):
    generator = torch.Generator().manual_seed(10 * step + rank)
    return model(torch.randn(4, 6, generator=generator).double()).square().mean()


def train(stage, model, steps):
    """Train with two optimizers. Return an "s" for each step that used the service, else a "b"."""
    optimizers, paths = [torch.optim.SGD([p], 0.02) for p in model.parameters()], ""
    for step in range(steps):
        pushes = stage.pushes()
        model.zero_grad()
        compute_loss(model, stage.rank, step).backward()
        for optimizer in optimizers:
            optimizer.step()
        paths += "s" if stage.pushes() > pushes else "b"
    return paths


def check_weights(found, steps_by_rank):
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.02)
    for step in range(max(steps_by_rank)):
        optimizer.zero_grad()
        for rank, steps in enumerate(steps_by_rank):
            if step < steps:
                (compute_loss(model, rank, step) / len(steps_by_rank)).backward()
        optimizer.step()
    torch.testing.assert_close(list(found), list(model.parameters()), rtol=0, atol=1e-12)


@scenario()
def compare_alternates_and_keeps_the_faster(stage):
    for winner, name in zip(Path, ("gradsum", "Gloo"), strict=True):
        with compare(stage, f"Continuing with {name}", winner=winner):
            model = DistributedDataParallel(make_model())
            paths = train(stage, model, 34)
            assert stage.session.job.notes["bypassed"] == (winner is Path.BACKEND)
            called = stage.session.job.called
            dist.all_reduce(torch.ones(1))
            assert stage.session.job.called > called, "the status would show a stall"
        assert paths == "s" * 12 + "b" * 6 + "s" * 6 + "b" * 6 + winner.value[0] * 4
        check_weights(model.parameters(), [34, 34])


@scenario()
def compare_with_uneven_inputs(stage):
    steps = [9, 44]
    with compare(stage, "Continuing with Gloo"):
        model = DistributedDataParallel(make_model())
        with model.join():
            assert train(stage, model, steps[stage.rank])[-1] == "sb"[stage.rank]
    check_weights(model.parameters(), steps)


@scenario(ranks=(4,), long=True, limit=60.0)
def compare_with_hsdp(stage):
    from torch.distributed.fsdp import fully_shard

    with compare(stage, "Continuing with Gloo"):
        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
        model = fully_shard(make_model(), mesh=mesh)
        assert train(stage, model, 34)[-3:] == "bbb"
        check_weights([p.full_tensor() for p in model.parameters()], [34] * 4)


@scenario()
def compare_with_sums_in_flight_and_steps_on_one_rank(stage):
    with compare(stage, "Continuing with Gloo"):
        groups = [dist.group.WORLD, dist.new_group([0, 1])][:: 1 - 2 * stage.rank]
        optimizer, pending = torch.optim.SGD(make_model().parameters(), 0.1), []
        for step in range(50):
            earlier, pending = pending, []
            for group in groups:  # in another order on each rank
                mean = torch.full((16,), step + 2.0 * stage.rank)[:: stage.rank + 1][:8]
                pending.append((mean, dist.all_reduce(mean, dist.ReduceOp.AVG, group, True)))
            for mean, work in earlier:
                work.wait()
                assert mean.tolist() == [step] * 8
            if stage.rank == 1:
                optimizer.step()
        assert all(work.wait() for _, work in pending)
        count, pair = torch.tensor([2 * stage.rank]), [torch.ones(2), torch.ones(1, 1)]
        dist.all_reduce(count, dist.ReduceOp.AVG)
        dist.group.WORLD.allreduce_coalesced(pair).wait()
        assert [each.tolist() for each in (count, *pair)] == [[1], [2, 2], [[2]]]


@scenario()
def compare_says_why_it_has_no_verdict(stage):
    with compare(stage, "5 steps), with Gloo unknown"):
        train(stage, DistributedDataParallel(make_model()), 13)
    with compare(stage, "rank 0 did not get it", is_set=stage.rank == 1, speaker=1):
        assert train(stage, DistributedDataParallel(make_model()), 14) == "s" * 14
    with compare(stage, "no gradients have passed"):
        model = DistributedDataParallel(make_model())
        gradsum.torch.attach(model)
        model.register_forward_hook(lambda *_: dist.all_reduce(torch.ones(1)))
        assert train(stage, model, 22) == "s" * 22
    with compare(stage, "no step of"):
        dist.all_reduce(torch.ones(9))
