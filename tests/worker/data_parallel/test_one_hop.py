"""The parts of the sums in one hop that need no sockets."""

import math
import random
from collections import defaultdict, deque

import numpy as np
import pytest

from gradsum.worker.data_parallel.one_hop.addition import add_in_order
from gradsum.worker.data_parallel.one_hop.limits import find_byte_limit
from gradsum.worker.data_parallel.one_hop.matching import ABSENT, Announcement, Matching, Progress

WINDOW, BATCH = 4, 2


class Rank:
    """Drives a Matching. A piece is the set of the ``(rank, name, turn, index)`` that it holds."""

    def __init__(self, rank, size, calls, links, rng):
        self.rank, self.calls, self.links, self.rng = rank, deque(calls), links, rng
        self.others = [each for each in range(size) if each != rank]
        self.matching = Matching(WINDOW, BATCH)
        self.turns = defaultdict(int)
        self.open, self.results = {}, {}
        self.number = ABSENT

    def start(self):
        name, count, is_absent = self.calls.popleft()
        self.turns[name] += 1
        self.number += 1
        count, is_small = 0 if is_absent else count, count == 1
        progress = Progress(self.number, name, self.others, count, is_small=is_small)
        data = [{(self.rank, name, self.turns[name], index)} for index in range(count)]
        self.open[progress] = (name, self.turns[name]), data
        is_sent = count == 1 and self.rng.random() < 0.5
        for other in self.others:
            bodies = [set(data[0])] if is_sent else []
            message = Announcement(self.rank, name, self.number if count else ABSENT, bodies)
            self.links[self.rank, other, 0].append(message)
        self.matching.open_sum(progress, is_sent=is_sent)

    def receive(self, message):
        if isinstance(message, Announcement):
            self.matching.receive_announcement(message)
        else:
            self.matching.receive_pieces(*message)

    def advance(self, *, is_stalled=False):
        chosen = self.matching.choose_pieces(lambda _: True, is_stalled=is_stalled)
        if chosen is not None:
            progress, indices = chosen
            for other in progress.list_present():
                bodies = [set(self.open[progress][1][index]) for index in indices]
                message = self.rank, progress.numbers[other], indices.start, bodies
                self.links[self.rank, other, self.rng.randrange(3)].append(message)
        changed = self.matching.take_changed()
        for progress in changed:
            key, data = self.open[progress]
            for index, bodies in self.matching.take_pieces(progress).items():
                data[index] = data[index].union(*bodies.values())
            if progress.is_complete:
                self.matching.close_sum(progress)
                self.results[key] = self.open.pop(progress)[1]
        return bool(chosen or changed)


@pytest.mark.parametrize("seed", range(200))
def test_sums_complete_in_any_order_of_calls_and_messages(seed):
    rng = random.Random(seed)
    size = rng.choice([2, 2, 3])
    counts = {name: rng.choice([1, 1, 2, 7, 20]) for name in "abcd"}
    names = rng.choices("abcd", k=12)
    absences = {(rank, name) for rank in range(size) for name in counts if rng.random() < 0.1}
    links = defaultdict(deque)
    ranks = []
    for rank in range(size):
        rng.shuffle(names)
        calls = [(name, counts[name], (rank, name) in absences) for name in names]
        ranks.append(Rank(rank, size, calls, links, rng))
    while any(rank.calls or rank.open for rank in ranks):
        rank, busy = rng.choice(ranks), [key for key, queue in links.items() if queue]
        if rank.calls and rng.random() < 0.5:
            rank.start()
        elif busy and rng.random() < 0.5:
            key = rng.choice(busy)
            ranks[key[1]].receive(links[key].popleft())
        elif not rank.advance() and not busy and not any(each.calls for each in ranks):
            assert any(each.advance() for each in ranks) or not any(it.open for it in ranks)
    for rank in ranks:
        assert len(rank.results) == len(names)
        for (name, turn), data in rank.results.items():
            present = [each for each in range(size) if (each, name) not in absences]
            count = counts[name] if rank.rank in present else 0
            assert data == [{(it, name, turn, index) for it in present} for index in range(count)]
        assert not rank.matching.take_unanswered()


def open_announced(matching, number, count):
    progress = Progress(number, str(number), [1], count, is_small=count == 1)
    matching.open_sum(progress, is_sent=False)
    matching.receive_announcement(Announcement(1, str(number), number, []))
    return progress


def choose_all(matching, *, is_stalled=False):
    chosen = iter(lambda: matching.choose_pieces(lambda _: True, is_stalled=is_stalled), None)
    return [(progress.number, index) for progress, indices in chosen for index in indices]


def test_a_full_window_holds_back_all_but_answers_small_sums_and_a_batch_after_a_stall():
    matching = Matching(WINDOW, BATCH)
    first, _, _ = (open_announced(matching, number, 9) for number in (1, 2, 3))
    assert choose_all(matching) == [(1, 0), (1, 1), (1, 2), (1, 3)]
    open_announced(matching, 4, 1)
    matching.receive_pieces(1, 3, 0, ["piece"])
    assert choose_all(matching) == [(4, 0), (3, 0), (3, 1)]
    assert choose_all(matching, is_stalled=True) == [(2, 0), (2, 1)]
    assert first.list_missing() == (1,)
    matching.close_sum(first)  # as after a timeout
    matching.receive_pieces(1, 1, 0, ["late"])
    assert not first.arrived and not choose_all(matching)


@pytest.mark.parametrize(
    ("places", "least", "most"),
    [
        ("ab", math.inf, math.inf),
        ("abc", 128 << 10, 256 << 10),
        ("abcdefgh", 16_000, 32_000),
        ("aab", 64 << 10, 128 << 10),
        ("a" * 8 + "b" * 8, 1024, 4096),
        ("aa", 0, 0),
        ("abcdefghi", 0, 0),
        ("a" * 9 + "b" * 8, 0, 0),
    ],
)
def test_the_limit_falls_with_the_copies_on_a_link(places, least, most):
    assert least <= find_byte_limit(places) <= most


@pytest.mark.parametrize("wire", ["int8", "int64"])
def test_a_sum_of_integers_wraps_around_and_a_mean_is_rounded_down(wire):
    most = int(np.iinfo(wire).max)
    for divisor, expected in ((1, [most - 2, -5]), (3, [most, -2])):
        parts = [np.array([most, each], wire).view(np.uint8) for each in (-3, -1, -1)]
        add_in_order([(parts[1], tuple(parts))], wire, divisor)
        assert parts[1].view(wire).tolist() == expected


@pytest.mark.parametrize("wire", ["float16", "float32", "float64"])
def test_a_mean_of_floats_does_not_overflow(wire):
    most = float(np.finfo(wire).max)
    parts = [np.array([most, each], wire).view(np.uint8) for each in (1, 2)]
    add_in_order([(parts[0], tuple(parts))], wire, 2)
    assert parts[0].view(wire).tolist() == [most, 1.5]
