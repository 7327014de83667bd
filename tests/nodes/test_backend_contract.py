"""Jobs whose unmodified scripts rely on the behavior of torch's own backends."""

import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.daemons import Daemons
from tests.support.held_port import held_port
from tests.support.unmodified import NOTE, launch

FLAG = "--override-backend"
SUM = """
import sys, torch, torch.distributed as dist
dist.init_process_group(sys.argv[1])
dist.all_reduce(one := torch.ones(1))
print(f"{dist.group.WORLD.name()} {one.item()}")
dist.barrier()
dist.destroy_process_group()
"""


@pytest.fixture
def daemons(tmp_path):
    daemons = Daemons(tmp_path)
    yield daemons
    daemons.kill()


@pytest.mark.fresh
def test_timeouts_errors_storages_and_exit_handlers(tmp_path):
    worker = Path(__file__).with_name("contract_worker.py")
    options = ("--standalone", "--nproc-per-node", 2, FLAG)
    limits = {"GRADSUM_STALL_TIMEOUT": "1", "GRADSUM_STALL_WARNING": "0.5"}
    code, out, err = launch(tmp_path, *options, "--", "python", worker, **limits)
    assert code == 0 and out.count("at exit 2.0") == 2, out + err


@pytest.mark.parametrize("backend, flags", [("gloo", [FLAG]), ("gradsum", [])])
def test_the_service_tells_the_master_address(backend, flags, daemons, tmp_path):
    def run(node):
        (folder := tmp_path / str(node)).mkdir()
        options = ("--coordinator", daemons.address, "--nnodes", 2, "--node-rank", node, *flags)
        script = f"import gradsum.torch{SUM}"
        return launch(
            folder, *options, "--master-port", port, "--", "python", "-c", script, backend
        )

    daemons.start(2, 1)
    with held_port() as port, ThreadPoolExecutor() as pool:
        for code, out, err in pool.map(run, range(2)):
            assert code == 0 and "gradsum 2.0" in out, out + err


@pytest.mark.long
def test_a_nested_torchrun_keeps_its_backend(tmp_path):
    with held_port() as port:
        torchrun = ("python", "-m", "torch.distributed.run", "--nproc-per-node=2", "--no-python")
        words = (*torchrun, f"--master-port={port}", sys.executable, "-c", SUM, "gloo")
        code, out, err = launch(tmp_path, "--standalone", FLAG, "--", *words)
    assert code == 0 and out.count("gloo 2.0") == 2 and NOTE in err, out + err
