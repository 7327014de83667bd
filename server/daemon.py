"""The server's command: it runs one process, or an agent that forks several."""

from __future__ import annotations

import logging
import math
import os
import signal
import uuid
from dataclasses import replace
from pathlib import Path

from gradsum.errors import ConfigError, Unreachable
from gradsum.proto.address import Address, parse_address
from gradsum.proto.shard_limits import SIZED_VARIABLE, Layout, count_shards, require_ports
from gradsum.server.agent import LISTENS, UNANSWERED, Agent, Place, Tell
from gradsum.server.end_signals import list_end_signals
from gradsum.server.network.process import ServerProcess
from gradsum.server.network.process_advice import ProcessAdvice
from gradsum.server.protocol.link_share import LinkShare
from gradsum.settings.table import Settings
from gradsum.system import machine_limits, open_files, textfile
from gradsum.system.allocator import keep_freed_memory, return_freed_memory
from gradsum.system.payload_threads import count_payload_threads
from gradsum.system.service_notify import notify

_LOG = logging.getLogger("gradsum.server")


def run(
    settings: Settings,
    layout: Layout,
    once: bool,
    port_file: Path | None = None,
    *,
    relay: bool = False,
    jobs: int = 0,
    shard: int | None = None,
    outlives_job: bool = False,
    spread: tuple[str, ...] = (),
) -> int:
    """Run a server or relay until a signal ends it, and return the exit code.

    On SIGTERM or SIGHUP a server first hands over its slices of a running job.

    Args:
        settings: The process's settings.
        layout: The processes that it may run.
        once: Exit after one job.
        port_file: File to write the bound data address to. Requires a single shard.
        relay: Run as this machine's relay.
        jobs: The value of ``--jobs``, or 0. With it, no process outlasts a job or its coordinator.
        shard: Run only this shard of a relay.
        outlives_job: On SIGTERM, wait for the end of a running job instead.
        spread: Addresses that several shards take in turn, in place of the setting ``bind``.
    """
    shards = layout.servers
    if shard is not None and not (relay and shard < shards):
        raise ConfigError(
            f"--shard {shard} needs --relay, and --shards of at least {shard + 1}",
            hint="omit --shard to start all shards",
        )
    processes = shards if shard is None else 1
    require_ports(settings.port_range, processes * max(jobs, 1))
    if port_file is not None and processes > 1:
        raise ConfigError(
            f"--port-file cannot be combined with --shards {shards}: each has its own address",
            hint="omit --port-file, or start each shard separately",
        )
    if jobs and (once or relay or port_file is not None):
        raise ConfigError(
            "--jobs cannot be combined with --once, --relay or --port-file",
            hint="omit them: --jobs starts one server process per job, each with its own ports",
        )
    if jobs and settings.http and parse_address(settings.http).port:
        raise ConfigError(
            f"--http {settings.http} cannot be combined with --jobs: each job has a server "
            "process of its own, and they cannot share a port",
            hint="use port 0 to give each a free port, or read their metrics from the coordinator",
        )
    if settings.coordinator is None:
        raise ConfigError("no coordinator address is set", hint="pass --coordinator HOST:PORT")
    https = [monitoring_address(settings.http, server) for server in range(processes)]
    keep_freed_memory()
    open_files.raise_soft_limit()
    if layout.limit:
        _LOG.info("because of %s, this server is one process, for one job at a time", layout.limit)

    def size_threads(processes: int) -> Settings:
        threads = count_payload_threads(settings, is_worker=False, shards=processes * max(jobs, 1))
        return replace(settings, payload_threads=threads)

    advice = None if relay or layout.jobs or port_file else _prepare_advice(shards)
    if processes == 1 and not layout.jobs:
        server = ServerProcess(size_threads(shards), once, relay=relay, advice=advice)
        if shard is not None:
            server.claim_relay_place(shard, shards)
        _handle_signals(server, relay=relay, outlives_job=outlives_job)
        if port_file is not None:
            textfile.announce(port_file, str(server.address))
        notify("READY=1", f"{server.address}: waiting for the coordinator")
        return server.run()
    agents = [uuid.uuid4().hex for _ in range(shards)]  # a job gets each of them only once

    def serve(place: Place, tell: Tell, link: LinkShare) -> int:
        # A job's first process may stay its only one, as with a coordinator of an earlier release.
        own = size_threads(layout.shards if place.shard else shards)
        own = replace(own, http=https[place.server])
        if spread:
            own = replace(own, bind=spread[(place.server + place.shard) % len(spread)])
        if layout.jobs:
            own = replace(own, launcher=agents[place.server])
            server = ServerProcess(own, once=jobs > 0, tell=tell, link=link)
            server.join_team(place.team, place.shard, layout.shards)
        else:  # the first one gives the advice for all
            server = ServerProcess(
                own, once, relay=relay, tell=tell, advice=None if place.server else advice
            )
        if relay:
            server.claim_relay_place(place.server, shards)
        _handle_signals(server, relay=relay, outlives_job=outlives_job)
        tell(LISTENS)
        try:
            return server.run()
        except Unreachable:
            tell(UNANSWERED)
            raise

    return_freed_memory()  # what the imports have left, since the agent allocates little more
    return Agent(serve, layout, math.inf if outlives_job else settings.drain_timeout).run()


def _prepare_advice(shards: int) -> ProcessAdvice | None:
    """Return what recommends ``--shards auto``, unless that would not start more servers."""
    automatic = count_shards(None, relay=False)
    if shards >= automatic or os.environ.get(SIZED_VARIABLE):
        return None
    return ProcessAdvice(automatic, machine_limits.cores())


def _handle_signals(server: ServerProcess, *, relay: bool, outlives_job: bool) -> None:
    leave = server.stop if relay else server.drain
    if outlives_job:
        leave = server.stop_after_job
    for number in list_end_signals():
        signal.signal(
            number, lambda number, _: server.stop() if number == signal.SIGINT else leave()
        )
    signal.signal(signal.SIGUSR1, lambda *_: server.record("SIGUSR1"))


def monitoring_address(http: str | None, shard: int) -> str | None:
    """Return the ``--http`` value for server process number ``shard``; ports are consecutive."""
    if http is None:
        return None
    host, port = parse_address(http, "--http")
    if port + shard > 65_535:
        raise ConfigError(
            f"--http {http}: no port is left for shard {shard}", hint="use a lower port"
        )
    return str(Address(host, port + shard if port else 0))
