"""``gradsum doctor``: checks this machine, the settings, and the connections to a running service.

Each check is a small function that yields findings. It reports problems instead of raising, changes
nothing, and uses a timeout for all network access. The exit code is 1 if any finding is a failure.
"""

from __future__ import annotations

import contextlib
import importlib.metadata
import json
import os
import resource
import sys
import time
from collections.abc import Callable, Container, Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import zmq

from gradsum.deploy.inspect import tcp_advice
from gradsum.deploy.inspect.status import columns, summarize_pool
from gradsum.deploy.progress import Progress
from gradsum.deploy.service.queries import ask
from gradsum.deploy.terminal_text import format_count, paint, printable, use_color
from gradsum.errors import ConfigError, GradsumError, Unreachable, UsageError
from gradsum.proto import kernels
from gradsum.proto.address import (
    Address,
    check_bind_address,
    is_loopback,
    is_unspecified,
    parse_address,
    parse_addresses,
)
from gradsum.proto.ciphers import list_ciphers
from gradsum.proto.shm.shared_memory import SharedMemory
from gradsum.proto.transport.client import NoReply
from gradsum.proto.transport.keys import ROLES, keys_of
from gradsum.proto.transport.ports import free_port, reachable
from gradsum.proto.transport.slow_paths import find_slow_path, uses_native_aegis
from gradsum.proto.transport.sockets import resolve
from gradsum.ranges import format_bytes, format_ranges
from gradsum.scheduler.links.tcp_ceilings import Ceiling
from gradsum.settings.table import Settings
from gradsum.system import machine_limits, open_files, tcp_limits
from gradsum.worker.network.flows import choose_connections, count_nccl_sockets

OK, WARN, FAIL = "ok", "warn", "fail"
STYLE = {OK: "green", WARN: "yellow", FAIL: "red"}
_PACKAGES = (
    "gradsum",
    "torch",
    "pyzmq",
    "numpy",
    "msgpack",
    "uvloop",
    "psutil",
    "cryptography",
    "webencodings",
    "shtab",
    "argparse-manpage",
)
_MIB = 1 << 20
_WANTED_FILES = 1024  # open files; a daemon needs two for each worker
_WANTED_MEMORY = 512 * _MIB  # bytes; a server holds one copy of the tensors that it sums
_WANTED_SHM = 64 * _MIB  # bytes in /dev/shm, through which torch's DataLoader passes batches
_TIMED_HOSTS = 4  # hosts to which the round trip is measured


class Finding(NamedTuple):
    """The result of one ``gradsum doctor`` check.

    Attributes:
        level: ok, warn or fail.
        hint: how to solve the problem.
    """

    name: str
    level: str
    text: str
    hint: str = ""


class CheckContext(NamedTuple):
    """The inputs shared by all ``gradsum doctor`` checks.

    Attributes:
        timeout: seconds for each network access.
    """

    settings: Settings
    timeout: float


def run(settings: Settings, timeout: float, *, as_json: bool) -> int:
    """Run all checks, and print the findings and the settings. Returns 1 if a finding is a
    failure."""
    found = examine(CheckContext(settings, timeout))
    rows = [(name, _shown(value), origin, doc) for name, value, origin, doc in settings.table()]
    if as_json:
        keys = ("name", "value", "origin", "doc")
        table = [dict(zip(keys, row, strict=True)) for row in settings.table()]
        print(json.dumps({"checks": [f._asdict() for f in found], "settings": table}, indent=2))
    else:
        _print_findings(found)
        print()
        print("\n".join(columns(("setting", "value", "from", "meaning"), rows)))
        problems = [finding for finding in found if finding.level != OK]
        if problems and sys.stdout.isatty():  # the settings have pushed them off the screen
            print()
            _print_findings(problems)
    return int(any(finding.level == FAIL for finding in found))


def _print_findings(findings: list[Finding]) -> None:
    color = use_color(sys.stdout)
    for finding in findings:
        level = paint(f"{finding.level:4}", STYLE[finding.level], color=color)
        print(f"{level}  {printable(finding.name)}: {printable(finding.text)}")
        if finding.hint and finding.level != OK:
            print(f"      hint: {printable(finding.hint)}")


