"""Translates the machines and ranks of an Accelerate file into the options that torchrun lacks."""

from __future__ import annotations

import argparse
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from importlib import import_module
from typing import Any, Final

from gradsum.deploy.run.agent import create_parser
from gradsum.deploy.service.addresses import LOOPBACK
from gradsum.deploy.service.worker_environment import DEFAULT_MASTER_PORT
from gradsum.errors import ConfigError
from gradsum.proto.address import Address
from gradsum.proto.transport.ports import can_listen

_RENDEZVOUS: Final = ("node_rank", "master_addr", "master_port", "rdzv_backend", "rdzv_endpoint")
_OPTIONS: Final = ("nnodes", "nproc_per_node", *_RENDEZVOUS)
_FILTERS: Final = ("deepspeed_inclusion_filter", "deepspeed_exclusion_filter")
_LAST_PORT: Final = 65_535


@dataclass(frozen=True, slots=True)
class Topology:
    """The size of a job, and the options of torchrun that the file contributes.

    Attributes:
        machines: The most machines that the job may have.
        workers: The ranks of this machine, or its cores if torchrun will count devices.
    """

    machines: int
    workers: int
    options: list[str]


def choose_topology(config: Any, words: Sequence[str]) -> Topology:
    """Combine Accelerate's ``config`` with torchrun's ``words``, which win.

    Raises:
        ConfigError: If the two do not describe a job that torchrun can start.
    """
    torchrun = import_module("torch.distributed.run")
    given = _read_options(words)
    _require_no_host_list(config, given)
    options: dict[str, object] = {}
    if "nnodes" not in given:
        options["nnodes"] = _count_machines(config)
    if "nproc_per_node" not in given:
        options["nproc_per_node"] = _count_workers(config)
    sizes = options | given
    try:
        machines = torchrun.parse_min_max_nnodes(str(sizes["nnodes"]))[1]
    except ValueError, RuntimeError:
        raise ConfigError(f"--nnodes {sizes['nnodes']} is neither N nor MIN:MAX") from None
    if "standalone" not in given:
        options |= _choose_rendezvous(config, given, machines)
    workers = os.process_cpu_count() or 1
    if str(sizes["nproc_per_node"]).isdecimal():
        workers = int(str(sizes["nproc_per_node"]))
    added = [_format(name, value) for name, value in options.items() if name not in given]
    return Topology(machines, workers, added)


def _read_options(words: Sequence[str]) -> dict[str, object]:
    """Return the options that the user has given, as words or as torchrun's variables."""
    inherited = {name: os.environ.get(f"PET_{name.upper()}") for name in _OPTIONS}
    args = vars(create_parser().parse_args(words, argparse.Namespace(**inherited)))
    given = {name: args[name] for name in _OPTIONS if args[name] not in (None, "")}
    if args["standalone"]:
        return {"standalone": True, "nnodes": 1} | given
    return given


def _format(name: str, value: object) -> str:
    flag = "--" + name.replace("_", "-")
    if value is True:
        return flag
    return f"{flag}={value}"


def _require_no_host_list(config: Any, given: Mapping[str, object]) -> None:
    """Refuse a file that lets another program start the machines, unless options replace that."""
    key = None
    if config.distributed_type == "MULTI_CPU" and config.mpirun_config.get("mpirun_hostfile"):
        key = "mpirun_hostfile"
    if config.distributed_type == "DEEPSPEED" and _count_machines(config) > 1:
        launcher = config.deepspeed_config.get("deepspeed_multinode_launcher") or "pdsh"
        if launcher != "standard":
            _require_no_filter(config.deepspeed_config)
            key = f"deepspeed_multinode_launcher: {launcher}"
    if key and "nnodes" not in given:
        raise ConfigError(
            f"gradsum cannot apply {key}, which takes the machines from a host file",
            hint="name the machines with --hosts or --hostfile, or pass --nnodes and --node-rank "
            "on each one",
        )


