"""Scripts with torch's all-gathers and reduce-scatters. The argument names the one to run."""

import json
import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional

from gradsum.deploy.service.daemons import fetch_status
from gradsum.scheduler.coordinator.status.metrics import families
from gradsum.worker.exchange import Exchange
from gradsum.worker.session.global_session import default
from gradsum.worker.steps.traffic import traffic
from tests.support.polling import until
from tests.support.processes import LIMIT

COUNT = 20_000
CROSSED = [[0, 3], [1, 2]]  # neither neighbors nor counterparts, on two machines of two ranks
RANK = int(os.environ.get("RANK", 0))


def draw(seed, *shape):
    """Return small integers, whose sums no order of additions changes."""
    generator = torch.Generator().manual_seed(seed)
    return torch.randint(-1000, 1000, (*shape, COUNT), generator=generator).float()


def gather(values, group=None):
    out = torch.empty_like(values)
    dist.all_gather_into_tensor(out, values[dist.get_rank(group)], group)
    assert torch.equal(out, values)


def check_gathers(group):
    me, values = group.rank(), draw(0, 2, group.size())
    out = torch.zeros(5, *values.shape)
    dist.all_gather(list(out[0, 0]), values[0, me], group)
    dist.all_gather_into_tensor(out[0, 1], values[1, me], group, async_op=True)
    dist.barrier(group)
    assert torch.equal(out[0], values), "a barrier waits for earlier calls"
    with dist._coalescing_manager(group, async_ops=True) as batch:
        for index in range(2):
            dist.all_gather_into_tensor(out[1, index], values[index, me], group)
    batch.wait()
    dist.all_gather_coalesced([list(it) for it in out[2].unbind(1)], list(values[:, me]), group)
    out[3, 0] = functional.all_gather_tensor(values[0, me, None], 0, group)
    group.allgather(output_tensors=list(out[3, 1]), input_tensor=values[1, me]).wait()
    wrapped = functional.all_gather_tensor(values[0, me, None], 0, group)
    dist.all_gather_into_tensor(out[0, 0].zero_(), wrapped[me] if me else wrapped[me] + 0, group)
    dist.all_gather_object(objects := [None] * group.size(), values[:, me].clone(), group)
    out[4] = torch.stack(objects, 1)
    assert all(torch.equal(each, values) for each in out)


def check_scatters(group):
    values, out = draw(1, group.size(), group.size()), torch.zeros(5, COUNT)
    mine = values[group.rank()]
    dist.reduce_scatter(out[0], list(mine), group=group)
    dist.reduce_scatter_tensor(out[1], mine, group=group, async_op=True).get_future().wait()
    with dist._coalescing_manager(group):
        for index in 2, 3:
            dist.reduce_scatter_tensor(out[index], mine, dist.ReduceOp.AVG, group)
    out[2:4] *= group.size()
    out[4] = functional.reduce_scatter_tensor(mine, "sum", 0, group)[0]
    assert all(torch.equal(each, values[:, group.rank()].sum(0)) for each in out)


def check_kept_calls():
    uneven, carried = dist.new_group([0, 1, 2]), traffic.carried
    if RANK < 3:
        gather(draw(2, 3), uneven)
    gather(draw(3, 4)[:, :100].contiguous())
    values, out = draw(4, 4, 4), torch.empty(COUNT)
    dist.reduce_scatter_tensor(out, values[RANK], dist.ReduceOp.MAX)
    assert torch.equal(out, values[:, RANK].amax(0))
    with pytest.raises(RuntimeError):
        dist.all_gather_into_tensor(torch.empty(3 * COUNT), out)
    assert traffic.carried == carried


def measure_growth(group):
    """Return the growth of resident memory in the last 300 of 500 steps with activations."""
    weights, resident = draw(5, 2), []
    for step in range(500):
        weights[:, step::50] += 1
        gather(weights, group)
        gather(activations := draw(step + 10, 2), group)
        dist.reduce_scatter_tensor(torch.empty(COUNT), activations, group=group)
        resident.append(psutil.Process().memory_info().rss)
    return resident[-1] - resident[200]


def read_metrics():
    settings = default.client.session.settings
    found = families(fetch_status(settings, settings.coordinator) or {})
    return {
        family.name: sample.value
        for family in found
        for sample in family.samples
        if ("shard" in family.name or "gather" in family.name)
        and sample.labels["number"] == str(RANK)
    }


def forms():
    """Run on two machines of two ranks."""
    pair, _ = dist.new_subgroups_by_enumeration([[0, 2], [1, 3]])
    groups = dist.group.WORLD, dist.new_group(), pair
    with ThreadPoolExecutor() as threads:
        list(threads.map(check_gathers, groups))
        list(threads.map(check_scatters, groups))
    assert traffic.forwarded < 1000, "only the sizes of objects stay with Gloo"
    gather(draw(0, 2), dist.new_subgroups_by_enumeration(CROSSED)[0])
    check_kept_calls()
    dist.destroy_process_group(groups[1])
    growth, notes = measure_growth(pair), default.client.session.notes
    expected = {
        "gradsum_shard_bytes_total": notes["shards_plain"],
        "gradsum_shard_sent_bytes_total": notes["shards_sent"],
        "gradsum_gather_cache_bytes": notes["gather_cache"],
    }
    until(lambda: read_metrics().items() >= expected.items(), LIMIT)
    mailbox = default.client.features.find(Exchange).links[0].mailbox
    is_encrypting = [each.parcels.is_encrypting for each in mailbox._outboxes[0].outlets.values()]
    return {"growth": growth, "host": mailbox.address.host, "is_encrypting": is_encrypting}


def crash():
    """Lose rank 1 in the first start, and return what the next one sends."""
    notes, sent = default.client.session.notes, []
    for _ in range(3):
        gather(draw(0, 2))
        sent.append(notes["shards_sent"])
    is_first = not Path("error").exists()
    dist.barrier()
    if is_first:
        if RANK == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        with pytest.raises(RuntimeError) as error:
            gather(draw(0, 2))
        with pytest.raises(RuntimeError, match="all_gather of"):  # in case it was not waited for
            dist.barrier()
        Path("error").write_text(str(error.value))
        raise SystemExit(1)
    return sent


def desert():
    """End rank 3 before rank 0 has connected to it, and store the error of rank 0."""
    pair, _ = dist.new_subgroups_by_enumeration(CROSSED)
    dist.barrier()
    if RANK == 3 and sys.argv[2] == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    if RANK == 0:
        with pytest.raises(RuntimeError) as error:
            gather(draw(0, 2), pair)
        Path("error").write_text(str(error.value))
    raise SystemExit(RANK == 0 and sys.argv[2] == "kill")  # both machines end alike


if __name__ == "__main__":
    dist.init_process_group("gloo")
    Path(f"result-{RANK}").write_text(json.dumps(globals()[sys.argv[1]]()))
    dist.barrier()
    dist.destroy_process_group()
