"""Machines behind NAT routers, as network namespaces. No route leads out of the lab."""

from __future__ import annotations

from collections.abc import Iterable

from benchmarks.harness.links import Lab, Unavailable
from benchmarks.harness.namespaces import require_tools

PRIVATE = "192.168.0.2"  # of the machine behind each router
MAPPING_SECONDS = 3  # for which a router keeps an idle mapping

_RULES = """
table ip router {{
    chain mute {{ type filter hook prerouting priority raw; }}
    chain mapped {{ type nat hook prerouting priority dstnat; }}
    chain outgoing {{ type nat hook postrouting priority srcnat; oifname eth0 masquerade random; }}
    chain passing {{ type filter hook forward priority filter; ct state invalid {action}; }}
    chain own {{ type filter hook input priority filter; {action}; }}
}}
"""


class Router:
    """Makes a node of the lab masquerade for one machine, which the lab removes with its own.

    Packets without a mapping are answered with a reset if ``resets``, and dropped otherwise.
    """

    def __init__(self, lab: Lab, node: str, *, resets: bool) -> None:
        require_tools("nft")
        self.machine, self.address = f"behind-{node}", lab.address(node)
        self._space = lab.space(node)
        self._inner = lab.add_namespace(self.machine)
        self._inner.add_link("eth0", PRIVATE, self._space, "lan")
        self._space.run_ip("addr add 192.168.0.1/24 dev lan")
        routes = (f"route add {lab.address(other)} via 192.168.0.1" for other in lab.nodes)
        self._inner.run_ip(*routes)
        action = "meta l4proto tcp " + ("reject with tcp reset" if resets else "drop")
        try:
            self._space.run_nft(_RULES.format(action=action))
        except Unavailable as error:
            raise Unavailable(f"this kernel cannot masquerade: {error}") from None
        self._space.run_script(
            "sysctl -qw net.ipv4.ip_forward=1",
            "sysctl -qw net.netfilter.nf_conntrack_tcp_loose=0",  # only a SYN creates a mapping
            f"sysctl -qw net.netfilter.nf_conntrack_tcp_timeout_established={MAPPING_SECONDS}",
        )

    def map_ports(self, ports: Iterable[int], offset: int) -> None:
        """Forward ``port + offset`` of the router to each of the machine's ``ports``."""
        rule = "add rule router mapped iifname eth0 tcp dport {} dnat to {}:{}\n"
        self._space.run_nft("".join(rule.format(port + offset, PRIVATE, port) for port in ports))

    def mute(self, ports: Iterable[int]) -> None:
        """Hide the packets of connections to ``ports``, so that no probe renews their mappings."""
        listed = ", ".join(map(str, ports))
        rules = (
            f"add rule router mute tcp {end} {{ {listed} }} drop" for end in ("sport", "dport")
        )
        self._space.run_nft(*rules)

    def unmute(self) -> None:
        self._space.run_nft("flush chain router mute")

    def list_connections(self, ports: Iterable[int]) -> set[tuple[str, ...]]:
        """Return both ends of the machine's open connections to ``ports``."""
        suffixes = tuple(f":{port}" for port in ports)
        lines = self._inner.run_script("ss -Htn state established")
        ends = (tuple(line.split()[2:4]) for line in lines.splitlines())
        return {pair for pair in ends if pair[1].endswith(suffixes) and PRIVATE in pair[0]}
