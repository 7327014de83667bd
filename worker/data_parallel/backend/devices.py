"""Selects the fallback backend for each device type: NCCL for GPUs, Gloo for all others."""

from __future__ import annotations

import hashlib
import os
import socket
from collections import Counter
from typing import Any, Final

import torch
import torch.distributed as dist

from gradsum.errors import UsageError
from gradsum.worker.compat.c10d import (
    PrefixStore,
    Store,
    create_nccl_backend,
    create_nccl_options,
    find_backend_creator,
    list_gpu_uuids,
)
from gradsum.worker.exchange.fallbacks import warn_missing_nccl, warn_without_nccl

NAME: Final = "gradsum"
BACKENDS: Final = {"cpu": (NAME, "gloo"), "cuda": (NAME, "nccl", "gloo")}
"""The device types that Gloo or NCCL accept, and the backends that a string may name for each.

Other accelerators have the choices of the CPU.
"""


def parse_backends(text: str) -> dict[str, str]:
    """Return the backend of each device type for a string such as "cpu:gloo,cuda:gradsum"."""
    chosen = dict.fromkeys(BACKENDS, NAME)
    for pair in text.lower().split(",") if ":" in text else ():
        device, _, backend = pair.partition(":")
        if backend not in BACKENDS.get(device, BACKENDS["cpu"]) or not _is_device_type(device):
            raise UsageError(
                f"backend {text!r}: {pair!r} cannot share a process group with gradsum",
                hint='use "gradsum", and new_group(backend=...) for the other backend',
            )
        chosen[device] = backend
    if chosen["cuda"] == "nccl" and not _count_gpus():
        raise UsageError(
            f"backend {text!r} needs a GPU and a build of torch with NCCL",
            hint='use "gradsum", which uses NCCL where it is available',
        )
    return chosen


def _is_device_type(name: str) -> bool:
    try:
        return torch.device(name).type == name
    except RuntimeError:
        return False


def _count_gpus() -> int:
    usable = dist.is_nccl_available() and torch.cuda.is_available()
    return torch.cuda.device_count() if usable else 0


def describe_gpus() -> str:
    """Return the number of GPUs that NCCL can use here, and an identifier of this set of GPUs.

    The script may not have chosen its device yet, so this creates no CUDA context. UUIDs tell
    apart the GPUs of containers and Slurm tasks, each of which calls its own GPU 0.
    """
    count = _count_gpus()
    uuids = list_gpu_uuids() if count else None
    visible = [os.environ.get(f"{kind}_VISIBLE_DEVICES") for kind in ("CUDA", "HIP", "ROCR")]
    identity = repr((uuids or socket.gethostname(), visible))
    return f"{count} {hashlib.blake2b(identity.encode(), digest_size=8).hexdigest()}"


def can_use_nccl(store: Store, rank: int, size: int, is_requested: bool = False) -> bool:
    """Return whether there is a GPU for each rank, which NCCL requires. All ranks call it.

    If not, rank 0 warns, unless it finds no GPU and the script has not requested NCCL.
    """
    store.set(f"gpus/{rank}", describe_gpus())
    if rank == 0:
        ranks = Counter(store.get(f"gpus/{peer}").decode() for peer in range(size))
        gpus = {text: int(text.split()[0]) for text in ranks}
        enough = all(ranks[text] <= gpus[text] for text in ranks)
        if not enough and any(gpus.values()):
            warn_without_nccl(
                "some ranks have no GPU of their own", "start one worker for each GPU"
            )
        elif not enough and torch.cuda.is_available():
            warn_missing_nccl()
        elif not enough and is_requested:
            warn_without_nccl(
                "torch finds no GPU",
                "install a CUDA build of torch, and check nvidia-smi, CUDA_VISIBLE_DEVICES and "
                'that LD_LIBRARY_PATH has the driver; to train on CPUs, ask for "gloo"',
            )
        store.set("gpus/enough", str(int(enough)))
    return store.get("gpus/enough") == b"1"


def find_nccl_name(backend: str) -> str:
    """Return the NCCL that a backend string asks for, such as "nccl" or "nccl2", or ""."""
    if backend == "undefined":
        return "nccl"
    names = (pair.rpartition(":")[2] for pair in backend.split(","))
    return next((name for name in names if "nccl" in name), "")


def create_nccl(
    options: Any, pg_options: Any, name: str, device: torch.device | None
) -> tuple[Any, torch.device | None]:
    """Create an NCCL backend as torch does. Return it, and the GPU that it is bound to, if any.

    "nccl" connects here, by default on the GPU of the local rank.

    Args:
        options: The group's store, rank, size and timeout, as passed by torch.
        pg_options: The user's ``pg_options`` argument.
        name: The NCCL that the script has asked for, or "" for the backend "gradsum".
    """
    store, own_store = options.store, PrefixStore("nccl/", options.store)
    chosen = create_nccl_options(options.timeout, pg_options)
    create = find_backend_creator(name) if name else None
    if create is None:
        chosen.global_ranks_in_group = options.global_ranks_in_group
        chosen.group_name = options.group_id
        rank, size = options.group_rank, options.group_size
        return create_nccl_backend(own_store, rank, size, chosen, device), device
    options.process_group.bound_device_id = device  # torch discards this group
    options.store = own_store
    backend = create(options, chosen)
    options.store = store
    return backend, options.process_group.bound_device_id
