"""Refuses the options of ``gradsum plan`` that contradict each other, or that it cannot model."""

from __future__ import annotations

import argparse
from typing import Final

from gradsum.deploy.plan.estimator.collective_times import REPLICATED, SERVED
from gradsum.deploy.plan.network import has_servers
from gradsum.errors import ConfigError

_SERVER_FLAGS: Final = ("--servers", "--spare-gbps", "--plot")
_NETWORK_FLAGS: Final = (*_SERVER_FLAGS, "--nccl-step-ms", "--nccl-gbps")


def refuse_conflicts(args: argparse.Namespace) -> None:
    """Raise ConfigError for a flag that the plan would ignore."""
    _refuse_for_strategy(args)
    for first, second in (("--step-ms", "--compute-ms"), ("--nccl-step-ms", "--nccl-gbps")):
        if first in args.given and second in args.given:
            raise ConfigError(f"{first} cannot be combined with {second}", hint="give one of them")
    if "--gather-cache-bytes" in args.given and args.no_condense:
        text = "--gather-cache-bytes cannot be combined with --no-condense"
        raise ConfigError(text, hint="leave out one of them; --no-condense turns the cache off")
    if args.server_vcpus is not None and not has_servers(args):
        hint = "add the number of CPU machines, such as --servers 4"
        raise ConfigError("--server-vcpus needs --servers", hint=hint)
    for flag in _NETWORK_FLAGS:
        if flag in args.given and args.workers == 1:
            raise ConfigError(
                f"{flag} does not apply to --workers 1, since no bytes leave a single machine",
                hint=f"give the number of training machines with --workers, or leave out {flag}",
            )


def _refuse_for_strategy(args: argparse.Namespace) -> None:
    def refuse(flag: str, hint: str) -> ConfigError:
        return ConfigError(f"{flag} does not apply to --strategy {args.strategy}", hint=hint)

    for flag in _SERVER_FLAGS:
        if flag in args.given and args.strategy not in SERVED:
            hint = "leave it out; CPU machines help only ddp, hsdp and zero2, since other shards "
            raise refuse(flag, hint + "go directly between the training machines")
    if "--gather-cache-bytes" in args.given and args.strategy in REPLICATED:
        raise refuse("--gather-cache-bytes", "leave it out, since no weights cross the link")
    if args.strategy == "ddp":
        return
    if args.divide_last:
        raise refuse("--divide-last", "leave it out, since it changes only DDP")
    if args.compression != "none":
        raise refuse("--compression", "leave it out; the plan models compression only for ddp")
    if args.sites is not None and len(args.sites) > 1:
        raise refuse("--sites", "leave it out; the plan models sites only for ddp")
