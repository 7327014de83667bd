"""The options of ``gradsum launch``, and their checks."""

from __future__ import annotations

import argparse
import os
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from gradsum.deploy.service import worker_environment
from gradsum.deploy.service.daemons import (
    DAEMON,
)
from gradsum.deploy.service.planning import NO_SITE, wants_relay
from gradsum.errors import ConfigError
from gradsum.proto.address import Address
from gradsum.settings.runs import DEFAULT_JOB, FALLBACK_VARIABLE, RUN_VARIABLE
from gradsum.settings.table import Settings


@dataclass(frozen=True, slots=True)
class Launch:
    """The options of one ``gradsum launch`` invocation. Times are in seconds."""

    command: tuple[str, ...]  # the full command of a worker, see command.resolve
    layout: worker_environment.Layout
    env: Mapping[str, str]  # the children's environment, including settings of the command line
    servers: int = 0  # > 0: standalone, with this many servers and a coordinator
    coordinator: str | None = None  # HOST:PORT of a running coordinator
    min_workers: int = 0  # > 0: elastic; the job continues while this many workers remain
    max_workers: int = 0  # an elastic job admits new workers up to this number
    max_restarts: int = 0  # restarts of failed children, all together
    join: bool = False  # join a running job: the coordinator assigns free ranks
    job: str = DEFAULT_JOB
    unnamed: bool = False  # the user has not chosen that name
    run: str = ""  # the run ID, if all launchers of the job can agree on one
    master_addr: str | None = None
    master_port: int | None = None
    grace: float | None = None  # between SIGTERM and SIGKILL; None: see kill_rules
    start_timeout: float = 30.0  # until the coordinator must be ready
    unknown: tuple[str, ...] = ()  # misspelled variables that the launcher has warned about already
    local: str = "auto"  # how the workers of this machine are summed first
    relay_shards: int | None = 1  # processes of the relay; None: by the usable cores
    port_range: str | None = None  # of servers and relay
    verbose: bool = False  # show the daemons' output, at log level INFO
    daemon: tuple[str, ...] = DAEMON
    table_servers: int = 0  # to start in a standalone job
    override_backend: bool = False
    preload: tuple[str, ...] = ()  # modules that a restarted worker need not import again
    leave_exit_code: int = 143  # if the workers have left the job on request
    finished_file: Path | None = None  # created if they have finished instead
    saved_file: Path | None = None  # and if the leader was among them
    unsaved_exit_code: int | None = None  # if the leader has failed after the last step
    waits_for_leader: bool = False  # also if the job is not elastic
    serve: Settings | None = (
        None  # with --serve, the settings of this machine's part of the service
    )
    site_settings: Settings | None = None  # if this machine is in a site, those of its relay
    failover: tuple[Address, ...] = ()  # the machines that may run the coordinator
    settings: Settings | None = None  # with which the launcher talks to its coordinator
    is_short: bool = False  # --failover has implied other options, and announced how long it waits
    may_be_listed: bool = False  # it has implied --join while some of its names had no address
    watches_names: bool = True  # it begins again if one of those turns out to be this machine's

    @property
    def site(self) -> str | None:
        """The name of this machine's site."""
        return None if self.site_settings is None else self.site_settings.site

    def without_site(self) -> Launch:
        """Return the same launch for a job in which the site has no effect."""
        return replace(self, site_settings=None, env={**self.env, **NO_SITE})

    def list_sizes(self, servers: int) -> tuple[str, ...]:
        """Return the options of a coordinator for this job that waits for ``servers``."""
        _require_sizes(self.layout.world, self.min_workers, self.max_workers)
        options = ["--workers", str(self.layout.world), "--servers", str(servers)]
        if self.min_workers:
            options += ["--min-workers", str(self.min_workers)]
        if self.max_workers:
            options += ["--max-workers", str(self.max_workers)]
        return tuple(options)

    @property
    def job_variables(self) -> dict[str, str]:
        """The variables that tell workers and relays which job they belong to."""
        fallback = {FALLBACK_VARIABLE: self.job} if self.unnamed else {}
        return {"GRADSUM_JOB": self.job} | fallback | ({RUN_VARIABLE: self.run} if self.run else {})

    @property
    def relayed(self) -> bool:
        """Whether this machine's workers sum locally through a relay before sending to the servers.

        They do so on request, or if the job spans several machines.
        """
        if self.local == "auto" and self.relay_shards != 1:
            return True
        has_others = (self.layout.launchers > 1 or self.join) and not self.servers
        workers = self.layout.workers
        return wants_relay(self.local, workers, has_other_machines=has_others, site=self.site)


