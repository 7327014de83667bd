"""A default device of the user's, as by torch.set_default_device("cuda"), is not ours.

The default here is "meta", whose tensors have no values: whatever is made there by mistake fails.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from torch.utils._device import _device_constructors

import gradsum
from gradsum.worker.calls import allgather, broadcast, pushpull
from gradsum.worker.calls.client import Client
from gradsum.worker.elastic.sampler import ElasticSampler
from gradsum.worker.tensors.compression import Compression
from tests.worker.models import assert_equal, data, net, train_with, weights
from tests.worker.naive import NaiveCluster

SOURCES = Path(gradsum.__file__).resolve().parents[2]
FACTORIES = {function.__name__ for function in _device_constructors()}


def factories(path: Path) -> Iterator[str]:
    """Calls that get the user's default device."""
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
            called, names = node.func, {keyword.arg for keyword in node.keywords}
            if isinstance(called.value, ast.Name) and called.value.id == "torch":
                if called.attr in FACTORIES and "device" not in names:
                    yield f"{path.name}:{node.lineno} torch.{called.attr}"


def test_all_tensors_that_run_in_the_users_process_name_their_device() -> None:
    found = [*(SOURCES / "worker").rglob("*.py"), *(SOURCES / "src" / "gradsum").glob("*.py")]
    assert len(found) > 50
    assert {"empty", "zeros", "tensor", "randperm"} <= FACTORIES
    assert not [call for path in found for call in factories(path)]


@pytest.mark.parametrize("wire", [Compression.none, Compression.fp16], ids=lambda c: c.name)
def test_training_and_calls_work_with_another_default_device(wire: object) -> None:
    def rank_main(client: Client) -> list[torch.Tensor]:
        rank, model, batch = client.session.rank, net(), data(client.session.rank, 0)
        lists = [torch.full((n,), 4.0**rank) for n in (1, 2, 3)]
        with torch.device("meta"):
            optimizer = train_with(client, model, compression=wire)
            model(batch).square().sum().backward()
            optimizer.step()
            total = pushpull.start(
                client,
                lists,
                name="x",
                average=False,
                priority=None,
                compression=wire,
                inplace=False,
            ).wait()
            assert [each.tolist() for each in total] == [[5.0] * n for n in (1, 2, 3)]
            assert broadcast.value(client, {"lr": rank}, 1) == {"lr": 1}
            broadcast.optimizer_state(client, optimizer)
            handles, concatenate = allgather.start_rows(client, lists[1], "g")
            for handle in handles:
                handle.wait()
            assert concatenate()[0].tolist() == [1, 1, 4, 4]
            assert sorted(ElasticSampler(range(5))) == [0, 1, 2, 3, 4]
        return weights(model)

    assert_equal(*NaiveCluster(2).run(rank_main))
