"""Programs of release 0.4.0 whose loops meet signals, joins and waits. Each is a job."""

import os
import signal
import socket
import threading
import time
from datetime import timedelta

import numpy as np
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

import gradsum
from tests.promises.v0_4_0.elastic.jobs import get_run, report, run_rank

DATA = torch.linspace(-1, 2, 72).view(24, 3).sin()


def make_state(**parts):
    torch.manual_seed(gradsum.rank())
    model = gradsum.torch.attach(DistributedDataParallel(torch.nn.Linear(3, 1)))
    optimizer = torch.optim.SGD(model.parameters(), 0.02, 0.5)
    sampler = gradsum.ElasticSampler(DATA)
    return gradsum.State(model=model, optimizer=optimizer, sampler=sampler, **parts)


def train(state, epochs):
    """Yield the loss after each step. The weights do not depend on the number of nodes."""
    loader = DataLoader(DATA, 2, sampler=state.sampler)
    for _ in state.epochs(epochs):
        for batch in state.batches(loader, global_batch=8):
            state.optimizer.zero_grad()
            for inputs in batch:
                loss = (state.model(inputs) - 1).square().mean()
                batch.scale_loss(loss).backward()
            state.optimizer.step()
            yield loss.detach()


def pace(state, is_waiting):
    """Leave the job time for a change that it has yet to make."""
    if is_waiting:
        time.sleep(0.02 * state.step)


def drained_leader():
    """Trains on with the second node as the leader after the first has received SIGTERM."""
    gradsum.torch.init_node_group()
    state = make_state()
    report(leads_first=gradsum.is_leader())
    for _ in train(state, 20):
        if state.step == 1 and gradsum.rank() == 0:
            signal.raise_signal(signal.SIGTERM)
        pace(state, gradsum.size() == 2)
    report(leads_last=gradsum.is_leader(), weight=state.model.module.weight)


def preempted_with_a_handler():
    """Is preempted with autosave and its own SIGTERM handler, and resumes in a second run."""
    gradsum.torch.init_node_group()
    signal.signal(signal.SIGTERM, lambda *_: report(has_handled=True))
    state = make_state(visited=[])
    state.autosave("checkpoint")
    for _ in train(state, 20):
        state.visited.append(state.step)
        if state.step == 1:
            signal.raise_signal(signal.SIGTERM)
        pace(state, get_run() == 0)
    report(is_exact=state.visited == list(range(60)), weight=state.model.module.weight)


def node_that_joins():
    """Admits a second node, which gets the weights and the script's list and counter."""
    gradsum.torch.init_node_group()
    visited, count = [], torch.zeros(1)
    if "RANK" not in os.environ:
        visited.append(-1)
    state = make_state(visited=visited, count=count)
    for _ in train(state, 40):
        visited.append(state.step)
        count += 1
        pace(state, gradsum.size() == 1)
    report(is_exact=visited == list(range(120)), count=count)
    report(leads=gradsum.is_leader(), weight=state.model.module.weight)


def leader_that_awaits_a_score():
    """Has the leader wait for an evaluation service after the loop, and the other for it."""
    gradsum.torch.init_node_group()
    state = make_state()
    list(train(state, 1))
    score = None
    if gradsum.is_leader():
        connection, service = socket.socketpair()
        threading.Timer(2, service.sendall, [b"0.75"]).start()
        score = float(connection.recv(4))
    gradsum.barrier()
    report(score=gradsum.broadcast_object(score))


def best_loss_as_a_tensor_and_a_numpy_number():
    """Keeps the best mean loss in an autosaved State, starting from an infinite tensor."""
    gradsum.torch.init_node_group()
    state, losses = make_state(best=torch.tensor(torch.inf)), []
    state.autosave("checkpoint")
    for loss in train(state, 2):
        losses.append(loss.item())
        if state.step % 3 == 2 and np.mean(losses[-3:]) < float(state.best):
            state.best = np.mean(losses[-3:])
    report(best=float(state.best), weight=state.model.module.weight)


class SampleCounter:
    """Counts on each rank, and saves the node's total."""

    def __init__(self):
        self.earlier, self.own = 0, 0

    def state_dict(self):
        total = torch.tensor(self.own)
        dist.all_reduce(total)
        return {"total": self.earlier + int(total)}

    def load_state_dict(self, state_dict):
        self.earlier, self.own = state_dict["total"], 0


def part_that_sums_over_its_node():
    """Has a part of the State whose state_dict() is a collective of the node."""
    gradsum.torch.init_node_group(timeout=timedelta(seconds=60))
    state = make_state(counter=SampleCounter())
    for _ in train(state, 1):
        state.counter.own += 4 + gradsum.rank()
    report(counter=state.counter.state_dict(), weight=state.model.module.weight)


def autosave_of_a_part_that_sums():
    """Saves and resumes a part whose state_dict() is a collective of the node."""
    gradsum.torch.init_node_group(timeout=timedelta(seconds=60))
    for epochs in (1, 2):
        state = make_state(counter=SampleCounter())
        state.autosave("checkpoint", every=2)
        for _ in train(state, epochs):
            state.counter.own += 4 + gradsum.rank()
    report(counter=state.counter.state_dict(), weight=state.model.module.weight)


def restart_after_a_crash():
    """Loses a node of a fixed job after the autosave of step 4, and is started again."""
    gradsum.torch.init_node_group()
    state = make_state()
    state.autosave("checkpoint", every=4)
    report(has_resumed=state.step >= 4)
    for _ in train(state, 3):
        if (get_run(), gradsum.rank(), state.step) == (0, 1, 6):
            os._exit(3)
    report(weight=state.model.module.weight)


if __name__ == "__main__":
    run_rank(globals())
