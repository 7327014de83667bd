"""Machines with their own addresses, host name and /etc/hosts, as namespaces on this one.

They reach only each other. A namespace disappears with its last process.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path

from benchmarks.harness.namespaces import Namespace


class Machines:
    """Machines that are connected by one network for each name in ``interfaces``."""

    def __init__(self, folder: Path, *interfaces: str) -> None:
        self._folder = folder
        self._machines: dict[str, Namespace] = {}
        self._stack = ExitStack()
        self._switch = self._stack.enter_context(Namespace("switch", sysfs=False))
        self._switch.run_ip(*(f"link add name {name} up type bridge" for name in interfaces))

    def add(self, name: str, addresses: Mapping[str, str], hosts: Mapping[str, str]) -> None:
        """Add a machine with an address for each interface, and the addresses of host names."""
        machine = self._stack.enter_context(Namespace(name, self._switch, sysfs=False))
        self._machines[name] = machine
        file = self._folder / f"{name}.hosts"
        lines = [f"{address} {host}\n" for host, address in hosts.items()]
        file.write_text("127.0.0.1 localhost\n" + "".join(lines))
        machine.mount_file(file, "/etc/hosts")
        for interface, address in addresses.items():
            port = f"{interface}-{len(self._machines)}"
            machine.add_link(interface, address, self._switch, port, interface, "addrgenmode none")

    def on(self, name: str) -> list[str]:
        """Return the words that run a command on a machine."""
        return self._machines[name].command([], self._folder)

    def run(self, name: str, script: str) -> None:
        self._machines[name].run_script(script)

    def close(self) -> None:
        self._stack.close()
