"""A hosted table, sharded experts and a frozen prefix in one job, with keys, relays and faults.

Two machines with two workers each, and the service, are network namespaces.
"""

import signal
import sys
from contextlib import ExitStack, closing

import pytest
import torch

from benchmarks.harness.links import Lab, Unavailable
from gradsum.proto.transport.keys import generate
from tests.e2e.one_system_worker import RANKS, train_alone
from tests.support.daemons import START, Daemons

pytestmark = [pytest.mark.netns, pytest.mark.long]


@pytest.mark.timeout(900)
def test_the_weights_equal_those_of_one_process(tmp_path, repository):
    generate(tmp_path / "keys")
    with ExitStack() as stack:
        try:
            lab = stack.enter_context(Lab(["a", "b", "service"], 10_000.0))
        except Unavailable as why:
            pytest.skip(str(why))
        host = lab.address("service")
        env = {"GRADSUM_KEYS": str(tmp_path / "keys"), "GRADSUM_COORDINATOR": f"{host}:7700"}
        daemons = stack.enter_context(closing(Daemons(tmp_path, PYTHONPATH=str(repository), **env)))

        def start(node, *words):
            command = [sys.executable, "-m", "gradsum", *map(str, words)]
            return daemons.spawn(lab.command(node, command))

        def start_coordinator():
            sizes = "--workers", RANKS, "--servers", 2
            return start("service", "coordinator", "--bind", f"{host}:7700", *sizes, "--journal=j")

        coordinator = start_coordinator()
        servers = [start("service", "server", "--shards=1", "--bind", host) for _ in range(2)]
        for _ in range(2):
            start("service", "table-server", "--bind", host)
        launch = "launch", "--nnodes", 2, "--nproc-per-node", 2, "--table-servers", 2
        worker = sys.executable, "-m", "tests.e2e.one_system_worker", tmp_path
        pids = servers[0].pid, coordinator.pid
        machines = [
            start(node, *launch, "--local", "relay", "--node-rank", rank, "--", *worker, *pids)
            for rank, node in enumerate("ab")
        ]
        assert servers[0].wait(3 * START) == -signal.SIGKILL, machines[0].err
        assert coordinator.wait(START) == -signal.SIGKILL, machines[0].err
        start_coordinator()
        for machine in machines:
            assert machine.wait(3 * START) == 0, machine.err
    results = [torch.load(tmp_path / f"weights.{rank}", weights_only=True) for rank in range(RANKS)]
    initial, _ = results[0]
    expected = train_alone(initial.clone())
    assert (expected["items.weight"] - initial).abs().max() > 0.01
    for _, found in results:
        torch.testing.assert_close(found, expected, rtol=0, atol=1e-5)
