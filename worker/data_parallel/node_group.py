"""Creates torch's default process group from the ranks of one node, and declares the node (E11)."""

from __future__ import annotations

import os
import socket
import tempfile
import threading
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import psutil
import torch.distributed as dist

from gradsum.errors import Evicted, MismatchError, UsageError
from gradsum.proto.shm import memfd
from gradsum.ranges import format_ranges
from gradsum.scheduler.coordinator.members.nodes import describe_unlike_node
from gradsum.settings import node_files
from gradsum.settings.table import Settings
from gradsum.system.private_directory import has_room, restore
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.node_store import NodeStore
from gradsum.worker.compat.c10d import FileStore, HashStore, Store
from gradsum.worker.exchange.default_device import set_default_device
from gradsum.worker.exchange.fallbacks import warn_missing_nccl
from gradsum.worker.features.nodes import Node
from gradsum.worker.interfaces import Session
from gradsum.worker.steps.models import observe_models
from gradsum.worker.steps.unattached import AttachCheck
from gradsum.worker.tensors.accelerators import find_accelerator_type


def init_node_group(client: Client, backend: str | None, options: dict[str, Any]) -> None:
    """Create the node's process group, and register its ``Node``; see ``gradsum.torch``."""
    session = client.session
    session.check()
    if dist.is_initialized():
        raise UsageError(
            "init_node_group() creates torch's default process group, but that exists already",
            hint="remove the call of init_process_group(), and create TrainingArguments or an "
            "Accelerator afterward",
        )
    if backend is not None and "gradsum" in backend.lower():
        raise UsageError("a node's process group cannot use the backend gradsum", hint="omit it")
    size = 1 if session.alone else session.settings.ranks_per_node
    node = Node(session.rank, size, session.places)
    _require_alike(session, node)
    session.declare_node(size)
    store: Store = HashStore()
    folder = None if session.settings.node is None else Path(session.settings.node)
    if folder is not None and session.elastic:
        node_files.leave_marker(folder, node_files.ELASTIC)
        for watch in (_report_eviction, _report_failure):
            thread = threading.Thread(target=watch, args=(session, folder), name="gradsum-node")
            thread.daemon = True
            thread.start()
    if size > 1:
        name = f"{node_files.STORE}-{client.turn('node group')}-{node.number}"
        store = _open_store((folder or _make_folder(session.settings)) / name, size)
        store.set_timeout(timedelta(seconds=session.settings.start_timeout))
    options.setdefault("timeout", timedelta(seconds=session.settings.stall_timeout))
    chosen = _add_gloo(backend)
    dist.init_process_group(chosen, store=store, rank=node.local_rank, world_size=size, **options)
    device = chosen.partition(",")[2].partition(":")[0]
    if device and chosen != backend:
        set_default_device(dist.group.WORLD, device)
    if not (backend or device or node.local_rank) and find_accelerator_type() == "cuda":
        warn_missing_nccl()
    os.environ.setdefault("MASTER_ADDR", "127.0.0.1")  # Accelerate requires it, but does not use it
    client.features.keep(node)
    client.features.keep(NodeStore(store, node, session.settings.stall_timeout))
    if node.places > node.size and session.settings.drift in ("auto", "error"):
        observe_models()
        client.features.keep(AttachCheck(client))


def _add_gloo(backend: str | None) -> str:
    """Return the backends for an argument: torch's default, like "nccl", has none for the CPU."""
    if backend is None:
        device = find_accelerator_type()
        backend = dist.Backend.default_device_backend_map.get(device or "cpu", "gloo")
        if device is None or backend == "gloo" or not dist.is_backend_available(backend):
            return "gloo"
        return f"cpu:gloo,{device}:{backend}"
    return "cpu:gloo,cuda:nccl" if backend.lower() == "nccl" else backend


def _require_alike(session: Session, node: Node) -> None:
    """Raise an error that names a node, unless all have the same size and consecutive ranks."""
    host, own = socket.gethostname(), session.settings.local_rank % node.size
    if session.outside:
        size = session.node_size or node.size
        if size != node.size or own != node.local_rank or node.ranks[-1] >= node.places:
            raise describe_unlike_node(host, node.rank, node.size, size)
        return
    seen = session.gather("init_node_group", (host, node.size, own))
    first, size, _ = seen[min(seen)]
    for rank, (other, count, local_rank) in sorted(seen.items()):
        if count != size:
            raise MismatchError(
                f"the node on {other} (rank {rank}) has {count} ranks, but that on {first} has "
                f"{size}",
                hint="start all launchers with the same --nproc-per-node",
            )
        if local_rank != rank % size:
            block = format_ranges(node._replace(rank=rank).ranks)
            raise MismatchError(
                f"rank {rank} on {other} has local rank {local_rank}, but a node must have "
                f"consecutive ranks, such as {block}",
                hint="start the workers of each node with gradsum launch",
            )


def _make_folder(settings: Settings) -> Path:
    """Return a private directory for the children of another launcher, such as torchrun."""
    parent = psutil.Process(os.getppid())
    name = f"gradsum-node-{parent.pid}-{parent.create_time():.2f}-{settings.restart_count}"
    folder = Path(tempfile.gettempdir(), name)
    folder.mkdir(mode=0o700, exist_ok=True)
    if folder.is_symlink() or folder.stat().st_uid != os.getuid():
        raise UsageError(
            f"{folder} belongs to another user",
            hint="set GRADSUM_NODE to a new directory for the workers of this node",
        )
    return folder


def _open_store(path: Path, size: int) -> Store:
    """Return a store for ``size`` ranks that needs its directory only until all have opened it."""
    restore(path.parent)
    if not has_room(path.parent):
        with suppress(OSError):  # another rank was first
            path.symlink_to(memfd.create_path())  # a link takes no space
    file = os.open(path, os.O_RDWR | os.O_CREAT, 0o644)
    store = FileStore(f"/proc/self/fd/{file}", -1)
    if store.add("gradsum/opened", 1) == size:
        path.unlink(missing_ok=True)
    return store


def _report_eviction(session: Session, folder: Path) -> None:
    """Tell the launcher if the job evicts this rank, which may be blocked on a hung one."""
    if isinstance(session.wait_for_end(), Evicted):
        node_files.leave_marker(folder, node_files.EVICTED)


def _report_failure(session: Session, folder: Path) -> None:
    """Tell the coordinator at once if the launcher finds that another rank of the node has died."""
    try:
        pipe = os.open(folder / node_files.INTACT, os.O_RDONLY)
    except OSError:  # another launcher has started this process
        return
    os.read(pipe, 1)
    os.close(pipe)
    session.abort("another worker of its node has failed")
