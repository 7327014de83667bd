"""Ranks of an elastic job join and leave only between accumulation windows."""

import torch

from gradsum.worker.elastic.state import State
from tests.worker.naive import NaiveCluster


def test_a_loop_passes_fence_points_only_after_optimizer_steps():
    def work(client):
        model, points = torch.nn.Linear(1, 1), []
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        state = State(client, {"model": model, "optimizer": optimizer})
        client.session.elastic = True
        client.session.pass_fence_point = lambda: points.append(state.step)
        for step in state.steps(7):
            model(torch.ones(1)).backward()
            if step % 3 == 2:
                optimizer.step()
        return points

    assert NaiveCluster(1).run(work) == [[3, 6]]
