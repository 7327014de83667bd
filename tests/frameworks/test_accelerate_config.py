"""``gradsum run --accelerate-config``, compared with ``accelerate launch``.

test_recipes.py compares the weights of a job on two machines.
"""

import json
import os
import runpy
import socket
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
import yaml
from accelerate.commands import launch
from torch.distributed import run as torchrun

from gradsum.deploy.run import accelerate_config, accelerate_default
from gradsum.errors import ConfigError
from gradsum.proto.transport.ports import find_lasting_port
from tests.support import clean_environment
from tests.support.cluster import Cluster
from tests.support.polling import until
from tests.support.processes import LIMIT

ONE_MACHINE = {"distributed_type": "MULTI_GPU", "num_processes": 2, "mixed_precision": "bf16"}
TWO_MACHINES = ONE_MACHINE | {
    "num_machines": 2,
    "num_processes": 16,
    "machine_rank": 1,
    "main_process_ip": "127.0.0.2",
    "main_process_port": 1234,
}
FSDP = {"fsdp_auto_wrap_policy": "SIZE_BASED_WRAP", "fsdp_min_num_params": 10}
ZERO = {"zero_stage": 3, "gradient_accumulation_steps": 4, "offload_param_device": "cpu"}
KINDS = {
    "ddp": {"gpu_ids": "2,3", "debug": True, "dynamo_config": {"dynamo_backend": "EAGER"}},
    "fsdp1": {
        "distributed_type": "FSDP",
        "fsdp_config": FSDP | {"fsdp_sharding_strategy": "HYBRID_SHARD"},
    },
    "fsdp2": {
        "distributed_type": "FSDP",
        "fsdp_config": FSDP | {"fsdp_version": 2, "fsdp_reshard_after_forward": False},
        "parallelism_config": {"parallelism_config_dp_shard_size": 2},
    },
    "zero": {"distributed_type": "DEEPSPEED", "deepspeed_config": ZERO},
    "zero with its own file": {
        "distributed_type": "DEEPSPEED",
        "deepspeed_config": {"deepspeed_config_file": "ds.json", "zero3_init_flag": True},
        "mixed_precision": None,
    },
    "megatron": {
        "distributed_type": "MEGATRON_LM",
        "megatron_lm_config": {"megatron_lm_tp_degree": 2},
    },
    "cpus": {"distributed_type": "MULTI_CPU", "use_cpu": True},
    "one process": {"distributed_type": "NO", "num_processes": 1, "gpu_ids": "1"},
}
RENDEZVOUS = ("MASTER_ADDR", "MASTER_PORT")


