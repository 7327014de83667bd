"""Saves and resumes split models and hosted tables in the Hugging Face Trainer.

A checkpoint has the usual files of the whole model, and a subdirectory from ``save_checkpoint``
with the weights, optimizer and scheduler. Trainer's own loader is not used for the weights: it
skips those that ``save_pretrained`` has renamed, such as Mixtral's experts.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeAlias

from gradsum.errors import UsageError
from gradsum.worker.calls.client import Client
from gradsum.worker.tensors.anchors import find_tables
from gradsum.worker.training.sharded.checkpoint import load_checkpoint, save_checkpoint
from gradsum.worker.training.sharded.guards import is_split
from gradsum.worker.training.sharded.state_dict import gather_state_dict
from gradsum.worker.training.steps.patching import wrap_once

_SUBDIRECTORY: Final = "gradsum"
_FindClient: TypeAlias = Callable[[], Client | None]


def patch_trainer(find_client: _FindClient, module: Any) -> None:
    """Patch ``transformers.trainer``. Other models and their checkpoints are not affected."""
    wrap = partial(wrap_once, module.Trainer)
    wrap("save_model", partial(_save_model, find_client))
    wrap("_save_checkpoint", partial(_save_checkpoint, find_client))
    wrap("_save_optimizer_and_scheduler", _skip_optimizer)
    wrap("_load_from_checkpoint", partial(_load_model, find_client))
    wrap("_load_best_model", partial(_load_best_model, find_client))
    wrap("_load_optimizer_and_scheduler", partial(_load_optimizer, find_client))


def _saves_split_state(trainer: Any) -> bool:
    """Return whether the model is split or hosted. PEFT models save only their adapters."""
    if getattr(trainer.model, "peft_config", None):
        return any(table.anchor.requires_grad for table in find_tables(trainer.model.parameters()))
    return is_split(trainer.model) or bool(find_tables(trainer.model.parameters()))


def _get_parts(trainer: Any) -> dict[str, Any]:
    return {
        "model": trainer.model,
        "optimizer": trainer.optimizer,
        "scheduler": trainer.lr_scheduler,
    }


def _save_model(
    find_client: _FindClient,
    original: Any,
    trainer: Any,
    output_dir: str | None = None,
    _internal_call: bool = False,
) -> None:
    if not _saves_split_state(trainer):
        original(trainer, output_dir, _internal_call)
        return
    args = trainer.args
    if _internal_call and not args.push_to_hub and not is_split(trainer.model):
        weights = trainer.model.state_dict()  # the tables are in the subdirectory, and may be huge
    else:
        weights = gather_state_dict(find_client(), trainer.model, rank0_only=not args.should_save)
    if args.should_save:
        trainer._save(output_dir or args.output_dir, state_dict=weights)
    if args.push_to_hub and not _internal_call:
        trainer.push_to_hub(commit_message="Model save", revision=args.hub_revision)


def _save_checkpoint(
    find_client: _FindClient, original: Any, trainer: Any, model: Any, trial: Any, **kwargs: Any
) -> None:
    if _saves_split_state(trainer):
        directory = Path(trainer._get_output_dir(trial), f"checkpoint-{trainer.state.global_step}")
        parts = {"model": trainer.model} if trainer.args.save_only_model else _get_parts(trainer)
        save_checkpoint(find_client(), directory / _SUBDIRECTORY, parts)
    original(trainer, model, trial, **kwargs)


def _skip_optimizer(original: Any, trainer: Any, output_dir: str) -> None:
    if not _saves_split_state(trainer):
        original(trainer, output_dir)


def _load(client: Client | None, trainer: Any, checkpoint: str, parts: dict[str, Any]) -> bool:
    """Load ``parts``, or return False if neither the model nor the checkpoint is split."""
    directory = Path(checkpoint, _SUBDIRECTORY)
    if directory.is_dir():
        load_checkpoint(client, directory, parts)
        return True
    if _saves_split_state(trainer):
        raise UsageError(
            f"Trainer cannot load {checkpoint} into a split model: {directory} does not exist",
            hint="use a shared file system. If an unsplit model saved the checkpoint, load its "
            "weights before shard() or into the tables, and train without resume_from_checkpoint",
        )
    return False


def _load_model(
    find_client: _FindClient,
    original: Any,
    trainer: Any,
    resume_from_checkpoint: str,
    model: Any = None,
) -> None:
    parts = {"model": trainer.model if model is None else model}
    if not _load(find_client(), trainer, resume_from_checkpoint, parts):
        original(trainer, resume_from_checkpoint, model)


def _load_best_model(find_client: _FindClient, original: Any, trainer: Any) -> None:
    checkpoint = trainer.state.best_model_checkpoint
    if not _load(find_client(), trainer, checkpoint, {"model": trainer.model}):
        original(trainer)


def _load_optimizer(
    find_client: _FindClient, original: Any, trainer: Any, checkpoint: str | None
) -> None:
    if checkpoint is None or not _load(find_client(), trainer, checkpoint, _get_parts(trainer)):
        original(trainer, checkpoint)
