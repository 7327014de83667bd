"""``gradsum launch``: plans what runs on this host, and hands that to a launcher."""

from __future__ import annotations

import sys
from dataclasses import replace

from gradsum.deploy.launch import preloaded
from gradsum.deploy.launch.launcher import Launcher
from gradsum.deploy.launch.options import Launch
from gradsum.deploy.launch.serve import plan_failover, plan_service
from gradsum.deploy.service.addresses import choose_site_address
from gradsum.deploy.service.child_processes import become_reaper
from gradsum.deploy.service.daemons import ServicePlan
from gradsum.deploy.service.host_reports import get_reports
from gradsum.deploy.service.idle_relays import offer_threads
from gradsum.deploy.service.local_jobs import PREFIX
from gradsum.deploy.service.output import Console
from gradsum.deploy.service.own_job import add_owner
from gradsum.deploy.service.planning import count_listeners
from gradsum.deploy.service.temp_directory import scratch
from gradsum.errors import ConfigError
from gradsum.proto.shard_limits import count_shards, require_ports
from gradsum.proto.transport import private_key
from gradsum.settings.service_settings import refuse_coordinator_flags


def run(launch: Launch, *notes: str) -> int:
    """Run the job to its end. Returns 0, the exit code of the child that has caused the failure, or
    128 + N after signal N. ``notes`` are printed first."""
    if not (launch.servers or launch.serve or launch.coordinator) and launch.layout.world > 1:
        raise ConfigError(
            f"{launch.layout.world} workers need a coordinator",
            hint="--standalone starts one here, --coordinator HOST:PORT joins a running one",
        )
    if launch.relay_shards != 1 and not launch.relayed:
        raise ConfigError(
            f"--relay-shards cannot be combined with --local {launch.local}, which has no relay",
            hint="remove one of the two options",
        )
    if launch.coordinator and launch.settings and not launch.serve:
        refuse_coordinator_flags(launch.settings)
    console = Console(sys.stdout.buffer, sys.stderr.buffer)
    if get_reports().is_first:
        for line in notes:
            console.note(line)
    if launch.preload:
        preloaded.validate_command(launch.command)
    if launch.site and (launch.servers or not (launch.serve or launch.coordinator)):
        launch = launch.without_site()  # the whole job is on this machine
    shards = count_shards(launch.relay_shards, relay=True) if launch.relayed else 0
    plan = ServicePlan(
        launch.coordinator,
        servers=launch.servers,
        table_servers=launch.table_servers,
        relays=shards,
        verbose=launch.verbose,
        daemon=launch.daemon,
        site=launch.site,
    )
    listing = None
    if launch.servers:
        options = launch.list_sizes(launch.servers)
        plan = replace(plan, coordinator="127.0.0.1:0", coordinator_options=options)
    elif launch.serve and launch.failover:
        launch, plan, listing = plan_failover(launch, launch.serve, plan, console.note)
    elif launch.serve:
        launch, plan = plan_service(launch, launch.serve, add_owner(plan), console.note)
    elif launch.site_settings:
        plan = replace(plan, bind=choose_site_address(launch.site_settings))
    require_ports(launch.port_range, count_listeners(plan))
    workers, launchers = launch.layout.host_workers, launch.layout.host_launchers
    plan = offer_threads(plan, workers, launch.settings, launch.env, launchers)
    become_reaper()
    if plan.coordinator_options or listing is not None:
        key = private_key.create_variables(launch.settings)
        launch = replace(launch, env={**launch.env, **key})
    with scratch(PREFIX) as folder:
        if listing is None or launch.serve is None:
            return Launcher(launch, console, folder, plan).run()
        from gradsum.deploy.failover.run import FailoverLauncher  # it needs ZeroMQ

        return FailoverLauncher(launch, console, folder, plan, launch.serve, listing).run()
