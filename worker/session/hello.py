"""The message with which a worker introduces itself to the coordinator."""

from __future__ import annotations

import os
import socket

from gradsum.proto import control
from gradsum.proto.limits import PROTOCOL
from gradsum.proto.shm.segment import machine
from gradsum.proto.shm.shared_memory import SharedMemory
from gradsum.proto.transport.liveness import new_name
from gradsum.settings.table import Settings
from gradsum.worker.session.job_description import describe_job
from gradsum.worker.session.message_sizes import require_sendable
from gradsum.worker.session.run_id import resolve_run_id


def create_hello(settings: Settings, memory: SharedMemory) -> control.Hello:
    """Describe this process and its job. Raises UsageError if that does not fit a message."""
    here = f"{socket.gethostname()} {machine()}"
    run = resolve_run_id(settings.run, here, settings.connect_timeout)
    hello = control.Hello(
        protocol=PROTOCOL,
        role="worker",
        job=settings.job,
        rank=settings.rank,
        world=settings.world_size,
        host=socket.gethostname(),
        pid=os.getpid(),
        restart=settings.restart_count,
        data=describe_job(settings).encode(),
        control="",
        token=b"",
        home=memory.home,
        launcher=settings.launcher or "",
        machine=machine(),
        pulse=new_name(),
        local=_describe_local(settings),
        run=run,
        unnamed=settings.unnamed,
        node_rank=settings.local_rank % settings.ranks_per_node,
        node_size=settings.ranks_per_node,
        auto_relay=settings.has_auto_relay and not settings.site,
        site=settings.site or "",
    ).with_owner(settings.owner)
    require_sendable(hello, "this worker's job name, rank or world size")
    return hello


def _describe_local(settings: Settings) -> str:
    """Return ``local`` for a Hello. In a site, ``auto`` waits for the relay too."""
    if settings.local != "auto":
        return settings.local
    return "relay" if settings.site else ""
