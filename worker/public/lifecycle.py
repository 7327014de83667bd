"""Leaving and rejoining a job.

``run`` rejoins after an eviction. ``suspend`` and ``resume`` leave and join on the script's
request.
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Callable
from typing import cast

from gradsum.errors import Evicted, UsageError
from gradsum.integers import require_int
from gradsum.settings.runs import Run
from gradsum.worker.data_parallel.backend.idle_groups import keep_groups_alive
from gradsum.worker.data_parallel.optimizer.distributed import Distributed
from gradsum.worker.elastic.leader import note_first_leader
from gradsum.worker.features.conflicts import SUSPEND, require_compatible
from gradsum.worker.features.nodes import Node
from gradsum.worker.public import api
from gradsum.worker.session.global_session import default
from gradsum.worker.steps.progress import start_counting
from gradsum.worker.steps.setting_checks import start_setting_checks

log = logging.getLogger("gradsum.worker")


def run[Result](train: Callable[[], Result], *, returns: int = 3) -> Result:
    """Call ``init()``, ``train()`` and ``shutdown()``, and return the result of ``train``.

    A process that was stopped or cut off from the network for longer than the setting ``lease`` is
    evicted from an elastic job. It then rejoins and calls ``train`` again, whose ``gradsum.State``
    receives the current state from another worker. After ``init_node_group`` it raises instead, so
    that the launcher starts the whole node again.

    Args:
        train: The training function. Errors other than Evicted propagate unchanged.
        returns: The maximum number of times to rejoin.

    Raises:
        Evicted: If the process is evicted more than ``returns`` times.
    """
    api.init()
    while True:
        try:
            result = train()
        except Evicted as error:
            has_node = default.client is not None and default.client.features.find(Node) is not None
            api.shutdown()
            if returns < 1 or has_node:
                raise
            returns -= 1
            log.warning("%s; rejoining the job (%d attempts left)", error.message, returns)
        else:
            api.shutdown()
            return result
        _rejoin()


def _rejoin() -> None:
    """Rejoin the running job under any free rank. Requesting the old rank could start a new job."""
    if default.settings is not None:
        default.open(dataclasses.replace(default.settings, rank=None, world_size=None))
        start_counting(default.get())
        start_setting_checks(default.get())
        note_first_leader(default.get())


def suspend() -> None:
    """Leave the job temporarily. Wrapped optimizers can be used again after ``resume``."""
    require_compatible(SUSPEND, default.get().features)
    default.suspended = default.get()
    api.shutdown()


def resume(num_workers: int, num_servers: int, global_rank: int = -1) -> None:
    """Join a job after ``suspend``, with the same settings and optimizers; its size may differ.

    All ranks must call it. The coordinator must expect this number of workers (``--workers``) or
    admit them to a running job (``--min-workers``).

    Args:
        num_workers: The number of machines, each with as many workers as this one.
        num_servers: Ignored; the coordinator knows its servers.
        global_rank: This worker's new rank, or -1 to keep the old one.

    Raises:
        UsageError: If ``suspend`` was not called first.
    """
    before, settings = default.suspended, default.settings
    if before is None or settings is None:
        raise UsageError("resume() was called without suspend()", hint="gradsum.init() joins a job")
    world = require_int(num_workers, "num_workers", 1) * settings.local_size
    rank = require_int(global_rank, "global_rank")
    rank = before.session.rank if rank < 0 else rank
    # A larger job includes workers that this one's launcher has not started.
    run = Run() if world > (settings.world_size or 0) else settings.run
    default.open(dataclasses.replace(settings, world_size=world, rank=rank, run=run))
    if default.client is not None:
        start_counting(default.client)
        start_setting_checks(default.client)
        keep_groups_alive(default.client)
        note_first_leader(default.client)
    default.suspended = None
    for optimizer in before.optimizers():
        cast(Distributed, optimizer).move(default.get())
