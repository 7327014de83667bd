"""A meeting of a machine's ranks takes place for all of them or for none."""

import multiprocessing
import os
import random
import time

import pytest

from gradsum.worker.data_parallel.hierarchical import meetings
from gradsum.worker.data_parallel.hierarchical.meetings import Meetings
from tests.support import PROCESS_LIMIT

SIZE = 3


@pytest.fixture
def file(tmp_path):
    descriptor = os.open(tmp_path / "meetings", os.O_RDWR | os.O_CREAT)
    yield descriptor
    os.close(descriptor)


def run_ranks(work):
    """Return each rank's result. They are processes, since the lock belongs to a process."""
    context = multiprocessing.get_context("fork")
    results = context.Queue()
    barrier = context.Barrier(SIZE, timeout=PROCESS_LIMIT)

    def run(rank):
        results.put((rank, work(rank, barrier)))

    ranks = [context.Process(target=run, args=(rank,), daemon=True) for rank in range(SIZE)]
    for process in ranks:
        process.start()
    found = dict(results.get(timeout=PROCESS_LIMIT) for _ in ranks)
    for process in ranks:
        process.join(PROCESS_LIMIT)
    return [found[rank] for rank in range(SIZE)]


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_cancellation_or_another_token_ends_the_meetings_of_one_step(file, monkeypatch):
    monkeypatch.setattr(meetings, "LONGEST_WAIT", PROCESS_LIMIT)

    def work(rank, barrier):
        own = Meetings(file, 1, SIZE, PROCESS_LIMIT)
        found = [own.attend(1, 7), own.attend(1, 7 + rank), own.attend(1, 7)]
        barrier.wait()
        found.append(own.attend(2, 0) if rank else bool(own.cancel(2)))
        barrier.wait()
        return [*found, own.attend(3, 0)]

    assert run_ranks(work) == [[True, False, False, False, True]] * SIZE


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_ranks_agree_even_if_one_gives_up_as_the_last_arrives(file, monkeypatch):
    monkeypatch.setattr(meetings, "LONGEST_WAIT", 0.001)

    def work(rank, barrier):
        own = Meetings(file, 0, SIZE, PROCESS_LIMIT)
        draw = random.Random(rank)
        found = []
        for step in range(1, 100):
            time.sleep(draw.uniform(0, 0.002))
            found += [own.attend(step, 0), own.attend(step, 0)]
            barrier.wait()
        return found

    first, *others = run_ranks(work)
    assert others == [first] * (SIZE - 1)


def test_a_rank_whose_neighbor_never_comes_soon_stops_waiting(file, monkeypatch):
    waits = []
    monkeypatch.setattr(meetings, "poll", lambda seconds, pause: waits.append(seconds) or [0])
    own = Meetings(file, 0, SIZE, PROCESS_LIMIT)
    assert not any(own.attend(step, 0) for step in range(1, 21))
    patience = [seconds for seconds in waits if seconds != PROCESS_LIMIT]
    assert patience[0] == meetings.LONGEST_WAIT
    assert patience[-1] == pytest.approx(0.002, rel=0.01)
