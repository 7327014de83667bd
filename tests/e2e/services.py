"""The services that scenarios run on.

A service outlives its jobs. It must stay alive, log no error, and exit with 0 when told to.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, NamedTuple

from gradsum.proto.transport.keys import generate
from tests.e2e.stage import Place
from tests.support import ROOT
from tests.support.daemons import START, Daemons
from tests.support.polling import until


class Service(NamedTuple):
    """A coordinator and its servers: settings of the daemons and of the workers."""

    servers: int = 2
    settings: Mapping[str, Any] = MappingProxyType({})
    both: Mapping[str, Any] = MappingProxyType({})  # for daemons and workers
    relay: int = 0  # shards of the relay that the workers push to
    keys: bool = False
    elastic: bool = False
    table_servers: int = 0


SERVICES: Mapping[str, Service] = MappingProxyType(
    {
        "alone": Service(servers=0),  # no processes at all: local mode
        "plain": Service(),
        "one server": Service(servers=1),
        "relay": Service(both={"local": "relay"}, relay=1),
        "relay shards": Service(settings={"slice_bytes": 4096}, both={"local": "relay"}, relay=2),
        "three servers": Service(servers=3),
        "ordered": Service(settings={"deterministic": 1}),
        "unpacked": Service(settings={"pack_bytes": 0}),
        "slices of 64": Service(settings={"slice_bytes": 64, "pack_bytes": 64}),
        "slices of 10": Service(servers=1, settings={"slice_bytes": 10}),
        "slices of 4097": Service(servers=1, settings={"slice_bytes": 4097}),
        "slices of 3": Service(servers=1, settings={"slice_bytes": 3}),
        "tiny credit": Service(
            settings={"slice_bytes": 65536, "skew_bytes": 1024}, both={"credit_bytes": 1024}
        ),
        "huge": Service(servers=1, settings={"slice_bytes": 10**18}, both={"credit_bytes": 10**18}),
    }
    | {
        name + " elastic" * elastic: Service(
            servers=1,
            settings={"deterministic": int(local == "group")},  # for its four ranks
            both={"local": local, "transport": "auto" if local == "relay" else "tcp"}
            | ({"heartbeat": 0.05} if elastic else {}),
            relay=int(local == "relay"),
            keys=True,
            elastic=elastic,
            table_servers=int(not elastic),
        )
        for name, local in {"keys": "off", "keys group": "group", "keys relay": "relay"}.items()
        for elastic in (False, True)
    }
    | {"keys auto": Service(1, both={"local": "auto", "transport": "tcp"}, keys=True)}
    | {"keys site": Service(1, both={"site": "east"}, relay=1, keys=True, table_servers=1)}
)


def to_variables(settings: Mapping[str, Any]) -> dict[str, str]:
    """Return the environment variables for these settings and for importing the tests."""
    variables = {f"GRADSUM_{name.upper()}": str(value) for name, value in settings.items()}
    return variables | {"PYTHONPATH": os.pathsep.join([str(ROOT), str(ROOT / "src")])}


def start_service(daemons: Daemons, name: str, ranks: int) -> Place:
    """Start one of SERVICES, and wait until it is ready. Its servers start all at once."""
    service = SERVICES[name]
    if not service.servers:
        return Place(None, (), {})
    shared = dict(service.both)
    if service.keys:
        generate(daemons.folder / "keys")
        shared["keys"] = str(daemons.folder / "keys")
    env = to_variables({**service.settings, **shared})
    options = ["--workers", str(ranks), "--servers", str(service.servers)]
    options += ["--min-workers", "1"] if service.elastic else []
    daemons.start_coordinator(*options, **env)
    commands = [["server", "--shards=1"]] * service.servers
    commands += [["table-server"]] * service.table_servers
    if service.relay:
        commands.append(["server", "--relay", f"--shards={service.relay}"])
    for index, words in enumerate(commands):
        label = f"{words[0]} {name} {ranks} {index}"
        server = daemons.gradsum(*words, "--coordinator", daemons.address, name=label, **env)
        daemons.servers.append(server)

    def is_ready() -> bool:
        assert daemons.alive, f"no start: {daemons.complaints()}"
        return all(" ready on " in server.tail for server in daemons.servers)

    until(is_ready, START, f"the servers of {name!r} are ready")
    pids = tuple(server.pid for server in daemons.servers[: service.servers])
    return Place(daemons.address, pids, shared)