@pytest.fixture(autouse=True)
def own_environment(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with mock.patch.dict(os.environ, clean_environment() | {"HF_HOME": str(tmp_path)}, clear=True):
        yield


@pytest.fixture
def deepspeed(monkeypatch):
    """Stand in for the two facts that Accelerate's launcher wants of DeepSpeed."""
    monkeypatch.setattr("accelerate.utils.is_deepspeed_available", lambda: True)
    monkeypatch.setattr(launch, "is_deepspeed_available", lambda: True)
    monkeypatch.setitem(sys.modules, "deepspeed.launcher.runner", mock.Mock())


def save(config, path="config.yaml"):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(yaml.safe_dump(config))
    return str(path)


def apply(config, options=""):
    """Return torchrun's arguments for a file and a command line."""
    words = accelerate_config.apply(save(config), [*options.split(), "train.py", "--nnodes=9"])
    args = torchrun.parse_args(words)
    assert args.training_script_args == ["--nnodes=9"]
    return args


def record_launch(path):
    """Run ``accelerate launch``, and return the variables with which it would start workers."""
    found = {}
    words = ["--config_file", path, "--main_process_port", "0", "train.py"]
    with (
        mock.patch.object(torchrun, "run", lambda args: found.update(os.environ)),
        mock.patch.object(launch, "_run_subprocess", lambda cmd, env, quiet: found.update(env)),
        mock.patch.dict(os.environ),
    ):
        launch.launch_command(launch.launch_command_parser().parse_args(words))
    return {name: value for name, value in found.items() if name not in RENDEZVOUS}


def select_upper_case(env):
    """Leave out names such as no_proxy, which Accelerate also copies into upper case."""
    copies = {name.upper() for name in env if not name.isupper()}
    return {name: value for name, value in env.items() if name.upper() not in copies}


@pytest.mark.parametrize("has_p2p", [True, False])
@pytest.mark.parametrize("kind", KINDS)
def test_the_variables_are_those_of_accelerate_launch(kind, has_p2p, deepspeed, monkeypatch):
    monkeypatch.setattr("accelerate.utils.check_cuda_p2p_ib_support", lambda: has_p2p)
    monkeypatch.setattr(launch, "check_cuda_p2p_ib_support", lambda: has_p2p)
    os.environ.update(ACCELERATE_MIXED_PRECISION="fp16", NCCL_IB_DISABLE="0")
    config = ONE_MACHINE | KINDS[kind]
    expected = record_launch(save(config))
    apply(config)
    assert os.environ["ACCELERATE_MIXED_PRECISION"] != "fp16"
    assert select_upper_case(os.environ) == select_upper_case(expected)


STATIC = {"nnodes": "2", "nproc_per_node": "8", "node_rank": 1, "rdzv_backend": "static"}
STATIC |= {"master_addr": "127.0.0.2", "master_port": 1234, "rdzv_endpoint": ""}
HOSTS = "--nnodes 3 --node-rank 2 --master-addr 127.0.0.3 --master-port 99 --nproc-per-node 4"
OF_HOSTS = STATIC | {"nnodes": "3", "nproc_per_node": "4", "node_rank": 2}
OF_HOSTS |= {"master_addr": "127.0.0.3", "master_port": 99}
C10D = {"rdzv_backend": "c10d"}
PDSH = {"distributed_type": "DEEPSPEED", "deepspeed_config": {"deepspeed_hostfile": "hosts"}}
MPI = {"distributed_type": "MULTI_CPU", "mpirun_config": {"mpirun_hostfile": "hosts"}}
FILTER = PDSH | {"deepspeed_config": {"deepspeed_exclusion_filter": "gpu1:0"}}


@pytest.mark.parametrize(
    ("change", "options", "expected"),
    [
        ({}, "", STATIC),
        ({}, HOSTS, OF_HOSTS),
        ({}, "--node_rank=0 --nproc-per 3", STATIC | {"node_rank": 0, "nproc_per_node": "3"}),
        ({}, "--nnodes 4", STATIC | {"nnodes": "4"}),
        ({}, "--nproc-per-node gpu", STATIC | {"nproc_per_node": "gpu"}),
        ({}, "--standalone", {"nnodes": "1:1", "node_rank": 0, "nproc_per_node": "8"}),
        ({}, "--nnodes 1", {"node_rank": 0, "master_addr": "127.0.0.1"}),
        ({}, "--rdzv-endpoint a:1", {"rdzv_endpoint": "a:1", "node_rank": 1}),
        ({}, "--nnodes 1:4 --rdzv-backend c10d", C10D | {"rdzv_endpoint": "127.0.0.2:1234"}),
        ({"main_process_port": None}, "", STATIC | {"master_port": 29500}),
        ({"num_processes": -1, "machine_rank": 7, "main_process_ip": None}, HOSTS, OF_HOSTS),
        ({"distributed_type": "NO"}, "", {"nnodes": "1", "nproc_per_node": "1"}),
        (C10D, "", C10D | {"rdzv_endpoint": "127.0.0.2:1234", "node_rank": 0}),
        (C10D | {"main_process_ip": "::1"}, "--master-port 7", {"rdzv_endpoint": "[::1]:7"}),
        (C10D, HOSTS, OF_HOSTS),
        (PDSH, HOSTS, OF_HOSTS),
        (MPI, HOSTS, OF_HOSTS),
    ],
)
def test_the_file_fills_in_the_options_of_torchrun(change, options, expected, deepspeed):
    args = vars(apply(TWO_MACHINES | change, options))
    assert {name: args[name] for name in expected} == expected


def test_the_variables_of_torchrun_win_too():
    os.environ.update(PET_NNODES="5", PET_NODE_RANK="4")
    args = apply(TWO_MACHINES)
    assert (args.nnodes, args.node_rank, args.nproc_per_node) == ("5", 4, "8")


def test_one_machine_takes_the_port_only_while_it_is_free():
    port = find_lasting_port()
    config = ONE_MACHINE | {"main_process_port": port}
    assert apply(config).master_port == port
    with socket.create_server(("127.0.0.1", port)):
        assert apply(config).standalone
        assert apply(config | {"num_machines": 2}, HOSTS).master_port == 99


TEXT = "# für GPUs\r\ndistributed_type: MULTI_GPU\r\nnum_processes: 2\r\nmixed_precision: bf16\r\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    ("name", "text"), [("a b.yml", TEXT), ("a.JSON", json.dumps(ONE_MACHINE, indent="\t"))]
)
def test_files_as_editors_save_them(name, text, encoding):
    Path(name).write_bytes(text.encode(encoding))
    assert "--nproc-per-node=2" in accelerate_config.apply(name, ["train.py"])
    assert os.environ["ACCELERATE_MIXED_PRECISION"] == "bf16"


