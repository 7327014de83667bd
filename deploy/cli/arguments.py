"""The options of every ``gradsum`` command.

``-`` and ``_`` are equivalent in long options. Options that are settings come from the settings
table and stay strings here: ``config.load`` converts them, so that a flag, a variable and a file
with the same invalid value give the same error.
"""

from __future__ import annotations

import argparse
import difflib
import subprocess
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

from gradsum import __version__
from gradsum.proto.address import DEFAULT_PORT as DEFAULT_PORT
from gradsum.settings.stray_words import explain_split_value, explain_switch_value, read_flag
from gradsum.settings.table import options
from gradsum.settings.values import Kind, automatic, count, seconds, size, split_list
from gradsum.system.paths import typed

DEVICE_DEADLINE = 240.0
_LAZY_COMMANDS = ("bench", "plan")
"""Commands whose options are defined in their own module, which is imported only for them."""
_TORCHRUN_ONLY = ("--rdzv", "--tee", "--redirects", "--log-dir", "--log_dir", "--monitor")

OVERVIEW: Final = """\
gradsum sums the gradients of PyTorch training jobs. Two commands start a job:

gradsum run replaces torchrun, and speeds up a script that needs no edit. If a
worker fails, the job ends, or all workers start again (--max-restarts).

gradsum launch is gradsum's own launcher. With a few edits to the script, the
job keeps training when it loses a machine (--failover or --min-workers).

For an example, see gradsum run --help or gradsum launch --help."""

_RUN_EXAMPLE: Final = """\
All other options are torchrun's, and torchrun --help lists them.

Example: two machines with eight GPUs each. If ssh reaches them:

  gradsum run --hosts gpu1,gpu2 train.py

Otherwise run gradsum keygen keys once, and copy that directory to both.
Set NODE=0 on 10.0.0.1 and NODE=1 on the other:

  gradsum run --nnodes 2 --node-rank $NODE --master-addr 10.0.0.1 \\
      --nproc-per-node 8 --keys keys train.py"""

_LAUNCH_EXAMPLE: Final = """\
Example: three machines with eight GPUs each, of which any one may be lost.
Prepare the script as in docs/spot.md. Run gradsum keygen keys once, and copy
that directory to all machines. Then run the same command on each:

  gradsum launch --failover 10.0.0.1,10.0.0.2,10.0.0.3 --keys keys \\
      --nproc-per-node 8 -- python train.py"""

LOGGING = ("log_level", "log_format")
LIVENESS = ("heartbeat", "suspect", "lease")
FLOW = (
    "transport",
    "schedule",
    "slice_bytes",
    "credit_bytes",
    "skew_bytes",
    "pack_bytes",
    "park_bytes",
)
DATA_PLANE = ("encrypt", "cipher", "condense", "connections", "io_threads", "payload_threads")
TUNING = ("tune", "tune_file", "probe_links")
LIMITS = ("max_tensors", "max_job_bytes")
ELASTIC = ("evict_after", "min_workers_wait")
STALLS = ("stall_warning", "stall_timeout", *ELASTIC)
MONITORING = ("http", "http_token")
DAEMON = (
    "keys",
    "insecure",
    "deterministic",
    *FLOW,
    *LIMITS,
    *LIVENESS,
    "start_timeout",
    "connect_timeout",
    "shutdown_timeout",
    "flight",
    *LOGGING,
)
WORKER = (
    "collectives",
    "gather_cache_bytes",
    "local",
    "checksum",
    *DATA_PLANE,
    "compression",
    "divide_last",
    "nonblocking",
    "deterministic",
    "nan_guard",
    "differentiable",
    "drift",
    "strict",
    "survivor_saves",
    "share_gradients",
    "table_servers",
    *FLOW,
    *LIMITS,
    *LIVENESS,
    "start_timeout",
    "connect_timeout",
    *STALLS,
    "request_timeout",
    "shutdown_timeout",
    "trace",
    "flight",
    *LOGGING,
)


