"""This machine's network interfaces, and those that the user has selected for NCCL or Gloo."""

from __future__ import annotations

import ipaddress
import os
import socket
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from gradsum.proto.address import is_loopback
from gradsum.settings.table import Settings

NCCL: Final = "NCCL_SOCKET_IFNAME"
GLOO: Final = "GLOO_SOCKET_IFNAME"
CHOSEN: Final = "_GRADSUM_ADDRESSES"
"""Lists the addresses of this machine's servers, if the user has chosen their network."""
_LED_GLOO: Final = "_GRADSUM_GLOO_INTERFACE"  # repeats Gloo's variable if gradsum has set it
NCCL_FILE: Final = Path("/etc/nccl.conf")
RDMA_DEVICES: Final = Path("/sys/class/infiniband")
MAX_INTERFACES: Final = 16  # as in NCCL
MUCH_FASTER: Final = 2
"""Beyond this ratio of speeds, the faster interface alone beats equal shares on both."""

_FAMILIES: Final = {"AF_INET": (socket.AF_INET,), "AF_INET6": (socket.AF_INET6,)}
VIRTUAL: Final = ("docker", "br-", "veth", "virbr", "cni", "cali", "flannel", "lxc", "tun", "tap")
"""Prefixes of interfaces whose speed is made up, and which rarely lead to other machines."""


class Interface(NamedTuple):
    """An interface that is up, with one of its addresses."""

    name: str
    address: str
    speed: int = 0  # Mbit/s; 0: unknown

    def __str__(self) -> str:
        speed = f", {self.speed / 1000:g} Gbit/s" if self.speed else ""
        return f"{self.name} ({self.address}{speed})"

    def is_much_faster(self, other: Interface) -> bool:
        """Return whether both speeds are known, and this one is much higher."""
        return self.speed > MUCH_FASTER * other.speed > 0


class Selection(NamedTuple):
    """The value of NCCL's or Gloo's variable."""

    variable: str
    text: str
    file: str = ""  # that sets it, if the environment does not
    family: str = ""  # NCCL_SOCKET_FAMILY

    def __str__(self) -> str:
        return f"{self.variable}={self.text}" + (f" in {self.file}" if self.file else "")

    def matches(self, name: str) -> bool:
        """Return whether an interface is selected.

        Gloo lists names. NCCL lists prefixes, or names after ``=``; ``^`` inverts the list.
        """
        if self.variable == GLOO:
            return name in self.text.split(",")
        text = self.text.removeprefix("^")
        entries = [entry.partition(":")[0] for entry in text.removeprefix("=").split(",")]
        if text.startswith("="):
            is_listed = name in entries
        else:
            is_listed = any(entry and name.startswith(entry) for entry in entries)
        return is_listed != self.text.startswith("^")


def _read_nccl_files(env: Mapping[str, str]) -> dict[str, tuple[str, str]]:
    own = env.get("NCCL_CONF_FILE") or os.path.expanduser("~/.nccl.conf")
    stored: dict[str, tuple[str, str]] = {}  # value and file, by variable
    for file in Path(own), NCCL_FILE:
        with suppress(OSError):
            for line in file.read_text(errors="replace").splitlines():
                name, _, value = line.partition("=")
                stored.setdefault(name, (value.strip(), str(file)))
    return stored


def read_nccl_variables(env: Mapping[str, str]) -> dict[str, str]:
    """Return NCCL's variables from the environment, and else from its configuration files."""
    stored = {name: value for name, (value, _) in _read_nccl_files(env).items()}
    return {name: value for name, value in {**stored, **env}.items() if name.startswith("NCCL_")}


def read_selections(env: Mapping[str, str]) -> list[Selection]:
    """Return the user's selections by precedence: NCCL's variable, Gloo's, and NCCL's files."""
    stored = _read_nccl_files(env)
    family = env.get("NCCL_SOCKET_FAMILY") or stored.get("NCCL_SOCKET_FAMILY", ("", ""))[0]
    found = [Selection(NCCL, env.get(NCCL, ""), "", family)]
    found.append(Selection(GLOO, read_gloo_variable(env)))
    if NCCL in stored and NCCL not in env:
        found.append(Selection(NCCL, *stored[NCCL], family))
    return [selection for selection in found if selection.text]


def read_bind(settings: Settings) -> str | None:
    """Return the setting ``bind`` if the user has set it."""
    return None if settings.origin("bind") == "default" else settings.bind


def read_gloo_variable(env: Mapping[str, str]) -> str:
    """Return Gloo's variable if the user has set it, and else ""."""
    return "" if env.get(GLOO) == env.get(_LED_GLOO) else env.get(GLOO, "")


def lead_gloo(interface: str) -> dict[str, str]:
    """Return the variables that make Gloo listen on an interface, as gradsum's own choice."""
    return {GLOO: interface, _LED_GLOO: interface}


