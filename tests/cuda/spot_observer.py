"""The callback that test_spot.py adds to the README's script. It writes to the job's folder."""

import json
import socket
import threading
from pathlib import Path

import torch.distributed as dist
from transformers import TrainerCallback

import gradsum
from tests.cuda.cases.common import LOCAL, list_contexts


class Observer(TrainerCallback):
    """Records each step. The first machine stays in the step after ``last``, until it is lost."""

    def __init__(self, last):
        self._last, self._host = last, socket.gethostname()

    def on_step_begin(self, args, state, control, **_):
        if state.global_step == self._last:
            Path(f"../{self._host}.{LOCAL}.waiting").touch()
            if self._host == "host0":
                threading.Event().wait()

    def on_step_end(self, args, state, control, model, **_):
        record = {
            "step": state.global_step,
            "size": gradsum.size(),
            "backend": dist.get_backend_config(),
            "contexts": list_contexts(),
            "weights": sum(each.double().abs().sum().item() for each in model.parameters()),
        }
        with open(f"../{self._host}.{LOCAL}.jsonl", "a") as file:
            print(json.dumps(record), file=file)