class _Switch(argparse.BooleanOptionalAction):
    """``--name`` and ``--no-name``. The base class ignores their aliases with underscores."""

    def __call__(
        self, parser: Any, namespace: Any, values: Any, option_string: str | None = None
    ) -> None:
        super().__call__(parser, namespace, values, read_flag(option_string or ""))


def add_settings(parser: argparse.ArgumentParser, names: Sequence[str]) -> None:
    """Add a flag for each named setting. A flag that is omitted parses as None."""
    group = parser.add_argument_group(
        "settings", "can also be set as GRADSUM_<NAME> or in gradsum.toml"
    )
    group.add_argument("--config", metavar="FILE", help="TOML file with settings")
    _add_flags(group, names)


def _add_flags(group: argparse._ActionsContainer, names: Sequence[str]) -> None:
    for option in options():
        if option.name not in names:
            continue
        text = option.doc.replace("%", "%%")
        if option.kind.metavar == "BOOL" and option.default is not False:
            group.add_argument(option.flag, action=_Switch, help=text)
        elif option.kind.metavar == "BOOL":
            group.add_argument(option.flag, action="store_const", const=True, help=text)
        else:
            is_explained = option.default is None or "; default: " in text
            shown = "" if is_explained else f" (default {option.default})"
            group.add_argument(option.flag, metavar=option.kind.metavar, help=text + shown)


def checked(kind: Kind) -> Callable[[str], object]:
    """Return an argparse ``type`` function that parses and validates values of ``kind``."""

    def read(text: str) -> object:
        try:
            return kind.read(text)
        except ValueError, TypeError, OverflowError:
            raise argparse.ArgumentTypeError(f"{text!r} is not {kind.allowed}") from None

    return read


def add_elastic(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--min-workers",
        type=checked(count(1)),
        metavar="N",
        help="keep training while at least N workers remain, and admit new ones "
        "(default: losing a worker fails the job)",
    )
    parser.add_argument(
        "--max-workers",
        type=checked(count(1)),
        metavar="N",
        help="maximum number of workers in an elastic job (default: the initial number)",
    )


def add_jobs(parser: argparse.ArgumentParser, text: str) -> None:
    parser.add_argument("--jobs", type=checked(count(1)), default=0, metavar="J", help=text)


def add_share(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--share",
        type=_share,
        action="append",
        metavar="JOB=WEIGHT",
        help="a job's relative share of server bandwidth (default 1); * is a wildcard; "
        "repeatable, the first match wins",
    )


def _share(text: str) -> tuple[str, float]:
    job, _, weight = text.rpartition("=")
    try:
        share = float(weight)
    except ValueError:
        share = 0.0
    if not job or not 0.01 <= share <= 100:
        allowed = "JOB=WEIGHT with a weight from 0.01 to 100, such as ann=3"
        raise argparse.ArgumentTypeError(f"{text!r} is not {allowed}")
    return job, share


