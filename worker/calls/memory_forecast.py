"""Warns if a machine lacks the host memory for a job's sums, before that memory is taken.

The kernel would kill a process without a message. Only gradsum's buffers and the summed tensors are
counted, for one model or call at a time, so a job that fits gets no warning. Each machine's first
worker checks, and assumes that the others there sum as much as it does.
"""

from __future__ import annotations

import math
import socket
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import psutil
import torch

from gradsum.errors import GradsumError, UsageError
from gradsum.proto.address import is_loopback, parse_address
from gradsum.proto.plans import ServerInfo
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.plan.policy import parse_shard_route
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.system import machine_limits
from gradsum.worker.calls.client import Client
from gradsum.worker.interfaces import Session
from gradsum.worker.tensors.accelerators import has_streams
from gradsum.worker.tensors.host_buffers import block_size

LEAST_BYTES: Final = 4 << 20
"""Smaller sums are not checked."""
_LEAST_ROUNDED: Final = 4 << 20  # smaller tensors may share a pinned buffer


class Layout(NamedTuple):
    """The processes of one machine that take part in a sum.

    Attributes:
        server_share: The fraction of each tensor that its servers sum.
        has_relay: Whether a relay sums the workers' tensors. One that stands by holds nothing.
        shares_memory: Whether the workers copy their pushes to shared memory for that relay.
        site_share: In a site, the fraction of each tensor that this machine's relay shards sum.
    """

    workers: int
    server_share: float
    has_relay: bool
    shares_memory: bool
    site_share: float | None = None


class Needs(NamedTuple):
    """The bytes of host memory that the sums of one machine take."""

    workers: int
    relays: int
    servers: int


class _Checked(dict[tuple[bool, bool], int]):
    """The most bytes that have been checked, by whether they are on a device and bounded."""


def estimate_needs(
    specs: Sequence[TensorSpec], layout: Layout, *, is_on_device: bool, bound: int | None = None
) -> Needs:
    """Return the memory for tensors that are in flight together, or ``bound`` bytes of them."""
    held = sum(spec.held for spec in specs)
    pushes = [spec.held if layout.has_relay else spec.nbytes for spec in specs]
    pushed = sum(pushes)
    if bound is not None:
        own = pushed = held = min(pushed, bound)
    elif is_on_device:
        own = sum(block_size(nbytes) if nbytes >= _LEAST_ROUNDED else nbytes for nbytes in pushes)
    else:
        own = sum(math.prod(spec.shape) * getattr(torch, spec.dtype).itemsize for spec in specs)
    relay_share = 1.0 if layout.site_share is None else layout.site_share
    if layout.has_relay and layout.shares_memory:
        own += int(relay_share * pushed)
    if parse_shard_route(specs[0].policy.route):  # each worker sends other values
        held *= layout.workers
    relays = int(2 * relay_share * held) if layout.has_relay else 0
    return Needs(layout.workers * own, relays, int(layout.server_share * held))


def check_host_memory(
    client: Client, specs: Sequence[TensorSpec], device: torch.device, bound: int | None = None
) -> None:
    """Warn once if this machine cannot hold the sums of these tensors.

    ``bound`` is the most pinned memory that a worker uses for them, if they have such a limit.
    """
    session = client.session
    if session.local_rank or session.alone:
        return
    nbytes = sum(spec.held for spec in specs)
    if nbytes < LEAST_BYTES:
        return
    is_on_device, checked = has_streams(device), client.features.get(_Checked)
    if nbytes <= checked.get((is_on_device, bound is None), 0):
        return
    checked[is_on_device, bound is None] = nbytes
    with suppress(OSError, GradsumError):  # a forecast must not end a job
        limit = machine_limits.memory().total
        is_cgroup = limit < psutil.virtual_memory().total
        layout = _read_layout(session, specs, is_cgroup)
        needs = estimate_needs(specs, layout, is_on_device=is_on_device, bound=bound)
        if sum(needs) > limit:
            client.warn_once(
                "%s is likely to run out of memory: summing %s takes %s there (%s), and %s; %s",
                socket.gethostname(),
                _format_size(sum(spec.nbytes for spec in specs)),
                _format_size(sum(needs)),
                _describe_needs(needs, layout.workers),
                f"{'its cgroup allows' if is_cgroup else 'it has'} {_format_size(limit)}",
                _list_remedies(needs, layout, is_on_device, bound is not None, is_cgroup),
            )


def _read_layout(session: Session, specs: Sequence[TensorSpec], is_cgroup: bool) -> Layout:
    workers, policy = session.local_size, specs[0].policy
    if policy.ranks and not parse_shard_route(policy.route):
        workers = max(len(policy.domain(range(session.rank, session.rank + workers))), 1)
    try:
        message, _ = session.read_plan()
    except UsageError:  # this rank waits for admission to a running job
        return Layout(workers, 0.0, session.relayed, session.sharing)
    plan = Plan.for_rank(message, session.rank)
    # Servers that no launcher has started with this worker are in other cgroups.
    is_charged = not is_cgroup or session.settings.launcher or session.settings.node
    share = _find_local_share(message.servers) if is_charged else 0.0
    is_coded = any(spec.held != spec.nbytes for spec in specs)  # this brings relays back
    has_relay = session.relayed and (is_coded or plan.relayed)
    site_share = _find_site_share(plan) if session.settings.site and plan.relayed else None
    return Layout(workers, share, has_relay, session.sharing, site_share)


def _find_site_share(plan: Plan) -> float:
    """Return the fraction of a site's relay shards that run on this machine."""
    return _find_local_share([plan.servers[place]._replace(weight=1.0) for place in plan.alive])


def _find_local_share(servers: Sequence[ServerInfo]) -> float:
    """Return the fraction of the weights that servers with an address of this machine have."""
    own = {each.address for addresses in psutil.net_if_addrs().values() for each in addresses}
    local = 0.0
    for server in servers:
        host = parse_address(server.data).host
        if host in own or is_loopback(host):
            local += server.weight
    return local and local / sum(server.weight for server in servers)


def _describe_needs(needs: Needs, workers: int) -> str:
    names = (f"{workers} workers" if workers > 1 else "the worker", "the relay", "the servers")
    parts = zip(needs, names, strict=True)
    return ", ".join(f"{_format_size(nbytes)} for {name}" for nbytes, name in parts if nbytes)


def _list_remedies(
    needs: Needs, layout: Layout, is_on_device: bool, is_bounded: bool, is_cgroup: bool
) -> str:
    remedies = ["raise the memory limit of the container or job" if is_cgroup else "add memory"]
    if is_bounded:
        remedies.append("lower GRADSUM_STAGING_BYTES on all machines")
    elif is_on_device:
        remedies.append("use uncompressed DDP or FSDP2 with NCCL, whose memory has a bound")
    if needs.relays and layout.site_share is not None:
        remedies.append("add machines to this site")
    elif needs.relays:
        remedies.append("set GRADSUM_LOCAL=off")
    if needs.servers:
        remedies.append("run the servers on other machines")
    return ", or ".join(remedies)


def _format_size(nbytes: int) -> str:
    return f"{nbytes / 2**30:.1f} GiB" if nbytes >= 1 << 30 else f"{nbytes / 2**20:.1f} MiB"
