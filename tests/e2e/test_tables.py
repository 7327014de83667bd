"""Hosted tables with real table servers and keys."""

import random
import signal
import sys
import time

import numpy as np
import pytest
import torch

from gradsum.proto.transport.keys import generate
from tests.e2e.table_jobs import WORKER, endure
from tests.support.daemons import QUICK, START, Daemons
from tests.worker.tables import train_plain


@pytest.fixture
def daemons(tmp_path, repository):
    generate(tmp_path / "keys")
    found = Daemons(tmp_path, PYTHONPATH=str(repository), GRADSUM_KEYS=str(tmp_path / "keys"))
    yield found
    found.close()


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:Sparse invariant")
@pytest.mark.parametrize(
    ("ways", "env"),
    [
        (["optimizer", "attach"], {}),
        (["ddp", "backend", "gradsum_ddp", "compiled"], {}),
        (["optimizer"], {"GRADSUM_LOCAL": "relay"}),
        (["optimizer"], {"GRADSUM_ENCRYPT": "0", "GRADSUM_CHECKSUM": "1"}),
    ],
)
def test_each_way_equals_one_process(daemons, tmp_path, ways, env):
    launch = "launch", "--standalone", "--nproc-per-node", "2", "--table-servers", "2", "--"
    job = daemons.gradsum(*launch, *WORKER, str(tmp_path), *ways, **env)
    assert job.wait(2 * START) == 0, job.err
    assert "with local steps (" in job.out and "hosted tables such as 'local'" in job.out
    for way in ways:
        initial, found = torch.load(tmp_path / f"{way}.pt", weights_only=True)
        torch.testing.assert_close(found, train_plain(initial, 2, 8, "adagrad"), rtol=0, atol=1e-12)


@pytest.mark.long
def test_the_trainer_and_zero_equal_a_plain_embedding(daemons, tmp_path):
    launch = "launch", "--standalone", "--nproc-per-node", "2", "--table-servers", "2", "--"
    worker = sys.executable, "-m", "tests.e2e.tables_trainer_worker", str(tmp_path)
    job = daemons.gradsum(*launch, *worker)
    assert job.wait(3 * START) == 0, job.err
    assert "without the rows" not in job.err


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(("kills", "number"), [(100, signal.SIGKILL), (2, signal.SIGSTOP)])
def test_lost_servers_change_no_bit(daemons, kills, number):
    def start_server():
        return daemons.gradsum("table-server", "--coordinator", daemons.address, **QUICK)

    daemons.start(2, 1)
    servers, dice = [start_server(), start_server()], random.Random(0)

    def disturb(worker):
        for count in range(kills):
            worker.wait_for_log(f"whole {count}.", START)
            time.sleep(dice.uniform(0, 0.05))
            servers.pop(dice.randrange(2)).send_signal(number)
            servers.append(start_server())
        worker.wait_for_log(f"whole {kills}.", START)

    steps, found = endure(daemons, "disturbed", 0, disturb)
    _, expected = endure(daemons, "undisturbed", steps, lambda _: None)
    assert expected["step"] == steps > kills
    np.testing.assert_equal(found, expected)


@pytest.mark.long
def test_the_loss_of_the_only_copy_is_named(daemons, tmp_path):
    daemons.start(2, 1)
    servers = [daemons.gradsum("table-server", "--coordinator", daemons.address) for _ in "ab"]
    env = {"GRADSUM_COORDINATOR": daemons.address, "WORLD_SIZE": "2", "GRADSUM_TABLE_SERVERS": "2"}
    words = [*WORKER, "endure", str(tmp_path / "none.npz"), "0"]
    workers = [daemons.spawn(words, RANK=str(rank), **env) for rank in range(2)]
    workers[0].wait_for_log("whole 0.", START)
    for server in servers:
        server.kill()
    for worker in workers:
        assert worker.wait(START) != 0
        assert "no server is left with some rows of table 'items'" in worker.err
