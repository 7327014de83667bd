"""Trains, saves and resumes split models and hosted tables in the Hugging Face Trainer.

A checkpoint has the usual files of the whole model, and a subdirectory from ``save_checkpoint``
with the weights, optimizer and scheduler. Trainer's own loader is not used for the weights: it
skips those that ``save_pretrained`` has renamed, such as Mixtral's experts.

A PEFT model saves only its adapters. If they are split, their usual files are whole, and a
subdirectory of another name holds the optimizer with its parameters, without the frozen model.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

from torch import Tensor, nn

from gradsum.errors import UsageError
from gradsum.worker.calls.client import Client
from gradsum.worker.compat import patches
from gradsum.worker.compat.huggingface import bind_save_model, get_model_writer, get_run_directory
from gradsum.worker.compat.modules import get_buffer_dict, get_child_dict, get_parameter_dict
from gradsum.worker.elastic.checkpoint.directory import load_checkpoint, save_checkpoint
from gradsum.worker.elastic.checkpoint.state_dict import Entry, gather_state_dict, list_entries
from gradsum.worker.model_parallel.split.guards import is_split
from gradsum.worker.model_parallel.split.sharded_models import is_sharded
from gradsum.worker.steps.split_jobs import find_split_client
from gradsum.worker.steps.split_state import is_partial
from gradsum.worker.steps.tracker import parameters_of
from gradsum.worker.tensors.anchors import find_tables, list_tables

_SUBDIRECTORY: Final = "gradsum"
_OPTIMIZER_SUBDIRECTORY: Final = "gradsum_optimizer"


def patch_trainer() -> None:
    """Patch ``transformers.Trainer``. Other models and their checkpoints are not affected."""
    patches.TRAINER_SAVE_MODEL.install(_save_model)
    patches.TRAINER_SAVE_CHECKPOINT.install(_save_checkpoint)
    patches.TRAINER_SAVE_OPTIMIZER.install(_skip_optimizer)
    patches.TRAINER_LOAD_MODEL.install(_load_model)
    patches.TRAINER_LOAD_BEST_MODEL.install(_load_best_model)
    patches.TRAINER_LOAD_OPTIMIZER.install(_load_optimizer)
    patches.TRAINER_LOSS.install(_compute_loss)


def _find_client() -> Client | None:
    return find_split_client() or next((table.client for table in list_tables()), None)


def _compute_loss(
    original: Any,
    trainer: Any,
    model: Any,
    inputs: Any,
    return_outputs: bool = False,
    num_items_in_batch: Any = None,
) -> Any:
    """Give the balance loss of a sharded model the weight that it has in one process.

    Trainer divides a rank's sum over tokens by the tokens of all ranks, and then multiplies the
    whole loss by the number of ranks, including the terms that are means. Dividing by a rank's
    mean number of tokens instead needs no such factor.
    """
    args = trainer.args
    takes_count = trainer.model_accepts_loss_kwargs or trainer.compute_loss_func
    is_counted = takes_count and num_items_in_batch is not None
    is_multiplied = is_counted and args.average_tokens_across_devices
    if not is_multiplied or not is_sharded(trainer.model):
        return original(trainer, model, inputs, return_outputs, num_items_in_batch)
    mean_items = num_items_in_batch / trainer.accelerator.num_processes
    args.average_tokens_across_devices = False
    try:
        return original(trainer, model, inputs, return_outputs, mean_items)
    finally:
        args.average_tokens_across_devices = True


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


def _list_split_adapters(model: nn.Module) -> list[Entry]:
    """Return the split tensors that a PEFT model saves: its adapters, and whatever else trains."""
    adapters = set(getattr(model, "peft_config", None) or ())
    return [
        entry
        for entry in (list_entries(model) if adapters and is_split(model) else ())
        if entry.holders
        and (entry.value.requires_grad or adapters & set(entry.names[0].split(".")))
        and is_partial(entry.holders)
    ]


def _has_split_adapters(trainer: Any) -> bool:
    """Return whether adapters are split, also on a rank that holds none of a list of experts."""
    if not getattr(trainer.model, "peft_config", None) or not is_split(trainer.model):
        return False
    is_listed = any(vars(module).get("had_adapters") for module in trainer.model.modules())
    return is_listed or bool(_list_split_adapters(trainer.model))


def _build_module(entries: list[Entry]) -> nn.Module:
    """Return a module that has only these tensors, under their names."""
    root = nn.Module()
    for entry in entries:
        for name in entry.names:
            module, (*path, attribute) = root, name.split(".")
            for part in path:
                module = get_child_dict(module).setdefault(part, nn.Module())
            is_parameter = isinstance(entry.value, nn.Parameter)
            (get_parameter_dict if is_parameter else get_buffer_dict)(module)[attribute] = (
                entry.value
            )
    return root


def _get_optimizer_parts(trainer: Any) -> dict[str, Any]:
    trained = set(map(id, parameters_of(trainer.optimizer)))
    entries = [entry for entry in list_entries(trainer.model) if id(entry.value) in trained]
    return _get_parts(trainer) | {"model": _build_module(entries)}


def _gather_adapters(client: Client | None, trainer: Any) -> dict[str, Any]:
    """Return a state dict with whole adapters, without gathering the frozen experts."""
    adapters = _build_module(_list_split_adapters(trainer.model))
    weights = gather_state_dict(client, adapters, rank0_only=not trainer.args.should_save)
    for names, value, holders, _ in list_entries(trainer.model):
        if holders is None:
            weights |= dict.fromkeys(names, value.detach() if isinstance(value, Tensor) else value)
    return weights


def _save_model(original: Any, trainer: Any, *given: Any, **kwargs: Any) -> None:
    output_dir, is_internal = bind_save_model(*given, **kwargs)
    args = trainer.args
    if not _saves_split_state(trainer):
        if not _has_split_adapters(trainer):
            original(trainer, output_dir, is_internal)
            return
        weights = _gather_adapters(_find_client(), trainer)
    elif is_internal and not args.push_to_hub and not is_split(trainer.model):
        weights = trainer.model.state_dict()  # the tables are in the subdirectory, and may be huge
    else:
        weights = gather_state_dict(_find_client(), trainer.model, rank0_only=not args.should_save)
    if args.should_save:
        get_model_writer(trainer)(output_dir or args.output_dir, state_dict=weights)
    if args.push_to_hub and not is_internal:
        revision = getattr(args, "hub_revision", None)  # transformers 4.50 has none
        trainer.push_to_hub(commit_message="Model save", revision=revision)


def _save_checkpoint(original: Any, trainer: Any, model: Any, trial: Any, **kwargs: Any) -> None:
    directory = Path(get_run_directory(trainer)(trial), f"checkpoint-{trainer.state.global_step}")
    if _saves_split_state(trainer):
        parts = {"model": trainer.model} if trainer.args.save_only_model else _get_parts(trainer)
        save_checkpoint(_find_client(), directory / _SUBDIRECTORY, parts)
    elif _has_split_adapters(trainer) and not trainer.args.save_only_model:
        parts = _get_optimizer_parts(trainer)
        save_checkpoint(_find_client(), directory / _OPTIMIZER_SUBDIRECTORY, parts)
    original(trainer, model, trial, **kwargs)


def _skip_optimizer(original: Any, trainer: Any, output_dir: str) -> None:
    if not _saves_split_state(trainer) and not _has_split_adapters(trainer):
        original(trainer, output_dir)


def _load(trainer: Any, checkpoint: str, parts: dict[str, Any]) -> bool:
    """Load ``parts``, or return False if neither the model nor the checkpoint is split."""
    directory = Path(checkpoint, _SUBDIRECTORY)
    if directory.is_dir():
        load_checkpoint(_find_client(), directory, parts)
        return True
    if _saves_split_state(trainer):
        raise UsageError(
            f"Trainer cannot load {checkpoint} into a split model: {directory} does not exist",
            hint="use a shared file system. If an unsplit model saved the checkpoint, load its "
            "weights before shard() or into the tables, and train without resume_from_checkpoint",
        )
    return False


def _load_model(
    original: Any, trainer: Any, resume_from_checkpoint: str, model: Any = None
) -> None:
    parts = {"model": trainer.model if model is None else model}
    if not _load(trainer, resume_from_checkpoint, parts):
        original(trainer, resume_from_checkpoint, model)


def _load_best_model(original: Any, trainer: Any) -> None:
    checkpoint = trainer.state.best_model_checkpoint
    if not _load(trainer, checkpoint, {"model": trainer.model}):
        original(trainer)


def _load_optimizer(original: Any, trainer: Any, checkpoint: str | None) -> None:
    if checkpoint is not None:
        if (directory := Path(checkpoint, _OPTIMIZER_SUBDIRECTORY)).is_dir():
            load_checkpoint(_find_client(), directory, _get_optimizer_parts(trainer))
            return
        if _load(trainer, checkpoint, _get_parts(trainer)):
            return
        if _has_split_adapters(trainer) and Path(checkpoint, "optimizer.pt").exists():
            raise UsageError(
                f"Trainer cannot load the optimizer of {checkpoint}, which an unsplit model saved, "
                "for adapters that are sharded with their experts",
                hint="load the adapters with PeftModel.from_pretrained(model, checkpoint, "
                "is_trainable=True), and train without resume_from_checkpoint",
            )
    original(trainer, checkpoint)
