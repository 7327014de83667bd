"""The ``gradsum`` command, with one small function per command.

Each command imports only what it needs. An error of gradsum is printed as a message with its
remedy, without a traceback.

The exit codes are those of exit_codes.py. ``launch`` returns the code of the child that failed.
"""

from __future__ import annotations

import argparse
import contextlib
import copy
import dataclasses
import errno
import json
import os
import select
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from pathlib import Path
from types import MappingProxyType

from gradsum import __version__, log
from gradsum.config import CONFIG_VARIABLE, load
from gradsum.deploy.cli.arguments import DEFAULT_PORT, DEVICE_DEADLINE, parse
from gradsum.deploy.cli.exit_codes import BROKEN_PIPE, INTERRUPTED, UNSAVED, exit_code_for
from gradsum.deploy.terminal_text import LINE_END, paint, printable, use_color
from gradsum.errors import ConfigError, GradsumError
from gradsum.proto.address import (
    Address,
    AddressUnavailable,
    is_loopback,
    is_unspecified,
    parse_advertised,
    parse_coordinator,
)
from gradsum.proto.transport.ports import numeric
from gradsum.settings.table import Settings, options
from gradsum.settings.values import PATHS
from gradsum.system.blas_threads import without_blas_threads
from gradsum.system.daemon_output import protect_output
from gradsum.system.frozen_imports import frozen_imports
from gradsum.system.held_signal import accept_release
from gradsum.system.paths import typed
from gradsum.tracing.recorder import default_folder
from gradsum.tracing.trace import require_writable


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command in ``argv`` (default: the process's arguments); return the exit code."""
    try:
        try:
            return _run(list(sys.argv[1:] if argv is None else argv), owns_process=argv is None)
        except GradsumError as error:
            _print_error(error)
            return exit_code_for(error)
        finally:
            sys.stdout.flush()
    except KeyboardInterrupt:
        return INTERRUPTED
    except OSError as error:
        code = _handle_output_error(error)
        if code is None:
            raise  # another pipe or file has failed
        return code


def _print_error(what: object) -> None:
    """Print an error to stderr, ignoring write failures."""
    name = paint("gradsum:", "red", color=use_color(sys.stderr))
    try:
        print(f"{name} {printable(what, keep=LINE_END)}", file=sys.stderr, flush=True)
    except OSError:
        _discard(2)


def _handle_output_error(error: OSError) -> int | None:
    """Handle a closed stdout or a full disk and return the exit code; return None for other errors.

    Readers such as ``head`` close the pipe early. That is not a failure, and Python must not report
    it when it flushes the streams at exit.
    """
    if isinstance(error, BrokenPipeError) and _reader_gone():
        _discard(1)
        return BROKEN_PIPE
    if error.errno == errno.ENOSPC and error.filename is None:
        _discard(1)
        _print_error(f"cannot write the output: {error.strerror}")
        return 1
    return None


def _discard(number: int) -> None:
    """Redirect stdout (1) or stderr (2) to /dev/null."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), number)


def _reader_gone() -> bool:
    """Return whether the read end of stdout has been closed."""
    stdout = select.poll()
    stdout.register(1, 0)  # poll always reports errors
    return any(event & (select.POLLERR | select.POLLHUP) for _, event in stdout.poll(0))


def _run(words: list[str], *, owns_process: bool) -> int:
    if owns_process and words[:1] == ["run"]:
        with without_blas_threads():  # only briefly: the workers of --run-path would inherit it
            import_module("numpy")
    words, after_dashes = _split(words)
    args = parse(words, after_dashes)
    if getattr(args, "outlive_job", False) and args.jobs:
        raise ConfigError("--outlive-job cannot be combined with --jobs", hint="remove one of them")
    if after_dashes:  # a second -- belongs to the script
        args.words += ["--", *after_dashes] if args.words else after_dashes
    if args.command in ("run", "launch"):
        from gradsum.deploy.service.host_reports import get_reports

        get_reports()  # before any child process can inherit their variable
        if _uses_hosts(args):
            return _run_on_hosts(words, args)
    if owns_process and args.command in ("coordinator", "server", "table-server"):
        protect_output()
    is_daemon = args.command in ("coordinator", "server", "table-server", "launch")
    # Only a process without threads can fork.
    forks = args.command == "server" and (args.jobs or args.shards != 1)
    if (owns_process and is_daemon) or forks:
        with without_blas_threads():
            return _COMMANDS[args.command](args)
    return _COMMANDS[args.command](args)


def _split(words: list[str]) -> tuple[list[str], list[str]]:
    """Split a ``launch`` command line at the first ``--`` into gradsum's arguments and the rest."""
    if words[:1] == ["launch"] and "--" in words:
        cut = words.index("--")
        return words[:cut], words[cut + 1 :]
    return words, []


def _load(args: argparse.Namespace, **more: object) -> Settings:
    return load(vars(args) | more, os.environ)


def _start_log(settings: Settings, prefix: str, *warnings: str) -> None:
    logger = log.setup(settings.log_level, settings.log_format, prefix)
    for warning in (*settings.variable_warnings(), *warnings):
        logger.warning("%s", warning)


def _ignore_user_signals() -> None:
    """Keep a daemon alive on SIGUSR1 and SIGUSR2, which Slurm sends to all processes of a job.

    The daemon installs its own handler of SIGUSR1 once it has started.
    """
    with contextlib.suppress(ValueError):  # not the main thread
        accept_release()
        for number in (signal.SIGUSR1, signal.SIGUSR2):
            signal.signal(number, lambda *_: None)


def _coordinator(args: argparse.Namespace) -> int:
    _ignore_user_signals()
    where = parse_coordinator(args.bind, "--bind") if args.bind else None
    settings = _load(args, bind=where.host if where else None)
    where = where or Address(settings.bind, DEFAULT_PORT)
    _start_log(settings, "[coordinator]")
    with frozen_imports():
        from gradsum.scheduler.coordinator.daemon import run

    host, *others = _choose_hosts(settings, where)
    try:
        return run(
            settings,
            host,
            where.port,
            args.workers or 0,
            args.servers or 0,
            args.once,
            args.port_file,
            (settings.min_workers, settings.max_workers),
            args.journal,
            args.jobs,
            tuple(args.share or ()),
            args.outlive_job,
            args.stand_by,
            list(dict.fromkeys([*args.also_bind, *others])),
            args.min_servers,
        )
    except AddressUnavailable as error:
        if settings.launcher:
            raise
        hint = (
            f"{error.hint}. A launcher starts its own coordinator if it finds none on its machine, "
            "so start this one first"
        )
        raise AddressUnavailable(error.message, hint=hint) from None


def _choose_hosts(settings: Settings, where: Address) -> list[str]:
    """Return the hosts on which a coordinator listens. It announces the first one."""
    is_open = settings.keys and settings.origin("bind") == "default"
    if settings.launcher or (is_loopback(where.host) and not is_open):
        return [where.host]
    from gradsum.deploy.cli.coordinator_hosts import list_outer_hosts, list_reachable_hosts

    if is_open:
        return list_reachable_hosts(os.environ)
    return [where.host, *list_outer_hosts(settings, where)]


def _load_server_settings(args: argparse.Namespace) -> Settings:
    """Load the settings of a process that joins a coordinator and accepts workers."""
    settings = _load(args)
    settings.require("coordinator")
    host = parse_advertised(settings.advertise, settings.port_range).host
    if host and is_unspecified(numeric(host)):
        raise ConfigError(
            f"--advertise {settings.advertise} means all interfaces: no host can connect to that",
            hint="use the address or name by which workers reach this machine",
        )
    return settings


def _follow_selection(settings: Settings, shards: int) -> tuple[Settings, tuple[str, ...]]:
    """Move a server without --bind to addresses that workers can reach, and return them."""
    if settings.origin("bind") != "default":
        return settings, ()
    from gradsum.deploy.service.network import choose_for_spare

    choice = choose_for_spare(settings, os.environ, shards)
    if choice is None:
        return settings, ()
    for line in choice.describe():
        print(printable(line), file=sys.stderr, flush=True)
    return dataclasses.replace(settings, bind=choice.addresses[0]), choice.addresses


def _server(args: argparse.Namespace) -> int:
    _ignore_user_signals()
    settings = _load_server_settings(args)
    _start_log(settings, "[relay]" if args.relay else "[server]")
    from gradsum.proto.shard_limits import choose_layout

    flags = {"relay": args.relay, "once": args.once, "has_port_file": args.port_file is not None}
    layout = choose_layout(settings, args.shards, args.jobs, **flags)
    spread: tuple[str, ...] = ()
    if not args.relay:
        settings, spread = _follow_selection(settings, layout.servers * layout.shards)
    elif settings.site:
        from gradsum.deploy.service.addresses import choose_site_address

        settings = dataclasses.replace(settings, bind=choose_site_address(settings))
    with frozen_imports():
        from gradsum.server.daemon import run

    return run(
        settings,
        layout,
        args.once,
        args.port_file,
        relay=args.relay,
        jobs=args.jobs,
        shard=args.shard,
        outlives_job=args.outlive_job,
        spread=spread,
    )


def _table_server(args: argparse.Namespace) -> int:
    _ignore_user_signals()
    settings = _load_server_settings(args)
    _start_log(settings, "[table-server]")
    settings, _ = _follow_selection(settings, 1)
    with frozen_imports():
        from gradsum.server.tables.daemon import run

    return run(settings, args.memory, args.port_file)


def _require_directories(settings: Settings) -> None:
    """Report a directory that cannot be written once, and not in every child."""
    for name in ("trace", "flight"):
        if (folder := getattr(settings, name)) is not None:
            require_writable(Path(folder), name)


def _uses_hosts(args: argparse.Namespace) -> bool:
    """Return whether a launcher is to start all machines. Refuse the options that need that."""
    if args.hosts is not None or args.hostfile is not None:
        return True
    dependent = {"--server-hosts": args.server_hosts, "--env": args.env, "--python": args.python}
    for flag, value in dependent.items():
        if value:
            raise ConfigError(f"{flag} needs --hosts or --hostfile", hint="add one of them")
    return False


def _run_on_hosts(words: Sequence[str], args: argparse.Namespace) -> int:
    from gradsum.deploy.cli.hosts import describe_job
    from gradsum.deploy.hosts.controller import Controller
    from gradsum.deploy.hosts.variables import choose_forwarded
    from gradsum.deploy.service.worker_environment import without_ranks

    env = {**os.environ, **choose_forwarded(os.environ, args.env)}  # as the machines will see it
    settings = load(vars(args), without_ranks(env))
    return Controller(describe_job(words, args, settings)).run()


def _torchrun(args: argparse.Namespace) -> int:
    from gradsum.deploy.run import accelerate_config
    from gradsum.deploy.run.run import run
    from gradsum.deploy.service.worker_environment import without_ranks

    settings = load(vars(args), without_ranks(os.environ))
    _require_directories(settings)
    words = accelerate_config.apply(args.accelerate_config, args.words)
    return run(words, settings, _child_variables(args, settings), args.verbose)


def _launch(args: argparse.Namespace) -> int:
    with frozen_imports():
        from gradsum.deploy.failover.late_names import ListedLate

    try:
        return _launch_once(copy.copy(args), watches_names=True)
    except ListedLate:
        return _launch_once(args, watches_names=False)


def _launch_once(args: argparse.Namespace, *, watches_names: bool) -> int:
    with frozen_imports():
        from gradsum.deploy.failover.spot_defaults import complete_options
        from gradsum.deploy.launch.command import resolve
        from gradsum.deploy.launch.listed_machines import parse_list
        from gradsum.deploy.launch.options import Launch, is_spare_pod, validate_options
        from gradsum.deploy.launch.run import run
        from gradsum.deploy.service.worker_environment import choose_run_id, layout, without_ranks

    notes = []
    args.may_be_listed = False
    is_short = args.failover is not None and not (args.serve or args.standalone)
    given = load(vars(args), without_ranks(os.environ))
    args.min_workers = given.min_workers or None
    if is_short:
        notes = complete_options(args, parse_list(args.failover, given.coordinator), given)
    elif is_spare_pod(args, os.environ):
        notes = [f"this pod's index is not below --nnodes {args.nnodes}, so it joins the job"]
        args.join = True
        args.nnodes = None
    validate_options(args)
    command = resolve(args.words, module=args.module, no_python=args.no_python)
    where = layout(args.nproc_per_node, args.nnodes, args.node_rank, os.environ)
    if args.standalone and where.launchers > 1:
        raise ConfigError(
            f"--standalone is for one launcher, not {where.launchers}",
            hint="launch with --coordinator, and add --serve or run gradsum coordinator",
        )
    settings = load(vars(args), without_ranks(os.environ))
    _start_log(settings, "[launch]", *_list_overridden_flags(args))
    failover = () if args.failover is None else parse_list(args.failover, settings.coordinator)
    if args.join and not failover:
        settings.require("coordinator")
    _require_directories(settings)
    return run(
        Launch(
            command=tuple(command),
            layout=where,
            settings=settings,
            env=os.environ | _child_variables(args, settings),
            servers=(args.servers or 1) if args.standalone else 0,
            table_servers=settings.table_servers if args.standalone else 0,
            coordinator=None if args.standalone else settings.coordinator,
            min_workers=settings.min_workers,
            max_workers=settings.max_workers,
            max_restarts=args.max_restarts,
            join=args.join,
            job=settings.job,
            unnamed=settings.unnamed,
            run="" if args.join else choose_run_id(where, os.environ),
            master_addr=args.master_addr,
            master_port=args.master_port,
            grace=args.grace,
            start_timeout=settings.connect_timeout,
            unknown=settings.unknown,
            local=settings.local,
            site_settings=settings if settings.site else None,
            relay_shards=args.relay_shards,
            port_range=settings.port_range,
            verbose=args.verbose,
            override_backend=settings.override_backend,
            preload=args.preload,
            leave_exit_code=args.leave_exit_code,
            finished_file=args.finished_file,
            saved_file=args.saved_file,
            unsaved_exit_code=args.unsaved_exit_code,
            waits_for_leader=args.wait_for_leader,
            serve=settings if args.serve else None,
            failover=failover,
            is_short=is_short,
            may_be_listed=args.may_be_listed,
            watches_names=watches_names,
        ),
        *notes,
    )


def _list_overridden_flags(args: argparse.Namespace) -> list[str]:
    """Return a warning for each flag of ``launch`` that is given twice, instead of with a list."""
    return [
        f"only the last {flag} counts; to list several, separate them by commas"
        for flag in ("--failover", "--preload")
        if args.flags.count(flag) > 1
    ]


def _child_variables(args: argparse.Namespace, settings: Settings) -> dict[str, str]:
    """Return the variables that give child processes the same settings.

    Flags are passed as typed; paths are made absolute, wherever they come from, since a child may
    change its working directory.
    """
    given = {o.name: getattr(args, o.name, None) for o in options()}
    given |= {o.name: getattr(settings, o.name) for o in options() if o.kind in PATHS}
    found = {o.variable: given[o.name] for o in options() if given[o.name] is not None}
    texts = {name: "1" if value is True else str(value) for name, value in found.items()}
    return texts | ({CONFIG_VARIABLE: settings.file} if settings.file else {})


def _load_query(args: argparse.Namespace) -> tuple[Settings, str]:
    """Return the settings and the job of a query command, by default the user's local job."""
    from gradsum.deploy.service.local_jobs import find_job

    return find_job(_load(args), args.job or "")


def _status(args: argparse.Namespace) -> int:
    settings, job = _load_query(args)
    from gradsum.deploy.inspect.status import run

    return run(settings, args.timeout, as_json=args.json, job=job)


def _jobs(args: argparse.Namespace) -> int:
    from gradsum.deploy.service.local_jobs import find_service

    settings = find_service(_load(args))
    from gradsum.deploy.inspect.jobs import show

    return show(settings, args.timeout, as_json=args.json, finished=args.finished is not False)


def _stop(args: argparse.Namespace) -> int:
    settings, _ = _load_query(args)
    from gradsum.deploy.inspect.stop import stop

    is_saved = stop(settings, args.job, args.timeout, as_json=args.json, at_once=args.now)
    return 0 if is_saved else UNSAVED


def _top(args: argparse.Namespace) -> int:
    from gradsum.deploy.inspect.top.run import run
    from gradsum.deploy.service.local_jobs import find_job

    given = _load(args)
    settings, job = find_job(given, args.job or "", wait=args.timeout)
    return run(
        settings,
        args.timeout,
        args.interval,
        once=args.once,
        as_json=args.json,
        job=job,
        standalone=given.coordinator is None and not job,
    )


def _tune(args: argparse.Namespace) -> int:
    from gradsum.deploy.inspect.tune import run, show

    if args.file is not None:
        return show(args.file, as_json=args.json)
    settings, job = _load_query(args)
    return run(settings, args.timeout, as_json=args.json, job=job)


def _doctor_device(args: argparse.Namespace) -> int:
    flags = {"config": "--config"} | {option.name: option.flag for option in options()}
    if given := [flag for name, flag in flags.items() if getattr(args, name, None) is not None]:
        raise ConfigError(
            f"--device cannot be combined with {', '.join(given)}",
            hint="it runs a job of its own with the default settings",
        )
    from gradsum.deploy.inspect.device.run import run

    return run(args.deadline or DEVICE_DEADLINE, as_json=args.json)


def _doctor(args: argparse.Namespace) -> int:
    if args.device:
        return _doctor_device(args)
    if args.deadline is not None:
        raise ConfigError("--deadline needs --device", hint="the other checks have --timeout")
    if args.flight is not None:
        from gradsum.deploy.inspect.flight import run as analyze

        folder = args.flight or _load(args, flight=None).flight or default_folder()
        return analyze(typed(folder), as_json=args.json)
    from gradsum.deploy.inspect.doctor import run

    return run(_load(args), args.timeout, as_json=args.json)


def _bench(args: argparse.Namespace) -> int:
    from gradsum.deploy.inspect.bench.run import run

    return run(args)


def _plan(args: argparse.Namespace) -> int:
    from gradsum.deploy.plan.run import run

    return run(args)


def _trace(args: argparse.Namespace) -> int:
    from gradsum.deploy.inspect.trace import merge

    return merge(args.folder, args.out, as_json=args.json)


def _keygen(args: argparse.Namespace) -> int:
    from gradsum.proto.transport.keys import ROLES, generate

    made = generate(args.folder, args.role or ROLES)
    files = [str(path) for path in made]
    print(json.dumps({"files": files}) if args.json else "\n".join(files))
    return 0


def _completion(args: argparse.Namespace) -> int:
    from gradsum.deploy.cli.completion import create_script

    print(create_script(args.shell))
    return 0


def _man(args: argparse.Namespace) -> int:
    from gradsum.deploy.cli.man_page import create_page

    print(create_page(), end="")
    return 0


def _files(args: argparse.Namespace) -> int:
    from gradsum.deploy.files.run import run

    return run(args.name)


def _version(args: argparse.Namespace) -> int:
    version = __version__
    print(json.dumps({"gradsum": version}) if args.json else f"gradsum {version}")
    return 0


_COMMANDS: Mapping[str, Callable[[argparse.Namespace], int]] = MappingProxyType(
    {
        "coordinator": _coordinator,
        "server": _server,
        "table-server": _table_server,
        "run": _torchrun,
        "launch": _launch,
        "status": _status,
        "top": _top,
        "jobs": _jobs,
        "stop": _stop,
        "tune": _tune,
        "doctor": _doctor,
        "bench": _bench,
        "plan": _plan,
        "trace": _trace,
        "keygen": _keygen,
        "completion": _completion,
        "man": _man,
        "files": _files,
        "version": _version,
    }
)
