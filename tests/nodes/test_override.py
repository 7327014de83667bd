"""``gradsum launch --override-backend``, and the note that no worker has joined."""

import sys
from pathlib import Path

import pytest
import torch

from gradsum.worker.exchange import gloo
from tests.support.daemons import Daemons
from tests.support.unmodified import NOTE, PATH, count_sums, launch

WORKER = Path(__file__).with_name("override_worker.py")
FLAG = "--override-backend"
PLAIN = """
import sys, torch.distributed as dist
dist.init_process_group("gloo")
print("group", dist.group.WORLD.name(), "gradsum" in sys.modules)
print("function of", dist.distributed_c10d._new_process_group_helper.__code__.co_filename)
dist.destroy_process_group()
"""
WITH_GPUS = """
from gradsum.worker.data_parallel.backend import devices
given = []
def create_nccl(options, pg_options, name, device):
    given.append(pg_options)
    return dist.ProcessGroupGloo(dist.HashStore(), 0, 1), device
devices.can_use_nccl, devices.create_nccl = lambda *_: True, create_nccl
dist.distributed_c10d.default_pg_nccl_timeout = dist.default_pg_timeout
dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=1, pg_options="mine")
groups = [dist.group.WORLD, dist.new_group(), dist.new_group(backend="gloo")]
assert [dist.get_backend(group) for group in groups] == ["nccl", "nccl", "gloo"]
assert dist.get_backend_config() == "cuda:nccl" and given == ["mine", None]
import torch, warnings
warnings.simplefilter("ignore")
c10d = dist.distributed_c10d
groups.append(dist.new_group(backend="cpu:gloo,cuda:nccl"))
assert [c10d._get_pg_default_device(g).type for g in groups] == ["cuda", "cuda", "cpu", "cpu"]
assert torch.device("cpu") in groups[0]._device_types  # for dcp.async_save
dist.all_reduce(torch.ones(1), dist.ReduceOp.MAX)
assert c10d._new_group_with_tag(backend="gloo", pg_tag="pt2_compile_pg").name() == "gloo"
"""


@pytest.fixture
def daemons(tmp_path):
    daemons = Daemons(tmp_path)
    yield daemons
    daemons.kill()


@pytest.mark.fresh
def test_every_way_to_ask_for_a_group_sums_on_the_servers(tmp_path):
    (tmp_path / "run.sh").write_text(f"PYTHONPATH={PATH} {sys.executable} {WORKER} || exit 1\n")
    options = ("--standalone", "--nproc-per-node", 2, FLAG, "--trace", tmp_path)
    code, out, err = launch(tmp_path, *options, "--", "sh", "run.sh")
    assert code == 0 and NOTE not in err, out + err
    assert err.count("its world size is 1, and that of the job is 2") == 2
    assert err.count("torch finds no GPU") == (not torch.cuda.is_available())
    sums, widths = count_sums(tmp_path), [*range(101, 108), *range(204, 207)]
    assert [sums[4 * width] for width in widths] == [3] * len(widths)


@pytest.mark.fresh
def test_one_worker_without_entry_points_keeps_its_sitecustomize_and_nccl(tmp_path):
    (site := tmp_path / "site").mkdir()
    (site / "sitecustomize.py").write_text("MINE = True")
    code, out, err = launch(
        tmp_path,
        *(FLAG, "--", "python", "-c", f"from sitecustomize import MINE{PLAIN}{WITH_GPUS}"),
        TORCH_DEVICE_BACKEND_AUTOLOAD="0",
        PYTHONPATH=f"{site}:{PATH}",
    )
    assert (code, err) == (0, "") and "group gradsum True" in out


@pytest.mark.parametrize("autoload", ["1", pytest.param("0", marks=pytest.mark.long)])
@pytest.mark.fresh
def test_without_the_flag_nothing_is_patched_and_the_launcher_says_so(autoload, daemons, tmp_path):
    daemons.start(1, 1)
    words = ("--coordinator", daemons.address, "--", "python", "-c", PLAIN)
    code, out, err = launch(tmp_path, *words, TORCH_DEVICE_BACKEND_AUTOLOAD=autoload)
    assert code == 0 and "group gloo False" in out and "distributed_c10d.py" in out, out + err
    (line,) = err.splitlines()
    assert line.startswith(f"gradsum launch: {NOTE}") and FLAG in line


