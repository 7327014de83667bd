"""Finds and loads the Trainer's own checkpoints, whichever nodes are lost meanwhile.

The Trainer writes trainer_state.json last, so a checkpoint is complete if that file is. gradsum's
entry stands in it among the states of the callbacks, where a stock Trainer ignores it.
"""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import torch.distributed as dist

from gradsum.worker.calls.client import Client
from gradsum.worker.compat.fsdp import get_local_shard
from gradsum.worker.data_parallel.ddp.node_models import align_weights
from gradsum.worker.data_parallel.local_sgd.synchronizer import reshard
from gradsum.worker.features.nodes import Node
from gradsum.worker.steps.parts import Resumed

_LOG = logging.getLogger("gradsum.worker")

ENTRY: Final = "gradsum"
STATE_FILE: Final = "trainer_state.json"
_NAME: Final = re.compile(r"checkpoint-(\d+)")


def read_entry(directory: str | Path) -> dict[str, Any] | None:
    """Return gradsum's entry of a checkpoint: empty for a stock one, None if it is incomplete."""
    try:
        state = json.loads(Path(directory, STATE_FILE).read_bytes())
    except (FileNotFoundError, NotADirectoryError, ValueError):
        return None
    entry: dict[str, Any] = state.get("stateful_callbacks", {}).get(ENTRY, {})
    return entry if entry.get("step") == state.get("global_step") else {}  # or it was passed on


def find_checkpoint(output_dir: str, wanted: Any, *, joins: bool) -> str | None:
    """Return the complete checkpoint that a value of ``resume_from_checkpoint`` stands for."""
    path = Path(wanted) if wanted and wanted is not True else None
    if path is not None and not joins:
        if read_entry(path) is not None or not (path.is_dir() and _NAME.fullmatch(path.name)):
            return str(path)
    found = list(Path(output_dir if joins or path is None else path.parent).glob("checkpoint-*"))
    steps = {each: int(match[1]) for each in found if (match := _NAME.fullmatch(each.name))}
    newest = sorted(steps, key=steps.__getitem__, reverse=True)
    if path is not None:
        newest = [*newest, path] if joins else newest[newest.index(path) :]
    last = next((str(each) for each in newest if read_entry(each) is not None), None)
    if not joins and not dist.get_rank():
        if last and not wanted:
            text = "training starts at step 0 although %s exists; if that is this run, call %s"
            _LOG.warning(text, last, "trainer.train(resume_from_checkpoint=True)")
        elif wanted and newest and last != str(newest[0]):
            _LOG.warning("%s is incomplete: starting from %s", newest[0], last or "step 0")
        elif wanted:
            _LOG.info("starting from %s", last or f"step 0: {output_dir} has no checkpoint")
    return last if wanted else None


def load_best_model(client: Client, node: Node, trainer: Any, load: Callable[[], None]) -> None:
    """Load the best checkpoint, and send its weights to nodes that cannot see it. Collective."""
    path, model = trainer.state.best_model_checkpoint, trainer.model
    entry, name = read_entry(path), trainer.elastic_run.progress.name
    reshard(model)
    if has_loaded := entry is not None and entry.get("run", name) == name:
        load()
    loaded = client.session.gather("Trainer's best model", has_loaded).values()
    if not any(loaded):
        text = "no remaining node has %s, so the model keeps its last weights; share output_dir"
        _LOG.warning(text, path)
    elif not all(loaded):
        client.features.get(Resumed).position = int(has_loaded), 0
        named = (*model.named_parameters(), *model.named_buffers())
        local = [(name, get_local_shard(tensor).detach()) for name, tensor in named]
        align_weights(client, node, "best model", [local], sharded=trainer.is_fsdp_enabled)
