"""gradsum's entry of a Trainer's checkpoint: the job's full size and its position in the data.

A resumed job trains the steps of a stock Trainer. It keeps its position in the data if the epochs
that remain from there hold those steps, and otherwise derives one from the step, as that does.
"""

from __future__ import annotations

import base64
import logging
import math
from typing import Any

from transformers.trainer_utils import has_length

from gradsum.worker.huggingface.integrity import ENTRY, get_entry
from gradsum.worker.tensors.serialization import decode, encode

_LOG = logging.getLogger("gradsum.worker")

Position = dict[str, Any]
"""The state dict of an ElasticStream."""


def describe_batch(args: Any) -> list[int]:
    """Return the arguments that make up one rank's share of the global batch."""
    return [args.train_batch_size, args.gradient_accumulation_steps]


def describe_entry(trainer: Any, *, is_planned: bool = True) -> dict[str, Any]:
    """Return the entry for a checkpoint of the current step."""
    run, entry = trainer.elastic_run, describe_step(trainer, is_planned=is_planned)
    return entry | describe_position(run.batches.source) | describe_lineage(run)


def describe_lineage(run: Any) -> dict[str, Any]:
    """Return the part of the entry that tells this run's checkpoints from others."""
    stamp = run.tracker.stamp
    return {"stamp": stamp and stamp.encode()}


def stamp_state(trainer: Any) -> None:
    """Name the run in the Trainer's state, so that a callback's own saves name it too."""
    entry = trainer.state.stateful_callbacks.setdefault(ENTRY, {})
    entry.update(describe_lineage(trainer.elastic_run))


def describe_position(source: Any) -> dict[str, Any]:
    """Return the part of the entry for which a stream may have to be opened."""
    return {"position": base64.b64encode(encode(source.state_dict())).decode()}


def describe_step(trainer: Any, *, is_planned: bool) -> dict[str, Any]:
    """Return the rest of the entry, which is cheap enough for every step.

    Args:
        is_planned: Whether the Trainer has asked for the checkpoint. Any other stands in for a run
            that goes on, so it has what is still due, and restores the callbacks in any case.
    """
    run = trainer.elastic_run
    entry = {
        "run": run.progress.name,
        "step": trainer.state.global_step,
        "workers": run.workers,
        "batch": describe_batch(trainer.args),
        "data": run.progress.data,
        "tokens": run.progress.sums["unpadded"],
        "grouping": run.batches.describe_grouping(),
        "ranks": trainer.args.world_size,
        "scaler": trainer.accelerator.scaler is not None,
    }
    if not is_planned:
        entry["due"] = run.progress.due or _list_due(trainer)
    return entry


def _list_due(trainer: Any) -> list[str]:
    """Return the flags of ``TrainerControl`` that wait for an answer, and ``on_epoch_end``."""
    run, state, control = trainer.elastic_run, trainer.state, trainer.control
    due = [name for name in ("should_evaluate", "should_save") if getattr(control, name)]
    if control.should_training_stop and state.global_step < state.max_steps:
        due += ["should_training_stop", "should_save"]  # or each later resume would stop as well
    if state.global_step and run.progress.sums["epoch ended"] != state.global_step:
        due.append("on_epoch_end")  # if the epoch or the training stops here
        if control.should_epoch_stop or not run.batches.source.position[1]:
            due.append("should_epoch_stop")
    return due


def restore_progress(trainer: Any, saved: dict[str, Any], *, speaks: bool) -> None:
    """Continue where a checkpoint was saved.

    Args:
        saved: Its ``TrainerState``.
        speaks: Whether it is the one that the job resumes, so that warnings about it are true.
    """
    run, state, entry = trainer.elastic_run, trainer.state, get_entry(saved)
    progress, source = run.progress, run.batches.source
    progress.sums["tokens"] = state.num_input_tokens_seen
    progress.due = entry.get("due")
    if "on_epoch_end" not in entry.get("due", ()):
        progress.sums["epoch ended"] = state.global_step
    is_interrupted = progress.due is not None and not entry.get("stopped")
    if is_interrupted and not trainer.args.restore_callback_states_from_checkpoint:
        progress.restore_callbacks(saved.get("stateful_callbacks") or {})
    if trainer.args.load_best_model_at_end:  # the Trainer forgets one that this disk lacks
        state.best_model_checkpoint = saved.get("best_model_checkpoint")
    if entry:
        progress.name, progress.sums["unpadded"] = entry["run"], entry["tokens"]
    if speaks and entry:
        _warn_of_other_batch(trainer, entry)
    position = _read_position(trainer, saved)
    if _is_changed(trainer, saved) and not _holds_all_steps(trainer, position):
        if speaks:
            _warn_of_position(trainer, position)
        position = _derive_position(trainer)
    elif entry and position["cursor"] and not trainer.args.ignore_data_skip:
        size, grouping = math.prod(entry["batch"]), entry.get("grouping")
        if grouping is None and size != math.prod(describe_batch(trainer.args)):
            grouping = [position["epoch"], size]
        run.batches.restore_grouping(grouping)
    source.set_epoch(position["epoch"])
    if not trainer.args.ignore_data_skip:
        source.load_state_dict(position)


