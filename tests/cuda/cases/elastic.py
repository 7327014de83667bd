"""For an elastic job of two nodes under ``gradsum launch``."""

import os
import signal
import socket
import time
from pathlib import Path

import torch
from torch.nn.parallel import DistributedDataParallel

import gradsum
from tests.cuda.cases.common import DEVICE, RANK, child_survives, make_model, train


def a_rank_is_killed_in_its_backward_pass():
    gradsum.torch.init_node_group()
    torch.cuda.set_device(DEVICE)
    model = DistributedDataParallel(make_model(), bucket_cap_mb=0.2)
    gradsum.torch.attach(model)
    optimizer = torch.optim.AdamW(model.parameters())
    state = gradsum.State(model=model, optimizer=optimizer, alone=0, reunited=0)
    state.autosave(f"saved-{socket.gethostname()}", every=5)
    losses = []
    for step in state.steps(10_000):
        if state.reunited == 5:
            break
        if step == 6 and RANK == 3 and not Path("killed").exists():
            Path("killed").touch()
            model.module[0][0].weight.register_hook(lambda _: os.kill(os.getpid(), signal.SIGKILL))
        if gradsum.size() == 2:
            state.alone += 1
            time.sleep(0.5)  # leaves the cores to the node that restarts
        elif state.alone:
            state.reunited += 1
        losses += train(model, optimizer, steps=1)

    def take_step():
        state.sync()
        train(model, optimizer, steps=1)

    return {
        "child_survives": child_survives(take_step),
        "backend": torch.distributed.get_backend_config(),
        "losses": losses,
        "steps": [step, state.alone, state.reunited],
        "weights": [parameter.double().sum().item() for parameter in model.parameters()],
    }
