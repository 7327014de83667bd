"""An unedited script whose sums can take one hop. Each argument names a case to run."""

import dataclasses
import hashlib
import json
import os
import sys
import threading
from datetime import timedelta
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

import gradsum
from gradsum.deploy.service.queries import ask
from gradsum.proto.transport.keys import keys_of
from gradsum.worker.data_parallel.backend import stalls
from gradsum.worker.data_parallel.sharded.job import ShardedJob
from gradsum.worker.session.global_session import default
from gradsum.worker.tensors.wire_bytes import SUMMABLE
from tests.support.polling import until
from tests.worker.exchange.faults import reset_accepted

RANK, SIZE = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
LARGE = (18 << 20) // 4 + 3  # two chunks, and a short last piece


def draw(rank, count, dtype=torch.float32):
    values = torch.randn(count, generator=torch.Generator().manual_seed(count * SIZE + rank))
    if dtype.is_complex:
        return torch.complex(values, values.flip(0)).to(dtype)
    return values.to(dtype) if dtype.is_floating_point else (values * 50).long().to(dtype)


def add_up(count, ranks=range(SIZE)):
    return sum(draw(rank, count) for rank in ranks)


def count_served():
    return default.get().session.io_thread.core.links.plain_bytes_sent


def bits():
    """Return a digest of each sum, and the bytes that servers have got for them."""
    digests, before = {}, count_served()
    for dtype in SUMMABLE:
        for count in (1, 1001, *([300_001] if SIZE == 2 else [])):
            for op in (dist.ReduceOp.SUM, dist.ReduceOp.AVG):
                dist.all_reduce(tensor := draw(RANK, count, dtype), op)
                data = tensor.view(torch.uint8).numpy()
                digests[f"{dtype} {count} {op}"] = hashlib.sha256(data).hexdigest()
    return digests, count_served() - before


def layouts():
    counts = (7, 70_000, LARGE)
    for count in counts:
        spaced = torch.zeros(count, 2)
        dist.all_reduce(spaced[:, 0].copy_(draw(RANK, count)))
        assert torch.equal(spaced[:, 0], add_up(count)) and not spaced[:, 1].any()
    tensor, expected = draw(RANK, 300_000), add_up(300_000)
    tensor[-RANK] = float("inf")
    expected[0] = expected[-1] = float("inf")
    dist.all_reduce(tensor)
    assert torch.equal(tensor, expected)
    tensor.resize_(400_000)  # its memory is still its own


def orders():
    """Ranks start different sizes in opposite orders, and equal ones in the same."""
    counts = [LARGE, LARGE + 1, 5, 6][:: 1 if RANK else -1]
    started = [(count, turn, draw(RANK, count) * turn) for count in counts for turn in (1, 2)]
    works = [dist.all_reduce(tensor, async_op=True) for _, _, tensor in started]
    for work, (count, turn, tensor) in zip(works, started, strict=True):
        work.get_future().wait()
        assert torch.equal(tensor, add_up(count) * turn)


def new_sizes():
    table = default.get().session.io_thread.core.table
    names = len(table)
    for count in range(1, 200):
        dist.all_reduce(tensor := draw(RANK, count))
        assert torch.equal(tensor, add_up(count))
    assert len(table) == names


def late_rank():
    """The status names the rank for which a sum waits, and a wait that times out can go on."""
    settings, tensor = default.get().session.settings, draw(RANK, 9)

    def is_awaited():
        status = ask(settings.coordinator, 60, keys_of(settings, "worker"), settings.job)
        return [wait["missing"] for wait in status["waits"]] == [(1,)]

    if RANK == 1:
        until(Path("timed out").exists, 200, "rank 0 has waited")
        until(is_awaited, 200, "the status names this rank")
    work = dist.all_reduce(tensor, async_op=True)
    if RANK == 0:
        with pytest.raises(RuntimeError, match=r"float32x9.*waiting for rank 1"):
            work.wait(timedelta(seconds=0.5))
        Path("timed out").touch()
    work.wait()
    assert torch.equal(tensor, add_up(9))


def resets():
    """Each rank resets its connections while large and small sums are on their way."""
    mailbox = default.get().features.find(ShardedJob).peers.mailbox
    for turn in range(3):
        tensors = [draw(RANK, count + turn) for count in (LARGE, 3, LARGE + 9)]
        works = [dist.all_reduce(tensor, async_op=True) for tensor in tensors]
        works[1].wait()
        until(lambda: reset_accepted(mailbox), 200, "there is a connection to reset")
        for work, tensor in zip(works, tensors, strict=True):
            work.wait()
            assert torch.equal(tensor, add_up(len(tensor)))


def aborted_group():
    group, tensor = dist.new_group(), draw(RANK, LARGE)
    if RANK == 0:
        work = dist.all_reduce(tensor, group=group, async_op=True)
        threading.Thread(target=group.abort).start()
        with pytest.raises(RuntimeError, match="aborted"):
            work.wait()
    dist.all_reduce(total := draw(RANK, 3))
    assert torch.equal(total, add_up(3)) and torch.equal(tensor, draw(RANK, LARGE))


def join():
    """Rank r makes r sums more than rank 0. The absent ranks still count in a mean."""
    for step in range(RANK + 1):
        for count in (3, LARGE if SIZE == 2 else 4):
            dist.all_reduce(tensor := draw(RANK, count), dist.ReduceOp.AVG)
            assert torch.equal(tensor, add_up(count, range(step, SIZE)) / SIZE)
    assert gradsum.join() == SIZE - 1
    with pytest.raises(RuntimeError, match="join"):
        dist.all_reduce(tensor)


def other_sizes():
    """Rank 0 learns of the difference seconds after rank 1, which is about to exit by then."""
    if RANK == 0:
        stalls.INTERVAL = 3.0
    with pytest.raises(RuntimeError, match="ranks disagree on all_reduce"):
        dist.all_reduce(torch.ones(3 + RANK))


def early_exit():
    """Rank 1 exits with an open sum, which rank 0 starts well after ``shutdown_timeout``."""
    session, tensor = default.get().session, draw(RANK, LARGE)
    if RANK == 1:
        dist.all_reduce(tensor, async_op=True)
        session.settings = dataclasses.replace(session.settings, shutdown_timeout=0.5)
        return
    settings = session.settings

    def has_waited():
        status = ask(settings.coordinator, 60, keys_of(settings, "worker"), settings.job)
        return session.departed or any(wait["seconds"] > 2 for wait in status["waits"])

    until(has_waited, 200, "rank 1 waits")
    dist.all_reduce(tensor)
    assert torch.equal(tensor, add_up(LARGE))


def departure():
    if RANK == 0:
        with pytest.raises(RuntimeError, match="rank 1 has left the job"):
            dist.all_reduce(torch.ones(3))


if __name__ == "__main__":
    dist.init_process_group("gloo")
    results = {case: globals()[case]() for case in sys.argv[1:]}
    Path(f"results-{RANK}").write_text(json.dumps(results))
    dist.destroy_process_group()