def validate_options(args: argparse.Namespace) -> None:
    """Raise ConfigError for options that contradict each other."""
    if args.standalone and args.coordinator:
        raise ConfigError(
            "--standalone starts a coordinator of its own, so it cannot be combined with "
            "--coordinator",
            hint="remove --coordinator",
        )
    if args.standalone and args.serve:
        raise ConfigError("--serve cannot be combined with --standalone", hint="remove one of them")
    if args.servers and not args.standalone:
        raise ConfigError("--servers needs --standalone", hint="add --standalone")
    if args.http and not (args.standalone or args.serve):
        raise ConfigError(
            "--http needs --standalone: the coordinator serves the monitoring page and metrics",
            hint="pass --http to gradsum coordinator instead",
        )
    if args.join and (args.standalone or args.nnodes):
        raise ConfigError(
            "--join cannot be combined with --standalone or --nnodes",
            hint="use it with --coordinator HOST:PORT only",
        )
    for flag, file in ("--finished-file", args.finished_file), ("--saved-file", args.saved_file):
        if file and not os.access(file.parent, os.W_OK):
            hint = "choose a file in a directory that exists and is writable"
            raise ConfigError(f"{flag} {file} cannot be created", hint=hint)
    if args.unsaved_exit_code == 0:
        raise ConfigError(
            "--unsaved-exit-code 0 would report a failed save as a success",
            hint="remove the option, or choose a code from 1 to 255; if the leader's later work "
            "may fail, such as an upload, catch that error in the script",
        )
    if args.failover is not None:
        _validate_failover(args)
    elif args.preload and not args.max_restarts:
        raise ConfigError(
            "--preload shortens restarts, so it needs --max-restarts", hint="add --max-restarts N"
        )


def is_spare_pod(args: argparse.Namespace, env: Mapping[str, str]) -> bool:
    """Return whether an elastic job's pod takes the place of an index that has failed for good."""
    if not args.min_workers or args.node_rank is not None or (args.nnodes or 1) == 1:
        return False
    index = worker_environment.read_pod_index(env)
    return index is not None and index >= args.nnodes


def _validate_failover(args: argparse.Namespace) -> None:
    if args.standalone:
        hint = "use --serve instead of --standalone"
        raise ConfigError("--failover cannot be combined with --standalone", hint=hint)
    if not (args.min_workers or args.join):
        hint = "add --min-workers N; to restart only at full size, make N the job's size"
        raise ConfigError("--failover needs an elastic job, with --min-workers", hint=hint)


def _require_sizes(workers: int, least: int, most: int) -> None:
    """Validate --min-workers and --max-workers before the coordinator does, so that the error names
    the launcher's options."""
    if least > workers:
        hint = f"use a value from 1 to --nproc-per-node, {workers}"
        raise ConfigError(
            f"--min-workers {least} exceeds the {workers} workers that the job starts with",
            hint=hint,
        )
    if most and not least:
        hint = "add --min-workers, which lets workers join and leave"
        raise ConfigError(f"--max-workers {most} requires --min-workers", hint=hint)
    if most and most < workers:
        hint = f"use at least --nproc-per-node, {workers}"
        raise ConfigError(
            f"--max-workers {most} is less than the {workers} workers that the job starts with",
            hint=hint,
        )
