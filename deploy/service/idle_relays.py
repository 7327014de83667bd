"""Predicts whether a machine's GPUs will sum first, and gives its relay's cores to the others.

Only the workers can know. If they need the relay after all, it still has its shards, and the
service takes three quarters of the cores that they leave instead of half.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

from gradsum.deploy.service.daemons import ServicePlan, count_servers
from gradsum.settings.table import Settings
from gradsum.system import machine_limits
from gradsum.system.payload_threads import OFFER_VARIABLE, share_cores

DEVICES: Final = Path("/dev")


def count_gpus(env: Mapping[str, str]) -> int:
    """Return how many GPUs the workers will probably see, without loading a driver."""
    for kind in "CUDA", "HIP", "ROCR":
        if (visible := env.get(f"{kind}_VISIBLE_DEVICES")) is not None:
            return sum(name.strip() not in ("", "-1") for name in visible.split(","))
    if nvidia := list(DEVICES.glob("nvidia[0-9]*")):
        return len(nvidia)
    return len(list(DEVICES.glob("dri/renderD*"))) if (DEVICES / "kfd").exists() else 0


def expect_gpu_sums(
    plan: ServicePlan, workers: int, settings: Settings | None, env: Mapping[str, str]
) -> bool:
    """Return whether the machine's GPUs will probably sum first, so that no relay has work."""
    if settings is None or plan.site or not 1 < workers <= count_gpus(env):
        return False
    if settings.local == "group":
        return True
    needs_relay = settings.deterministic or settings.compression != "none"
    return settings.local == "auto" and bool(plan.relays) and not needs_relay


def add_servers(
    plan: ServicePlan, workers: int, settings: Settings, env: Mapping[str, str]
) -> ServicePlan:
    """Return ``plan`` with more servers if its GPUs sum first.

    A port range gets none, since other commands may need the ports that this one leaves.
    """
    if not plan.servers or settings.port_range or not expect_gpu_sums(plan, workers, settings, env):
        return plan
    most = count_servers(machine_limits.cores() - workers, has_busy_relay=False)
    addresses = max(len(plan.spread), 1)
    return replace(plan, servers=max(plan.servers, most - most % addresses))


def offer_threads(
    plan: ServicePlan,
    workers: int,
    settings: Settings | None,
    env: Mapping[str, str],
    launchers: int = 1,
) -> ServicePlan:
    """Return ``plan`` with the meaning of ``payload_threads=auto`` for all of its processes.

    ``workers`` are those of all ``launchers`` on this machine, which have equal plans.
    """
    daemons = plan.servers + plan.table_servers
    if not expect_gpu_sums(plan, workers, settings, env):
        daemons += plan.relays
    threads = share_cores(machine_limits.cores(), workers, daemons * launchers)
    return replace(plan, variables=plan.variables | {OFFER_VARIABLE: str(threads)})
