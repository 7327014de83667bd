"""The coordinator process: sockets, clock and signals around CoordinatorCore.

- There is one ROUTER socket. Its descriptor is edge-triggered and a send may consume the edge, so
  every wake-up reads until the socket is empty.
- A closed connection becomes an event only after all messages that came before it. A message that
  cannot be delivered counts as a closed connection too.
- Invalid messages are counted, logged at a limited rate, and ignored.
"""

from __future__ import annotations

import asyncio
import importlib
import logging
import os
import secrets
import socket
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from pathlib import Path
from typing import Any

from gradsum.errors import ConfigError
from gradsum.proto.transport.sockets import new_context
from gradsum.scheduler.coordinator.core_io import CoreIO
from gradsum.scheduler.coordinator.jobs.service_core import ServiceCore
from gradsum.scheduler.coordinator.jobs.slot_maker import SlotMaker, adopt
from gradsum.scheduler.coordinator.jobs.terms import Terms
from gradsum.scheduler.coordinator.journaled_core import require_same
from gradsum.scheduler.journal.file import JournalFile
from gradsum.scheduler.members.job_settings import Config, config_of
from gradsum.scheduler.members.member import ROLES
from gradsum.scheduler.tuning.tune_file import TuneFile
from gradsum.scheduler.tuning.tune_record import TuneRecord
from gradsum.settings.table import Settings
from gradsum.system import open_files

_LOG = logging.getLogger("gradsum.coordinator")


def run(
    settings: Settings,
    host: str,
    port: int,
    workers: int,
    servers: int,
    once: bool,
    port_file: Path | None = None,
    elastic: tuple[int, int] = (0, 0),
    journal: Path | None = None,
    jobs: int = 0,
    shares: Sequence[tuple[str, float]] = (),
) -> int:
    """Run the coordinator until it receives a signal.

    Args:
        settings: The coordinator's settings.
        host: Address to listen on.
        port: Port to listen on.
        workers: Workers required to start a job. With ``jobs``, the maximum per job, or 0 for no
            limit.
        servers: Servers required to start a job.
        once: Exit after the first job.
        port_file: File to write the bound address to.
        elastic: Minimum and maximum workers. A minimum of 0 means fixed membership, and a maximum
            of 0 means the initial number.
        journal: File in which to persist state, and from which to resume.
        jobs: Maximum concurrent jobs, or 0 for a single-job coordinator.
        shares: Bandwidth weights by job name pattern.

    Returns:
        The exit code: 0, 1 for a failed or interrupted job, or 130 for SIGINT.

    Raises:
        ConfigError: If the address cannot be bound or the arguments are invalid.
    """
    if jobs and once:
        raise ConfigError(
            "--jobs cannot be combined with --once",
            hint="remove --once: a multi-job service runs until it is stopped",
        )
    if shares and not jobs:
        raise ConfigError(
            "--share requires --jobs",
            hint="add --jobs, or remove --share: a single job gets all the bandwidth",
        )
    kept = TuneFile(Path(settings.tune_file)) if settings.tune and settings.tune_file else None
    learnt = kept.records if kept else {}
    least = max(1, *elastic) if jobs else 0  # for a service, this only checks the options
    config = config_of(settings, workers or least, servers, elastic, learnt)
    file = None if journal is None else JournalFile(journal)
    service = None
    if jobs:
        terms = Terms(jobs, servers, workers, config.elastic)
        service = _service(settings, terms, elastic, learnt, journal, file, shares)
    elif file is not None:
        require_same(file.durable, config)
    open_files.raise_soft_limit()
    if lack := open_files.limit_warning(config.places):
        _LOG.warning("%s", lack)
    context = new_context()
    try:
        core_io = CoreIO(context, settings, host, port, config, once, kept, file, service)
        try:
            return _loop(lambda: core_io.serve(port_file))
        finally:
            core_io.close()
    finally:
        context.term()


def _service(
    settings: Settings,
    terms: Terms,
    elastic: tuple[int, int],
    learnt: Mapping[str, TuneRecord],
    journal: Path | None,
    file: JournalFile | None,
    shares: Sequence[tuple[str, float]],
) -> ServiceCore:
    """Create the core of a multi-job service and resume the jobs in its journals."""

    def configure(workers: int) -> Config:
        least, most = elastic
        bounds = min(least, workers), max(most, workers) if most else 0
        return config_of(settings, workers, terms.servers, bounds, learnt)

    now, name = time.monotonic(), secrets.token_hex(8)
    holder = f"pid {os.getpid()} on {socket.gethostname()}"
    if file is not None:
        name = adopt(file, terms.servers, holder, name, now)
    maker = SlotMaker(
        name,
        holder,
        configure,
        lambda: secrets.token_bytes(16),
        journal,
        dict.fromkeys(ROLES, 0),
        shares,
    )
    return ServiceCore(terms, name, maker.begin, maker.resume(now))


def _loop(serve: Callable[[], Coroutine[Any, Any, int]]) -> int:
    """Run the coroutine on uvloop if it is installed."""
    factory: Callable[[], asyncio.AbstractEventLoop] | None = None
    try:
        factory = importlib.import_module("uvloop").new_event_loop
    except ImportError:
        _LOG.info("uvloop is not installed; using asyncio's own loop")
    with asyncio.Runner(loop_factory=factory) as runner:
        return runner.run(serve())
