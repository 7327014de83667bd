"""With keys, a process group that spans machines is taken over or refused, under any launcher."""

import re
import sys
from contextlib import closing
from pathlib import Path

import pytest

from gradsum.proto.transport.keys import generate
from gradsum.proto.transport.ports import find_lasting_port
from gradsum.worker.exchange.places import identify_place
from tests.support.daemons import Daemons
from tests.support.processes import LIMIT, Processes
from tests.support.unmodified import PATH

WORKER = str(Path(__file__).with_name("encrypted_groups_worker.py"))
ENV = {"PYTHONPATH": PATH, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
SPAWN = """
import os, torch.distributed as dist, torch.multiprocessing as mp
def work(local):
    rank = 2 * int(os.environ["RANK"]) + local
    dist.init_process_group("gloo", store=dist.FileStore("store", -1), rank=rank, world_size=4)
    dist.barrier()
mp.start_processes(work, nprocs=2, start_method="fork")
"""


def run_machines(folder, words, *script):
    """Run two launchers, each of which counts as a machine. Return their codes and output."""
    folder.mkdir(exist_ok=True)
    generate(folder / "keys")
    if words.startswith("launch"):
        words += f" --serve --coordinator 127.0.0.1:{find_lasting_port()}"
    words += f" --nnodes 2 --master-addr 127.0.0.1 --master-port {find_lasting_port()} --keys keys"
    command = [sys.executable, "-m", "gradsum", *words.split()]
    with closing(Processes(folder, **ENV)) as machines:
        nodes = [machines.spawn([*command, f"--node-rank={node}", *script]) for node in (0, 1)]
        codes, outs, errs = zip(*(node.finish(3 * LIMIT) for node in nodes), strict=True)
    return codes, "".join(outs + errs)


def train(folder, *flags):
    words = " ".join(("launch --nproc-per-node 2 --deterministic", *flags))
    codes, log = run_machines(folder, words, WORKER, "launched")
    assert codes == (0, 0) and "Traceback" not in log, log
    assert log.count("collectives at exit") == 4, log
    return sorted(re.findall(r"result \d \w+", log))


def test_launch_takes_over_the_groups_between_machines_until_the_last_exit_handler(tmp_path):
    assert len(train(tmp_path)) == 4


@pytest.mark.long
def test_no_encrypt_keeps_gloo_and_attach_has_the_same_bits(tmp_path):
    assert train(tmp_path / "plain", "--no-encrypt") == train(tmp_path / "encrypted")


@pytest.mark.long
def test_a_group_may_reach_a_server_but_may_not_connect_the_workers_children(tmp_path):
    codes, log = run_machines(tmp_path, "launch", WORKER, "children")
    assert codes == (0, 0), log


@pytest.mark.long
@pytest.mark.parametrize("flag", ["", "--no-encrypt"])
def test_ranks_from_spawn_on_two_machines_need_no_encrypt(tmp_path, flag):
    (tmp_path / "spawn.py").write_text(SPAWN)
    codes, log = run_machines(tmp_path, f"run {flag}", "spawn.py")
    if flag:
        assert codes == (0, 0), log
    else:
        assert all(codes), log
        assert re.search(r"cannot be encrypted.*world size is 4.*\n.*mp.spawn.*--no-encrypt", log)


def test_without_a_launcher_attach_refuses_a_group_that_precedes_the_join(tmp_path):
    generate(tmp_path / "keys")
    daemons = Daemons(tmp_path, GRADSUM_KEYS=str(tmp_path / "keys"))
    try:
        daemons.start(2, 1)
        job = {"GRADSUM_COORDINATOR": daemons.address, "WORLD_SIZE": "2", **ENV}
        job |= {"GRADSUM_NODE": str(tmp_path), "GRADSUM_NODE_SIZE": "2"}
        words = [sys.executable, WORKER, "unlaunched"]
        ranks = [daemons.spawn(words, RANK=rank, LOCAL_RANK=rank, **job) for rank in "01"]
        for rank in ranks:
            assert rank.wait(3 * LIMIT) == 0, rank.err
    finally:
        daemons.kill()


@pytest.mark.parametrize(("workers", "places"), [("1", 2), ("2", 1)], ids=["by hand", "srun"])
def test_the_launchers_of_srun_on_one_machine_count_as_one(monkeypatch, workers, places):
    monkeypatch.setenv("GRADSUM_LAUNCHER", "id")
    monkeypatch.setenv("GRADSUM_NODE_SIZE", "1")
    monkeypatch.setenv("LOCAL_WORLD_SIZE", workers)
    seen = set()
    for folder in "ab":
        monkeypatch.setenv("GRADSUM_NODE", folder)
        seen.add(identify_place())
    assert len(seen) == places