def examine(context: CheckContext) -> list[Finding]:
    """Run all checks and return their findings in order."""
    found: list[Finding] = []
    with Progress("checking") as progress:
        for check in CHECKS:
            progress.text = f"checking {check.__name__.strip('_').replace('_', ' ')}"
            found += check(context)
    return found


def _shown(value: Any) -> str:
    return "-" if value is None else str(value)


def _python(context: CheckContext) -> Iterator[Finding]:
    version = ".".join(map(str, sys.version_info[:3]))
    yield Finding("python", OK, f"{version} ({sys.executable})")


def _packages(context: CheckContext) -> Iterator[Finding]:
    """Report the installed package versions without importing the packages."""
    for name in _PACKAGES:
        try:
            yield Finding(name, OK, importlib.metadata.version(name))
        except importlib.metadata.PackageNotFoundError:
            level = WARN if name == "torch" else FAIL  # servers run without it
            yield Finding(name, level, "not installed", f"pip install {name}")
    yield Finding("libzmq", OK, zmq.zmq_version())


def _kernels(context: CheckContext) -> Iterator[Finding]:
    if kernels.native is not None:
        yield Finding("kernels", OK, f"C with {kernels.native.INSTRUCTIONS}")
        return
    text = f"numpy, which sums 16-bit floats several times slower: {kernels.unavailable}"
    yield Finding("kernels", WARN, text, kernels.find_remedy())


def _transfers(context: CheckContext) -> Iterator[Finding]:
    cipher = context.settings.cipher
    try:
        list_ciphers(cipher)
    except ConfigError as error:
        yield Finding("transfers", FAIL, error.message, error.hint or "")
        return
    if found := find_slow_path(cipher):
        yield Finding("transfers", WARN, *found)
    else:
        name = "AEGIS" if uses_native_aegis(cipher) else "AES-GCM"
        yield Finding("transfers", OK, f"sent, received and encrypted by {name} without the GIL")


def _cores(context: CheckContext) -> Iterator[Finding]:
    yield Finding("cores", OK, f"{machine_limits.cores():g} usable of {os.cpu_count() or 1}")


def _memory(context: CheckContext) -> Iterator[Finding]:
    memory = machine_limits.memory()
    level = OK if memory.available >= _WANTED_MEMORY else WARN
    text = f"{format_bytes(memory.available)} available of {format_bytes(memory.total)}"
    yield Finding("memory", level, text, "a server holds one copy of the tensors it sums")


def _files(context: CheckContext) -> Iterator[Finding]:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    level = OK if soft >= _WANTED_FILES or soft == resource.RLIM_INFINITY else WARN
    most = (open_files.allowed() - open_files.OTHERS) // 2
    text = f"ulimit -n {soft} (hard {hard}, enough for {most} workers)"
    yield Finding("open files", level, text, f"ulimit -n {_WANTED_FILES} or more")
    if warning := open_files.limit_warning(context.settings.world_size or 1):
        yield Finding("open files", FAIL, warning)


def _shared_memory(context: CheckContext) -> Iterator[Finding]:
    """Check that the shared memory transport works and that /dev/shm has space for DataLoader."""
    memory = SharedMemory(wanted=True)
    shared = bool(memory.offer()[0])
    memory.close()
    text = "available" if shared else "not available: processes on this host use TCP"
    yield Finding("shared memory", OK if shared else WARN, text, "allow memfd_create and /proc")
    try:
        found = os.statvfs("/dev/shm")
    except OSError as error:
        text, hint = f"/dev/shm: {error.strerror}", "mount a tmpfs there"
        yield Finding("shared memory", WARN, text, hint)
        return
    free = found.f_bavail * found.f_frsize
    level = OK if free >= _WANTED_SHM else WARN
    yield Finding(
        "shared memory",
        level,
        f"{format_bytes(free)} free in /dev/shm",
        "containers: --shm-size 1g",
    )