@pytest.mark.parametrize(("ids", "expected"), [("0", "0"), ("[2, 3]", "2,3")])
def test_values_without_quotes(ids, expected):
    Path("a.yaml").write_text(f"distributed_type: NO\nmixed_precision: no\ngpu_ids: {ids}\n")
    with mock.patch("accelerate.utils.launch.get_torch_accelerator_backend") as backend:
        backend.return_value = ("cuda", None)
        accelerate_config.apply("a.yaml", ["train.py"])
    assert os.environ["ACCELERATE_MIXED_PRECISION"] == "no"
    assert os.environ["CUDA_VISIBLE_DEVICES"] == expected


SAGEMAKER = {"compute_environment": "AMAZON_SAGEMAKER", "distributed_type": "DATA_PARALLEL"}
SAGEMAKER |= {"ec2_instance_type": "a", "iam_role_name": "b"}


@pytest.mark.parametrize(
    ("config", "text"),
    [
        (SAGEMAKER, "cannot apply compute_environment: AMAZON_SAGEMAKER"),
        (ONE_MACHINE | {"distributed_type": "XLA"}, "cannot apply distributed_type: XLA"),
        (ONE_MACHINE | {"distributed_type": "TPU"}, "'TPU' is not a valid"),
        (ONE_MACHINE | {"distributed_type": "DEEPSPEED"}, "DeepSpeed is not installed"),
        (ONE_MACHINE | {"mixed_precision": "bf17"}, "bf17"),
        (ONE_MACHINE | {"typo": 1}, r"file at config.yaml had unknown keys \(\['typo'\]"),
        (TWO_MACHINES | PDSH, "cannot apply deepspeed_multinode_launcher: pdsh"),
        (TWO_MACHINES | FILTER, "cannot apply deepspeed_exclusion_filter"),
        (TWO_MACHINES | MPI, "cannot apply mpirun_hostfile"),
        (TWO_MACHINES | {"num_processes": 3}, "3, is not a multiple of num_machines"),
        (TWO_MACHINES | {"num_processes": -1}, "num_processes is missing"),
        (TWO_MACHINES | {"num_machines": "$N"}, "num_machines must be a whole number"),
        (TWO_MACHINES | {"machine_rank": 2}, "machine_rank is 2"),
        (TWO_MACHINES | {"main_process_ip": None}, "main_process_ip is missing"),
        (TWO_MACHINES | {"main_process_port": 0}, "main_process_port is 0"),
        (TWO_MACHINES | {"main_process_port": 70000}, "main_process_port must be at most"),
        ({"num_processes": 2}, "`distributed_type` must be specified"),
    ],
)
def test_what_cannot_apply_is_refused_by_name(config, text, monkeypatch):
    monkeypatch.setattr("accelerate.utils.is_deepspeed_available", lambda: False)
    before = dict(os.environ)
    with pytest.raises(ConfigError, match=f"^--accelerate-config config.yaml: .*{text}"):
        apply(config)
    assert os.environ == before


