"""A repeated allreduce of Horovod sends its data beside its header, and mismatches still raise."""

from __future__ import annotations

import itertools
from unittest import mock

import torch

import gradsum.horovod as hvd
from gradsum.errors import MismatchError
from gradsum.worker.calls.allreduce import MAX_IN_FLIGHT
from gradsum.worker.calls.entry import Entry
from gradsum.worker.calls.negotiation import Call
from gradsum.worker.tensors.compression import MIN_CODED_ELEMENTS
from tests.e2e.scenarios.api_semantics import raises
from tests.e2e.stage import equal, scenario
from tests.support.polling import until

OTHERS = ("keys", "relay")


def ramp(factor, length=3, dtype=torch.float32):
    return (torch.arange(1, length + 1) * factor).to(dtype)


def total(stage):
    return sum(range(1, stage.size + 1))


def count_round_trips(call):
    """Return how often a call starts sums that have had to wait for a reply, and its result."""
    events = []

    def record(owner, name):
        method = getattr(owner, name)

        def run(*args, **kwargs):
            events.append(name)
            return method(*args, **kwargs)

        return mock.patch.object(owner, name, run)

    with record(Entry, "submit"), record(Call, "act_on_reply"):
        result = call()
    return [name for name, _ in itertools.groupby(events)].count("submit"), result


def repeat_sum(stage, length=3, **options):
    """Sum until all names of the channel are in use, and return the round trips of one more."""
    for step in range(MAX_IN_FLIGHT + 1):
        given = ramp(stage.rank + 1 + step, length)
        trips, result = count_round_trips(lambda: hvd.allreduce(given, op=hvd.Sum, **options))  # noqa: B023
        equal(result, ramp(total(stage) + step * stage.size, length))
    return trips


@scenario(ranks=(3,))
@scenario(ranks=(3,), services=OTHERS, long=True)
def a_repeated_allreduce_takes_one_round_trip(stage):
    size, mean = stage.size, total(stage) / stage.size

    def in_place(f):
        hvd.allreduce_(given := ramp(f), name="in place", postscale_factor=2.0)
        return given

    def grouped(f):
        given = [ramp(f), ramp(f, 6).view(2, 3).T, ramp(f, dtype=torch.int32)]
        hvd.synchronize(hvd.grouped_allreduce_async_(given, op=hvd.Sum, name="list"))
        return torch.cat([given[0], given[1].T.flatten(), given[2]])

    cases = (
        (lambda f: hvd.allreduce(ramp(f), name="mean"), ramp(mean)),
        (in_place, ramp(2 * mean)),
        (grouped, torch.cat([ramp(total(stage), length) for length in (3, 6, 3)])),
        (lambda f: hvd.allreduce(ramp(f), name="max", op=hvd.Max), ramp(size)),
        (lambda f: hvd.allreduce(ramp(f, 3, torch.int64), name="int"), ramp(mean, 3, torch.int64)),
        (lambda f: hvd.allreduce(ramp(f), None, "half", hvd.Compression.fp16), ramp(mean)),
    )
    for step, (call, expected) in itertools.product((1, 3, 5), cases):
        trips, result = count_round_trips(lambda: call(step * (stage.rank + 1)))  # noqa: B023
        equal(trips, 2 if step == 1 else 1)
        if expected.is_floating_point():
            equal(result, step * expected)
        else:
            equal(result, ramp(step * mean, 3, torch.int64))
    equal(repeat_sum(stage), 1)
    ends = hvd.add_process_set([0, size - 1])
    for expected in (2, 1) if ends.included() else ():
        given = ramp(stage.rank + expected)
        trips, result = count_round_trips(lambda: hvd.allreduce(given, name="x", process_set=ends))  # noqa: B023
        equal(trips, expected)
        equal(result, ramp((size - 1) / 2 + expected))


