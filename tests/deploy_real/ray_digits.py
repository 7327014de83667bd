"""Trains the digits example on a local Ray cluster of three nodes; prints a line for each check.

Arguments: "tasks", "train" or "ddp". Runs in .venv-deploy, which has Ray.
"""

from __future__ import annotations

import io
import os
import signal
import sys
import time
from contextlib import redirect_stdout
from typing import Any

import psutil
import ray
from ray.cluster_utils import Cluster

from gradsum.deploy.ray_service import Service, start
from gradsum.errors import ConfigError, Unreachable

EXAMPLE = ["digits", "--epochs", "6", "--compare"]


def digits(service: Service, **place: int) -> int:
    """One worker of the example, unchanged."""
    from gradsum.examples import digits

    with service.joined(**place):
        sys.argv = EXAMPLE
        return digits.main()


def as_tasks(service: Service) -> None:
    task = ray.remote(num_cpus=1)(digits)
    done = ray.get([task.remote(service, rank=rank, size=2) for rank in range(2)])
    print("exit codes", done)


def by_ray_train(service: Service) -> None:
    from ray.train import ScalingConfig
    from ray.train.torch import TorchTrainer

    def loop(config: dict[str, Any]) -> None:
        assert digits(config["service"]) == 0

    scaling = ScalingConfig(num_workers=2, resources_per_worker={"CPU": 1})
    print(
        "error",
        TorchTrainer(loop, train_loop_config={"service": service}, scaling_config=scaling)
        .fit()
        .error,
    )


def stock_ddp(service: Service, rank: int) -> str:
    """One worker of a script for torchrun, unchanged. Rank 0 also kills the relay."""
    from gradsum.worker.session.global_session import default
    from tests.deploy_real import stock_ddp

    before = dict(os.environ)
    with service.joined(rank, 2), redirect_stdout(io.StringIO()) as said:
        relayed = default.client.session.io_thread.core.plan.relayed
        if rank == 0 and relayed:
            os.kill(*daemons("--relay"), signal.SIGKILL)
        stock_ddp.main()
    names = ("RANK", "MASTER_ADDR", "GRADSUM_LOCAL", "GRADSUM_KEYS")
    assert all(os.environ.get(name) == before.get(name) for name in names)
    return f"{said.getvalue()}relayed {relayed}"


def as_stock_ddp(service: Service) -> None:
    """Three jobs in turn: one that wants no relay, and two with it."""
    for local in ("off", "auto", "auto"):
        env = {"env_vars": {"GRADSUM_LOCAL": local}}
        task = ray.remote(num_cpus=1, runtime_env=env)(stock_ddp)
        for said in ray.get([task.remote(service, rank) for rank in range(2)], timeout=150.0):
            print(said)
        print("relays", len(daemons("--relay")), "with", local)


def daemons(word: str = "gradsum") -> list[int]:
    """Processes of the service that run under this one's cluster."""
    mark = os.environ["TEST_MARKER"]
    found = []
    for process in psutil.process_iter():
        try:
            if process.environ().get("TEST_MARKER") == mark and word in process.cmdline():
                found.append(process.pid)
        except psutil.Error:
            continue
    return found


def replace_a_server() -> None:
    """Kill a server; returns when Ray has started another one."""
    before = set(daemons())
    killed = max(before)  # the coordinator was started first
    os.kill(killed, signal.SIGKILL)
    end = time.monotonic() + 100.0
    while len(set(daemons()) - {killed}) < len(before):
        assert time.monotonic() < end, "the server is not replaced"
        time.sleep(0.1)
    print("a server is replaced")


def main() -> None:
    cluster = Cluster(
        initialize_head=True,
        head_node_args={"num_cpus": 2, "node_ip_address": "127.0.0.1", "include_dashboard": False},
    )
    for _ in range(2):
        cluster.add_node(num_cpus=2, node_ip_address="127.0.0.1")
    ray.init(address=cluster.address)
    try:
        with start(workers=2, servers=2, strategy="STRICT_SPREAD") as service:
            print("daemons", len(daemons()))
            replace_a_server()
            {"tasks": as_tasks, "train": by_ray_train, "ddp": as_stock_ddp}[sys.argv[1]](service)
            print("relays", len(daemons("--relay")))
        print("daemons", len(daemons()))
        try:
            with service.joined(0, 2):
                pass
        except Unreachable as error:
            print(error.message)
        try:
            start(workers=2, servers=3, strategy="STRICT_SPREAD", timeout=1.0)
        except ConfigError as error:
            print(error.message)
        try:
            start(workers=2, servers=0)
        except Unreachable as error:
            print(error.message)
    finally:
        ray.shutdown()
        cluster.shutdown()


if __name__ == "__main__":
    main()
