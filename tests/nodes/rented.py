"""Rented machines behind gateways, as network namespaces. No route leads out of them.

Machine ``i`` is ``host{i}``, and that name means its private address on eth0. ``link`` says what
the gateways do: "routed" forwards private addresses, "nat" also gives machine ``i`` the address
``public(i)``, and "closed" admits only the ports of ``map_ports``. All machines also have wg0, a
tunnel with an MTU of 1280.
"""

import os
import shlex
import shutil
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress

import pytest

from benchmarks.harness import links
from gradsum.proto.transport.keys import generate
from tests.support import ROOT
from tests.support.daemons import Daemons
from tests.support.polling import until

_ENTER = (
    'hostname "$0" && mount --bind "$0.hosts" /etc/hosts && '
    'mount --bind resolv.conf /etc/resolv.conf && exec "$@"'
)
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


def ip(words, text=None):
    options = {"input": text, "text": True, "timeout": 60, "stdout": subprocess.PIPE}
    return subprocess.run(["ip", *words.split()], check=True, **options).stdout


@contextmanager
def rent(folder, sites=(0, 1), link="routed", *, overlap=False, hairpin=True):
    """Yield the Machines, with keys in GRADSUM_KEYS. Skip the test if they cannot be created.

    ``sites`` has each machine's gateway. With ``overlap``, all sites use one private range. Without
    ``hairpin``, a machine cannot connect to the public addresses of its own site.
    """
    if shutil.which("nft") is None:
        pytest.skip("the tool 'nft' is not installed")
    machines = Machines(folder, sites, link, overlap, hairpin)
    try:
        links.require()
        ip(f"netns add {machines.hub}")
    except (links.Unavailable, subprocess.CalledProcessError) as why:
        pytest.skip(f"cannot create network namespaces: {why}")
    try:
        try:
            ip(f"netns exec {machines.hub} nft -f -", _CHAINS)
        except subprocess.CalledProcessError:
            pytest.skip("this kernel has no NAT")
        machines.build()
        try:
            yield machines
        finally:
            for machine in range(len(sites)):
                machines.kill(machine)
            machines.processes.kill()
    finally:
        links.remove(machines.tag)


