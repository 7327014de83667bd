"""gradsum's entry of a Trainer's checkpoint: the job's full size and its position in the data."""

from __future__ import annotations

import base64
import logging
import math
from typing import Any

from gradsum.worker.calls.client import Client
from gradsum.worker.features.nodes import Node
from gradsum.worker.tensors.serialization import decode, encode

_LOG = logging.getLogger("gradsum.worker")


def _describe_batch(args: Any) -> list[int]:
    return [args.train_batch_size, args.gradient_accumulation_steps]


def describe_entry(trainer: Any) -> dict[str, Any]:
    """Return the entry for a checkpoint of the current step."""
    run = trainer.elastic_run
    return {
        "run": run.progress.name,
        "step": trainer.state.global_step,
        "workers": run.workers,
        "batch": _describe_batch(trainer.args),
        "data": run.progress.data,
        "tokens": run.progress.sums["unpadded"],
        "position": base64.b64encode(encode(run.batches.source.state_dict())).decode(),
    }


def choose_size(client: Client, node: Node, trainer: Any, entry: dict[str, Any]) -> int:
    """Return the job's full size. Collective, unless this node joins."""
    kept = entry["workers"] if entry.get("batch") == _describe_batch(trainer.args) else 0
    if not client.session.outside:  # the nodes may see different checkpoints
        offers = client.session.gather("Trainer's size", (entry.get("step", 0), kept))
        kept = max(offers.values())[1]
    return int(trainer.elastic_workers or kept or node.places)


def restore_position(trainer: Any, entry: dict[str, Any]) -> None:
    """Continue in the data where the checkpoint with this entry was saved."""
    run, state = trainer.elastic_run, trainer.state
    source, sums = run.batches.source, run.progress.sums
    sums["saved"], sums["tokens"] = state.global_step, state.num_input_tokens_seen
    if not entry:  # of a stock Trainer
        cursor = round(state.epoch % 1 * run.rounds) * run.batches.width
        position = {"epoch": int(state.epoch), "cursor": cursor, "head": None, "mark": None}
    else:
        position = decode(base64.b64decode(entry["position"]))
        run.progress.name, sums["unpadded"] = entry["run"], entry["tokens"]
        run.progress.compare_data(entry["data"], "the checkpoint")
        sizes = (
            math.prod(entry["batch"]) * entry["workers"],
            math.prod(_describe_batch(trainer.args)) * run.workers,
        )
        if sizes[0] != sizes[1]:
            text = "the global batch changes from %d to %d, and training goes on at step %d of %d"
            _LOG.warning(text, *sizes, state.global_step, state.max_steps)
    source.set_epoch(position["epoch"])
    if not trainer.args.ignore_data_skip:
        source.load_state_dict(position)
