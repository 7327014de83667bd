"""The State of nodes of one rank: what is streamed, where it arrives, and which node sends it."""

import contextlib

import pytest
import torch

from gradsum.errors import MismatchError, PeerLost, UsageError
from gradsum.worker.calls import broadcast
from gradsum.worker.data_parallel.local_sgd.frontends import LocalSteps
from gradsum.worker.elastic import stream
from gradsum.worker.elastic.handover import Handover, Standing
from gradsum.worker.elastic.sampler import ElasticSampler
from gradsum.worker.elastic.state import State
from gradsum.worker.features.nodes import Node
from gradsum.worker.steps.parallel_models import ParallelModels
from gradsum.worker.steps.parts import Parts
from tests.worker.naive import NaiveCluster, NaiveSession
from tests.worker.naive_nodes import run_nodes


def build_parts(rank, width=30):
    """Return parts with tied, strided, empty and odd-sized tensors. Only node 1 has stepped."""
    model = torch.nn.Sequential(*(torch.nn.Linear(width, width) for _ in range(3)))
    model[2].weight = model[0].weight
    for name, buffer in {
        "flags": torch.rand(7) < 0.5,
        "strided": torch.randn(5, 9).bfloat16().t(),
        "empty": torch.empty(0, 3),
        "complex": torch.randn(3, dtype=torch.complex64),
    }.items():
        model.register_buffer(name, buffer)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.1 + rank)
    if rank == 1:
        model(torch.ones(width)).sum().backward()
        optimizer.step()
    return {"model": model, "optimizer": optimizer, "best": torch.tensor(1.0 + rank)}


def test_the_newest_state_arrives_in_place_through_few_names(monkeypatch):
    monkeypatch.setattr(stream, "MIN_CHUNK", 256)

    def work(client, rank):
        parts = build_parts(rank)
        addresses = [tensor.data_ptr() for tensor in parts["model"].state_dict().values()]
        state = State(client, parts | {"step": 5 * (rank == 1)})
        state.sync()
        assert addresses == [tensor.data_ptr() for tensor in state.model.state_dict().values()]
        assert (state.step, state.best, state.optimizer.param_groups[0]["lr"]) == (5, 2.0, 1.1)
        return state.model.state_dict(), state.optimizer.state_dict()["state"]

    cluster = NaiveCluster(3)
    first, sender, last = run_nodes(3, work, cluster)
    assert len(sender[1]) == 5
    torch.testing.assert_close([first, last], [sender, sender], rtol=0, atol=0)
    assert (
        len(cluster.table) == stream.BUFFERS < len(cluster.rounds | dict.fromkeys(cluster.complete))
    )


def test_joins_reuse_the_names_of_their_route():
    def work(client, rank):
        for value in range(3):
            received = {}
            parts = Parts({"value": torch.full((9,), value - rank)})
            handover = Handover(client, client.features.find(Node), parts, received.__setitem__)
            assert handover.run(Standing(rank == 1, rank == 1, (0, 0, False), False)) == (0, 1)
            assert not rank or received["value"].tolist() == [value] * 9

    cluster = NaiveCluster(2)
    run_nodes(2, work, cluster)
    assert len(cluster.table) == 1


def test_a_node_with_other_shapes_leaves_and_is_named(monkeypatch):
    left = []
    monkeypatch.setattr(NaiveSession, "abort", lambda session, message: left.append(session.rank))
    with pytest.raises(MismatchError, match=r"node 1 cannot .* 'model.0.weight' is float32\[31"):
        run_nodes(2, lambda client, rank: State(client, build_parts(0, 30 + rank)).sync())
    assert left == [1]


def test_new_nodes_without_any_holder_say_so():
    def work(client, rank):
        handover = Handover(client, client.features.find(Node), Parts({}), print)
        handover.run(Standing(True, True, (0, 0, False), False))

    with pytest.raises(PeerLost, match="all nodes that held the job's state were lost"):
        run_nodes(2, work)


def test_a_scaler_outside_of_the_state_is_refused():
    def work(client, rank):
        client.session.elastic = True
        parts, scaler = build_parts(rank), torch.amp.GradScaler("cpu")
        for _ in State(client, parts).steps(2):
            scaler.scale(parts["model"](torch.ones(30)).sum()).backward()
            scaler.step(parts["optimizer"])
            scaler.update()

    with pytest.raises(UsageError, match="the GradScaler of 'optimizer' is not a part"):
        run_nodes(1, work)


