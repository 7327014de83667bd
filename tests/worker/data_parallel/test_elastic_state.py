"""State: whose parts everybody holds at the start, and what follows when that rank is lost."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from gradsum.errors import PeerLost, UsageError
from gradsum.worker.calls.client import Client
from gradsum.worker.elastic import stream
from gradsum.worker.elastic.state import State
from tests.worker.naive import NaiveCluster


def begin(client: Client) -> tuple[int, list[int]]:
    state = State(client, {"mark": 10 + client.session.rank})
    steps = list(state.steps(3))
    return state.mark, steps


def test_all_begin_with_the_state_of_the_lowest_rank() -> None:
    assert NaiveCluster(3).run(begin) == [(10, [0, 1, 2])] * 3


def test_the_next_rank_sends_the_state_if_the_sender_is_lost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Rank 1 did not get everything of rank 0, rank 2 did."""
    real = stream.receive_chunks

    def receive_chunks(client, route, device):
        chunks = list(real(client, route, device))
        if route.root == 0 and client.session.rank == 1:
            raise PeerLost("rank 0 has left the job")
        yield from chunks

    monkeypatch.setattr(stream, "receive_chunks", receive_chunks)
    assert NaiveCluster(3).run(begin) == [(11, [0, 1, 2])] * 3


def test_senders_that_are_lost_together_are_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    """Ranks 0 and 1 were on one machine."""
    real = stream.receive_chunks

    def receive_chunks(client, route, device):
        chunks = list(real(client, route, device))
        if route.root < 2:
            raise PeerLost(f"rank {route.root} has left the job")
        yield from chunks

    monkeypatch.setattr(stream, "receive_chunks", receive_chunks)
    assert NaiveCluster(4).run(begin) == [(12, [0, 1, 2])] * 4


def test_steps_continue_where_an_earlier_loop_ended() -> None:
    """Nobody can come between two loops: all stop once after each step and nowhere else."""

    def loops(client: Client) -> Any:
        state = State(client, {})
        counted = [*state.steps(2), *state.steps(2), *state.steps(5)]
        return counted, client.session.steps  # type: ignore[attr-defined]

    assert NaiveCluster(2).run(loops) == [([0, 1, 2, 3, 4], 5)] * 2


@pytest.mark.parametrize("name", ["steps", "epochs", "batches", "sync", "_hidden"])
def test_a_part_cannot_have_the_name_of_a_method(name: str) -> None:
    with pytest.raises(UsageError, match=f"cannot have a part named '{name}'"):
        NaiveCluster(1).run(lambda client: State(client, {name: 1}))


def test_tensors_are_plain_values() -> None:
    def work(client: Client) -> None:
        scale = torch.nn.Parameter(torch.tensor([1.0 + client.session.rank]))
        state = State(client, {"best": torch.tensor(9.0 + client.session.rank), "scale": scale})
        for _ in state.steps(2):
            state.best = state.best - scale[0]  # not a leaf
        saved = state.state_dict()
        state.best = state.best * 0
        scale.data.zero_()
        state.load_state_dict(saved)
        assert (state.best.item(), scale.item()) == (7.0, 1.0)
        assert state.scale is scale, "an optimizer may hold it"

    NaiveCluster(2).run(work)


def test_the_start_raises_the_errors_of_the_parts_themselves() -> None:
    with pytest.raises(TypeError, match=r"cannot send .*'file'.* of type builtins.object"):
        NaiveCluster(2).run(lambda client: State(client, {"file": object()}).sync())
    with pytest.raises(UsageError, match="has b, epoch, step here, but the state being restored"):
        NaiveCluster(2).run(lambda client: State(client, {"ab"[client.session.rank]: 1}).sync())
    with pytest.raises(RuntimeError, match="size mismatch for weight"):
        NaiveCluster(2).run(
            lambda c: State(c, {"m": torch.nn.Linear(1 + c.session.rank, 1)}).sync()
        )
