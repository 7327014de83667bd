"""A lab of network namespaces: simulates machines with links of a given rate on this machine.

Each node is a namespace with one interface, connected to a common bridge. Token buckets limit its
link in both directions: one at the node's interface, one at the bridge's end. The nodes of a site
have a bridge of their own, with such a link to the common one. All bridges are in the namespace
``switch``. The lab is removed when the ``with`` block ends or its process dies. Needs root and the
tools ``ip`` and ``tc``, and ``nft`` to lose packets.
"""

from __future__ import annotations

import math
import os
import shlex
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from typing import Any, Final

from benchmarks.harness.delays import Delays
from benchmarks.harness.errors import Unavailable
from benchmarks.harness.namespaces import Namespace, require_tools
from benchmarks.harness.spec import EQUAL_LINKS, USUAL_TCP, Network, Tcp

_BRIDGE: Final = "common"
_HZ: Final = 250  # timer ticks of the kernel per second
_SEGMENT: Final = 64 << 10  # bytes of the largest packet that TCP passes to an interface
_QUEUE_MS: Final = 50  # milliseconds that a packet can wait in the switch before it is dropped
_SMOOTH_SECONDS: Final = 0.002  # of traffic in the token bucket of ``change_rate``
_SMOOTH_QUEUE: Final = 400_000  # bytes that can wait for that bucket
_TWO_FRAMES: Final = 3200  # bytes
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
    require_tools("ip", "tc")


def burst(mbit: float) -> int:
    """Return the token bucket size in bytes.

    It holds two kernel ticks of traffic, and at least two maximum-size packets.
    """
    return max(int(2 * mbit * 1e6 / 8 / _HZ), 2 * _SEGMENT)


def limit_rate(
    space: Namespace, device: str, mbit: float, queue_ms: int = _QUEUE_MS, size: int = 0
) -> None:
    """Limit what an interface sends with a token bucket, by default of ``burst(mbit)`` bytes."""
    bucket = f"tbf rate {mbit}mbit burst {size or burst(mbit)} latency {queue_ms}ms"
    space.run_script(f"tc qdisc add dev {device} root {bucket}")


def _drop_packets(space: Namespace, fraction: float) -> None:
    require_tools("nft")
    space.run_nft(
        "add table inet lab",
        "add chain inet lab loss { type filter hook input priority 0; }",
        f"add rule inet lab loss iifname eth0 numgen random mod {_LOTS} "
        f"< {round(fraction * _LOTS)} counter drop",
    )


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
        self._spaces: dict[str, Namespace] = {}
        self._stack = ExitStack()
        self.mbit = mbit

    def __enter__(self) -> Lab:
        try:
            self.switch = self._stack.enter_context(Namespace("switch"))
            self.switch.run_ip(f"link add name {_BRIDGE} up type bridge")
            for delays in (self._delays, self._site_delays):
                if delays is not None:
                    self._stack.callback(delays.close)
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

    def space(self, node: str) -> Namespace:
        """Return a node's namespace."""
        return self._spaces[node]

    def add_namespace(self, name: str) -> Namespace:
        """Add a machine without a link, which is removed with the lab."""
        self._spaces[name] = self._stack.enter_context(Namespace(name))
        return self._spaces[name]

    def address(self, node: str) -> str:
        """Return the IPv4 address of a node."""
        return f"10.213.0.{self.nodes.index(node) + 1}"

    def _add_site(self, site: int) -> None:
        bridge, up, down = (f"{letter}{site}" for letter in "suv")
        port = _BRIDGE
        if self._site_delays is not None:
            port = self._site_delays.insert(self.switch, f"w{site}", _BRIDGE)
        self.switch.run_ip(
            f"link add name {bridge} up type bridge",
            f"link add name {up} up master {bridge} type veth peer name {down}",
            f"link set dev {down} master {port} up",
        )
        for end in up, down:
            limit_rate(self.switch, end, self._network.site_mbit)

    def _find_bridge(self, node: str) -> str:
        return f"s{self._sites[node]}" if node in self._sites else _BRIDGE

    def _add(self, number: int, node: str) -> None:
        space = self.add_namespace(node)
        port = f"n{number}"
        bridge = self._find_bridge(node)
        if self._delays is not None:
            bridge = self._delays.insert(self.switch, f"d{number}", bridge)
        space.add_link("eth0", self.address(node), self.switch, port, bridge)
        # A namespace's own default is limited to the algorithms that the host allows its users.
        space.run_ip(f"route replace 10.213.0.0/24 dev eth0 congctl {self._tcp.congestion_control}")
        settings = dict(_BUFFERS) if self._tcp.small_buffers else {}
        if self._delays is not None or self._site_delays is not None:
            settings["net.ipv4.tcp_slow_start_after_idle"] = "0"
        if words := [f"{name}={value}" for name, value in settings.items()]:
            space.run_script(shlex.join(["sysctl", "-qw", *words]))
        mbit = dict(self._network.rates).get(node, self.mbit)
        if math.isfinite(mbit):
            limit_rate(space, "eth0", mbit, self._tcp.send_queue_ms, self._network.burst)
            limit_rate(self.switch, port, mbit, size=self._network.switch_burst)
        if self._network.loss:
            _drop_packets(space, self._network.loss)

    def change_rate(self, mbit: float) -> None:
        """Let all nodes send at another rate up to the lab's own, with almost no bursts.

        They also receive at that rate. Of two nodes, neither can receive more than the other sends.
        """
        size = max(int(mbit * 1e6 / 8 * _SMOOTH_SECONDS), _TWO_FRAMES)
        bucket = f"tbf rate {mbit * 1e3:.0f}kbit burst {size} limit {_SMOOTH_QUEUE}"
        for number, node in enumerate(self.nodes):
            self.space(node).run_script(f"tc qdisc change dev eth0 root {bucket}")
            if len(self.nodes) > 2:
                self.switch.run_script(f"tc qdisc change dev n{number} root {bucket}")

    def set_connected(self, node: str, is_connected: bool) -> None:
        """Let the switch forward a node's packets, or drop them without a sign."""
        master = f"master {self._find_bridge(node)}" if is_connected else "nomaster"
        self.switch.run_ip(f"link set dev n{self.nodes.index(node)} {master}")

    def command(self, node: str, words: Sequence[str], host: str = "") -> list[str]:
        """Return the command line that runs ``words`` on a node, by default under its name."""
        return self.space(node).command(words, host=host)

    def close(self) -> None:
        """Remove the network's namespaces and interfaces."""
        self._stack.close()
