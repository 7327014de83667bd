"""Large layouts (E8): slices that follow a cycle, and the work that 32 machines of 8 GPUs need."""

from __future__ import annotations

import math
from collections import Counter
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gradsum.proto.plans import Machine, ServerInfo
from gradsum.scheduler.plan import slicing
from gradsum.scheduler.plan.policy import Policy, make_shard_route
from gradsum.scheduler.plan.pools import Pool
from gradsum.scheduler.plan.shares import Cycle
from gradsum.scheduler.plan.slicing import MAX_LISTED, Layout, Slice
from gradsum.scheduler.plan.stripes import InnerLayout, OuterLayout
from gradsum.scheduler.plan.table import KEY_STRIDE, Table, TensorSpec

STEP = 64
WEIGHTS = st.lists(
    st.sampled_from((0.0, 0.1, 1.0, 1.0, 2.5, 30.0)) | st.floats(0.01, 5), min_size=1, max_size=12
).filter(any)
SIZES = st.lists(st.integers(0, 40) | st.integers(0, 3000), min_size=1, max_size=12)
LARGE = [20 * MAX_LISTED * STEP // 4 + 3, 7, 0, 5000, 16 * 2000, 17]


def make_table(sizes: list[int], wire: str = "float32") -> Table:
    table = Table()
    for key, size in enumerate(sizes):
        table.append(TensorSpec(f"t{key}", "float32", wire, (size,), Policy()))
    return table


def lay_out(sizes: list[int], weights: list[float], **options: Any) -> Layout:
    """Return a layout that lists so few slices that most of them follow the cycle."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(slicing, "MAX_LISTED", 8)
        return Layout(make_table(sizes), slice_bytes=STEP, weights=tuple(weights), **options)


def list_slices(layout: Layout) -> list[tuple[int, Slice]]:
    return [(key, slice_) for key, unit in layout.units.items() for slice_ in unit.slices]


@settings(deadline=None)
@given(WEIGHTS, st.integers(0, 10**12))
def test_a_cycle_gives_each_server_its_share_however_long_it_is(weights, start):
    cycle = Cycle(weights)
    found = {position: cycle.locate(position) for position in range(start, start + 100)}
    for position, (server, earlier) in found.items():
        assert weights[server] > 0
        assert abs(earlier + 0.5 - (position + 0.5) * weights[server] / sum(weights)) < 1.5
    for server in range(len(weights)):
        expected = [position for position, (owner, _) in found.items() if owner == server]
        assert cycle.find_positions(server, start, start + 100) == expected


@settings(deadline=None, max_examples=50)
@given(SIZES, WEIGHTS)
def test_every_byte_has_a_server_and_every_server_its_share_at_every_moment(sizes, weights):
    carried, total = [0] * len(weights), 0
    for unit, size in zip(lay_out(sizes, weights).units.values(), sizes, strict=True):
        one_by_one = [unit.slices[number] for number in range(len(unit.slices))]
        with pytest.raises(IndexError):
            unit.slices[len(one_by_one)]
        assert one_by_one == list(unit.slices)
        offsets = range(0, max(4 * size, 1), STEP)
        assert [each[:3] for each in one_by_one] == [
            (number, offset, min(STEP, 4 * size - offset)) for number, offset in enumerate(offsets)
        ]
        for slice_ in one_by_one:
            carried[slice_.server] += slice_.length
            total += slice_.length
            for nbytes, weight in zip(carried, weights, strict=True):
                assert abs(nbytes - total * weight / sum(weights)) < 3 * STEP
                assert weight or not nbytes


def test_new_tensors_never_move_slices_of_a_cycle():
    options: dict[str, Any] = {"slice_bytes": STEP, "weights": (1, 2, 2.5), "lost": ((1, 4, 3),)}
    whole, growing = make_table(LARGE), Table()
    layout = Layout(growing, **options)
    for spec in whole.since(0):
        growing.append(spec)
        layout.extend()
        layout.find_moved()
    assert layout.units == Layout(whole, **options).units
    assert layout.find_moved() == Layout(whole, **options).find_moved()


@settings(deadline=None, max_examples=50)
@given(SIZES, WEIGHTS, st.data())
def test_a_loss_moves_only_the_slices_of_the_lost_server(sizes, weights, data):
    before, lost = list_slices(lay_out(sizes, weights)), ()
    for _ in range(3):
        weights = [*weights, 0.0]  # a spare joins
        alive = sorted(set(range(len(weights))) - {server for server, _, _ in lost})
        gone, known = data.draw(st.sampled_from(alive)), data.draw(st.integers(0, len(sizes)))
        lost += ((gone, known, len(weights)),)
        layout = lay_out(sizes, weights, lost=lost)
        found = [(unit.key, n) for unit, numbers in layout.find_moved() for n in numbers]
        after = list_slices(layout)
        assert found == [(key, slice_.number) for key, slice_ in after if slice_.moved]
        for (key, old), (_, new) in zip(before, after, strict=True):
            if old.server == gone:
                assert new.server in set(alive) - {gone}
                assert (new[:3], new.moved) == (old[:3], old.moved or key < known)
            else:
                assert new == old
        before = after


def test_the_heirs_of_a_lost_machine_keep_their_shares():
    weights = [1.0] * 16 + [3.0] * 4
    lost = tuple((server, 9, 20) for server in range(4, 8))
    counts = Counter(each.server for _, each in list_slices(lay_out(LARGE, weights, lost=lost)))
    assert counts.keys() == set(range(20)) - {4, 5, 6, 7}
    for server, count in counts.items():
        assert abs(count - counts.total() * weights[server] / 24) < 5


def test_a_large_coded_tensor_is_spread_over_all_servers():
    table = make_table([4096 * 3000 + 5], "topk:0.01/4096")
    slices = Layout(table, slice_bytes=2048, weights=(1.0,) * 4).units[0].slices
    assert sorted(Counter(each.server for each in slices).values()) == [750, 750, 750, 751]


@pytest.mark.parametrize("lost", [(), ((1, 4, 3),)])
def test_l5_both_levels_agree_on_the_slices_of_a_cycle(lost):
    relay = ServerInfo(0, 9, "", "", 1.0)
    shards = [Machine(shard, (0,), (relay,), (), shard, 3) for shard in range(3)]
    shards[2] = shards[2]._replace(relays=(relay, relay), lost=((0, 4, 2),))
    options: dict[str, Any] = {"slice_bytes": STEP, "weights": (1, 2, 2.5), "lost": lost}
    inner = InnerLayout(make_table(LARGE), 6, shards, **options)
    outer = OuterLayout(make_table(LARGE), 6, **options)
    for layout in inner, outer:
        found = [(unit.key, n) for unit, numbers in layout.find_moved() for n in numbers]
        assert found == [(key, each.number) for key, each in list_slices(layout) if each.moved]
    loads = Counter()
    for key, slice_ in list_slices(inner):
        part, number = outer.outer[key, slice_.number]
        assert outer.inner[part, number] == (key, slice_.number)
        assert outer.units[part].slices[number][:3] == (number, slice_.offset, slice_.length)
        assert slice_.server == (0, 1, 5)[outer.units[part].policy.stripe % 3]
        assert slice_.moved == (slice_.server == 5 and key < 4)
        loads[slice_.server] += slice_.length
    assert len(list_slices(outer)) == len(list_slices(inner))
    assert max(loads.values()) - min(loads.values()) <= 4 * STEP
    for unknown in (0, 10**6), (0, -1), (6 * KEY_STRIDE, 0), (len(LARGE), 0):
        assert outer.inner.get(unknown) is outer.outer.get(unknown) is None


@settings(deadline=None, max_examples=50)
@given(SIZES, st.integers(2, 9))
def test_l5_every_slice_is_in_the_one_part_of_its_stripe(sizes, stripes):
    relay = ServerInfo(0, 9, "", "", 1.0)
    shards = [Machine(shard, (0,), (relay,), (), shard, stripes) for shard in range(stripes)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(slicing, "MAX_LISTED", 8)
        inner = InnerLayout(make_table(sizes), stripes, shards, slice_bytes=STEP)
        outer = OuterLayout(make_table(sizes), stripes, slice_bytes=STEP, weights=(1.0, 2.0))
    found = {
        outer.inner[key, each.number]: (each.offset, each.length, outer.units[key].policy.stripe)
        for key, each in list_slices(outer)
    }
    assert found == {(key, each.number): each[1:4] for key, each in list_slices(inner)}
    assert len(found) == len(list_slices(outer))
    assert len({(key % KEY_STRIDE, u.policy) for key, u in outer.units.items()}) == len(outer.units)
    assert outer.units == outer.unit_of
    assert stripes * KEY_STRIDE not in outer.units


def make_8b_table() -> Table:
    """Return DDP's first bucket, its later ones, and the chunks of both on 32 machines."""
    table, total = Table(), 8_030_000_000
    for number, size in enumerate([total] + [total // 600] * 600):
        table.append(TensorSpec(f"bucket {number}", "bfloat16", "bfloat16", (size,), Policy()))
    for number in range(2000):
        shard = number % 8
        policy = Policy(route=make_shard_route(shard, 8), ranks=tuple(range(shard, 256, 8)))
        table.append(TensorSpec(f"chunk {number}", "bfloat16", "bfloat16", (8 << 20,), policy))
    return table


@pytest.mark.parametrize(("stripes", "is_wide"), [(1, False), (1, True), (8, True)])
@pytest.mark.parametrize("slice_bytes", [16 << 10, 256 << 10])
def test_the_work_for_8b_parameters_grows_with_names_and_moved_slices(
    stripes, is_wide, slice_bytes, monkeypatch
):
    calls = Counter()

    def count(name):
        method = getattr(Pool, name)
        monkeypatch.setattr(Pool, name, lambda *args: calls.update([name]) or method(*args))

    count("assign")
    count("locate")
    table = make_8b_table()
    options = {"slice_bytes": slice_bytes, "weights": (1.0,) * 256, "lost": ((9, len(table), 256),)}
    options["order"] = tuple(sorted(range(256), key=lambda server: server % 8)) if is_wide else ()
    layout = Layout(table, **options) if stripes == 1 else OuterLayout(table, stripes, **options)
    assert calls["assign"] <= MAX_LISTED + len(table)
    assert calls["locate"] == 0
    slices = sum(math.ceil(spec.nbytes / slice_bytes) for spec in table.since(0))
    assert sum(len(unit.slices) for unit in layout.units.values()) == slices
    moved = sum(len(numbers) for _, numbers in layout.find_moved())
    assert abs(moved - slices / 256) < 3
    layout.find_moved()
    assert calls["locate"] <= moved