def add_job(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--job", metavar="NAME", help="name of a job, if the service runs several")


def add_json(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--json", action="store_true", help="print JSON")


def parse(words: Sequence[str], after_dashes: Sequence[str] = ()) -> argparse.Namespace:
    """Parse the command line. If it is invalid, print the usage and exit with code 2.

    ``after_dashes`` is what follows the first ``--`` of ``launch``.
    """
    if words[:1] == ["help"]:
        words = [*words[1:2], "--help"]
    parser, parsers = _parsers(lambda name: name not in _LAZY_COMMANDS or [name] == list(words[:1]))
    if not words:
        parser.print_help(sys.stderr)
        parser.exit(2)
    if not words[0].startswith("-") and words[0] not in _COMMANDS:
        names = ", ".join(_COMMANDS)
        parser.error(f"no command {words[0]!r}{_suggest(words[0], _COMMANDS)} (commands: {names})")
    if words[0] == "run":
        from gradsum.deploy.run.agent import split_arguments

        own, others = split_arguments(words[1:], parsers["run"])
        args = parser.parse_args(["run", *own])
        args.words = others
        return args
    args, unknown = parser.parse_known_args(words)
    command = getattr(args, "words", [])
    given = words[1 : len(words) - len(command)]
    if command and after_dashes:
        command = [*command, "--", *after_dashes]
    known = parsers[args.command]._option_string_actions
    switches = [flag for flag, action in known.items() if action.nargs == 0]
    if args.command == "launch":
        args.flags = [read_flag(word) for word in given if word.startswith("--")]
    if unknown or command:
        cause = explain_switch_value(given, command, switches)
        if cause := cause or ("" if unknown else explain_split_value(given, command)):
            parsers[args.command].error(cause)
    if unknown:
        sub = parsers[args.command]
        suggestion = _suggest(unknown[0], sub._option_string_actions)
        if args.command == "launch" and unknown[0].startswith(_TORCHRUN_ONLY):
            suggestion = "; gradsum run takes torchrun's options, and launch meets at --coordinator"
        sub.error(f"unrecognized arguments: {' '.join(unknown)}{suggestion}")
    return args


def list_own_words(words: Sequence[str]) -> list[str]:
    """Return the options of a valid ``run`` or ``launch``, without torchrun's and the script's."""
    parser = _parsers(lambda name: name == words[0])[1][words[0]]
    if words[0] == "run":
        from gradsum.deploy.run.agent import split_arguments

        return split_arguments(words[1:], parser)[0]
    command = parser.parse_args(words[1:]).words
    return list(words[1 : len(words) - len(command)])


def create_parsers() -> tuple[argparse.ArgumentParser, Mapping[str, argparse.ArgumentParser]]:
    """Return the top-level parser, and the parsers of all commands with all of their options."""
    return _parsers(lambda name: True)


def _parsers(
    complete: Callable[[str], bool],
) -> tuple[argparse.ArgumentParser, dict[str, argparse.ArgumentParser]]:
    """Build the top-level parser and one parser per command.

    Args:
        complete: returns whether to add the options of the named command.
    """
    parser = argparse.ArgumentParser(
        prog="gradsum",
        description=OVERVIEW,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.add_argument("--version", action="version", version=f"gradsum {__version__}")
    commands = parser.add_subparsers(
        title="commands", dest="command", required=True, metavar="COMMAND"
    )
    parsers = {}
    for name, (text, add_options) in _COMMANDS.items():
        sub = commands.add_parser(name, help=text, description=text, allow_abbrev=False)
        if complete(name):
            add_options(sub)
        _alias(sub)
        parsers[name] = sub
    return parser, parsers


def _suggest(word: str, known: Iterable[str]) -> str:
    """Return a "did you mean" suffix for a misspelled or abbreviated command or option, or ""."""
    plain = word.partition("=")[0].lower().replace("_", "-")
    plain = "--nproc" if plain in ("-n", "-np") else plain  # as in mpirun and horovodrun
    names = [name for name in known if "_" not in name]
    longer = [name for name in names if len(plain) > 2 and name.startswith(plain)]
    close = longer or difflib.get_close_matches(plain, names, n=1, cutoff=0.7)
    return f"; did you mean {' or '.join(close)}?" if close else ""


def _alias(parser: argparse.ArgumentParser) -> None:
    """Accept --a_b for --a-b, as torchrun does, and show only the latter in --help."""
    known = parser._option_string_actions
    for text, action in list(known.items()):
        if text.startswith("--"):
            known.setdefault("--" + text[2:].replace("-", "_"), action)


def _add_exit_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--once", action="store_true", help="exit after the first job")
    parser.add_argument(
        "--outlive-job",
        action="store_true",
        help="on SIGTERM, exit only when the running job has ended, so that its workers can save",
    )


def _coordinator_options(parser: argparse.ArgumentParser) -> None:
    number = checked(count(1))
    parser.add_argument(
        "--bind",
        metavar="HOST:PORT",
        help=f"address to listen on; port 0: any free one (default: port {DEFAULT_PORT} of all of "
        "this machine's addresses with --keys, and else of 127.0.0.1)",
    )
    parser.add_argument(
        "--workers",
        type=number,
        metavar="N",
        help="run one job of exactly N workers at a time; with --jobs, the most workers of a job "
        "(default: jobs of any size)",
    )
    parser.add_argument(
        "--servers",
        type=number,
        metavar="K",
        help="number of servers that a job waits for (default: it starts on those that exist)",
    )
    parser.add_argument(
        "--min-servers",
        type=number,
        default=0,
        metavar="N",
        help="start a job with N servers if the others have not come within a lease; they get "
        "their share when they do (default: wait for all of --servers)",
    )
    add_elastic(parser)
    add_share(parser)
    add_jobs(parser, "run at most J jobs at once (default: any number, or one with --workers)")
    parser.add_argument(
        "--journal",
        type=typed,
        metavar="FILE",
        help="store the coordinator's state in FILE; a coordinator restarted with the same file, "
        "after a crash or SIGTERM, resumes the running job (default: a file in the user's state "
        "directory, unless the port is 0)",
    )
    _add_exit_options(parser)
    parser.add_argument(
        "--port-file", type=typed, metavar="FILE", help="write the address to FILE as HOST:PORT"
    )
    parser.add_argument(
        "--stand-by",
        action="store_true",
        help="set by gradsum launch --failover: run the job only if this machine is elected",
    )
    parser.add_argument(
        "--also-bind",
        action="append",
        default=[],
        metavar="HOST",
        help="set by launchers: a further address to listen on",
    )
    add_settings(parser, (*TUNING, *DAEMON, *STALLS, "reclaim_after", *MONITORING))


def _server_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--shards",
        type=checked(automatic(count(1))),
        default=0,
        metavar="S",
        help="run S server processes, or S relay processes; auto: choose from the core count "
        "(default: one server, which starts processes as its jobs and cores allow)",
    )
    parser.add_argument(
        "--shard",
        type=checked(count(0)),
        metavar="I",
        help="with --relay: run only process I of the S relay processes, from 0",
    )
    add_jobs(parser, "serve at most J jobs at once (default: any number; with --shards, one)")
    parser.add_argument(
        "--relay",
        action="store_true",
        help="sum the pushes of this machine's workers, and pass one copy on to the servers "
        "(gradsum launch starts such a server itself)",
    )
    _add_exit_options(parser)
    parser.add_argument(
        "--port-file",
        type=typed,
        metavar="FILE",
        help="write the address to FILE as HOST:PORT; the server is then one process",
    )
    names = ("coordinator", "bind", "advertise", "port_range", "trace", *DAEMON, *MONITORING)
    add_settings(parser, (*names, *DATA_PLANE, "drain_timeout", "site"))


def _table_server_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--memory",
        type=checked(size(1)),
        metavar="SIZE",
        help="memory for tables and their optimizer state, such as 64G (default: 80%% of the "
        "memory that is available at the start)",
    )
    parser.add_argument(
        "--port-file", type=typed, metavar="FILE", help="write the address to FILE as HOST:PORT"
    )
    network = ("coordinator", "bind", "advertise", "port_range", "keys", "insecure", "encrypt")
    drain = ("drain_timeout", "stall_timeout")
    add_settings(parser, (*network, "cipher", "checksum", *LIVENESS, *LOGGING, *drain))


def _parse_modules(text: str) -> tuple[str, ...]:
    names = tuple(split_list(text))
    if not all(part.isidentifier() for name in names for part in name.split(".")):
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a list of module names, such as peft,gradsum.torch"
        )
    return names