def _require_no_filter(deepspeed: Mapping[str, object]) -> None:
    for key in _FILTERS:
        if deepspeed.get(key):
            hint = "remove it; choose the machines with --hosts, and their GPUs with gpu_ids"
            raise ConfigError(f"gradsum cannot apply {key}", hint=hint)


def _is_one_process(config: Any) -> bool:
    """Return whether ``accelerate launch`` starts one process, whatever the file's numbers are."""
    return config.distributed_type in ("NO", False)  # YAML reads an unquoted NO as false


def _count_machines(config: Any) -> int:
    if _is_one_process(config):
        return 1
    return _read_number(config, "num_machines", 1)


def _count_workers(config: Any) -> int:
    if _is_one_process(config):
        return 1
    hint = "correct the file, or pass --nproc-per-node"
    if config.num_processes in (-1, None):
        raise ConfigError("num_processes is missing", hint=hint)
    total = _read_number(config, "num_processes", 1)
    machines = _count_machines(config)
    if total % machines:
        text = f"num_processes, {total}, is not a multiple of num_machines, {machines}"
        raise ConfigError(text, hint=hint)
    return total // machines


def _read_number(config: Any, key: str, least: int) -> int:
    value = getattr(config, key)
    if not str(value).isdecimal() or int(value) < least:
        raise ConfigError(f"{key} must be a whole number of at least {least}, not {value!r}")
    return int(value)


def _read_port(config: Any) -> int | None:
    if config.main_process_port is None:
        return None
    port = _read_number(config, "main_process_port", 0)
    if port > _LAST_PORT:
        raise ConfigError(f"main_process_port must be at most {_LAST_PORT}, not {port}")
    return port


def _choose_rendezvous(
    config: Any, given: Mapping[str, object], machines: int
) -> dict[str, object]:
    if machines == 1:
        return _choose_local_rendezvous(config, given)
    backend = config.rdzv_backend or "static"
    if "node_rank" in given or "master_addr" in given:  # any other backend would ignore them
        backend = "static"
    backend = given.get("rdzv_backend", backend)
    options: dict[str, object] = {"rdzv_backend": backend}
    if backend == "static" and "node_rank" not in given:
        options["node_rank"] = _read_rank(config, machines)
    if "rdzv_endpoint" in given:
        return options
    host, port = _find_first_machine(config, given)
    if backend == "static":
        return options | {"master_addr": host, "master_port": port}
    return options | {"rdzv_endpoint": Address(host, port)}


def _choose_local_rendezvous(config: Any, given: Mapping[str, object]) -> dict[str, object]:
    """Take the file's port if it is free, and else any, as ``accelerate launch`` does."""
    if given.keys() & {"master_port", "rdzv_backend", "rdzv_endpoint"}:
        return {}
    port = _read_port(config)
    if port and can_listen(LOOPBACK, port):
        return {"master_port": port}
    if "master_addr" in given:
        return {}
    return {"standalone": True}


def _read_rank(config: Any, machines: int) -> int:
    rank = _read_number(config, "machine_rank", 0)
    if rank >= machines:
        text = f"machine_rank is {rank}, but the job has only {machines} machines"
        raise ConfigError(text, hint="count from 0, or pass --node-rank")
    return rank


def _find_first_machine(config: Any, given: Mapping[str, Any]) -> tuple[str, int]:
    host = given.get("master_addr", config.main_process_ip)
    if not host:
        text = "main_process_ip is missing, and the job has several machines"
        raise ConfigError(text, hint="add the first machine's address, or pass --master-addr")
    if "master_port" in given:
        return str(host), int(given["master_port"])
    port = _read_port(config)
    if port == 0:
        text = "main_process_port is 0, but several machines cannot agree on a free port"
        raise ConfigError(text, hint="choose a port, or pass --master-port")
    return str(host), port or DEFAULT_MASTER_PORT
