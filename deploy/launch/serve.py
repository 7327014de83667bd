"""``gradsum launch --serve``: decides which daemons run on this machine, and where they listen."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

from gradsum.deploy.launch.listed_machines import Listing, locate
from gradsum.deploy.launch.options import Launch
from gradsum.deploy.service import (
    addresses,
    idle_relays,
    network,
    outer_address,
    planning,
    separate_service,
)
from gradsum.deploy.service.daemons import ServicePlan, is_coordinator_up
from gradsum.deploy.service.worker_environment import master_address
from gradsum.errors import ConfigError, Unreachable
from gradsum.proto.address import DEFAULT_PORT, Address, is_loopback, parse_addresses
from gradsum.proto.transport import interfaces
from gradsum.proto.transport.own_ports import RESERVED
from gradsum.repeated_warning import Reminder
from gradsum.settings.node_files import FAILOVER_VARIABLE
from gradsum.settings.service_settings import refuse_coordinator_flags
from gradsum.settings.table import Settings

RETRY_INTERVAL: Final = 0.2


def plan_service(
    launch: Launch, settings: Settings, plan: ServicePlan, note: Callable[[str], None]
) -> tuple[Launch, ServicePlan]:
    """Add servers to ``plan``, and on node 0 the coordinator if the address is that machine's.

    Other nodes wait here until the coordinator listens. A separate one that ``--coordinator`` names
    is used even on node 0's machine.

    Returns:
        The launch with the addresses that torch.distributed needs, and the plan.
    """
    layout = launch.layout
    master = master_address(layout, launch.env, launch.master_addr, None).get("MASTER_ADDR")
    if launch.coordinator is None and master is None:
        raise ConfigError(
            f"--serve needs the address of node 0 to connect {layout.launchers} launchers",
            hint=f"add --coordinator HOST:{DEFAULT_PORT} on every machine",
        )
    is_alone = layout.launchers == 1 and launch.master_addr is None
    named = launch.coordinator or str(Address(master or "", 0 if is_alone else DEFAULT_PORT))
    host, port = parse_addresses(named, "--coordinator")[0]
    chosen, found = addresses.read_bind(settings), addresses.look_up(host)
    if found and is_loopback(found) and not is_loopback(host):
        found = chosen or addresses.leave_loopback(found)
        named = str(Address(found, port))
    addresses.require_protection(settings, chosen or addresses.find_source(found or host) or host)
    is_on_node_0 = layout.launcher == 0 and not launch.join
    if is_on_node_0 and not addresses.is_own(found):
        inner = outer_address.claim_coordinator(settings, named)
        is_on_node_0, named = inner is not None, str(inner or named)
    elif is_on_node_0 and launch.coordinator:
        own = separate_service.list_own_addresses(launch.coordinator, found or host)
        if separate := separate_service.find_coordinator(settings, own):
            is_on_node_0 = False
            named = separate
    if is_on_node_0:
        plan = planning.add_coordinator(plan, settings, launch.list_sizes(1))
    else:
        _wait_for_coordinator(named, settings, note)
        found = found or addresses.look_up(host)
        is_launched = separate_service.ask_if_launched(settings, named)
        is_on_node_0 = bool(is_launched)
        if is_launched is False:
            refuse_coordinator_flags(settings)
    bind = chosen or addresses.find_source(found or host) or addresses.LOOPBACK
    launch = replace(launch, master_addr=master or (found if is_on_node_0 else None))
    launch, plan = _plan_members(launch, settings, replace(plan, coordinator=named), bind, note)
    if is_on_node_0:  # a separate coordinator may expect the usual number of servers
        plan = idle_relays.add_servers(plan, layout.host_workers, settings, launch.env)
    return launch, plan


def plan_failover(
    launch: Launch, settings: Settings, plan: ServicePlan, note: Callable[[str], None]
) -> tuple[Launch, ServicePlan, Listing]:
    """Add servers to ``plan``, and find this machine in the list of ``--failover``."""
    from gradsum.proto.transport.keys import keys_of

    if settings.table_servers:
        raise ConfigError(
            "--failover cannot be combined with table servers, whose tables no restart keeps",
            hint="remove --table-servers; elastic jobs have no hosted tables",
        )
    if not launch.join:
        launch.list_sizes(1)  # checks them
    rank = None if launch.join else launch.layout.launcher
    listing = locate(launch.failover, settings, rank)
    addresses.require_protection(settings, listing.bind)
    if listing.own:
        keys_of(settings, "coordinator")
    plan = replace(plan, coordinator=str(listing.machines[0]))
    for index in listing.outer:  # the servers may start before this machine's coordinator
        plan = replace(plan, variables={RESERVED: str(listing.machines[index].port)})
    # The launchers agree on the job's sizes, and pass them to whichever coordinator runs it.
    sizes = {"GRADSUM_MIN_WORKERS": "0", "GRADSUM_MAX_WORKERS": "0"}
    launch = replace(launch, env={**launch.env, **sizes, FAILOVER_VARIABLE: "1"})
    # Machines that were started separately must be able to begin the job together.
    launch, plan = _plan_members(replace(launch, run=""), settings, plan, listing.bind, note)
    plan = idle_relays.add_servers(plan, launch.layout.host_workers, settings, launch.env)
    return launch, plan, listing


def _plan_members(
    launch: Launch, settings: Settings, plan: ServicePlan, bind: str, note: Callable[[str], None]
) -> tuple[Launch, ServicePlan]:
    layout, selections = launch.layout, network.read_selections(settings, launch.env)
    launch = replace(
        launch, env={**launch.env, **addresses.choose_gloo_interface(bind, launch.env)}
    )
    is_whole_job = layout.launchers == 1 and bool(plan.coordinator_options)
    is_local = is_loopback(bind) or (is_whole_job and not launch.min_workers)
    if launch.site and is_whole_job and not launch.min_workers:
        launch = launch.without_site()
        plan = replace(plan, site=None, relays=plan.relays if launch.relayed else 0)
    choice = _choose_addresses(settings, selections, bind, is_local)
    is_worth_a_line = choice.addresses != (bind,) or not is_loopback(bind)
    if is_worth_a_line and not _can_meet(launch, bind):
        for line in choice.describe():
            note(line)
    return launch, choice.apply(plan, layout.host_workers, settings)


def _can_meet(launch: Launch, bind: str) -> bool:
    """Return whether the job has several machines, all of which are there at its start."""
    is_fixed = not (launch.min_workers or launch.join)
    return is_fixed and launch.layout.launchers > 1 and not is_loopback(bind)


def agree_on_network(
    launch: Launch,
    plan: ServicePlan,
    coordinator: str,
    note: Callable[[str], None],
    pause: Callable[[], bool],
) -> ServicePlan:
    """Return ``plan`` on the selected interfaces, if the launchers meet and find that they work.

    ``pause`` waits a moment, and returns whether the launcher goes on.
    """
    settings, bind = launch.settings, plan.bind or parse_addresses(coordinator)[0].host
    if settings is None or not _can_meet(launch, bind):
        return plan
    from gradsum.deploy.launch.meeting import Meeting, MeetingFailed  # it needs ZeroMQ

    meeting = Meeting(launch, settings, coordinator, pause)
    if launch.serve is None:
        if interfaces.read_selections(launch.env):  # others with --serve may wait for this one
            meeting.decline()
        return plan
    selections = network.read_selections(settings, launch.env)
    choice = _choose_addresses(settings, selections, bind, False)
    if choice.warnings:  # another network is selected
        with suppress(MeetingFailed):
            found = network.choose(settings, selections, bind, meeting.gather)
            # A separate coordinator may expect this number of servers, and no more.
            choice = found._replace(addresses=found.addresses[: plan.servers])
    else:
        meeting.decline()
    for line in choice.describe():
        note(line)
    workers = launch.layout.host_workers
    return replace(choice.apply(plan, workers, settings), servers=plan.servers, relays=plan.relays)


def _choose_addresses(
    settings: Settings, selections: Sequence[interfaces.Selection], bind: str, is_local: bool
) -> network.Choice:
    """Follow the selection of NCCL or Gloo if all members are on this machine, and else name it.

    A machine that joins later, or that misses ``agree_on_network``, may not be on that network.
    """
    if is_local:
        return network.choose(settings, selections, bind)
    selection, found, _ = interfaces.select(selections, bind)
    if not found or bind in (each.address for each in found):
        return network.Choice((bind,))
    warning = (
        f"{selection} selects {found[0]}, but --serve cannot test whether all machines reach it; "
        f"if they do, pass --bind {found[0].address}, or use gradsum run"
    )
    return network.Choice((bind,), "", (warning,))


def _wait_for_coordinator(named: str, settings: Settings, note: Callable[[str], None]) -> None:
    start, reminder = time.monotonic(), Reminder()
    hint = (
        "start node 0 on the machine with that address, or run gradsum coordinator there; open "
        f"that port to {socket.gethostname()}, and behind NAT give node 0 that host as --advertise"
    )
    while (waited := time.monotonic() - start) < settings.start_timeout:
        if waited > settings.stall_warning and reminder.due(0, waited):
            note(f"waiting for the coordinator at {named}; {hint}")
        if is_coordinator_up(settings, named):
            return
        time.sleep(RETRY_INTERVAL)
    text = f"no coordinator answers at {named} after {waited:.0f} s (start_timeout)"
    raise Unreachable(text, peer=named, hint=hint)
