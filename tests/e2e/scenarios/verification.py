"""--verify on CPUs: the user gets one line, whatever the script's steps look like."""

import contextlib
import io
import re
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import gradsum
import gradsum.torch
from gradsum.errors import UsageError
from gradsum.worker.calls.entry import Sum
from gradsum.worker.data_parallel.backend import same_scales
from gradsum.worker.data_parallel.backend.verify import job
from gradsum.worker.session.global_session import default
from tests.e2e.scenarios.comparison import check_weights, compute_loss, make_model, train
from tests.e2e.stage import scenario
from tests.support.process_groups import process_group


@contextlib.contextmanager
def verify(stage, pattern, **settings):
    """Run a job, of which only rank 0 must print a line. Yield its output so far."""
    store = dist.FileStore(str(stage.folder / "store"), stage.size)
    with contextlib.redirect_stderr(io.StringIO()) as output:
        stage.again(verify=True, **settings)
        with process_group("gradsum", store, stage.rank, stage.size):
            yield output
            stage.meet()
        stage.again()
    lines = [line for line in output.getvalue().splitlines() if "--verify" in line]
    assert [bool(re.search(pattern, line)) for line in lines] == [True] * (stage.rank == 0), lines


@scenario(ranks=(3,))
def verify_reports_while_training_continues(stage):
    line = (
        r"checked 6 calls in 6 steps against Gloo on 3 ranks \(6 all-reduces; 1.312 KiB\), and "
        r"all were right. The largest difference was \S+ of .* The samples were not encrypted.$"
    )
    with verify(stage, line) as output:
        model = DistributedDataParallel(make_model())
        steps = 0
        is_reported = torch.zeros(1)
        optimizers = [torch.optim.SGD([p], 0.02) for p in model.parameters()]
        while not is_reported:
            model.zero_grad()
            compute_loss(model, stage.rank, steps).backward()
            for optimizer in optimizers:
                optimizer.step()
            steps += 1
            is_reported.fill_("--verify" in output.getvalue())
            dist.broadcast(is_reported, 0)
            assert steps < 1000
        check_weights(model.parameters(), [steps] * stage.size)


@scenario()
def verify_lets_ranks_take_different_steps(stage):
    with verify(stage, r"checked \d+ calls in \d steps? against Gloo on 2 ranks"):
        model = DistributedDataParallel(make_model())
        with model.join():
            train(stage, model, 2 + 7 * stage.rank)
        check_weights(model.parameters(), [2, 9])


@scenario()
def verify_counts_the_steps_of_one_optimizer(stage):
    with verify(stage, "checked 11 calls in 6 steps"):
        parameters = list(make_model().parameters())
        for optimizer in [torch.optim.SGD([p], 0.02) for p in parameters] * 8:
            dist.all_reduce(torch.ones(3))
            optimizer.step()


@scenario()
def verify_covers_plain_calls_without_an_optimizer(stage):
    line = r"checked 40 calls against Gloo on 2 ranks \(40 all-reduces"
    with mock.patch.object(job, "MOST_CALLS", 40), verify(stage, line):
        dtypes = torch.int8, torch.int64, torch.float16, torch.bfloat16, torch.complex64
        for turn in range(5):
            for dtype in dtypes:
                for op in dist.ReduceOp.SUM, dist.ReduceOp.AVG:
                    values = torch.arange(6000).view(2, -1) * (stage.rank + 1) - turn
                    dist.all_reduce(values.to(dtype)[:, ::2], op)


@scenario()
def verify_says_that_nothing_was_checked(stage):
    with verify(stage, "no call was checked, .* DistributedOptimizer, was not checked"):
        model = make_model()
        optimizer = torch.optim.SGD(model.parameters(), 0.02)
        optimizer = gradsum.DistributedOptimizer(optimizer, model.named_parameters())
        compute_loss(model, stage.rank, 0).backward()
        optimizer.step()
        check_weights(model.parameters(), [1] * stage.size)


@scenario()
def verify_refuses_lossy_compression(stage):
    with verify(stage, "no call was checked"):
        model = DistributedDataParallel(make_model())
        for name in "bf16", "topk:0.1+ef", "auto":
            text = f"--verify does not support lossy compression (compression='{name}')"
            with pytest.raises(UsageError, match=re.escape(text)):
                gradsum.torch.attach(model, compression=name)
    with pytest.raises(UsageError, match="GRADSUM_COMPRESSION=int8"):
        stage.again(verify=True, compression="int8")
    stage.again()


@scenario()
def verify_refuses_join_only_while_it_samples(stage):
    with verify(stage, "checked 6 calls in 6 steps"):
        model = DistributedDataParallel(make_model())
        optimizer = torch.optim.SGD(model.parameters(), 0.02)
        for step in range(6):
            with pytest.raises(UsageError, match=r"join\(\) does not support --verify within"):
                gradsum.join()
            compute_loss(model, stage.rank, step).backward()
            optimizer.step()
        gradsum.join()


@contextlib.contextmanager
def list_mismatches():
    """Yield what the check finds in the block, without ending the job."""
    found = []
    verification = default.get().features.find(job.Verification)
    with mock.patch.object(verification, "_fail", lambda finding, *_: found.append(finding)):
        yield found
        verification.wait_for_samples()


@scenario()
def verify_finds_a_wrong_last_element(stage):
    def finish(started, original=Sum.finish):
        (tensor := original(started))[-1] = 0
        return tensor

    with verify(stage, "by samples of .* No checked call has crossed a network"):
        dist.all_reduce(torch.ones(3))
        with list_mismatches() as found, mock.patch.object(Sum, "finish", finish):
            dist.all_reduce(torch.ones(1_000_003))
        assert len(found) == 1 and "Element 1000002 is 0.0 instead of 2.0" in found[0], found


@scenario(ranks=(3,))
def verify_checks_the_late_division(stage):
    with verify(stage, "all were right"):
        model = DistributedDataParallel(make_model().float())
        batch = torch.arange(6.0) + stage.rank
        with list_mismatches() as found:
            model(batch).square().sum().backward()
        assert found == []
        with list_mismatches() as found, mock.patch.object(same_scales, "_divide"):
            model(batch).square().sum().backward()
        assert found and "differs from Gloo's" in found[0], found


@scenario(fails_job=True)
def verify_names_calls_in_different_orders(stage):
    store = dist.FileStore(str(stage.folder / "store"), stage.size)
    stage.again(verify=True)
    text = r"has called all_reduce of [34] x float32 with SUM, but rank \d all_reduce of [34] x"
    with process_group("gradsum", store, stage.rank, stage.size):
        with pytest.raises(RuntimeError, match=text):
            dist.all_reduce(torch.ones(3 + stage.rank))
        stage.meet()
