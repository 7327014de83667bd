"""The options that ``--failover`` implies without ``--serve``, so that machines share a command."""

from __future__ import annotations

import argparse
import socket
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from gradsum.deploy.launch.listed_machines import locate
from gradsum.errors import ConfigError
from gradsum.proto.address import Address
from gradsum.settings.runs import make_id
from gradsum.settings.table import Settings

RESTARTS: Final = 20


def complete_options(
    args: argparse.Namespace, listed: Sequence[Address], settings: Settings
) -> list[str]:
    """Set the options that were not given, and return lines that say so."""
    if args.flags.count("--failover") > 1:
        raise ConfigError("--failover is given twice", hint="separate the machines by commas")
    machines, workers = args.nnodes or len(listed), args.nproc_per_node
    chosen: dict[str, int] = {"serve": True}
    lines, rank = [], args.node_rank
    if rank is None and not args.join:
        listing = locate(listed[:machines], settings, None)
        rank = _find_rank(listed, listing.own)
        if rank is None:
            args.may_be_listed = listing.has_unknown_names
            chosen["join"], args.nnodes = True, None
            lines.append(
                f"this machine is not among {','.join(map(str, listed[:machines]))}, so it joins "
                "their job; if it is one of them behind NAT, pass that address as --advertise"
            )
    if rank is not None and not args.join:
        majority = max(machines, settings.max_workers // workers) // 2 + 1
        chosen |= {"nnodes": machines, "node_rank": rank}
        if not settings.min_workers:
            chosen["min_workers"] = min(majority, machines) * workers
    chosen["max_restarts"] = RESTARTS
    words = []
    for name, value in chosen.items():
        flag = "--" + name.replace("_", "-")
        if flag not in args.flags:
            setattr(args, name, value)
            words.append(flag if value is True else f"{flag} {value}")
    lines.append(f"--failover {','.join(map(str, listed))} implies {' '.join(words)}")
    lines.append(_describe_wait(args, settings.start_timeout))
    return lines


def _describe_wait(args: argparse.Namespace, seconds: float) -> str:
    wait = f"{seconds:g} s (--start-timeout)"
    if not args.join and args.min_workers <= args.nproc_per_node:
        return f"the job waits up to {wait} for all machines, and can train on this one alone"
    minutes = (args.max_restarts + 1) * seconds / 60
    text = (
        f"if this machine is left alone, it waits {wait} for others, and as long after each "
        f"restart: up to {minutes:.4g} minutes in all"
    )
    if args.join and not args.may_be_listed:
        return f"{text}. A machine that is not listed, and never reaches its job, waits only once"
    return text


def _find_rank(listed: Sequence[Address], own: Sequence[int]) -> int | None:
    """Return this machine's place in the list. Launchers that share it take different ones."""
    if len(own) == 1:
        return own[0]
    for index in own:
        with suppress(OSError), socket.socket(socket.AF_UNIX) as lock:
            lock.bind(f"\0gradsum-entry-{make_id(listed[index])}")
            lock.detach()  # it is held until this process exits
            return index
    return None
