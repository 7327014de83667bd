"""The server process: signal handling, and one child process per shard."""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import sys
import time
import uuid
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from gradsum.errors import ConfigError, GradsumError, Unreachable
from gradsum.proto.address import Address, parse_address
from gradsum.proto.shard_limits import SIZED_VARIABLE, count_shards, require_ports
from gradsum.server.agent import LISTENS, RETIRE, UNANSWERED, Agent, Tell, describe_exit
from gradsum.server.end_signals import list_end_signals
from gradsum.server.network.shard import Shard
from gradsum.server.network.shard_advice import ShardAdvice
from gradsum.server.protocol.link_share import LinkShare
from gradsum.settings.table import Settings
from gradsum.system import machine_limits, open_files, textfile
from gradsum.system.allocator import keep_freed_memory
from gradsum.system.parent_death import end_with_parent
from gradsum.system.payload_threads import count_payload_threads
from gradsum.system.service_notify import ChildReports, notify

_LOG = logging.getLogger("gradsum.server")
_GRACE: Final = 5.0  # seconds for a child to exit before it is killed


def run(
    settings: Settings,
    shards: int | None,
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
        shards: Number of processes. None derives it from the available cores.
        once: Exit after one job.
        port_file: File to write the bound data address to. Requires a single shard.
        relay: Run as this machine's relay.
        jobs: Serve up to this many jobs concurrently, each in its own process.
        shard: Run only this shard of a relay.
        outlives_job: On SIGTERM, wait for the end of a running job instead.
        spread: Addresses that several shards take in turn, in place of the setting ``bind``.
    """
    shards = count_shards(shards, relay=relay)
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
    threads = count_payload_threads(settings, is_worker=False, shards=shards * max(jobs, 1))
    settings = replace(settings, payload_threads=threads)
    if processes > 1:
        return _supervise(shards, settings, relay=relay, spread=spread, has_agents=jobs > 0)
    keep_freed_memory()
    open_files.raise_soft_limit()
    if jobs:
        one = replace(settings, launcher=uuid.uuid4().hex)  # no job gets two servers of one agent

        def serve(tell: Tell, link: LinkShare) -> int:
            server = Shard(one, once=True, tell=tell, link=link)
            tell(LISTENS)
            try:
                return _serve(server)
            except Unreachable:
                tell(UNANSWERED)
                raise

        return Agent(serve, jobs, settings.drain_timeout).run()
    if shard is None:
        advice = None
        if not relay and port_file is None:
            advice = _prepare_advice(shards)
        server = Shard(settings, once, relay=relay, advice=advice)
    else:
        server = _RelayShard(settings, once, shard, shards)
    return _serve(server, port_file, relay=relay, outlives_job=outlives_job)


def _prepare_advice(shards: int) -> ShardAdvice | None:
    """Return what recommends ``--shards auto``, unless that would not start more servers."""
    automatic = count_shards(None, relay=False)
    if shards >= automatic or os.environ.get(SIZED_VARIABLE):
        return None
    return ShardAdvice(automatic, machine_limits.cores())


class _RelayShard(Shard):
    """One of several processes of a relay. The plan tells it which slices it sums."""

    def __init__(self, settings: Settings, once: bool, shard: int, shards: int) -> None:
        super().__init__(settings, once, relay=True)
        self._protocol.claim_shard(shard, shards)


def _serve(
    shard: Shard, port_file: Path | None = None, *, relay: bool = False, outlives_job: bool = False
) -> int:
    leave = shard.stop if relay else shard.drain
    if outlives_job:
        leave = shard.stop_after_job
    for number in list_end_signals():
        signal.signal(
            number, lambda number, _: shard.stop() if number == signal.SIGINT else leave()
        )
    signal.signal(signal.SIGUSR1, lambda *_: shard.record("SIGUSR1"))
    if port_file is not None:
        textfile.announce(port_file, str(shard.address))
    sys.stdout.write(f"{'relay' if relay else 'server'} ready on {shard.address}\n")
    sys.stdout.flush()
    notify("READY=1", f"{shard.address}: waiting for the coordinator")
    return shard.run()


def _supervise(
    shards: int,
    settings: Settings,
    *,
    relay: bool,
    spread: tuple[str, ...] = (),
    has_agents: bool = False,
) -> int:
    """Run ``shards`` server or relay processes and return an exit code.

    If one fails, all are stopped. If an agent gives up, the others first finish their jobs.
    """
    command = [sys.executable, "-m", "gradsum", *_strip_shards_flag(sys.argv[1:])]
    command += ["--payload-threads", str(settings.payload_threads)]  # a shard knows no others
    addresses = [monitoring_address(settings.http, shard) for shard in range(shards)]
    follow = partial(end_with_parent, os.getpid(), signal.SIGTERM)  # orphans would hold the ports
    children, reports = [], ChildReports()
    for shard, address in enumerate(addresses):
        which = ("--shards", str(shards), "--shard", str(shard)) if relay else ("--shards", "1")
        words = [*command, *which, "--http", address]
        if spread:
            words += ["--bind", spread[shard % len(spread)]]
        env = dict(reports.environment)
        if shard > 0 or _prepare_advice(shards) is None:  # the first one speaks for all
            env[SIZED_VARIABLE] = "1"
        try:
            children.append(subprocess.Popen(words, env=env, preexec_fn=follow))
        except OSError as error:
            _terminate(children, _GRACE)
            raise GradsumError(
                f"shard {shard} of {shards} cannot start: {error.strerror}",
                hint="use fewer --shards, or raise the limits of processes and memory",
            ) from None

    received: set[int] = set()

    def is_stopping() -> bool:
        return bool(received & {signal.SIGTERM, signal.SIGINT, signal.SIGHUP})

    def forward(number: int, frame: object) -> None:
        received.add(number)
        for child in children:
            child.send_signal(number)

    for number in (*list_end_signals(), signal.SIGUSR1):
        signal.signal(number, forward)
    codes: list[int] = []
    is_ready = False
    while len(codes) < shards and not any(codes):
        codes = [code for child in children if (code := child.poll()) is not None]
        if reports.count_ready() >= shards and not is_ready:
            is_ready = True
            notify("READY=1", f"{shards} shards")
        time.sleep(0.1)
    for shard, child in enumerate(children):
        if child.returncode and not is_stopping():
            cause = describe_exit(child.returncode)
            _LOG.error("shard %d of %d has failed (%s): stopping the others", shard, shards, cause)
    if has_agents and max(codes) > 0 and not is_stopping():
        forward(RETIRE, None)
        while not is_stopping() and any(child.poll() is None for child in children):
            reports.count_ready()  # or the agents would wait to send their reports
            time.sleep(0.1)  # for as long as their jobs run
    notify("STOPPING=1")
    _terminate(children, settings.drain_timeout + _GRACE)
    reports.close()
    # An agent that was still starting had no handler for RETIRE.
    return max((abs(c.returncode) for c in children if c.returncode != -RETIRE), default=0)


def monitoring_address(http: str | None, shard: int) -> str:
    """Return the ``--http`` value for server process number ``shard``; ports are consecutive."""
    if http is None:
        return "off"
    host, port = parse_address(http, "--http")
    if port + shard > 65_535:
        raise ConfigError(
            f"--http {http}: no port is left for shard {shard}", hint="use a lower port"
        )
    return str(Address(host, port + shard if port else 0))


def _strip_shards_flag(arguments: list[str]) -> list[str]:
    """Return the command-line arguments without ``--shards`` and its value."""
    kept: list[str] = []
    skip = False
    for argument in arguments:
        if skip:
            skip = False
        elif argument == "--shards":
            skip = True
        elif not argument.startswith("--shards="):
            kept.append(argument)
    return kept


def _terminate(children: list[subprocess.Popen[bytes]], grace: float) -> None:
    for child in children:
        child.terminate()
    deadline = time.monotonic() + grace
    for child in children:
        try:
            child.wait(max(deadline - time.monotonic(), 0.0))
        except subprocess.TimeoutExpired:
            child.kill()
            child.wait(_GRACE)