@scenario(ranks=(3,))
@scenario(ranks=(3,), services=OTHERS, long=True)
def a_mismatch_after_repeated_calls_raises_and_leaves_the_inputs(stage):
    for name in None, "named":
        for length in 3, 4:
            equal(repeat_sum(stage, length, name=name), 1)
        # Some ranks send early, then all do under different names, and then none does.
        for lengths in (3, 3, 5), (5, 3, 6), (3, 4, 4), (5, 6, 6):
            given = ramp(stage.rank + 7, stage.mine(*lengths))
            sides = [f"float32[{length}]" for length in lengths]
            raises(MismatchError, lambda: hvd.allreduce_(given, name=name, op=hvd.Sum), *sides)  # noqa: B023
            equal(given, ramp(stage.rank + 7, len(given)))
            hvd.allreduce_(given.resize_(2), name="reuses the memory", op=hvd.Sum)
        for length in 3, 4:
            equal(repeat_sum(stage, length, name=name), 1)
    for step in range(3):  # these operations share their names
        for op, factor in (hvd.Min, 1), (hvd.Max, 3):
            equal(hvd.allreduce(ramp(stage.rank + 1 + step), name="x", op=op), ramp(factor + step))
        op = stage.mine(hvd.Min, hvd.Max, hvd.Product)
        raises(MismatchError, lambda: hvd.allreduce(ramp(-9), name="x", op=op), "Min", "Product")  # noqa: B023
    until(lambda: not stage.open_rounds(), 20.0, "the discarded sums are complete")


@scenario(ranks=(3,))
def repeated_calls_without_a_name_match_in_any_order(stage):
    for length in 1, 2:
        equal(repeat_sum(stage, length), 1)
    order = stage.mine((1, 1, 2), (2, 1, 1), (1, 2, 1))
    for step in range(2 * MAX_IN_FLIGHT):
        # The k-th call with a length belongs to the k-th of every other rank.
        factors = [step + 10 * order[:index].count(length) for index, length in enumerate(order)]
        handles = [
            hvd.allreduce_async(ramp(stage.rank + factor, length), op=hvd.Sum)
            for factor, length in zip(factors, order, strict=True)
        ]
        for handle, factor, length in zip(handles, factors, order, strict=True):
            equal(hvd.synchronize(handle), ramp(3 + 3 * factor, length))


@scenario()
def ranks_need_not_agree_on_sending_early(stage):
    equal(repeat_sum(stage, name="x"), 1)
    handles = []
    for step in range(2):  # rank 0 has an undecided call when it makes the second
        if stage.rank == 1 and step == 0:
            stage.meet()
        handles.append(hvd.allreduce_async(ramp(stage.rank + step), name="x", op=hvd.Sum))
        if stage.rank == 1:
            hvd.synchronize(handles[-1])
    if stage.rank == 0:
        stage.meet()
    for step, handle in enumerate(handles):
        equal(hvd.synchronize(handle), ramp(1 + 2 * step))


@scenario()
def a_call_that_a_rank_has_missed_in_join_is_not_sent_early(stage):
    for step in range(3) if stage.rank else ():
        equal(hvd.allreduce(ramp(step), name="x", op=hvd.Sum), ramp(step))
    hvd.join()
    given = ramp(1, stage.mine(4, 3))
    raises(MismatchError, lambda: hvd.allreduce(given, name="x", op=hvd.Sum), "[3]", "[4]")
    equal(repeat_sum(stage, name="x"), 1)


@scenario(services=("keys elastic",), long=True)
def an_elastic_job_sends_no_data_early(stage):
    equal(repeat_sum(stage, name="x"), 2)


@scenario(long=True)
def data_with_error_feedback_is_not_sent_early(stage):
    for _ in range(3):
        given = ramp(stage.rank + 1, MIN_CODED_ELEMENTS)
        trips, _ = count_round_trips(lambda: hvd.allreduce(given, None, "x", "int8+ef"))  # noqa: B023
        equal(trips, 2)
