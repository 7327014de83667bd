"""A lab of network namespaces: simulates machines with links of a given rate on this machine.

Each node is a namespace with one interface, connected to a common bridge. Token buckets limit its
link in both directions: one at the node's interface, one at the bridge's end. The nodes of a site
have a bridge of their own, with such a link to the common one. The lab is removed when the ``with``
block ends. Names contain the process id, so that the remains of a killed run can be found and
removed. Needs root and the tools ``ip`` and ``tc``, and ``nft`` to lose packets.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from benchmarks.harness.commands import run
from benchmarks.harness.delays import Delays
from benchmarks.harness.errors import Unavailable
from benchmarks.harness.spec import EQUAL_LINKS, USUAL_TCP, Network, Tcp

PREFIX: Final = "gsl"  # of all names; names of interfaces have at most 15 characters
_HZ: Final = 250  # timer ticks of the kernel per second
_SEGMENT: Final = 64 << 10  # bytes of the largest packet that TCP passes to an interface
_QUEUE_MS: Final = 50  # milliseconds that a packet can wait in the switch before it is dropped
_LOTS: Final = 1_000_000  # random numbers, of which a fraction drops a packet
_BUFFERS: Final = {  # limits of the kernel's TCP buffers on each node, in bytes
    "net.ipv4.tcp_wmem": "4096 65536 524288",
    "net.ipv4.tcp_rmem": "4096 131072 2097152",
    "net.ipv4.tcp_notsent_lowat": "131072",
    "net.ipv4.tcp_limit_output_bytes": "262144",
}


def require() -> None:
    """Raise Unavailable if namespaces cannot be created here."""
    if os.geteuid() != 0:
        raise Unavailable("network namespaces need root")
    for tool in ("ip", "tc", "unshare"):
        if shutil.which(tool) is None:
            raise Unavailable(f"the tool {tool!r} is not installed")


def burst(mbit: float) -> int:
    """Return the token bucket size in bytes.

    It holds two kernel ticks of traffic, and at least two maximum-size packets.
    """
    return max(int(2 * mbit * 1e6 / 8 / _HZ), 2 * _SEGMENT)


def _limit_rate(
    device: str, mbit: float, queue_ms: int, space: str | None = None, size: int = 0
) -> None:
    size = size or burst(mbit)
    bucket = "tbf", "rate", f"{mbit}mbit", "burst", str(size), "latency", f"{queue_ms}ms"
    run("tc", *(("-n", space) if space else ()), "qdisc", "add", "dev", device, "root", *bucket)


def _drop_packets(space: str, fraction: float) -> None:
    if shutil.which("nft") is None:
        raise Unavailable("the tool 'nft' is not installed")
    rules = (
        "add table inet lab",
        "add chain inet lab loss { type filter hook input priority 0; }",
        f"add rule inet lab loss iifname eth0 numgen random mod {_LOTS} "
        f"< {round(fraction * _LOTS)} counter drop",
    )
    run("ip", "netns", "exec", space, "nft", "; ".join(rules))


class Lab:
    """An emulated network of named nodes, each with a full-duplex link of ``mbit`` Mbit/s."""

    def __init__(
        self,
        nodes: Sequence[str],
        mbit: float,
        latency: float = 0.0,
        tcp: Tcp = USUAL_TCP,
        network: Network = EQUAL_LINKS,
        sites: Mapping[str, int] | None = None,
    ) -> None:
        """Configure the network.

        ``latency`` is in milliseconds, for each link and direction. ``sites`` has the number of
        each node that is in one of the sites of ``network``.
        """
        require()
        self._tcp = tcp
        self._delays = Delays(latency) if latency else None
        self._network, self._sites = network, sites or {}
        trip = network.site_round_trip  # crosses the links of two sites, each twice
        self._site_delays = Delays(trip / 4) if trip else None
        self.nodes = list(nodes)
        self._tag = f"{PREFIX}{os.getpid()}"
        self._bridge = f"{self._tag}b"
        self.mbit = mbit

    def __enter__(self) -> Lab:
        try:
            run("ip", "link", "add", self._bridge, "type", "bridge")
            run("ip", "link", "set", self._bridge, "up")
            for site in range(self._network.sites):
                self._add_site(site)
            for number, node in enumerate(self.nodes):
                self._add(number, node)
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: Any) -> None:
        self.close()

    def space(self, node: str) -> str:
        """Return the name of a node's namespace."""
        return f"{self._tag}-{node}"

    def address(self, node: str) -> str:
        """Return the IPv4 address of a node."""
        return f"10.213.0.{self.nodes.index(node) + 1}"

    def _add_site(self, site: int) -> None:
        bridge, up, down = (f"{self._tag}{letter}{site}" for letter in "suv")
        run("ip", "link", "add", bridge, "up", "type", "bridge")
        run("ip", "link", "add", up, "type", "veth", "peer", "name", down)
        port = self._bridge
        if self._site_delays is not None:
            port = self._site_delays.insert(f"{self._tag}w{site}", self._bridge)
        for end, master in (up, bridge), (down, port):
            run("ip", "link", "set", end, "master", master, "up")
            _limit_rate(end, self._network.site_mbit, _QUEUE_MS)

    def _find_bridge(self, node: str) -> str:
        return f"{self._tag}s{self._sites[node]}" if node in self._sites else self._bridge

    def _add(self, number: int, node: str) -> None:
        space, outside = self.space(node), f"{self._tag}n{number}"
        run("ip", "netns", "add", space)
        run("ip", "link", "add", outside, "type", "veth", "peer", "name", "eth0", "netns", space)
        port = self._find_bridge(node)
        if self._delays is not None:
            port = self._delays.insert(f"{self._tag}d{number}", port)
        run("ip", "link", "set", outside, "master", port, "up")
        inside = ("ip", "-n", space)
        run(*inside, "addr", "add", f"10.213.0.{number + 1}/24", "dev", "eth0")
        run(*inside, "link", "set", "eth0", "up")
        run(*inside, "link", "set", "lo", "up")
        # A namespace's own default is limited to the algorithms that the host allows its users.
        route = ("10.213.0.0/24", "dev", "eth0", "congctl", self._tcp.congestion_control)
        run(*inside, "route", "replace", *route)
        settings = dict(_BUFFERS) if self._tcp.small_buffers else {}
        if self._delays is not None or self._site_delays is not None:
            settings["net.ipv4.tcp_slow_start_after_idle"] = "0"
        if words := [f"{name}={value}" for name, value in settings.items()]:
            run("ip", "netns", "exec", space, "sysctl", "-qw", *words)
        mbit = dict(self._network.rates).get(node, self.mbit)
        _limit_rate("eth0", mbit, self._tcp.send_queue_ms, space, self._network.burst)
        _limit_rate(outside, mbit, _QUEUE_MS)
        if self._network.loss:
            _drop_packets(space, self._network.loss)

    def set_connected(self, node: str, is_connected: bool) -> None:
        """Let the switch forward a node's packets, or drop them without a sign."""
        port = f"{self._tag}n{self.nodes.index(node)}"
        run(
            "ip",
            "link",
            "set",
            port,
            *(("master", self._find_bridge(node)) if is_connected else ("nomaster",)),
        )

    def command(self, node: str, words: Sequence[str], host: str = "") -> list[str]:
        """Return the command line that runs ``words`` on a node, by default under its name."""
        name = 'hostname "$0" && exec "$@"'
        entering = ["ip", "netns", "exec", self.space(node), "unshare", "--uts"]
        return [*entering, "sh", "-c", name, host or node, *words]

    def close(self) -> None:
        """Remove the network's namespaces and interfaces."""
        for delays in (self._delays, self._site_delays):
            if delays is not None:
                delays.close()
        remove(self._tag)


def remove(tag: str) -> None:
    """Remove the namespaces and interfaces whose names begin with a tag."""
    for line in run("ip", "netns", "list").splitlines():
        if line.startswith(f"{tag}-"):
            run("ip", "netns", "delete", line.split()[0], check=False)
    for line in run("ip", "-o", "link", "show").splitlines():
        name = line.split(": ")[1].split("@")[0]
        if name.startswith(tag) and not name.removeprefix(tag)[:1].isdigit():  # not a longer PID
            run("ip", "link", "delete", name, check=False)


def remove_dead() -> list[str]:
    """Remove emulated networks left by exited processes, and return their name prefixes."""
    require()
    tags = set()
    for line in run("ip", "netns", "list").splitlines():
        tag = line.split("-")[0]
        pid = tag.removeprefix(PREFIX)
        if tag.startswith(PREFIX) and pid.isdigit() and not Path("/proc", pid).exists():
            tags.add(tag)
    for tag in tags:
        remove(tag)
    return sorted(tags)