@pytest.mark.parametrize(
    "options, script, code, notes",
    [
        ((), "import torch.distributed", 0, 0),
        ((), f"import gradsum; gradsum.init(){PLAIN}", 0, 0),
        ((FLAG,), "pass", 0, 1),
        ((FLAG,), "exit(3)", 3, 0),
    ],
    ids=["not distributed", "joined", "nothing to override", "failed"],
)
def test_the_note_is_no_false_alarm(options, script, code, notes, tmp_path):
    result, _, err = launch(tmp_path, *options, "--", "python", "-c", script)
    assert (result, err.count(NOTE)) == (code, notes), err


@pytest.mark.parametrize("options", [(), pytest.param(("--join",), marks=pytest.mark.long)])
def test_an_elastic_job_is_refused(options, daemons, tmp_path):
    daemons.start(1, 1, None, "--min-workers", "1")
    words = ("--coordinator", daemons.address, FLAG, *options, "--", "python", "-c", PLAIN)
    code, _, err = launch(tmp_path, *words)
    assert code and f"UsageError: {FLAG} needs fixed members" in err and "init_node_group" in err


def test_an_elastic_job_keeps_a_group_of_nccl2(daemons, tmp_path):
    script = """
import gradsum, torch, torch.distributed as dist
dist.Backend.register_backend("nccl2", dist.ProcessGroupGloo, devices=["cpu"])
dist.init_process_group("nccl2", store=dist.HashStore(), rank=0, world_size=1)
gradsum.init(stall_timeout=777)
print(type(dist.group.WORLD).__name__, gradsum.push_pull(torch.ones(1), name="x").item())
"""
    daemons.start(1, 1, None, "--min-workers", "1")
    words = ("--coordinator", daemons.address, FLAG, "--", "python", "-c", script)
    code, out, err = launch(tmp_path, *words)
    assert code == 0 and "ProcessGroup 1.0" in out, err
    assert "leaves a 'nccl2' process group alone: the job is elastic" in err


def test_a_rank_that_waits_for_gloo_hears_that_the_job_has_failed(daemons, tmp_path):
    script = """
import sys, gradsum, torch.distributed as dist
from gradsum.worker.exchange import gloo
def refuse(*_):
    raise ValueError("no route")
gradsum.init()
if gradsum.rank() == 0:
    gloo.dist = type("dist", (), {"ProcessGroupGloo": refuse})
store = dist.FileStore(sys.argv[1], 2)
dist.init_process_group("gradsum", store=store, rank=gradsum.rank(), world_size=2)
"""
    daemons.start(2, 1)
    job = {"GRADSUM_COORDINATOR": daemons.address, "WORLD_SIZE": "2"}
    words = [sys.executable, "-c", script, str(tmp_path / "store")]
    first, second = (daemons.spawn(words, RANK=str(rank), **job) for rank in (0, 1))
    assert first.wait(120) == 1 and second.wait(60) != 0
    assert "PeerLost: worker rank 0" in second.err and "ValueError: no route" in second.err


def test_the_launcher_names_its_flag_for_a_missing_master_address(daemons, tmp_path):
    daemons.start(2, 1)
    options = ("--coordinator", daemons.address, "--nnodes", 2, "--node-rank", 0)
    code, _, err = launch(tmp_path, *options, "--", "python", "-c", PLAIN)
    assert code == 1 and "torch.distributed needs --master-addr" in err
    assert "add --override-backend on all machines" in err


def test_a_failed_connection_to_loopback_names_the_remedy(monkeypatch):
    def refuse(*_):
        raise RuntimeError("Gloo connectFullMesh failed, remote=[127.0.0.1]:31143")

    monkeypatch.setattr(torch.distributed, "ProcessGroupGloo", refuse)
    with pytest.raises(RuntimeError, match="set GLOO_SOCKET_IFNAME"):
        gloo.connect(None, 0, 2, None)


def test_the_group_of_a_node_is_not_overridden(tmp_path):
    script = """
import gradsum.torch, torch.distributed as dist
gradsum.torch.init_node_group("gloo")
assert dist.group.WORLD.name() == dist.new_group().name() == "gloo"
"""
    options = ("--standalone", "--min-workers", 1, FLAG)
    code, _, err = launch(tmp_path, *options, "--", "python", "-c", script)
    assert code == 0 and NOTE not in err, err


@pytest.mark.fresh
def test_preloading_keeps_the_override(tmp_path):
    options = ("--standalone", "--nproc-per-node", 2, FLAG, "--max-restarts=1")
    code, out, err = launch(tmp_path, *options, "--preload=torch", "--", "python", "-c", PLAIN)
    assert code == 0 and out.count("group gradsum True") == 2, out + err
    assert "--preload" not in err
