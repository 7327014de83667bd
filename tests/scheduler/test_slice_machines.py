"""The coordinator sizes slices for the link that a machine's workers share."""

import pytest

from gradsum.proto.control import Heartbeat
from gradsum.scheduler.plan.policy import Policy

from .driver import CoreDriver, hello, spec


@pytest.mark.parametrize(("per_machine", "kib"), [(1, 512), (8, 2048)])
def test_the_rates_of_a_machines_workers_add_up(per_machine, kib):
    driver = CoreDriver(workers=32, servers=1, auto_slices=True)
    driver.send(driver.server_peers[0], hello("server", 0, host="x"))
    for rank, peer in enumerate(driver.worker_peers):
        driver.send(peer, hello("worker", rank, host=f"m{rank // per_machine}"))
    driver.acknowledge()
    for peer in driver.worker_peers:
        driver.register(peer, 1, spec("a", 250_000_000))
    driver.clear()
    for peer in driver.worker_peers:
        driver.send(peer, Heartbeat(driver.tokens[peer], 1, 1, 0, b"", 0.0, {"uplink": 1.5e9}))
    assert driver.pass_fence(1).slice_bytes == kib << 10


@pytest.mark.parametrize(("sums_first", "kib"), [(False, 2048), (True, 512)])
def test_a_small_model_counts_with_the_part_that_one_worker_pushes(sums_first, kib):
    driver = CoreDriver(workers=32, servers=1, auto_slices=True)
    driver.send(driver.server_peers[0], hello("server", 0, host="x"))
    for rank, peer in enumerate(driver.worker_peers):
        driver.send(peer, hello("worker", rank, host=f"m{rank // 8}"))
    driver.acknowledge()
    for rank, peer in enumerate(driver.worker_peers):
        tensor = spec("a", 12_000_000)
        if sums_first:
            column = Policy(ranks=tuple(range(rank % 8, 32, 8)))
            tensor = spec(f"a{rank % 8}", 1_500_000)._replace(policy=column)
        driver.register(peer, 1, tensor)
    driver.clear()
    for peer in driver.worker_peers:
        driver.send(peer, Heartbeat(driver.tokens[peer], 1, 1, 0, b"", 0.0, {"uplink": 1.5e9}))
    assert driver.pass_fence(1).slice_bytes == kib << 10