@pytest.mark.parametrize(
    ("data", "text"),
    [
        (None, "No such file"),
        (b"", "the file is empty"),
        (b"a: [", 'in "a.yaml", line 1'),
        (b"- a", "must be a YAML or JSON file"),
        (b"\x80\x02\xff", "not a text file"),
    ],
)
def test_a_missing_or_malformed_file(data, text):
    if data is not None:
        Path("a.yaml").write_bytes(data)
    with pytest.raises(ConfigError, match=f"(?s)^--accelerate-config a.yaml: .*{text}"):
        accelerate_config.apply("a.yaml", ["train.py"])


def test_a_missing_accelerate(monkeypatch):
    monkeypatch.delitem(sys.modules, "gradsum.worker.compat.accelerate_launch", raising=False)
    monkeypatch.setitem(sys.modules, "accelerate", None)
    with pytest.raises(ConfigError, match="--accelerate-config needs Accelerate"):
        apply(ONE_MACHINE)


@pytest.mark.parametrize("variables", [{}, {"HF_HOME": "~/hf"}, {"XDG_CACHE_HOME": "cache"}])
@pytest.mark.filterwarnings("ignore:.*found in sys.modules")
def test_the_default_file_is_where_accelerate_looks(variables):
    del os.environ["HF_HOME"]
    os.environ.update(variables)
    module = runpy.run_module("accelerate.commands.config.config_args")
    assert accelerate_default.find_path() == module["default_config_file"]


def test_the_launcher_imports_accelerate_only_for_the_option():
    save(ONE_MACHINE, accelerate_default.find_path())
    code = (
        "import sys; from gradsum.deploy.run import accelerate_config, run; "
        "accelerate_config.apply(None, []); sys.exit('accelerate' in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=LIMIT)


NOTE = "default configuration is not applied"
SCRIPT = """
import pathlib, sys, time
import torch.distributed as dist
if sys.argv[1] != "first":
    dist.init_process_group("gloo")
assert "accelerate" not in sys.modules
import accelerate
if sys.argv[1] != "import only":
    sys.stdout.write(f"precision: {accelerate.Accelerator(cpu=True).mixed_precision}\\n")
while not pathlib.Path("go").exists():
    time.sleep(0.05)
dist.destroy_process_group()
"""


@pytest.fixture
def cluster(tmp_path):
    """A machine that has Accelerate's default file."""
    save(ONE_MACHINE, accelerate_default.find_path())
    Path("train.py").write_text(SCRIPT)
    with Cluster(tmp_path, 1) as made:
        yield made


@pytest.mark.parametrize("order", ["first", "after the group"])
def test_the_default_file_is_named_once_while_the_job_runs(cluster, order):
    cluster.launch_all("gradsum", ["train.py", order], ranks=2)
    until(lambda: NOTE in cluster.log, LIMIT, lambda: f"the note{cluster.tail}")
    Path("go").touch()
    assert cluster.wait() == [0], cluster.tail
    assert cluster.log.count(NOTE) == 1
    assert f"add --accelerate-config {accelerate_default.find_path()}\n" in cluster.log
    assert cluster.log.count("precision: no") == 2


def test_a_job_that_only_imports_accelerate_gets_no_note(cluster):
    Path("go").touch()
    cluster.launch_all("gradsum", ["train.py", "import only"])
    assert cluster.wait() == [0], cluster.tail
    assert "--accelerate-config" not in cluster.log


def test_the_option_alone_starts_the_ranks_of_the_file(cluster):
    Path("go").touch()
    option = f"--accelerate-config={accelerate_default.find_path()}"
    cluster.launch(0, ["gradsum", "run", option, "train.py", "first"])
    assert cluster.wait() == [0], cluster.tail
    assert cluster.log.count("precision: bf16") == 2
    assert NOTE not in cluster.log
