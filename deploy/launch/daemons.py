"""Command lines of the daemons that ``gradsum launch`` starts: with --standalone the coordinator
and the servers, else the relay of a machine with several workers."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Final

from gradsum.deploy.launch import rank_variables
from gradsum.deploy.launch.options import Launch
from gradsum.system.service_notify import VARIABLE

SILENT: Final = ("--http", "off")
"""The port that the setting ``http`` names is the coordinator's."""


def environment(launch: Launch) -> dict[str, str]:
    """Their environment: no variables about ranks, and none that the launcher has warned about."""
    env = rank_variables.clean(launch.env) | launch.job_variables
    not_theirs = {*launch.unknown, VARIABLE}  # the service that systemd awaits is the launcher
    return {name: value for name, value in env.items() if name not in not_theirs}


def coordinator(launch: Launch, port_file: Path) -> tuple[str, ...]:
    """The coordinator's command line. It writes its address to ``port_file`` when it is ready."""
    options = ["--workers", str(launch.layout.world), "--servers", str(launch.servers)]
    if launch.min_workers:
        options += ["--min-workers", str(launch.min_workers)]
    if launch.max_workers:
        options += ["--max-workers", str(launch.max_workers)]
    where = ("--bind", "127.0.0.1:0", "--port-file", str(port_file))
    return (*launch.daemon, "coordinator", *where, *options, *_log(launch.env, launch.verbose))


def server(launch: Launch, address: str) -> tuple[str, ...]:
    """A server's command line. address: the coordinator's."""
    options = ("--coordinator", address, "--shards", "1", *SILENT)
    return (*launch.daemon, "server", *options, *_log(launch.env, launch.verbose))


def relay(launch: Launch, address: str, shard: int, shards: int) -> tuple[str, ...]:
    """The command line of a shard of this machine's relay; only the workers here connect to it."""
    options = ["--relay", "--once", "--coordinator", address, "--bind", "127.0.0.1", *SILENT]
    if shards > 1:
        options += ["--shards", str(shards), "--shard", str(shard)]
    return (*launch.daemon, "server", *options, *_log(launch.env, launch.verbose))


def _log(env: Mapping[str, str], verbose: bool) -> tuple[str, ...]:
    """Daemons log warnings only, unless the user has asked for more."""
    return () if verbose or "GRADSUM_LOG_LEVEL" in env else ("--log-level", "WARNING")
