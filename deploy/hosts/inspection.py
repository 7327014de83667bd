"""Finds out on each machine whether the job can start there."""

from __future__ import annotations

import hashlib
import importlib.util
import os
import shutil
import socket
import subprocess
import sys
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from typing import Final

from gradsum.deploy.service.addresses import LOOPBACK, leave_loopback
from gradsum.deploy.service.host_messages import Facts, Gpus, Inspect, Target
from gradsum.deploy.service.worker_environment import DEFAULT_MASTER_PORT
from gradsum.errors import ConfigError
from gradsum.proto.address import DEFAULT_PORT
from gradsum.proto.transport.interfaces import list_interfaces
from gradsum.proto.transport.keys import Keys
from gradsum.proto.transport.ports import can_listen, find_lasting_port

_COUNT_GPUS: Final = "import torch; print(torch.accelerator.device_count())"

_claims: Final[list[socket.socket]] = []  # open until this process exits


def inspect_machine(request: Inspect) -> Facts:
    """Return the facts of this machine. It imports neither torch nor the user's code."""
    problems = []
    if request.folder and not os.path.isdir(request.folder):
        problems.append(f"has no directory {request.folder}; copy the code there")
    if request.folder and importlib.util.find_spec("torch") is None:
        problems.append(f"has no torch in {sys.executable}; install it, or pass --python")
    if request.keys:
        try:
            Keys(Path(request.keys), "worker" if request.folder else "server")
        except ConfigError as error:
            problems.append(f"{error.message}; copy the keys there, or omit --keys")
    store_port = 0
    coordinator_port = 0
    if request.folder:
        store_port = choose_port(DEFAULT_MASTER_PORT)
        coordinator_port = choose_port(DEFAULT_PORT)
    digests = tuple(map(compute_digest, request.targets))
    return Facts(_find_address(), store_port, coordinator_port, digests, tuple(problems))


def _find_address() -> str:
    """Return the address of the interface on which ssh has arrived.

    The listed name will not do, since it may be an alias of ssh or a public address behind NAT.
    """
    connection = os.environ.get("SSH_CONNECTION", "").split()
    arrived = connection[2] if len(connection) == 4 else LOOPBACK
    return os.environ.get("GRADSUM_BIND") or leave_loopback(_leave_link(arrived))


def _leave_link(address: str) -> str:
    """Replace a link-local address, as from mDNS, whose zone has no meaning on other machines."""
    _, has_zone, zone = address.partition("%")
    if not has_zone:
        return address
    others = (each.address for each in list_interfaces("") if each.name == zone)
    return next(others, LOOPBACK)


def choose_port(usual: int) -> int:
    """Return the usual port if it is free, since a firewall is most likely to admit that."""
    if can_listen("", usual) and _claim(usual):
        return usual
    return find_lasting_port()


def _claim(port: int) -> bool:
    """Keep other jobs' runners from choosing a port, and return False if one has chosen it.

    The launcher binds it only after it has imported torch. Like a port, an abstract name holds for
    all users of a network namespace, and ends with its process.
    """
    claim = socket.socket(socket.AF_UNIX)
    try:
        claim.bind(f"\0gradsum-port-{port}")
    except OSError:
        claim.close()
        return False
    _claims.append(claim)
    return True


def compute_digest(target: Target) -> str:
    """Return a text that is equal where a target is equal, or "" if it is missing."""
    if target.kind == "program":  # programs may differ, as between distributions
        return "present" if shutil.which(target.name) else ""
    if target.may_differ:
        return "present" if os.path.isfile(os.path.expanduser(target.name)) else ""
    name = _find_module(target.name) if target.kind == "module" else target.name
    if name and os.path.isdir(name):
        name = os.path.join(name, "__main__.py")
    try:
        with open(name, "rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest()
    except OSError:
        return ""


def _find_module(name: str) -> str:
    """Return the file that ``python -m`` runs, without importing the packages above it."""
    top, *parts = name.split(".")
    if not top.isidentifier():
        return ""
    spec = PathFinder.find_spec(top, [os.getcwd()])
    if spec is None or spec.origin is None:  # a mere directory yields to an installed package
        spec = importlib.util.find_spec(top) or spec
    for part in parts:
        spec = _find_submodule(spec, part)
    if spec is not None and spec.submodule_search_locations is not None:
        spec = _find_submodule(spec, "__main__")
    return "" if spec is None else spec.origin or ""


def _find_submodule(package: ModuleSpec | None, name: str) -> ModuleSpec | None:
    if package is None or package.submodule_search_locations is None:
        return None
    return PathFinder.find_spec(name, list(package.submodule_search_locations))


def count_gpus(timeout: float) -> Gpus:
    """Count the accelerators in a process of its own, which frees torch's memory again."""
    words = [sys.executable, "-P", "-c", _COUNT_GPUS]
    try:
        done = subprocess.run(
            words, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=timeout
        )
    except subprocess.TimeoutExpired:
        return Gpus(0, f"torch has not counted them in {timeout:g} s")
    if done.returncode:
        return Gpus(0, done.stderr.strip().rpartition("\n")[2] or "torch has crashed")
    return Gpus(int(done.stdout.split()[-1]), "")
