"""Gathers, scatters and sums on two ranks, each of whose shards has over 2 GiB."""

import os

import torch
import torch.distributed as dist

from gradsum.worker.session.global_session import default
from gradsum.worker.steps.traffic import traffic

ROWS, WIDTH = 550, 1_000_003  # of a shard. No wrapped offset finds the same column of another row
FIRST_CACHED = 500  # only the rows around and beyond 2 GiB recur, which keeps the cache small


def draw(seed):
    """Return a row of integers whose sums float32 holds exactly."""
    generator = torch.Generator().manual_seed(seed)
    return torch.randint(-(1 << 21), 1 << 21, (WIDTH,), generator=generator).float()


def fill(rows, first):
    torch.add(first, torch.arange(len(rows)).float()[:, None], out=rows)


def check(rows, first, increment=1):
    for index, row in enumerate(rows):
        assert torch.equal(row, first + increment * index), f"row {index}"


def check_gathers(full, rank):
    """The second gather fills the cache, and the third sends differences from it."""
    notes, sent = default.client.session.notes, []
    fresh, cached = full[:, :FIRST_CACHED], full[:, FIRST_CACHED:]
    weights = torch.stack([draw(10), draw(11)])
    for step in range(3):
        if step == 2:
            weights[:, ::1000] += 1
        fill(fresh[rank], draw(2 * step + rank))
        fill(cached[rank], weights[rank])
        cached[1 - rank].zero_()
        dist.all_gather_into_tensor(full.view(-1), full[rank].view(-1))
        for owner in range(2):
            check(fresh[owner], draw(2 * step + owner))
            check(cached[owner], weights[owner])
        sent.append(notes["shards_sent"] - sum(sent))
    assert traffic.carried == 3 * full.nbytes
    assert sent[2] / sent[0] < (FIRST_CACHED + 5) / ROWS, (sent, notes)


def check_scatter(full, rank):
    before = traffic.carried
    for owner in range(2):
        fill(full[owner], draw(20 + 2 * owner + rank))
    dist.reduce_scatter_tensor(full[rank].view(-1), full.view(-1))
    check(full[rank], draw(20 + 2 * rank) + draw(21 + 2 * rank), 2)
    assert traffic.carried - before == full.nbytes


def check_sum(tensor, rank):
    fill(tensor, draw(30 + rank))
    dist.all_reduce(tensor)
    check(tensor, draw(30) + draw(31), 2)
    session = default.client.session
    assert session.io_thread.core.links.plain_bytes_sent >= tensor.nbytes
    assert set(session.transports().values()) == {"tcp" if rank else "shm"}


def main():
    if os.environ["RANK"] == "1":  # the servers get one push by each transport
        os.environ["GRADSUM_TRANSPORT"] = "tcp"
    dist.init_process_group("gloo")
    rank, full = dist.get_rank(), torch.empty(2, ROWS, WIDTH)
    check_gathers(full, rank)
    check_scatter(full, rank)
    del full
    dist.barrier()  # both have freed it
    check_sum(torch.empty(ROWS, WIDTH), rank)
    assert traffic.forwarded < 1000, "Gloo has carried no tensor"
    print(f"exact with {4 * ROWS * WIDTH} bytes")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
