"""Trains the digits example on a local Ray cluster of three nodes; prints a line for each check.

Arguments: "tasks" or "train". Runs in .venv-deploy, which has Ray.
"""

from __future__ import annotations

import os
import signal
import sys
import time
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


def daemons() -> list[int]:
    """Processes of the service that run under this one's cluster."""
    mark = os.environ["TEST_MARKER"]
    found = []
    for process in psutil.process_iter():
        try:
            if process.environ().get("TEST_MARKER") == mark and "gradsum" in process.cmdline():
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
            {"tasks": as_tasks, "train": by_ray_train}[sys.argv[1]](service)
        print("daemons", len(daemons()))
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
