"""Rented machines behind gateways, as network namespaces. No route leads out of them.

Machine ``i`` is ``host{i}``, and that name means its private address on eth0. ``link`` says what
the gateways do: "routed" forwards private addresses, "nat" also gives machine ``i`` the address
``public(i)``, and "closed" admits only the ports of ``map_ports``. All machines also have wg0, a
tunnel with an MTU of 1280.
"""

import shlex
import shutil
import signal
import sys
from contextlib import ExitStack, contextmanager

import pytest

from benchmarks.harness import links
from benchmarks.harness.namespaces import Namespace
from gradsum.proto.transport.keys import generate
from tests.support import ROOT
from tests.support.daemons import Daemons
from tests.support.polling import until

_CHAINS = """
table ip gateway {
    chain inward { type nat hook prerouting priority dstnat; }
    chain outward { type nat hook postrouting priority srcnat; }
    chain through { type filter hook forward priority filter; }
}
"""


def public(machine):
    return f"198.51.100.{machine + 1}"


def tunneled(machine):
    return f"10.99.0.{machine + 1}"


@contextmanager
def rent(folder, sites=(0, 1), link="routed", *, overlap=False, hairpin=True):
    """Yield the Machines, with keys in GRADSUM_KEYS. Skip the test if they cannot be created.

    ``sites`` has each machine's gateway. With ``overlap``, all sites use one private range. Without
    ``hairpin``, a machine cannot connect to the public addresses of its own site.
    """
    if shutil.which("nft") is None:
        pytest.skip("the tool 'nft' is not installed")
    with ExitStack() as stack:
        try:
            links.require()
            hub = stack.enter_context(Namespace("hub"))
        except links.Unavailable as why:
            pytest.skip(f"cannot create network namespaces: {why}")
        try:
            hub.run_nft(_CHAINS)
        except links.Unavailable:
            pytest.skip("this kernel has no NAT")
        machines = Machines(folder, hub, sites, link, overlap, hairpin)
        machines.build(stack)
        try:
            yield machines
        finally:
            for machine in range(len(sites)):
                machines.kill(machine)
            machines.processes.kill()


class Machines:
    def __init__(self, folder, hub, sites, link, overlap, hairpin):
        self.folder, self.sites = folder, sites
        self._hub = hub
        self._gateways = {}
        self._spaces = {}
        self._link, self._overlap, self._hairpin = link, overlap, hairpin
        self.processes = Daemons(folder, GRADSUM_KEYS=str(folder / "keys"), OMP_NUM_THREADS="1")

    def space(self, machine):
        return self._spaces[machine]

    def gateway(self, site):
        return self._gateways[site]

    def private(self, machine):
        site = self.sites[machine]
        return f"{self._subnet(site)}.{2 + self.sites[:machine].count(site)}"

    def _subnet(self, site):
        return f"10.82.{0 if self._overlap else site}"

    def build(self, stack):
        generate(self.folder / "keys")
        (self.folder / "resolv.conf").write_text("nameserver 127.0.0.1\n")  # fails at once
        self._hub.run_ip("link add world up type bridge", "link add mesh up type bridge")
        for site in set(self.sites):
            self._gateways[site] = stack.enter_context(Namespace(f"gateway{site}"))
            self._add_gateway(site)
        for machine in range(len(self.sites)):
            self._spaces[machine] = stack.enter_context(Namespace(f"host{machine}"))
            self._add_machine(machine)

    def _add_gateway(self, site):
        gateway = self.gateway(site)
        gateway.add_link("wan", public(100 + site), self._hub, f"site{site}", "world")
        gateway.run_ip("link add lan up type bridge", f"addr add {self._subnet(site)}.1/24 dev lan")
        gateway.run_script("sysctl -qw net.ipv4.ip_forward=1")
        gateway.run_nft(_CHAINS)
        for other in set(self.sites) - {site} if self._link == "routed" else ():
            gateway.run_ip(f"route add {self._subnet(other)}.0/24 via {public(100 + other)}")
        if not self._hairpin:
            self.add_rule(site, "inward", "iifname lan accept")

    def _add_machine(self, machine):
        site, space, own = self.sites[machine], self.space(machine), self.private(machine)
        space.add_link("eth0", own, self.gateway(site), f"port{machine}", "lan")
        space.add_link("wg0", tunneled(machine), self._hub, f"peer{machine}", "mesh", "mtu 1280")
        self.gateway(site).run_ip(f"link set port{machine} type bridge_slave hairpin on")
        space.run_ip(f"route add default via {self._subnet(site)}.1")
        if self._link != "routed":
            self.gateway(site).run_ip(f"addr add {public(machine)}/24 dev wan")
            for way in "oifname wan", "ct status dnat":
                self.add_rule(site, "outward", f"ip saddr {own} {way} snat to {public(machine)}")
        if self._link == "nat":
            self.add_rule(site, "inward", f"ip daddr {public(machine)} dnat to {own}")
        hosts = f"127.0.0.1 localhost\n{own} host{machine}\n"
        (self.folder / f"host{machine}.hosts").write_text(hosts)
        space.mount_file(self.folder / f"host{machine}.hosts", "/etc/hosts")
        space.mount_file(self.folder / "resolv.conf", "/etc/resolv.conf")

    def add_rule(self, site, chain, rule):
        """Add a rule of nftables to a gateway's chain "inward", "outward" or "through"."""
        self.gateway(site).run_nft(f"add rule ip gateway {chain} {rule}")

    def map_ports(self, machine, ports, address=None):
        """Lead each outer port of the machine's public address, or another, to an inner one."""
        for outer, inner in ports.items():
            rule = f"ip daddr {address or public(machine)} tcp dport {outer} dnat to "
            self.add_rule(self.sites[machine], "inward", f"{rule}{self.private(machine)}:{inner}")

    def refuse_connections(self, machine, device="eth0", but="1", action="reject with tcp reset"):
        """Let a machine's own firewall admit connections only to the ports ``but``."""
        rule = f"iifname {device} tcp flags & (syn | ack) == syn tcp dport != {{ {but} }} {action}"
        chain = f"chain input {{ type filter hook input priority filter; {rule}; }}"
        self.space(machine).run_nft(f"table ip firewall {{\n{chain}\n}}")

    def remove_tunnel(self):
        for machine in range(len(self.sites)):
            self.space(machine).run_ip("link del wg0")

    def forget_idle(self, site, seconds, action="drop"):
        """Let a gateway forget idle connections, as a stateful firewall does."""
        self.add_rule(site, "through", f"meta l4proto tcp ct state invalid {action}")
        for value in f"timeout_established={seconds}", "loose=0", "be_liberal=1":
            self.gateway(site).run_script(f"sysctl -qw net.netfilter.nf_conntrack_tcp_{value}")

    def count_sent(self, machine, device):
        """Return the bytes that a machine has sent on an interface."""
        path = f"/sys/class/net/{device}/statistics/tx_bytes"
        return int(self.space(machine).run_script(f"cat {path}"))

    def start(self, machine, command, **env):
        """Start ``gradsum COMMAND`` on a machine. The word "python" means this interpreter."""
        words = [sys.executable if word == "python" else word for word in shlex.split(command)]
        words = self.space(machine).command([sys.executable, "-m", "gradsum", *words])
        env = {"PYTHONPATH": f"{ROOT / 'src'}:{ROOT}", "MACHINE": str(machine)} | env
        return self.processes.spawn(words, name=f"host{machine}", **env)

    def kill(self, machine):
        """Kill all processes of a machine."""
        space = self.space(machine)
        until(lambda: not space.signal_processes(signal.SIGKILL), 60, f"the end of host{machine}")