def find_gloo_address(env: Mapping[str, str]) -> str:
    """Return where Gloo listens: on its variable's first interface, or else on the host name."""
    if name := env.get(GLOO, "").partition(",")[0]:
        found = [each.address for each in list_interfaces("") if each.name == name]
    else:
        try:
            entries = socket.getaddrinfo(socket.gethostname(), None, type=socket.SOCK_STREAM)
        except OSError, UnicodeError:
            entries = []
        found = [str(entry[4][0]) for entry in entries]
    own = (address for address in found if is_loopback(address) or find_interface(address))
    return next(own, "127.0.0.1")


def find_interface(address: str) -> str | None:
    """Return the name of this machine's interface that has an IP address, if there is one."""
    interfaces = psutil.net_if_addrs().items()
    return next(
        (name for name, each in interfaces if any(a.address == address for a in each)), None
    )


def list_all_addresses() -> list[str]:
    """Return this machine's IP addresses except loopback, those of virtual interfaces last."""
    try:
        interfaces = psutil.net_if_addrs()
    except OSError:  # some sandboxes refuse netlink
        return []
    found = []
    for name in sorted(interfaces, key=lambda name: name.startswith(VIRTUAL)):
        entries = [e for e in interfaces[name] if e.family in (socket.AF_INET, socket.AF_INET6)]
        found += [entry.address.partition("%")[0] for entry in entries]
    return [address for address in dict.fromkeys(found) if not is_loopback(address)]


def list_interfaces(preferred: str, family: str = "") -> list[Interface]:
    """Return the interfaces that are up and have an address which another machine could use.

    Args:
        preferred: The address to take if an interface has it. Otherwise IPv4 comes first.
        family: "AF_INET" or "AF_INET6" to allow only that one.
    """
    families = _FAMILIES.get(family, (socket.AF_INET, socket.AF_INET6))
    try:
        states = psutil.net_if_stats()
    except OSError:  # some sandboxes do not have its ioctls
        states = {}
    found = []
    for name, entries in psutil.net_if_addrs().items():
        addresses = [e.address for each in families for e in entries if e.family == each]
        addresses = [address for address in addresses if not _needs_scope(address)]
        state = states.get(name.partition(":")[0])  # an alias has the state of its device
        if addresses and (state is None or state.isup):
            address = preferred if preferred in addresses else addresses[0]
            speed = 0 if state is None or name.startswith(VIRTUAL) else state.speed
            found.append(Interface(name, address, speed))
    return found


def _needs_scope(address: str) -> bool:
    return ":" in address and ipaddress.IPv6Address(address).is_link_local


def select(selections: Sequence[Selection], default: str) -> tuple[str, list[Interface], str]:
    """Apply the first selection that has a usable interface, for servers that were on ``default``.

    Returns:
        That selection in words, its interfaces, and what is wrong with the selections before it.
    """
    problems: list[str] = []
    for selection in selections:
        interfaces = list_interfaces(default, selection.family)
        found = [each for each in interfaces if selection.matches(each.name)]
        outer = [each for each in found if not is_loopback(each.address)]
        if outer or (found and is_loopback(default)):
            return str(selection), (outer or found)[:MAX_INTERFACES], "; ".join(problems)
        if found:
            problems.append(f"{selection} selects loopback, which other machines cannot reach")
        else:
            problems.append(f"{selection} selects no interface that is up and has an address")
    return "", [], "; ".join(problems)


def drop_slow(interfaces: Sequence[Interface]) -> list[Interface]:
    """Return the interfaces without those whose equal share would slow the others down."""
    return [one for one in interfaces if not any(it.is_much_faster(one) for it in interfaces)]


def list_addresses(env: Mapping[str, str], bind: str | None, default: str) -> list[str]:
    """Return the addresses on which this machine's workers may listen for each other.

    They are the launcher's choice, ``bind``, the selected interfaces or ``default``, in that order.
    """
    if given := env.get(CHOSEN) or bind:
        return given.split(",")
    if is_loopback(default):  # the job is on one machine: expose nothing
        return [default]
    _, found, _ = select(read_selections(env), default)
    real = drop_slow([each for each in found if not each.name.startswith(VIRTUAL)])
    addresses = [each.address for each in real or found]
    # No launcher has probed them, so only one is used, preferably the one that is known to work.
    return [default] if default in addresses or not addresses else addresses[:1]


def describe(addresses: Sequence[str], selection: str = "") -> list[str]:
    """Return a line that says where the servers listen, and warnings about faster networks."""
    used = []
    for address in addresses:
        owners = (each for each in list_interfaces(address) if each.address == address)
        used.append(next(owners, Interface("lo" if is_loopback(address) else "?", address)))
    reason = f", as {selection} selects" if selection else ""
    lines = [f"servers listen on {', '.join(map(str, used))}{reason}"]
    others = list_interfaces(addresses[0])
    if faster := [each for each in others if all(each.is_much_faster(one) for one in used)]:
        best = max(faster, key=lambda each: each.speed)
        lines.append(
            f"warning: {best} is much faster; if all machines are on that network, set "
            f"{NCCL}={best.name}, or pass --bind {best.address}"
        )
    with suppress(OSError):
        if devices := sorted(device.name for device in RDMA_DEVICES.iterdir()):
            lines.append(
                f"warning: this machine has RDMA ({', '.join(devices)}), which NCCL can use, but "
                "gradsum sends over TCP; measure both with --compare"
            )
    return lines
