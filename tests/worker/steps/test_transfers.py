"""Which broadcasts, all-to-alls and sends the summary and the warning name."""

from contextlib import closing
from unittest.mock import Mock

import pytest
import torch

from gradsum.deploy.launch.summary import describe_run
from gradsum.system.progress_file import ProgressFile, Totals
from gradsum.system.summary_notes import Topic, read_notes
from gradsum.worker.steps.traffic import traffic
from gradsum.worker.steps.transfers import TransferCheck


def train(folder, name, sizes, peer=1, remote=(1,), rank=0, keys="keys"):
    """Take steps with 100 MiB of sums and a call of each of ``sizes``; return what is warned of."""
    client, moved = Mock(), 0
    client.session = Mock(rank=rank, settings=Mock(node=folder, keys=keys, local_rank=rank % 2))
    check = TransferCheck(client)
    for size in sizes:
        tensor = torch.empty(size << 20, dtype=torch.uint8, device="meta")
        traffic.count_transfer(name, [[tensor], peer, 0], remote)
        moved += (100 + size) << 20
        check.end_step(moved)
    return [call.args[1] for call in client.warn_once.call_args_list]


@pytest.mark.parametrize(
    ("name", "sizes", "more", "named"),
    [
        ("broadcast", [50] * 9, {}, ["broadcasts"]),
        ("broadcast", [0, 100] * 3, {}, ["broadcasts"]),
        ("alltoall_base", [50] * 4, {}, ["all-to-alls"]),
        ("recv", [50] * 4, {}, ["sends"]),
        ("send", [50] * 9, {"peer": 2}, []),
        ("broadcast", [50] * 9, {"remote": ()}, []),
        ("allgather", [50] * 9, {}, []),
        ("broadcast", [900, 1, 1, 900, 1, 1, 1], {}, []),  # weights, buffers and a checkpoint
        ("broadcast", ([0] * 30 + [100]) * 4, {}, []),
    ],
)
def test_large_and_recurring_transfers_are_named(tmp_path, name, sizes, more, named):
    assert train(tmp_path, name, sizes, **more) == read_notes(tmp_path, Topic.TRANSFERS) == named


@pytest.mark.parametrize("more", [{"keys": None}, {"rank": 2}])
def test_only_the_first_machine_of_a_job_with_keys_warns(tmp_path, more):
    assert train(tmp_path, "send", [50] * 4, **more) == []
    assert read_notes(tmp_path, Topic.TRANSFERS) == ["sends"]


def test_one_rank_warns_and_the_summary_names_all_kinds(tmp_path):
    assert train(tmp_path, "send", [50] * 4, rank=1) == ["sends"]
    assert train(tmp_path, "broadcast", [50] * 4) == []
    with closing(ProgressFile(str(tmp_path), 0)) as file:
        file.write(Totals(4, 1.0, 2.0, 100, 50))
    assert describe_run(tmp_path, None)[2].startswith("traffic: sends and broadcasts between")