def _count_workers(text: str) -> object:
    if text not in ("auto", "gpu", "cpu"):
        return checked(count(1))(text)
    # In a process of its own, since the launcher must stay small and without threads.
    script = f"import torch.distributed.run as r; print(r.determine_local_world_size({text!r}))"
    done = subprocess.run(
        [sys.executable, "-P", "-c", script], capture_output=True, text=True, timeout=600
    )
    if done.returncode:
        cause = done.stderr.strip().rpartition("\n")[2]
        raise argparse.ArgumentTypeError(f"torch cannot count {text!r}: {cause}")
    return int(done.stdout.split()[-1])


def _count_nodes(text: str) -> object:
    if ":" in text:
        raise argparse.ArgumentTypeError(
            f"{text!r} is a range: use gradsum run, which restarts the workers as torchrun does, "
            "or --min-workers and --max-workers for an elastic job"
        )
    return checked(count(1))(text)


def _add_hosts(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("hosts", "start the job on all machines, over ssh")
    either = group.add_mutually_exclusive_group()
    either.add_argument(
        "--hosts",
        metavar="HOSTS",
        help="comma-separated training machines, as [USER@]HOST[:RANKS]; default ranks: one for "
        "each GPU",
    )
    either.add_argument(
        "--hostfile",
        type=typed,
        metavar="FILE",
        help="the same from a file of Horovod, DeepSpeed or BytePS",
    )
    group.add_argument(
        "--server-hosts", metavar="HOSTS", help="comma-separated CPU machines, which run servers"
    )
    group.add_argument(
        "--env",
        action="append",
        default=[],
        metavar="NAME",
        help="pass this variable to all machines, besides those of gradsum, NCCL, torch and "
        "Python's path; also NAME=VALUE; repeatable",
    )
    group.add_argument(
        "--python", metavar="FILE", help="interpreter on all machines (default: this command's)"
    )


def _run_options(parser: argparse.ArgumentParser) -> None:
    parser.usage = "gradsum run [options] [torchrun's options] train.py [arguments]"
    parser.epilog = _RUN_EXAMPLE
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    checks = ("compare", "compare_all", "verify")
    _add_flags(parser, ("keys", "insecure", *checks, "collectives", "divide_last"))
    parser.add_argument("--verbose", action="store_true", help="also show the log of the service")
    parser.add_argument(
        "--accelerate-config",
        metavar="FILE",
        help="apply this configuration file as accelerate launch does; torchrun's options win",
    )
    parser.add_argument("words", nargs=argparse.REMAINDER, metavar="command", help="script to run")
    _add_hosts(parser)
    network = ("coordinator", "bind", "advertise", "port_range", "site", "encrypt", *MONITORING)
    results = ("deterministic",)
    traffic = ("condense", "connections", "gather_cache_bytes", "local")
    speed = ("nonblocking", "payload_threads", "probe_links")
    add_settings(parser, (*network, *traffic, *speed, *results, "lease", "trace", "log_level"))


def _launch_options(parser: argparse.ArgumentParser) -> None:
    number, index, port = checked(count(1)), checked(count(0)), checked(count(1))
    parser.usage = "gradsum launch [options] -- python train.py [arguments]"
    parser.epilog = _LAUNCH_EXAMPLE
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    add = parser.add_argument
    add(
        "--standalone",
        action="store_true",
        help="start a coordinator and servers on this machine, for this job only; also starts "
        "--table-servers table servers",
    )
    add(
        "--serve",
        action="store_true",
        help="start servers on this machine and, on node 0, the coordinator at --coordinator",
    )
    add(
        "--failover",
        metavar="HOSTS",
        help="comma-separated machines, as HOST or HOST:PORT, of which the first living one runs "
        "the coordinator; the job restarts by itself when that one is lost. Without --serve, it "
        "implies that flag, --nnodes, --node-rank, --min-workers and --max-restarts",
    )
    add(
        "--nproc-per-node",
        type=_count_workers,
        default=1,
        metavar="P",
        help="number of workers on this machine, or auto (default 1)",
    )
    add(
        "--nnodes",
        type=_count_nodes,
        metavar="N",
        help="number of launchers (default 1, or Slurm's)",
    )
    add("--node-rank", type=index, metavar="R", help="rank of this launcher, from 0")
    _add_flags(parser, ("coordinator", "keys", "override_backend"))
    add_elastic(parser)
    add(
        "--max-restarts",
        type=index,
        default=0,
        metavar="N",
        help="restart failed workers and servers, up to N times in total, while the job runs",
    )
    add(
        "--preload",
        type=_parse_modules,
        default=(),
        metavar="MODULES",
        help="import torch and these comma-separated modules before the script, and only once: "
        "restarted workers are forked",
    )
    add("--join", action="store_true", help="join a running elastic job, taking free ranks")
    add(
        "--servers", type=number, metavar="K", help="servers to start with --standalone (default 1)"
    )
    add(
        "--relay-shards",
        type=checked(automatic(count(1))),
        default=1,
        metavar="S",
        help="number of relay processes, or auto to choose from the core count (default 1)",
    )
    add("--master-addr", metavar="HOST", help="MASTER_ADDR for torch.distributed")
    add("--master-port", type=port, metavar="PORT", help="MASTER_PORT for torch.distributed")
    add("-m", "--module", action="store_true", help="the command is a Python module")
    add("--no-python", action="store_true", help="the command is a program, not a Python script")
    add(
        "--grace",
        type=checked(seconds()),
        metavar="SECONDS",
        help="time between SIGTERM and SIGKILL (default: 30, but up to stall_timeout for workers "
        "that drain or save)",
    )
    add(
        "--leave-exit-code",
        type=checked(count(0, 255)),
        default=143,
        metavar="N",
        help="exit code if the workers have left an elastic job before its end (default 143)",
    )
    add(
        "--finished-file",
        type=typed,
        metavar="FILE",
        help="create FILE if the workers have run the script to its end",
    )
    add(
        "--saved-file",
        type=typed,
        metavar="FILE",
        help="the same, but in an elastic job only on the machine that leads at the end",
    )
    add(
        "--wait-for-leader",
        action="store_true",
        help="finish only when the command of rank 0 has exited with 0; an elastic job always "
        "waits for its leader. Pass it on all machines",
    )
    add(
        "--unsaved-exit-code",
        type=checked(count(0, 255)),
        metavar="N",
        help="exit code, 1 to 255, if the leader fails after the last step (default: the script's)",
    )
    add("-v", "--verbose", action="store_true", help="also show the log of coordinator and servers")
    add("words", nargs=argparse.REMAINDER, metavar="command", help="command to run")
    _add_hosts(parser)
    names = ("job", "bind", "advertise", "insecure", "port_range", "site")
    add_settings(parser, (*names, *TUNING, *WORKER, *MONITORING))


SHORTEST_INTERVAL: Final = 0.1
"""Minimum polling interval in seconds, which limits the load on the coordinator."""


def add_status(parser: argparse.ArgumentParser) -> None:
    add_json(parser)
    _add_timeout(parser, "the coordinator's reply")
    add_settings(parser, ("coordinator", "keys"))


def _add_timeout(parser: argparse.ArgumentParser, limited: str) -> None:
    parser.add_argument(
        "--timeout",
        type=checked(seconds()),
        default=5.0,
        metavar="SECONDS",
        help=f"timeout for {limited} (default 5)",
    )


def add_job_status(parser: argparse.ArgumentParser) -> None:
    add_job(parser)
    add_status(parser)


def add_stop(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("job", metavar="JOB", help="name of the job, as gradsum jobs shows it")
    parser.add_argument(
        "--now", action="store_true", help="do not wait for a step boundary at which to save"
    )
    add_status(parser)


def add_top(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--interval",
        type=_interval,
        default=1.0,
        metavar="SECONDS",
        help=f"refresh interval (default 1, at least {SHORTEST_INTERVAL:g})",
    )
    parser.add_argument("--once", action="store_true", help="print one snapshot and exit")
    add_job_status(parser)


def _interval(text: str) -> object:
    value = checked(seconds())(text)
    if isinstance(value, float) and value < SHORTEST_INTERVAL:
        raise argparse.ArgumentTypeError(
            f"the interval {text!r} is less than {SHORTEST_INTERVAL:g} seconds"
        )
    return value


def add_tune(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--file",
        type=typed,
        metavar="FILE",
        help="show the contents of a tune_file; does not contact the coordinator",
    )
    add_job_status(parser)


def add_doctor(parser: argparse.ArgumentParser) -> None:
    add_json(parser)
    _add_timeout(parser, "each check of another host")
    parser.add_argument(
        "--device",
        action="store_true",
        help="train with the main front ends on this machine's accelerators and on its CPU, and "
        "report differences, host synchronizations and copy bandwidth",
    )
    parser.add_argument(
        "--deadline",
        type=checked(seconds()),
        metavar="SECONDS",
        help=f"time limit of --device (default {DEVICE_DEADLINE:g})",
    )
    parser.add_argument(
        "--flight",
        nargs="?",
        const="",
        metavar="DIR",
        help="analyze the flight records in DIR and report which ranks were missing (default: the "
        "flight setting)",
    )
    names = ("coordinator", "bind", "keys", "insecure", *TUNING, *WORKER)
    add_settings(parser, [name for name in names if name != "flight"])


def _bench_options(parser: argparse.ArgumentParser) -> None:
    from gradsum.deploy.inspect.bench.run import add_arguments

    add_arguments(parser)


def _plan_options(parser: argparse.ArgumentParser) -> None:
    from gradsum.deploy.plan.options import add_arguments

    add_arguments(parser)


def _trace_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("action", choices=["merge"], help="merge: combine all files into one timeline for Perfetto")
    add("folder", type=typed, metavar="DIR", help="directory that GRADSUM_TRACE was set to")
    add("--out", type=typed, metavar="FILE", help="file to write (default DIR/timeline.json)")
    add_json(parser)


def _jobs_options(parser: argparse.ArgumentParser) -> None:
    add_status(parser)
    parser.add_argument(
        "--finished",
        action=_Switch,
        help="also list recently finished jobs (the default)",
    )


def _keygen_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "folder", type=typed, metavar="DIR", help="output directory; created with owner-only access"
    )
    parser.add_argument(
        "--role",
        action="append",
        choices=("coordinator", "server", "worker", "admin"),
        help="make keys for this role only; repeatable (default: all four roles)",
    )
    add_json(parser)


def _completion_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("shell", choices=("bash", "zsh", "fish"), help="target shell")


def _man_options(parser: argparse.ArgumentParser) -> None:
    """Add nothing: ``gradsum man`` takes no options."""


def _files_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "name", metavar="NAME", help="container, grafana, kubernetes, slurm, systemd or skypilot"
    )