def test_local_steps_start_from_the_only_node_that_has_loaded_weights():
    def work(client, rank):
        parts = build_parts(0)
        state = State(client, parts)
        if rank == 1:
            torch.nn.init.constant_(state.model[1].bias, 7.0)
            state.step = 3
            state.load_state_dict(state.state_dict())
        with LocalSteps(client, state.model, state.optimizer, 2):
            state.sync()
        return state.step, state.model[1].bias.tolist()

    assert run_nodes(2, work) == [(3, [7.0] * 30)] * 2


def test_loaded_weights_that_a_broadcast_has_replaced_are_refused():
    def work(client, rank):
        state = State(client, build_parts(0) | {"step": 3 * rank})
        if rank == 1:
            state.load_state_dict(state.state_dict())
        broadcast.parameters(client, state.model.state_dict())
        state.sync()

    with pytest.raises(MismatchError, match="node 1 has loaded the newest checkpoint, but"):
        run_nodes(2, work)


@pytest.mark.parametrize(
    "difference", [None, "weights", "data", "optimizer", "ignored", "local", "by hand"]
)
def test_nodes_that_resume_one_step_keep_their_own_state_only_if_it_is_alike(difference, caplog):
    def work(client, rank):
        model, sampler = torch.nn.Linear(1, 1), ElasticSampler(range(8))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.0, momentum=0.9)
        state = State(
            client, {"model": model, "optimizer": optimizer, "sampler": sampler, "mark": rank}
        )
        if difference != "optimizer" or rank:
            model(torch.ones(1)).sum().backward()
            optimizer.step()
        with contextlib.ExitStack() as stack:
            if difference == "local":
                stack.enter_context(LocalSteps(client, model, optimizer, 2))
            elif difference != "by hand":  # as attach() does
                client.features.get(ParallelModels).models.add(model)
            model._ddp_params_and_buffers_to_ignore = ["bias"] * (difference == "ignored")
            model.weight.data.fill_(1)
            model.bias.data.fill_(rank * (difference in ("weights", "ignored", "local", "by hand")))
            sampler.advance(2 + rank * (difference == "data"))
            state.step = 3
            state.load_state_dict(state.state_dict())
            state.sync()
            return (
                state.mark,
                model.bias.item(),
                sampler.state_dict()["cursor"],
                len(optimizer.state),
            )

    marks, biases, cursors, states = zip(*run_nodes(2, work), strict=True)
    expected = {"weights": (0, 0), "data": (0, 0), "optimizer": (1, 1)}
    assert marks == expected.get(difference, (0, 1))
    assert biases == (0, difference in ("ignored", "local", "by hand"))
    assert (cursors, states) == ((2, 2), (2, 2))
    assert ("whose state all nodes now get" in caplog.text) == (difference in expected)


def test_a_node_with_its_optimizer_is_preferred_to_one_with_only_the_model():
    """The Trainer loads its own checkpoints, and tells the State only their step."""

    def work(client, rank):
        state = State(client, build_parts(rank) | {"step": 5})
        state.sync()
        return state.best.item(), len(state.optimizer.state)

    assert run_nodes(3, work) == [(2.0, 5)] * 3


def test_nodes_start_alike_if_the_first_sender_has_reached_only_some(monkeypatch):
    real = stream.receive_chunks

    def receive_chunks(client, route, device):
        chunks = list(real(client, route, device))
        if (route.root, client.session.rank) == (0, 1):
            raise PeerLost("rank 0 has left the job")
        yield from chunks

    def work(client, rank):
        state = State(client, {"mark": rank})
        state.sync()
        return state.mark

    monkeypatch.setattr(stream, "receive_chunks", receive_chunks)
    assert run_nodes(3, work) == [1, 1, 1]


@pytest.mark.parametrize("loaded", [100, 900])
def test_a_node_that_joins_with_a_newer_checkpoint_says_so(loaded, caplog):
    def work(client, rank):
        standing = Standing(rank == 1, rank == 1, (loaded if rank else 100, 0, True), True)
        Handover(client, client.features.find(Node), Parts({}), print).run(standing)

    run_nodes(2, work)
    assert caplog.text.count("node 1 has loaded step") == (loaded > 100)