def _listening(context: CheckContext) -> Iterator[Finding]:
    settings, literal = context.settings, ""
    for host in dict.fromkeys(("127.0.0.1", settings.bind)):
        try:
            literal = resolve(host)
            if not is_unspecified(literal):
                free_port(literal)
                yield Finding("listen", OK, f"can listen on {host}")
        except (OSError, Unreachable) as error:
            hint = "set --bind to an address of this machine"
            why = error.message if isinstance(error, Unreachable) else error.strerror
            yield Finding("listen", FAIL, f"cannot listen on {host}: {why}", hint)
    try:
        check_bind_address(
            settings.bind, literal, safe=settings.insecure or settings.keys is not None
        )
    except ConfigError as error:
        yield Finding("listen", WARN, f"daemons: {error.message}", error.hint or "")


def _variables(context: CheckContext) -> Iterator[Finding]:
    for warning in context.settings.variable_warnings():
        text, _, instead = warning.partition("; ")
        yield Finding("variables", WARN, text, instead or "see the settings below")


def _keys(context: CheckContext) -> Iterator[Finding]:
    """Check which roles have keys on this machine and whether the keys are valid."""
    if context.settings.keys is None:
        return
    folder = Path(context.settings.keys)
    roles = [role for role in ROLES if (folder / f"{role}.secret").exists()]
    if not roles:
        hint = "run gradsum keygen, and copy the keys for this machine's roles here"
        yield Finding("keys", FAIL, f"no secret key in {folder}", hint)
    for role in roles:
        try:
            keys = keys_of(context.settings, role)
            allowed = 0 if keys is None else len(keys.allowed_keys())
            yield Finding("keys", OK, f"{role}: valid, {allowed} public keys are allowed")
        except GradsumError as error:
            yield Finding("keys", FAIL, error.message, error.hint or "")


def _choose_role(settings: Settings) -> str:
    """Return the role with the most rights whose secret key is on this machine."""
    roles = ("admin", "worker", "server", "coordinator") if settings.keys else ()
    found = (role for role in roles if Path(settings.keys or "", f"{role}.secret").exists())
    return next(found, "admin")


def _service(context: CheckContext) -> Iterator[Finding]:
    """Check that the coordinator responds and that servers are reachable from it and from here."""
    address = context.settings.coordinator
    if address is None:
        yield Finding("coordinator", OK, "not set, so no connection was tested")
        return
    start, role = time.monotonic(), _choose_role(context.settings)
    if role == "coordinator":
        text = "not tested, since the coordinator's own key cannot connect to it"
        yield Finding("coordinator", WARN, text, "run gradsum doctor on a worker's machine")
        return
    try:
        status = ask(address, context.timeout, keys_of(context.settings, role))
        took = (time.monotonic() - start) * 1000
        statuses = list(_job_statuses(status, address, context))
    except GradsumError as error:
        if isinstance(error, NoReply) and role != "admin":  # as a service of several jobs does
            text = f"{address} accepts the {role} key; testing its servers needs admin.secret"
            yield Finding("coordinator", OK, text)
        else:
            yield Finding("coordinator", FAIL, error.message, error.hint or "")
        return
    count = len(status.get("jobs", ()))
    job = f"job {status['job']}" if status["job"] else f"{count} jobs" if count else "no job"
    yield Finding("coordinator", OK, f"{address} answers in {took:.0f} ms ({job})")
    service = status.get("service") or {}
    if status["missing"]:
        yield _members(status)
    for each in statuses:
        suffix = "" if each is status else f" of job {each['job']}"
        servers = [_server(server, address, context) for server in each["servers"]]
        relays = [_relay(relay, context) for relay in each.get("relays", ())]
        yield from (found._replace(name=found.name + suffix) for found in servers + relays)
    if service.get("multi_job"):
        checked = {server["address"] for each in statuses for server in each["servers"]}
        yield from _pool(service, checked, address, context)
    if not status["missing"]:
        yield from map(_job, service.get("running", ()))
    yield from _tcp(statuses, service, address, context)
    if service.get("finished"):
        counts = ", ".join(f"{n} {how}" for how, n in service["finished_counts"].items() if n)
        yield Finding("finished jobs", OK, f"{counts}; gradsum jobs lists the latest")
    tables, wanted = status.get("table_servers", ()), context.settings.table_servers
    for server in tables:
        yield _server(server, address, context)
    if len(tables) < wanted:
        hint = f"start more with: gradsum table-server --coordinator {address}"
        yield Finding("table servers", WARN, f"{len(tables)} of {wanted} are registered", hint)


