"""A short job with ``autosave`` that stops in the phase SWEEP_PHASE until the file ``go`` exists.

All ranks have the same gradient, which grows with the step. So the final weight does not depend on
which machines took part, and it changes if a step or the momentum is lost or repeated.
"""

import os
import signal
import sys
import time
from pathlib import Path

import torch
from records import report, wait_for_file

import gradsum

STEPS, EVERY, HELD_STEP = map(int, sys.argv[1:4])
HAS_TABLE = "table" in sys.argv
PHASE = os.environ.get("SWEEP_PHASE")
MACHINE = int(os.environ["SWEEP_MACHINE"])
DISK = Path(os.environ["SWEEP_DISK"])
PACE = 0.1  # seconds of a step after the signal, so that a drain ends before the loop


def record(event, **values):
    report(event=event, machine=MACHINE, **values)


def hold(phase):
    if phase == PHASE:
        record("held")
        wait_for_file("go")


def record_signals():
    """Have Python write each handled signal to a file. A handler would replace gradsum's."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_NONBLOCK
    signal.set_wakeup_fd(os.open(f"signals-{os.getpid()}", flags))


def create_dense():
    gradsum.torch.init_node_group()
    layer = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(layer.weight)
    model = gradsum.torch.attach(torch.nn.parallel.DistributedDataParallel(layer))
    optimizer = torch.optim.SGD(model.parameters(), lr=1, momentum=0.5)
    return model, optimizer, torch.ones(1, 1), lambda: layer.weight


def create_table():
    gradsum.init()
    table = gradsum.HostedEmbedding("items", 4, 1, std=0)
    optimizer = gradsum.DistributedOptimizer(torch.optim.SGD(table.parameters(), lr=1), model=table)
    return table, optimizer, torch.arange(4), table.fetch_weight


def hold_save(_):
    if state.step == EVERY and MACHINE == 0:
        hold("save")


record_signals()
record("started", coordinator=os.environ.get("GRADSUM_COORDINATOR"))
hold("startup")
if MACHINE == 1:
    hold("waiting")
model, optimizer, inputs, read_weight = create_table() if HAS_TABLE else create_dense()
state = gradsum.State(model=model, optimizer=optimizer)
state.autosave(DISK / "checkpoint", every=EVERY)
optimizer.register_state_dict_pre_hook(hold_save)
record("loaded", step=state.step)
for step in state.steps(STEPS):
    optimizer.zero_grad()
    (-(step + 1) * model(inputs).sum()).backward()
    if step == HELD_STEP:
        hold("step")
    optimizer.step()
    record("stepped", step=step + 1)
    if PHASE in ("step", "save") and Path("go").exists():
        time.sleep(PACE)
if gradsum.is_leader():
    hold("ending")
    (DISK / "model").write_text(repr(read_weight().mean().item()))
gradsum.shutdown()
hold("shutdown")
record("finished")
