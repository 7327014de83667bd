"""``gradsum run``: starts a service that fits each rendezvous of torchrun.

The coordinator runs on the endpoint's machine, or on node 0 if that machine has no workers. The
daemons stay across torchrun's restarts, unless the size of the job changes.
"""

from __future__ import annotations

import os
import socket
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from gradsum import __version__
from gradsum.deploy.commands.local_jobs import PREFIX
from gradsum.deploy.launch import addresses, unmodified_scripts, worker_environment
from gradsum.deploy.launch.addresses import LOOPBACK
from gradsum.deploy.launch.node import NodeDirectory
from gradsum.deploy.launch.service import ServicePlan, count_processes, fetch_status
from gradsum.deploy.launch.summary import describe_run
from gradsum.deploy.launch.temp_directory import scratch
from gradsum.deploy.terminal_text import printable
from gradsum.deploy.torchrun import agent
from gradsum.deploy.torchrun.keeper import Keeper
from gradsum.deploy.torchrun.machines import Machine, Round
from gradsum.proto.address import (
    DEFAULT_PORT,
    Address,
    AddressUnavailable,
    is_loopback,
    parse_addresses,
)
from gradsum.proto.shard_limits import require_ports
from gradsum.proto.transport.keys import keys_of
from gradsum.settings.runs import make_id
from gradsum.settings.table import Settings
from gradsum.system.service_notify import VARIABLE

LINGER: Final = 30.0
"""Seconds for which the service outlives this machine's workers: torchrun's grace on the others."""

STALL_WARNING: Final = 60.0
"""The default of that setting, since healthy ranks wait while one evaluates or saves."""


def run(
    words: Sequence[str], settings: Settings, variables: Mapping[str, str], verbose: bool
) -> int:
    """Run torchrun with the arguments ``words``, and add ``variables`` for all its processes."""
    workers = agent.count_workers(words)
    inherited = os.environ.keys() - worker_environment.clean(os.environ).keys() - {"GRADSUM_JOB"}
    os.environ.update(variables)
    for name in filter(lambda name: name.startswith("GRADSUM_"), inherited):
        del os.environ[name]
    if settings.origin("stall_warning") == "default" and settings.stall_timeout > STALL_WARNING:
        os.environ["GRADSUM_STALL_WARNING"] = str(STALL_WARNING)
    with scratch(PREFIX) as folder:
        machine = _LocalMachine(settings, workers, folder, verbose)
        os.environ.update(unmodified_scripts.prepare_workers(os.environ, folder, override=True))
        os.environ["GRADSUM_DROP_IN"] = "1"
        try:
            agent.run_torchrun(words, machine, _note)
            if unused := unmodified_scripts.describe_unused_service([os.environ], True, "it"):
                _note(unused)
        finally:
            machine.close()
    return 0


def _note(text: str) -> None:
    print(f"gradsum run: {printable(text)}", file=sys.stderr, flush=True)