def _tcp(
    statuses: list[dict[str, Any]], service: dict[str, Any], coordinator: str, context: CheckContext
) -> Iterator[Finding]:
    """Check the kernel's TCP settings, on this machine and on those of each running job."""
    advice = list(_check_own_tcp(statuses, service, coordinator, context))
    for status in statuses:
        advice += tcp_advice.check_job(status)
    for name, text, remedy in advice:
        yield Finding(name, WARN if remedy else OK, text, remedy)


def _check_own_tcp(
    statuses: list[dict[str, Any]], service: dict[str, Any], coordinator: str, context: CheckContext
) -> Iterator[tcp_advice.Advice]:
    """Check a worker on this machine against the farthest server, or else the coordinator."""
    limits = tcp_limits.read_limits()
    if limits is None:
        return
    servers = [server for status in statuses for server in status["servers"]]
    pool = [server for server in service.get("pool", ()) if server["state"] != "silent"]
    known = [parse_address(server["address"], "server") for server in servers + pool]
    route = _find_farthest(known, context) or _find_farthest(parse_addresses(coordinator), context)
    if route is None:
        return
    peers = (tcp_limits.parse_limits((s.get("info") or {}).get(tcp_limits.TCP)) for s in servers)
    receive = min((peer.receive for peer in peers if peer), default=limits.receive)
    count = max([1, service.get("servers_per_job", 0), *(len(s["servers"]) for s in statuses)])
    each = context.settings.connections or choose_connections(count, count_nccl_sockets(os.environ))
    ceiling = Ceiling("this machine", limits, receive, each * count, route.trip)
    yield from tcp_advice.check_route(ceiling, route.speed, count)


def _find_farthest(addresses: Iterable[Address], context: CheckContext) -> tcp_advice.Route | None:
    """Return the longest route to the first few hosts, other than loopback, that can be reached."""
    by_host = {address.host: address for address in addresses if not is_loopback(address.host)}
    numeric = [a._replace(host=_literal(a.host)) for a in list(by_host.values())[:_TIMED_HOSTS]]
    routes = (
        tcp_advice.measure_route(address, context.timeout)
        for address in numeric
        if not is_loopback(address.host)
    )
    return max(filter(None, routes), key=lambda route: route.trip, default=None)


def _members(status: dict[str, Any]) -> Finding:
    """Report the members that a job lacks. An idle service is expected to have no workers."""
    servers, needed = len(status["servers"]), status["servers_expected"]
    if not status["job"] and servers >= needed:
        return Finding("members", OK, f"{format_count(servers, needed)} servers wait for a job")
    return Finding("members", WARN, f"waiting for {status['missing']}", "start them")


def _job_statuses(
    status: dict[str, Any], coordinator: str, context: CheckContext
) -> Iterator[dict[str, Any]]:
    """Yield the status of each job. That of the service lists members only if it has one job."""
    if len(status.get("jobs", ())) < 2:
        yield status
        return
    keys = keys_of(context.settings, "admin")
    for job in status["jobs"]:
        with contextlib.suppress(UsageError):  # it has ended meanwhile
            yield ask(coordinator, context.timeout, keys, job["job"])


