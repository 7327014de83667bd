"""The functions of ``import gradsum`` that save and load models, whether split or not."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from gradsum.errors import UsageError
from gradsum.worker.calls.client import Client
from gradsum.worker.elastic.checkpoint import directory as checkpoint
from gradsum.worker.elastic.checkpoint import pretrained
from gradsum.worker.elastic.checkpoint.autosave_directory import find_latest
from gradsum.worker.elastic.checkpoint.state_dict import gather_state_dict
from gradsum.worker.session.global_session import default
from gradsum.worker.tensors.holders import find_holders


def save_checkpoint(
    directory: str | os.PathLike[str],
    model: torch.nn.Module,
    optimizer: torch.optim.Optimizer | None = None,
    **extra: Any,
) -> None:
    """Save a checkpoint that any number of ranks can load. All ranks must call this.

    A previous checkpoint in ``directory`` is replaced atomically. After ``init_node_group()``, the
    lowest node writes it.

    Args:
        directory: A directory on a file system that all ranks share.
        model: The model, which may be split across the ranks.
        optimizer: Its optimizer.
        **extra: Other modules and optimizers, objects with a ``state_dict`` (schedulers, a
            GradScaler, a ``gradsum.State``), and plain values such as ``step=100``.
    """
    parts = _name_parts(model, optimizer, extra)
    checkpoint.save_checkpoint(_find_client(model), Path(directory), parts)


def load_checkpoint(
    directory: str | os.PathLike[str],
    model: torch.nn.Module,
    optimizer: torch.optim.Optimizer | None = None,
    **extra: Any,
) -> dict[str, Any]:
    """Load this rank's part of a checkpoint in place. All ranks must call this.

    Args:
        directory: The directory that was passed to ``save_checkpoint``.
        model: The model, which may be split differently than when it was saved.
        optimizer: Its optimizer. State and hyperparameters are matched by parameter name.
        **extra: Other objects to restore, and defaults for plain values.

    Returns:
        The plain values of the checkpoint, by name.

    Raises:
        FileNotFoundError: If no checkpoint has been completed in ``directory``.
        MismatchError: If the checkpoint is of a different model or optimizer.
        UsageError: If a file of the checkpoint is missing or truncated.
    """
    parts, client = _name_parts(model, optimizer, extra), _find_client(model)
    return checkpoint.load_checkpoint(client, find_latest(client, Path(directory), parts), parts)


def full_state_dict(model: torch.nn.Module, *, rank0_only: bool = False) -> dict[str, Any]:
    """Gather the state dict of the unsplit model on the CPU. All ranks must call this.

    Args:
        model: The model, which may be split across the ranks.
        rank0_only: If True, the other ranks return an empty dict, to save memory.
    """
    return gather_state_dict(_find_client(model), model, rank0_only)


def load_pretrained(
    model: torch.nn.Module,
    name_or_directory: str | os.PathLike[str],
    device: torch.device | str | None = None,
) -> list[str]:
    """Load only the weights that this rank holds from a Hugging Face checkpoint.

    Args:
        model: The model, usually built on the meta device and then split. Its dtypes are kept.
        name_or_directory: A model on the Hugging Face Hub, or a directory of safetensors files.
        device: The device for the model. By default, meta tensors are created on the CPU.

    Returns:
        The names of the tensors that the checkpoint lacks, such as a new head. They are
        initialized as by ``from_pretrained``.
    """
    _require_job_if_split(model)
    rank = default.client.session.rank if default.client else 0
    return pretrained.load_pretrained(rank, model, os.fspath(name_or_directory), device)


def _name_parts(model: Any, optimizer: Any, extra: dict[str, Any]) -> dict[str, Any]:
    return {"model": model} | ({} if optimizer is None else {"optimizer": optimizer}) | extra


def _find_client(model: torch.nn.Module) -> Client | None:
    """Return the job's client, or None in a process that runs alone."""
    _require_job_if_split(model)
    if default.client is None and dist.is_initialized() and dist.get_world_size() > 1:
        raise UsageError(
            "this process is one of several ranks, but is not in a gradsum job",
            hint="call gradsum.init() first",
        )
    return default.client


def _require_job_if_split(model: torch.nn.Module) -> None:
    if not isinstance(model, torch.nn.Module):
        raise TypeError(f"model must be a torch.nn.Module, got {type(model).__name__}")
    if default.client is None and any(find_holders(model.parameters())):
        raise UsageError(
            "the model is split across the ranks of a job that has ended",
            hint="save and load it before gradsum.shutdown()",
        )