class _LocalMachine:
    """This machine's daemons, and the variables that lead its workers to them."""

    def __init__(self, settings: Settings, workers: int, folder: Path, verbose: bool) -> None:
        self._settings, self._workers = settings, workers
        self._folder, self._verbose = folder, verbose
        excluded = {*settings.unknown, VARIABLE}
        clean = worker_environment.clean(os.environ)
        self._env = {name: value for name, value in clean.items() if name not in excluded}
        self._node = NodeDirectory(folder)
        self._keeper: Keeper | None = None
        self._coordinator = ""
        self._port = DEFAULT_PORT

    @property
    def keeper(self) -> Keeper | None:
        """The keeper of this machine's daemons, from the first round on."""
        return self._keeper

    def prepare(self, endpoint: str | None, local_address: str | None, nodes: range) -> None:
        """Check the keys before torchrun waits for other machines."""
        settings = self._settings
        self._nodes, self._endpoint = nodes, endpoint
        self._bind = addresses.read_bind(settings) or local_address
        if settings.coordinator:
            self._endpoint, self._port = parse_addresses(settings.coordinator, "--coordinator")[0]
        elif nodes[-1] == 1 and not (settings.keys or settings.insecure):
            self._endpoint, self._bind = LOOPBACK, addresses.read_bind(settings)
        addresses.require_protection(settings, self._describe().address)

    def _describe(self) -> Machine:
        settings, nodes = self._settings, self._nodes
        endpoint = addresses.look_up(self._endpoint) if self._endpoint else None
        chosen = addresses.look_up(self._bind) or self._bind if self._bind else None
        address = chosen or addresses.find_source(endpoint or addresses.ANY_REMOTE) or LOOPBACK
        keys = keys_of(settings, "worker")
        public = keys and (keys.pinned("coordinator"), keys.pinned("server"))
        terms = {
            "release": f"gradsum {__version__}",
            "keys": f"keys with the fingerprint {make_id(public)[:8]}" if keys else "no keys",
            "nodes": f"--nnodes {nodes[0]}" + (f":{nodes[-1]}" if len(nodes) > 1 else ""),
            "compare": "--compare" if settings.compare else "no --compare",
        }
        sizes = self._workers, count_processes(self._workers)
        return Machine(socket.gethostname(), address, addresses.is_own(endpoint), *sizes, terms)

    def begin_round(self, meeting: Round) -> None:
        """Agree on the service with the other machines, and start this one's part."""
        settings, own = self._settings, self._describe()
        machines = meeting.gather_machines(own, settings.connect_timeout)
        bind = own.address
        remote = next((each.address for each in machines if not is_loopback(each.address)), None)
        if remote and is_loopback(bind):  # here, the endpoint's name means loopback
            bind = addresses.find_source(remote) or bind
        addresses.require_protection(settings, bind)
        wants_relay = settings.local == "auto" and own.workers > 1 and len(machines) > 1
        relays = own.servers if wants_relay or settings.local == "relay" else 0
        require_ports(settings.port_range, own.servers + relays)
        plan = ServicePlan(
            servers=own.servers, relays=relays, bind=bind, is_shared=True, verbose=self._verbose
        )
        host = next((rank for rank, each in enumerate(machines) if each.is_endpoint), None)
        if host is None and settings.coordinator:  # it is running on another machine
            address = settings.coordinator
        else:
            host = host or 0
            address = meeting.broadcast("coordinator", host, lambda: self._host(plan, machines))
        if host != meeting.rank:
            self._keep(replace(plan, coordinator=address))
        self._coordinator = address
        os.environ.update(
            addresses.choose_gloo_interface(bind, os.environ),
            GRADSUM_COORDINATOR=address,
            GRADSUM_NODE=self._node.renew(),
        )
        if relays:
            os.environ["GRADSUM_LOCAL"] = "relay"
        elif settings.local == "auto":
            os.environ.pop("GRADSUM_LOCAL", None)

    def _host(self, plan: ServicePlan, machines: Sequence[Machine]) -> str:
        """Run the coordinator too, and return its address. By default, any port will do."""
        settings, host = self._settings, plan.bind or LOOPBACK
        keys_of(settings, "coordinator")
        workers, servers = sum(m.workers for m in machines), sum(m.servers for m in machines)
        options = ("--workers", str(workers), "--servers", str(servers))
        plan = replace(plan, coordinator_options=options, table_servers=settings.table_servers)
        try:
            keeper = self._keep(replace(plan, coordinator=str(Address(host, self._port))))
            address = keeper.wait_for_address(settings.connect_timeout)
        except AddressUnavailable:
            if settings.coordinator or not self._port:
                raise
            self._port = 0
            return self._host(plan, machines)
        if address != self._coordinator and not is_loopback(host):
            protection = "--keys DIR" if settings.keys else "--insecure"
            command = f"gradsum server --coordinator {address} --bind ADDRESS {protection}"
            _note(f"spare machines can join with {command}")
        return address

    def _keep(self, plan: ServicePlan) -> Keeper:
        """Return a keeper that runs ``plan``, after stopping one that runs another."""
        keeper = self._keeper
        if keeper is None or keeper.plan != plan or not keeper.is_running:
            if keeper is not None:
                keeper.close()
            keeper = self._keeper = Keeper(plan, self._env, self._folder)
        return keeper

    def close(self) -> None:
        """Wait for the other machines' workers, stop the daemons and print the summary."""
        if self._keeper is None or not self._coordinator:
            return
        try:
            deadline = time.monotonic() + LINGER
            while (status := fetch_status(self._settings, self._coordinator)) is not None:
                if status.get("state") != "running" or time.monotonic() > deadline:
                    break
                time.sleep(0.1)
        finally:
            self._keeper.close()
        self._keeper.check()
        for line in describe_run(self._node.path, status):
            _note(line)