class Machines:
    def __init__(self, folder, sites, link, overlap, hairpin):
        self.folder, self.sites = folder, sites
        self.tag = f"{links.PREFIX}{os.getpid()}"
        self.hub = f"{self.tag}-hub"
        self._link, self._overlap, self._hairpin = link, overlap, hairpin
        self.processes = Daemons(folder, GRADSUM_KEYS=str(folder / "keys"), OMP_NUM_THREADS="1")

    def space(self, machine):
        return f"{self.tag}-host{machine}"

    def gateway(self, site):
        return f"{self.tag}-gateway{site}"

    def private(self, machine):
        site = self.sites[machine]
        return f"{self._subnet(site)}.{2 + self.sites[:machine].count(site)}"

    def _subnet(self, site):
        return f"10.82.{0 if self._overlap else site}"

    def build(self):
        generate(self.folder / "keys")
        (self.folder / "resolv.conf").write_text("nameserver 127.0.0.1\n")  # fails at once
        for switch in "world", "mesh":
            ip(f"-n {self.hub} link add {switch} up type bridge")
        for site in set(self.sites):
            self._add_gateway(site)
        for machine in range(len(self.sites)):
            self._add_machine(machine)

    def _plug(self, outer, switch, port, inner, device, address, mtu=1500):
        ip(f"-n {outer} link add {port} up master {switch} type veth peer {device} netns {inner}")
        lines = f"addr add {address}/24 dev {device}\nlink set {device} up mtu {mtu}\n"
        ip(f"-n {inner} -b -", lines + "link set lo up\n")

    def _add_gateway(self, site):
        gateway = self.gateway(site)
        ip(f"netns add {gateway}")
        self._plug(self.hub, "world", f"site{site}", gateway, "wan", public(100 + site))
        ip(f"-n {gateway} link add lan up type bridge")
        ip(f"-n {gateway} addr add {self._subnet(site)}.1/24 dev lan")
        ip(f"netns exec {gateway} sysctl -qw net.ipv4.ip_forward=1")
        ip(f"netns exec {gateway} nft -f -", _CHAINS)
        for other in set(self.sites) - {site} if self._link == "routed" else ():
            ip(f"-n {gateway} route add {self._subnet(other)}.0/24 via {public(100 + other)}")
        if not self._hairpin:
            self.add_rule(site, "inward", "iifname lan accept")

    def _add_machine(self, machine):
        site, space, own = self.sites[machine], self.space(machine), self.private(machine)
        ip(f"netns add {space}")
        self._plug(self.gateway(site), "lan", f"port{machine}", space, "eth0", own)
        self._plug(self.hub, "mesh", f"peer{machine}", space, "wg0", tunneled(machine), 1280)
        ip(f"-n {self.gateway(site)} link set port{machine} type bridge_slave hairpin on")
        ip(f"-n {space} route add default via {self._subnet(site)}.1")
        if self._link != "routed":
            ip(f"-n {self.gateway(site)} addr add {public(machine)}/24 dev wan")
            for way in "oifname wan", "ct status dnat":
                self.add_rule(site, "outward", f"ip saddr {own} {way} snat to {public(machine)}")
        if self._link == "nat":
            self.add_rule(site, "inward", f"ip daddr {public(machine)} dnat to {own}")
        hosts = f"127.0.0.1 localhost\n{own} host{machine}\n"
        (self.folder / f"host{machine}.hosts").write_text(hosts)

    def add_rule(self, site, chain, rule):
        """Add a rule of nftables to a gateway's chain "inward", "outward" or "through"."""
        ip(f"netns exec {self.gateway(site)} nft -f -", f"add rule ip gateway {chain} {rule}\n")

    def map_ports(self, machine, ports, address=None):
        """Lead each outer port of the machine's public address, or another, to an inner one."""
        for outer, inner in ports.items():
            rule = f"ip daddr {address or public(machine)} tcp dport {outer} dnat to "
            self.add_rule(self.sites[machine], "inward", f"{rule}{self.private(machine)}:{inner}")

    def refuse_connections(self, machine, device="eth0", but="1", action="reject with tcp reset"):
        """Let a machine's own firewall admit connections only to the ports ``but``."""
        rule = f"iifname {device} tcp flags & (syn | ack) == syn tcp dport != {{ {but} }} {action}"
        chain = f"chain input {{ type filter hook input priority filter; {rule}; }}"
        ip(f"netns exec {self.space(machine)} nft -f -", f"table ip firewall {{\n{chain}\n}}\n")

    def remove_tunnel(self):
        for machine in range(len(self.sites)):
            ip(f"-n {self.space(machine)} link del wg0")

    def forget_idle(self, site, seconds, action="drop"):
        """Let a gateway forget idle connections, as a stateful firewall does."""
        self.add_rule(site, "through", f"meta l4proto tcp ct state invalid {action}")
        for value in f"timeout_established={seconds}", "loose=0", "be_liberal=1":
            ip(f"netns exec {self.gateway(site)} sysctl -qw net.netfilter.nf_conntrack_tcp_{value}")

    def count_sent(self, machine, device):
        """Return the bytes that a machine has sent on an interface."""
        path = f"/sys/class/net/{device}/statistics/tx_bytes"
        return int(ip(f"netns exec {self.space(machine)} cat {path}"))

    def start(self, machine, command, **env):
        """Start ``gradsum COMMAND`` on a machine. The word "python" means this interpreter."""
        words = [sys.executable if word == "python" else word for word in shlex.split(command)]
        enter = ["ip", "netns", "exec", self.space(machine), "unshare", "--uts", "--mount"]
        enter += ["sh", "-c", _ENTER, f"host{machine}", sys.executable, "-m", "gradsum"]
        env = {"PYTHONPATH": f"{ROOT / 'src'}:{ROOT}", "MACHINE": str(machine)} | env
        return self.processes.spawn(enter + words, name=f"host{machine}", **env)

    def kill(self, machine):
        """Kill all processes of a machine."""

        def is_empty():
            pids = ip(f"netns pids {self.space(machine)}").split()
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)
            return not pids

        until(is_empty, 60, f"the end of host{machine}")
