"""Reads a command line with ``--hosts`` or ``--hostfile``, and refuses what contradicts it."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from gradsum.deploy.cli.arguments import list_own_words
from gradsum.deploy.hosts import host_lists
from gradsum.deploy.hosts.host_lists import Host
from gradsum.deploy.hosts.job import Job
from gradsum.deploy.hosts.variables import OF_ONE_MACHINE, choose_forwarded
from gradsum.deploy.launch.command import find_script
from gradsum.deploy.service.host_messages import Target
from gradsum.errors import ConfigError
from gradsum.settings.configfile import CONFIG_FILE
from gradsum.settings.service_settings import refuse_flags
from gradsum.settings.stray_words import read_flag
from gradsum.settings.table import Settings

_OWN_FLAGS: Final = ("--hosts", "--hostfile", "--server-hosts", "--env", "--python")
_SET_FOR_RUN: Final = ("nnodes", "node_rank", "standalone", "rdzv_endpoint", "local_addr")
_SET_FOR_LAUNCH: Final = ("nnodes", "node_rank", "standalone", "serve", "failover", "join")


def describe_job(typed: Sequence[str], args: argparse.Namespace, settings: Settings) -> Job:
    """Return the job of a command line and its ``args``. Raise ConfigError if it cannot run."""
    if args.hosts is None:
        hosts = host_lists.read_file(args.hostfile)
    else:
        hosts = host_lists.parse_list(args.hosts, "--hosts")
    servers = _parse_servers(args.server_hosts)
    host_lists.require_distinct([*hosts, *servers])
    refuse_flags(settings, OF_ONE_MACHINE, "all machines of --hosts", "each machine as a variable")
    own = tuple(_remove_own_flags(list_own_words(typed)))
    if args.command == "run":
        words = (*own, *args.words)
        ranks, targets = _read_torchrun(args.words)
    else:
        words = (*own, "--", *args.words)
        ranks, targets = _read_launch(args, settings)
    _require_slots(hosts, ranks)
    if settings.file:
        targets.append(Target("file", settings.file))
    else:  # a machine would read its own
        targets.append(Target("file", CONFIG_FILE, is_optional=True))
    accelerate = args.accelerate_config if args.command == "run" else None
    if accelerate:  # each machine's copy may have its own machine_rank
        targets.append(Target("file", accelerate, may_differ=True))
    return Job(
        command=args.command,
        words=words,
        hosts=tuple(hosts),
        server_hosts=tuple(servers),
        targets=tuple(targets),
        python=_choose_python(args.python),
        variables=choose_forwarded(os.environ, args.env),
        settings=settings,
        uses_slots=ranks is None,
        is_verbose=args.verbose,
    )


def _parse_servers(text: str | None) -> list[Host]:
    servers = [] if text is None else host_lists.parse_list(text, "--server-hosts")
    if any(host.slots for host in servers):
        hint = "remove the number: a server uses all cores, and ssh's configuration names a port"
        raise ConfigError("the machines of --server-hosts have no slots", hint=hint)
    return servers


def _remove_own_flags(words: Iterable[str]) -> Iterator[str]:
    rest = iter(words)
    for word in rest:
        if read_flag(word) not in _OWN_FLAGS:
            yield word
        elif "=" not in word:
            next(rest, None)


def _read_torchrun(words: Sequence[str]) -> tuple[str | None, list[Target]]:
    """Return the ranks of each machine if the words give them, and what they run."""
    if words and not words[0].startswith("-"):  # torchrun's parser would take an import of torch
        return None, [Target("script", words[0])]
    from gradsum.deploy.run.agent import read_given_options

    given = read_given_options(words)
    _refuse_given(given, _SET_FOR_RUN)
    if given.rdzv_backend not in (None, "static"):
        _refuse_given(given, ["rdzv_backend"])
    kind = "module" if given.module else "program" if given.no_python else "script"
    return given.nproc_per_node, [Target(kind, given.training_script)]


def _read_launch(args: argparse.Namespace, settings: Settings) -> tuple[str | None, list[Target]]:
    _refuse_given(args, _SET_FOR_LAUNCH)
    if settings.coordinator:
        raise ConfigError(
            "gradsum launch --hosts runs its own coordinator, but "
            f"{settings.origin('coordinator')} names another",
            hint="remove that, or use gradsum run --hosts, which can use a separate service",
        )
    if not args.words:
        hint = "gradsum launch --hosts ... -- python train.py"
        raise ConfigError("nothing to run: there is no command for the workers", hint=hint)
    ranks = str(args.nproc_per_node) if "--nproc-per-node" in args.flags else None
    first, *rest = args.words
    if args.module:
        return ranks, [Target("module", first)]
    if first in ("python", "python3") and not args.no_python:
        return ranks, _list_python_targets(rest)
    is_script = first.endswith(".py") and not args.no_python
    return ranks, [Target("script" if is_script else "program", first)]


def _list_python_targets(arguments: Sequence[str]) -> list[Target]:
    if script := find_script(arguments):
        return [Target("script", script)]
    if "-m" in arguments[:-1] and "-c" not in arguments[: arguments.index("-m")]:
        return [Target("module", arguments[arguments.index("-m") + 1])]
    return []


def _refuse_given(given: argparse.Namespace, names: Iterable[str]) -> None:
    for name in names:
        value = getattr(given, name)
        if value is not None and value is not False:
            flag = "--" + name.replace("_", "-")
            hint = f"remove {flag}: the list of hosts says where the job runs"
            raise ConfigError(f"{flag} cannot be combined with --hosts or --hostfile", hint=hint)


def _require_slots(hosts: Iterable[Host], ranks: str | None) -> None:
    if ranks is None or not ranks.isdecimal():
        return
    for host in hosts:
        if 0 < host.slots < int(ranks):
            text = f"--nproc-per-node {ranks} exceeds the {host.slots} slots of {host.name}"
            raise ConfigError(text, hint="lower it, or omit it to use each machine's slots")


def _choose_python(given: str | None) -> str:
    """Return the interpreter. A relative path must also hold before a runner is in the folder."""
    if given is None:
        return sys.executable
    return os.path.abspath(given) if os.sep in given else given
