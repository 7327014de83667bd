"""With keys, the packets between machines show no weight, gradient, token, object or name.

Each job also runs without encryption, where the same search must find every secret. Condensing
alone would hide most of them, so it is off, except for the secrets that survive it.
"""

import os
import sys
from contextlib import ExitStack, contextmanager

import pytest

from benchmarks.harness.errors import Unavailable
from tests.e2e.captured_job import JOB
from tests.e2e.sniffer import PIECE, record_packets
from tests.support import forks
from tests.support.cluster import LIMIT, Cluster
from tests.support.polling import until

long = pytest.mark.long

SCRIPT = "-m tests.e2e.captured_job"
STOCK = "store samples ddp fsdp zero checkpoint sparse calls subgroups dtypes functional_calls"
STOCK += " objects"
TRAINER = "store evaluation stream"
SPLIT = "table pipeline experts"


class Secrets:
    """The names of a job's secrets, which are known when its capture has ended."""

    def __init__(self):
        self.readable = set()
        self.hidden = set()

    def search(self, capture, folder):
        planted = {}
        for path in folder.iterdir():
            data = path.read_bytes()
            planted[path.name] = {data[at : at + PIECE] for at in range(0, len(data), PIECE)}
            assert data, f"no piece of {path.name} is distinctive"
        found = capture.find_pieces(set().union(*planted.values()))
        self.readable = {name for name, pieces in planted.items() if pieces & found}
        self.hidden = planted.keys() - self.readable


@contextmanager
def watch_machines(folder, count=2, variables=None):
    """Yield a cluster and its Secrets. At the end of the block, wait for its job."""
    secrets = Secrets()
    variables = {"GLOO_SOCKET_IFNAME": "eth0"} | (variables or {})
    with ExitStack() as stack:
        try:
            cluster = stack.enter_context(
                Cluster(folder, count, emulated=True, variables=variables)
            )
        except Unavailable as why:
            pytest.skip(str(why))
        with record_packets(cluster.machines[0].switch) as capture:
            yield cluster, secrets
            assert cluster.wait() == [0] * count, cluster.tail
    if capture.dropped and os.geteuid():
        pytest.skip("without root, the capture's buffer is too small")
    assert not capture.dropped
    secrets.search(capture, folder / "secrets")


def run_scenes(folder, launcher, flags, scenes, *, backend="gloo", ranks=1):
    variables = forks.WITH_TRAINER if scenes == TRAINER else None
    with watch_machines(folder, variables=variables) as (cluster, secrets):
        script = f"{SCRIPT} {backend} {scenes}".split()
        if launcher == "launch":
            script = ["--", sys.executable, *script]
        cluster.launch_all(launcher, script, ranks=ranks, flags=flags)
    return secrets


@pytest.mark.parametrize(
    ("launcher", "flags", "scenes", "backend", "ranks"),
    [
        pytest.param("gradsum", "--verify", STOCK, "gloo", 1, id="verified"),
        pytest.param("gradsum", "", STOCK, "gloo", 2, id="two ranks on each", marks=long),
        pytest.param("gradsum", "--collectives allreduce", STOCK, "gloo", 1, id="sums", marks=long),
        pytest.param("gradsum", "", TRAINER, "gloo", 1, id="Trainer", marks=long),
        pytest.param("launch", "", STOCK, "gradsum", 1, id="named backend", marks=long),
        pytest.param("launch", "--override-backend", STOCK, "gloo", 1, id="override", marks=long),
        pytest.param("launch", "", "store attached calls", "gloo", 1, id="attach", marks=long),
    ],
)
def test_only_the_store_of_a_job_is_readable(tmp_path, launcher, flags, scenes, backend, ranks):
    flags += " --no-condense"
    secrets = run_scenes(tmp_path, launcher, flags, scenes, backend=backend, ranks=ranks)
    assert secrets.readable == {"store"} and secrets.hidden, "\n".join(sorted(secrets.readable))


@long
@pytest.mark.parametrize("scenes", [STOCK, TRAINER], ids=["stock", "Trainer"])
@pytest.mark.parametrize(
    ("launcher", "flags"), [("torchrun", ""), ("gradsum", "--no-encrypt --no-condense")]
)
def test_without_encryption_every_secret_is_found(tmp_path, launcher, flags, scenes):
    secrets = run_scenes(tmp_path, launcher, flags, scenes)
    assert secrets.readable and not secrets.hidden, "\n".join(sorted(secrets.hidden))


def test_compare_gives_its_sums_to_the_backend_and_nothing_else(tmp_path):
    secrets = run_scenes(tmp_path, "gradsum", "--compare --no-condense", "compared")
    assert secrets.readable == {"compared: gradients"}
    assert secrets.hidden == {"compared: initial weights"}


@long
def test_condensed_bytes_are_encrypted_too(tmp_path):
    scenes = "store noise condensed"
    assert run_scenes(tmp_path / "a", "gradsum", "", scenes).readable == {"store"}
    assert not run_scenes(tmp_path / "b", "gradsum", "--no-encrypt", scenes).hidden


@pytest.mark.parametrize("has_keys", [True, pytest.param(False, marks=long)])
def test_split_models_and_tables_are_readable_only_without_keys(tmp_path, has_keys):
    with watch_machines(tmp_path) as (cluster, secrets):
        head = cluster.machines[0].address
        command = f"gradsum launch --serve --coordinator {head}:7700 --nnodes 2 --nproc-per-node 1"
        command += f" --table-servers 1 --job {JOB} --no-condense"
        command += " --keys keys" if has_keys else " --insecure"
        for node in range(2):
            cluster.launch(
                node,
                f"{command} --node-rank {node} -- {sys.executable} {SCRIPT} none {SPLIT}".split(),
            )
    assert len(secrets.hidden if has_keys else secrets.readable) == 9, vars(secrets)


@long
@pytest.mark.parametrize("encrypts", [True, False])
def test_the_state_for_a_joining_machine_is_readable_only_without_encryption(tmp_path, encrypts):
    with watch_machines(tmp_path, 3) as (cluster, secrets):
        listed = ",".join(machine.address for machine in cluster.machines[:2])
        command = f"gradsum launch --failover {listed} --min-workers 1 --max-workers 3 --keys keys"
        command += " --no-condense" if encrypts else " --no-condense --no-encrypt"
        words = f"{command} -- {sys.executable} {SCRIPT} none elastic".split()
        for node in range(2):
            cluster.launch(node, words)
        until((tmp_path / "training").exists, LIMIT, lambda: f"the job trains{cluster.tail}")
        cluster.launch(2, words)
    assert len(secrets.hidden if encrypts else secrets.readable) == 3, vars(secrets)
