"""Other processors under emulation, and conda-forge's Pythons. install.sh provides them."""

import json
import re
import shutil
import sys
import zipfile

import pytest

from tests.platforms.building import CROSS_COMPILER, build_extension
from tests.support import ROOT
from tests.support.daemons import START, running
from tests.support.launch import run

# A fork would run on this machine's own processor and Python.
pytestmark = [pytest.mark.platforms, pytest.mark.timeout(1800), pytest.mark.fresh]

TOOLS = ROOT / ".venv-platforms"
VERSIONS = re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text())
SUMS = """
import sys, torch, gradsum
from gradsum.proto import kernels
gradsum.init()
ranks = gradsum.size()
for step in range(int(sys.argv[1])):
    own = torch.full((int(sys.argv[2]),), step + gradsum.rank(), dtype=torch.float32)
    assert gradsum.push_pull(own, False, "x").eq(ranks * step + sum(range(ranks))).all()
print("summed by", kernels.native.__file__, "on %d.%d" % sys.version_info[:2])
"""


def read_output(*words, **variables):
    done = run([str(word) for word in words], **variables)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def find_python(name):
    return TOOLS / name / "bin/python"


def unpack_wheel(name, folder):
    """Build a wheel with one of the Pythons, unpack it into ``folder``, and return its name."""
    ignore = shutil.ignore_patterns(".*", "build", "tests", "*.so", "*.egg-info", "__pycache__")
    source = shutil.copytree(ROOT, folder / "source", symlinks=True, ignore=ignore)
    read_output(find_python(name), "-m", "pip", "wheel", "--no-deps", "-w", folder, source)
    (wheel,) = folder.glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(folder)
    return wheel.name


def run_sums(folder, python, workers, *arguments, **variables):
    """Return the logs of this Python's workers and of a server that runs on ``python``."""
    with running(folder, workers, 0, 1, variables) as job:
        words = ["-m", "gradsum", "server", "--coordinator", job.address]
        server = job.spawn([str(python), "-B", *words])
        try:
            server.wait_for_log(" ready on ", START)
            env = {"GRADSUM_COORDINATOR": job.address, "WORLD_SIZE": str(workers)}
            command = [sys.executable, "-B", "-c", SUMS, *map(str, arguments)]
            ranks = [job.spawn(command, RANK=str(rank), **env) for rank in range(workers)]
            for each in ranks:
                assert each.finish(1500)[0] == 0, each.tail
            assert server.running, server.tail
            return "".join(each.tail for each in (*ranks, server))
        finally:
            job.kill()


def test_the_kernels_of_aarch64_give_the_same_bits(tmp_path):
    script, arm = ROOT / "tests/platforms/kernel_digests.py", TOOLS / "aarch64"
    build_extension(CROSS_COMPILER, tmp_path, "-I", arm / f"include/python{VERSIONS[0]}")
    emulator = ("qemu-aarch64", "-L", "/usr/aarch64-linux-gnu", arm / "bin/python")
    found = json.loads(read_output(*emulator, script, PYTHONPATH=f"{tmp_path}:{arm}/site"))
    own = json.loads(read_output(sys.executable, script, PYTHONPATH=str(ROOT / "proto/kernels")))
    assert found == ["NEON", *own[1:]]
    assert own[1] > 15_000 and len(own[2]) == 22


@pytest.mark.parametrize(
    ("processor", "ciphers"), [("Westmere", "aes-gcm"), ("IvyBridge", "aegis aes-gcm")]
)
def test_keys_work_on_processors_without_avx2(processor, ciphers):
    script = """
from gradsum.proto.ciphers import create_sealer, list_ciphers
for name in list_ciphers("auto"):
    sealer, key = create_sealer(name), bytes(16)
    assert sealer.unseal(key, 1, b"", sealer.seal(key, 1, b"", b"body")) == b"body"
    print(name)
"""
    found = read_output("qemu-x86_64", "-cpu", processor, sys.executable, "-c", script)
    assert found.split() == ciphers.split()


@pytest.mark.parametrize("version", VERSIONS)
def test_a_wheel_of_each_python_sums_on_the_oldest(version, tmp_path):
    oldest = VERSIONS[0]
    assert sys.version.startswith(oldest), f"in a fresh clone, run make PYTHON=python{oldest}"
    assert "-cp314-abi3-" in unpack_wheel(version, tmp_path)
    variables = {"PYTHONPATH": str(tmp_path), "GRADSUM_TRANSPORT": "tcp"}
    log = run_sums(tmp_path, sys.executable, 1, 100_000, 4, **variables)
    library = tmp_path / "gradsum/proto/kernels/_native.abi3-x86_64-linux-gnu.so"
    assert f"summed by {library} on {oldest}" in log


def test_free_threaded_python_builds_a_wheel_without_the_extension(tmp_path):
    assert unpack_wheel("free-threaded", tmp_path).endswith("-py3-none-any.whl")


@pytest.mark.parametrize("version", VERSIONS)
def test_condas_python_serves_other_workers_through_shared_memory(version, tmp_path):
    variables = {"PYTHONPATH": str(ROOT / "src"), "GRADSUM_TRANSPORT": "shm"}
    log = run_sums(tmp_path, find_python(version), 2, 5, 1 << 20, **variables)
    assert log.count("summed by") == 2 and "shared memory" not in log
