"""Which groups of ranks sum on their GPUs first, and which route their shards take."""

from unittest.mock import Mock

import pytest
import torch

from gradsum.settings.table import Settings
from gradsum.worker.calls.client import Client
from gradsum.worker.data_parallel.hierarchical import choice
from gradsum.worker.data_parallel.hierarchical.gpu_sums import GpuSums
from gradsum.worker.tensors.wire_bytes import spec_of


def seat_ranks(*sizes, gpu=lambda rank: rank + 1):
    places = [(m + 1, local, size) for m, size in enumerate(sizes) for local in range(size)]
    return choice.Seats(
        (rank, choice.Seat(machine, gpu(rank), local, size, 7))
        for rank, (machine, local, size) in enumerate(places)
    )


def describe_path(seats, rank, ranks=(), **options):
    """Return whether GPUs sum first, and the length, ranks and route of what ``rank`` sends."""
    session = Mock(rank=rank, settings=Settings())
    device = torch.device("cpu")
    series = choice.choose_series(Client(session), "g", ranks, seats, device, **options)
    (spec,) = series.list_specs(spec_of("t", torch.empty(103), choice.Policy(ranks=ranks)))
    assert session.routes.request_direct.called == (spec.policy.route != "service")
    return isinstance(series, GpuSums), spec.shape[0], spec.policy.ranks, spec.policy.route


@pytest.mark.parametrize(
    ("rank", "ranks", "expected"),
    [
        (5, (), (True, 24, (1, 5), "shard 1/4")),
        (3, (), (True, 31, (3, 7), "shard 3/4")),  # with the remainder
        (6, (2, 6), (False, 103, (2, 6), "shard 2/4")),  # HSDP
        (7, (1, 3, 5, 7), (True, 55, (3, 7), "shard 3/4")),  # DDP beside tensor parallelism
        (0, (0, 1, 4), (False, 103, (0, 1, 4), "service")),
    ],
)
def test_groups_on_two_machines_of_four_gpus(rank, ranks, expected):
    assert describe_path(seat_ranks(4, 4), rank, ranks) == expected


@pytest.mark.parametrize(
    "seats",
    [
        seat_ranks(4, 2),
        seat_ranks(1, 1),
        seat_ranks(2, 2, gpu=lambda rank: 1 + rank // 2),  # shared
        seat_ranks(2, 2, gpu=lambda rank: rank % 3),  # one has chosen a relay
    ],
)
def test_other_layouts_keep_their_path(seats):
    assert describe_path(seats, 1) == (False, 103, (), "service")


def test_sparse_models_and_wide_replica_groups_skip_the_machine():
    assert describe_path(seat_ranks(2, 2), 1, may_reduce=False) == (False, 103, (), "service")