def _pool(
    service: dict[str, Any], checked: Container[str], coordinator: str, context: CheckContext
) -> Iterator[Finding]:
    """Check that a multi-job service has enough servers for a job, and check each of them whose
    address is not in ``checked``.
    """
    counts, needed = service["pool_counts"], service["servers_per_job"]
    level = OK if counts["serving"] + counts["idle"] >= needed else WARN
    hint = "start more with: gradsum server --coordinator "
    text = f"{summarize_pool(counts)}; a job needs {needed}"
    yield Finding("server pool", level, text, hint + coordinator)
    for server in service["pool"]:
        if server["address"] not in checked:
            name = f"server {server['address'].removeprefix('tcp://')}"
            yield _reach(server, name, coordinator, context, silent=server["state"] == "silent")


def _job(job: dict[str, Any]) -> Finding:
    """Report a job. Its failure is no fault of the service."""
    name = f"job {job['job']}"
    if job["state"] == "failed":
        return Finding(name, WARN, f"failed: {job['about']}", "see the output of its workers")
    if job.get("hang"):
        return Finding(name, WARN, job["about"], "see what the awaited ranks are doing")
    if job["about"]:
        return Finding(name, WARN, f"waiting for {job['about']}", "start what is missing")
    servers = f"{format_count(job['servers'], job['servers_expected'])} servers"
    text = f"{job['state']}, step {job['step']}, {job['workers']} workers, {servers}"
    if job["bottleneck"]:
        text += f"; limit: {job['bottleneck']['kind']}"
    level = OK if job["servers"] >= job["servers_expected"] else WARN
    return Finding(name, level, text, "start another server")


def _relay(relay: dict[str, Any], context: CheckContext) -> Finding:
    """Check a relay by its heartbeat only, since it accepts connections only from its own
    machine."""
    name, ranks = f"relay {relay['index']}", format_ranges(relay["ranks"])
    heard = f"heard by the coordinator {relay['age']:.1f} s ago"
    if relay.get("stands_by"):
        return Finding(name, OK, f"stands by on host {relay['host']}; {heard}")
    if not relay["connected"] or relay["age"] > context.settings.suspect:
        hint = f"its workers wait: start gradsum server --relay on host {relay['host']}"
        return Finding(name, FAIL, f"last {heard}", hint)
    what = f"sums for rank {ranks}" if ranks else "has no workers at present"
    return Finding(name, OK, f"{what} on host {relay['host']}; {heard}")


def _server(server: dict[str, Any], coordinator: str, context: CheckContext) -> Finding:
    """Check a job's server or a table server by its heartbeat and by connecting to it."""
    name = f"server {server['index']}" if "index" in server else f"table server {server['address']}"
    silent = not server.get("connected", True) or server["age"] > context.settings.suspect
    return _reach(server, name, coordinator, context, silent=silent)


def _reach(
    server: dict[str, Any], name: str, coordinator: str, context: CheckContext, *, silent: bool
) -> Finding:
    """Connect to a server, unless the coordinator has stopped hearing from it."""
    where = parse_address(server["address"], name)
    heard = f"heard by the coordinator {server['age']:.1f} s ago"
    if silent:
        return Finding(name, FAIL, f"last {heard}", f"check the server on host {server['host']}")
    near = all(is_loopback(_literal(each.host)) for each in parse_addresses(coordinator))
    if is_loopback(where.host) and not near:
        hint = f"start it with --bind or --advertise on {server['host']}"
        text = f"advertises the loopback address {where}, which other hosts cannot reach"
        return Finding(name, FAIL, text, hint)
    why = reachable(where.host, where.port, context.timeout)
    if why is not None:
        hint = "check firewalls, and that server's --advertise"
        return Finding(name, FAIL, f"cannot be reached at {where}: {why}; {heard}", hint)
    return Finding(name, OK, f"reached at {where}; {heard}")


def _literal(host: str) -> str:
    try:
        return resolve(host)
    except Unreachable:
        return host


Check = Callable[[CheckContext], Iterator[Finding]]
CHECKS: tuple[Check, ...] = (
    _python,
    _packages,
    _kernels,
    _transfers,
    _cores,
    _memory,
    _files,
    _shared_memory,
    _listening,
    _variables,
    _keys,
    _service,
)
