"""Which waits of a failed job are ended. Three ranks of Gloo share this process; rank 2 is lost."""

import os
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

from gradsum.errors import PeerLost
from gradsum.worker.data_parallel.backend import creation, lost_ranks
from gradsum.worker.data_parallel.backend.lost_ranks import BLOCKED_CHECKS, SILENCE, LossWatch
from gradsum.worker.session.session import Session
from tests.support.polling import until
from tests.worker.data_parallel.bare_groups import create_bare_group

RANKS = (0, 1, 2)
LIMIT = timedelta(seconds=20)


def make_watch(rank=0, folder=None, store=None):
    job = SimpleNamespace(rank=rank, failure=PeerLost("it has ended", peer="worker 2"))
    machines = dict(enumerate([b"a", b"b", b"c", b"c", b"d"]))
    return LossWatch(job, folder, store, machines)


@pytest.fixture
def job(tmp_path, monkeypatch):
    store, watch, exits = dist.HashStore(), make_watch(folder=tmp_path), []

    def create(rank):
        return create_bare_group(store, rank, 3, LIMIT, losses=watch if rank == 0 else None)

    with ThreadPoolExecutor(3) as pool:
        groups = list(pool.map(create, RANKS))

    def check(lost, is_blocked):
        """Return whether rank 0 exits."""
        with monkeypatch.context() as patch:
            patch.setattr(os, "_exit", exits.append)
            patch.setattr(lost_ranks, "_find_position", lambda _: is_blocked or None)
            for _ in range(BLOCKED_CHECKS + 1):
                watch.check_calls(lost)
        return bool(exits)

    return SimpleNamespace(own=groups[0], groups=groups, watch=watch, check=check)


@pytest.mark.parametrize("way", ["work", "future", "exit"])
def test_a_collective_of_gloo_raises(job, way):
    pending = job.own.barrier() if way == "work" else job.own.barrier().get_future()
    if way == "exit":
        job.watch.close()
    else:
        assert not job.check({2}, is_blocked=way == "future")
    with pytest.raises(RuntimeError, match="pair closure"):
        pending.wait()


def test_a_collective_of_survivors_completes(job, tmp_path):
    values = [torch.tensor([rank + 5.0]) for rank in RANKS]
    works = [job.own.broadcast(values[0], 1)]
    assert not job.check({3}, is_blocked=True)
    assert (tmp_path / f"busy-{os.getpid()}").exists()
    works += [job.groups[rank].broadcast(values[rank], 1) for rank in (1, 2)]
    assert all(work.wait() for work in works) and values[0].item() == 6


@pytest.mark.parametrize(
    ("source", "lost", "is_blocked", "exits"),
    [
        (2, {2}, True, True),
        (2, {2}, False, False),
        (1, {2}, True, False),
        (None, {2}, True, False),
        (None, {1, 2}, True, True),
    ],
)
def test_a_receive_ends_only_a_script_that_waits_in_vain(job, source, lost, is_blocked, exits):
    got = torch.zeros(1)
    work = job.own.recv([got], source, 0) if source else job.own.recv_anysource([got], 0)
    assert job.check(lost, is_blocked) == exits
    job.groups[source or 1].send([torch.tensor([7.0])], 0, 0).wait()
    assert work.wait() and got.item() == 7


def test_the_watch_keeps_no_work_alive(job):
    works = [group.barrier() for group in job.groups]
    assert all(work.wait() for work in works)
    reference = weakref.ref(works.pop(0))
    assert reference() is None and not job.own._calls._forwarded


def test_the_roll_call_finds_further_losses(monkeypatch):
    monkeypatch.setattr(lost_ranks, "INTERVAL", 0.01)
    store = dist.HashStore()
    watch = make_watch(1, store=store)
    watch._heard = dict.fromkeys(range(5), -2 * SILENCE)
    assert watch.find_lost(-1.5 * SILENCE) == {2}
    assert watch.find_lost(0.0) == {0, 2, 3}  # without an answer of the store
    store.set(lost_ranks._ROLL, "0 3 ")
    watch._roll = threading.Thread(target=watch._call_roll)
    watch._roll.start()
    try:
        until(lambda: watch.find_lost(0.0) == {2, 4}, 20)
    finally:
        watch.close()


@pytest.mark.parametrize(("restarts", "drop_in"), [("0", True), ("3", False)])
def test_other_jobs_have_no_watch(monkeypatch, restarts, drop_in):
    monkeypatch.setenv("TORCHELASTIC_MAX_RESTARTS", restarts)
    session = Session.__new__(Session)
    session._lifetime = SimpleNamespace(settings=SimpleNamespace(drop_in=drop_in))
    assert creation._find_loss_watch(SimpleNamespace(session=session), None, None) is None
