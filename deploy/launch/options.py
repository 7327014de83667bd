"""What one run of ``gradsum launch`` was asked to do."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Mapping
from dataclasses import dataclass

from gradsum.deploy.launch import rank_variables
from gradsum.errors import ConfigError
from gradsum.settings.runs import DEFAULT_JOB, FALLBACK_VARIABLE, RUN_VARIABLE

DAEMON = (sys.executable, "-P", "-m", "gradsum")  # -P: the user's folder must not shadow modules


@dataclass(frozen=True, slots=True)
class Launch:
    """The arguments of one run. Times are in seconds."""

    command: tuple[str, ...]  # the full command of a worker, see command.resolve
    layout: rank_variables.Layout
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
    grace: float = 10.0  # from the request to end until processes are killed
    start_timeout: float = 30.0  # until the coordinator must be ready
    unknown: tuple[str, ...] = ()  # misspelt variables that the launcher has warned about already
    local: str = "auto"  # how the workers of this machine are summed first
    relay_shards: int | None = 1  # processes of the relay; None: by the usable cores
    port_range: str | None = None  # of servers and relay
    verbose: bool = False  # show the daemons' output, at log level INFO
    daemon: tuple[str, ...] = DAEMON

    @property
    def job_variables(self) -> dict[str, str]:
        """The variables that tell workers and relays which job they belong to."""
        fallback = {FALLBACK_VARIABLE: self.job} if self.unnamed else {}
        return {"GRADSUM_JOB": self.job} | fallback | ({RUN_VARIABLE: self.run} if self.run else {})

    @property
    def relayed(self) -> bool:
        """Whether the workers here push to a relay: on request, or if other machines take part."""
        several = self.layout.workers > 1 and (self.layout.launchers > 1 or self.join)
        wanted = self.relay_shards != 1 or (several and not self.servers)
        return self.local == "relay" or (self.local == "auto" and wanted)


def require_fitting(args: argparse.Namespace) -> None:
    """ConfigError for options that contradict each other."""
    if args.standalone and args.coordinator:
        raise ConfigError(
            "--standalone starts a coordinator of its own", hint="leave out --coordinator"
        )
    if args.servers and not args.standalone:
        raise ConfigError("--servers needs --standalone", hint="add --standalone")
    if args.http and not args.standalone:
        raise ConfigError(
            "--http needs --standalone: the coordinator has the page and the metrics",
            hint="add it to gradsum coordinator",
        )
    if args.join and (args.standalone or args.nnodes):
        raise ConfigError(
            "--join cannot be combined with --standalone or --nnodes",
            hint="use it with --coordinator HOST:PORT only",
        )