_COMMANDS: dict[str, tuple[str, Callable[[argparse.ArgumentParser], None]]] = {
    "run": ("Run a script as torchrun does, and sum its gradients in a service.", _run_options),
    "launch": ("Start the workers of a job, which can survive lost machines.", _launch_options),
    "keygen": ("Create the keys of a service.", _keygen_options),
    "coordinator": ("Run the coordinator of a service.", _coordinator_options),
    "server": ("Run summation servers that join a coordinator.", _server_options),
    "table-server": ("Run a server that hosts embedding tables.", _table_server_options),
    "status": ("Show the state of a running service.", add_job_status),
    "jobs": ("List the jobs of a service.", _jobs_options),
    "stop": ("Save and stop a running job.", add_stop),
    "top": ("Monitor a job's step times, throughput and stragglers.", add_top),
    "tune": ("Show the settings that tuning has tried, and the best one.", add_tune),
    "doctor": ("Check this machine, the settings and the network.", add_doctor),
    "bench": ("Measure the speed of the service, with every sum checked.", _bench_options),
    "plan": ("Estimate the speedup of a job, or how many CPU machines it needs.", _plan_options),
    "trace": ("Merge timelines that GRADSUM_TRACE has written.", _trace_options),
    "completion": ("Print a shell completion script.", _completion_options),
    "man": ("Print the manual page gradsum(1).", _man_options),
    "files": ("Copy deployment templates or the Grafana dashboard.", _files_options),
    "version": ("Show gradsum's version.", add_json),
}