def _make_position(epoch: int, cursor: int) -> Position:
    return {"epoch": epoch, "cursor": cursor, "head": None, "mark": None}


def _read_position(trainer: Any, saved: dict[str, Any]) -> Position:
    run, entry, epochs = trainer.elastic_run, get_entry(saved), trainer.state.epoch
    if entry:
        position: Position = decode(base64.b64decode(entry["position"]))
        if position["cursor"] and "should_epoch_stop" in entry.get("due", ()):
            return _make_position(position["epoch"] + 1, 0)
        return position
    if has_length(run.batches.view):
        return _make_position(int(epochs), round(epochs % 1 * run.rounds) * run.batches.width)
    epoch = math.ceil(epochs) - 1  # a stock Trainer takes max_steps for the length of a stream
    rounds = (epochs - epoch) * saved["max_steps"] * trainer.args.gradient_accumulation_steps
    return _make_position(epoch, round(rounds) * run.batches.width)


def _count_samples(trainer: Any, entry: dict[str, Any]) -> tuple[int, int]:
    """Return the global batch of a checkpoint, and the current one."""
    own = math.prod(describe_batch(trainer.args)) * trainer.elastic_run.workers
    return math.prod(entry["batch"]) * entry["workers"], own


def _is_changed(trainer: Any, saved: dict[str, Any]) -> bool:
    """Return False for the same training, which ends early only if callbacks cut its epochs."""
    state, entry = trainer.state, get_entry(saved)
    if not entry or len(set(_count_samples(trainer, entry))) > 1:
        return True
    before = saved["max_steps"], saved["num_train_epochs"]
    return bool(before != (state.max_steps, state.num_train_epochs))


def _count_epoch_steps(trainer: Any) -> int:
    steps: int = math.ceil(trainer.elastic_run.rounds / trainer.args.gradient_accumulation_steps)
    return max(1, steps)


def _holds_all_steps(trainer: Any, position: Position) -> bool:
    """Return whether the epochs from a position on reach ``max_steps``."""
    state = trainer.state
    if not has_length(trainer.elastic_run.batches.view) or state.global_step >= state.max_steps:
        return True
    return bool(_find_last_step(trainer, position) >= state.max_steps)


def _find_last_step(trainer: Any, position: Position) -> int:
    """Return the step at which the epochs end if the data continues from a position."""
    state, args, batches = trainer.state, trainer.args, trainer.elastic_run.batches
    cursor = 0 if args.ignore_data_skip else position["cursor"]
    rest = max(0, len(trainer.train_dataset) - cursor) / batches.width
    rounds = math.floor(rest) if args.dataloader_drop_last else math.ceil(rest)
    steps = math.ceil(rounds / args.gradient_accumulation_steps)
    steps += (state.num_train_epochs - position["epoch"] - 1) * _count_epoch_steps(trainer)
    return int(state.global_step + steps)


def _derive_position(trainer: Any) -> Position:
    """Return the position at which a stock Trainer resumes."""
    state, width = trainer.state, trainer.elastic_run.batches.width
    epoch, steps = divmod(state.global_step, _count_epoch_steps(trainer))
    return _make_position(epoch, steps * trainer.args.gradient_accumulation_steps * width)


def _warn_of_position(trainer: Any, position: Position) -> None:
    state, last = trainer.state, _find_last_step(trainer, position)
    length = _count_epoch_steps(trainer)
    remedy = (
        "keep the data and the global batch (gradient_accumulation_steps can make up for a "
        "smaller batch size)"
    )
    if last > state.global_step and math.ceil(last / length) == state.num_train_epochs:
        remedy = f"set max_steps={last}, or {remedy}"
    text = (
        "from the checkpoint's position, %d epochs do not reach step %d. As with a stock "
        "Trainer, step %d now lies in epoch %d, so samples may be repeated or skipped. To "
        "continue the data where it was, %s"
    )
    step = state.global_step
    _LOG.warning(text, state.num_train_epochs, state.max_steps, step, step // length, remedy)


def _warn_of_other_batch(trainer: Any, entry: dict[str, Any]) -> None:
    state = trainer.state
    before, now = _count_samples(trainer, entry)
    if before != now and state.global_step < state.max_steps:
        text = "the global batch changes from %d to %d, and training goes on at step %d of %d"
        _LOG.warning(text, before, now, state.global_step, state.max_steps)
