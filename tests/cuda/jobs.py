"""Runs the same cases under torchrun and under ``gradsum run``, and compares their values.

A case is a public function in a module of cases/, named as in "training.ddp". Words after hyphens
are its arguments. Every rank calls it, and it returns a JSON value. Cases share jobs.
"""

import ast
import json
import math
import re
from pathlib import Path

import pytest

from tests.cuda.launch_order import Launch, find_conflicts
from tests.support.cluster import LIMIT, Cluster

CASES = Path(__file__).with_name("cases")


def list_cases(*modules):
    """Return the names of the modules' cases, without importing what those need."""
    return [
        f"{module}.{node.name}"
        for module in modules
        for node in ast.parse((CASES / f"{module}.py").read_text()).body
        if isinstance(node, ast.FunctionDef) and not node.name.startswith("_")
    ]


def select_cases(request, cases):
    """Return the cases that this file's selected tests have as their parameter ``case``, or all."""
    tests = [item for item in request.session.items if item.path == request.path]
    chosen = {test.callspec.params.get("case") for test in tests if hasattr(test, "callspec")}
    return [case for case in cases if case in chosen] or cases


class Job(Cluster):
    """Emulated machines with fake GPUs, and the records that their ranks leave in the folder."""

    def __init__(self, folder, machines=2, gpus=2, mbit=0, variables=None, missing_gpus=0):
        usual = {
            "FAKE_GPUS": str(gpus),
            "MBIT": str(mbit),
            "HF_HUB_OFFLINE": "1",
            "USE_HUB_KERNELS": "NO",  # transformers would fetch kernels for a real GPU
            "GRADSUM_LEASE": "120",  # the ranks share few cores
        }
        variables = usual | (variables or {})
        super().__init__(folder, machines, emulated=True, mbit=mbit, variables=variables)
        self.gpus = gpus
        self.missing_gpus = missing_gpus  # on the last machine

    @property
    def size(self):
        return len(self.machines) * self.gpus - self.missing_gpus

    def launch(self, node, words, folder=None):
        shared = {"FAKE_DIR": self.temporary, "TRITON_CACHE_DIR": self.temporary}
        if self.missing_gpus and node == self.nodes - 1:
            shared["FAKE_GPUS"] = str(self.gpus - self.missing_gpus)
            words[words.index("--nproc-per-node") + 1] = shared["FAKE_GPUS"]
        return super().launch(node, words, folder, FAKE_MACHINE=str(node), **shared)

    def read_records(self, case):
        """Return what rank.py has recorded of a case on each rank, also if it has raised."""
        files = [self.folder / f"{case}.{rank}.json" for rank in range(self.size)]
        assert all(map(Path.exists, files)), f"{case} has not ended{self.tail}"
        return [json.loads(file.read_text()) for file in files]

    def read(self, case, field="value"):
        """Return a field of each rank's record. Fail if the case has raised."""
        records = self.read_records(case)
        for rank, record in enumerate(records):
            if "skipped" in record:
                pytest.skip(record["skipped"])
            if "error" in record:
                pytest.fail(f"{self.folder}, rank {rank}: {record['error']}", pytrace=False)
        return [record[field] for record in records]


def run_job(
    folder, launcher, cases, *, backend="nccl", device_id=True, flags="", limit=LIMIT, **shape
):
    """Run cases to the end of their job, and return it, whatever its exit codes.

    Args:
        folder: The working directory of all ranks.
        launcher: "torchrun", "gradsum", or "keyless".
        cases: Their names, in the order in which they run.
        backend: Of the default group. With "default" torch chooses, and with None the cases
            select their device and create the group themselves.
        device_id: Whether ``init_process_group`` is given the device.
        flags: For the launcher, such as "--local group".
        limit: Seconds after which the test fails.
        shape: ``machines``, ``gpus`` of each, ``missing_gpus`` of the last, ``mbit`` of their
            links, and ``variables``.
    """
    script = ["-m", "tests.cuda.rank", *cases]
    if backend:
        script.append(f"--backend={backend}")
    if device_id:
        script.append("--device-id")
    with Job(folder, **shape) as job:
        job.launch_all(launcher, script, ranks=job.gpus, flags=flags)
        job.wait(limit)
    return job


def run_both(folder, cases, *, flags="", **options):
    """Return the jobs of torchrun and of gradsum. Only the latter has the flags."""
    stock = run_job(folder / "torchrun", "torchrun", cases, **options)
    return stock, run_job(folder / "gradsum", "gradsum", cases, flags=flags, **options)


def is_close(a, b, tolerance):
    """Return whether two JSON values are equal, with a relative tolerance for floats."""
    if isinstance(a, dict) and isinstance(b, dict):
        return a.keys() == b.keys() and all(is_close(a[key], b[key], tolerance) for key in a)
    if isinstance(a, list) and isinstance(b, list):
        pairs = zip(a, b, strict=False)
        return len(a) == len(b) and all(is_close(x, y, tolerance) for x, y in pairs)
    if isinstance(a, float) and isinstance(b, float):
        return math.isclose(a, b, rel_tol=tolerance, abs_tol=1e-6)
    return a == b


def assert_same_values(stock, ours, case):
    """Require that each rank has torchrun's value."""
    columns = stock.read(case), ours.read(case), stock.read(case, "tolerance")
    for rank, (expected, value, tolerance) in enumerate(zip(*columns, strict=True)):
        message = f"{case}, rank {rank}: {expected} under torchrun, but {value}"
        assert is_close(expected, value, tolerance), message


def assert_own_contexts(job, case):
    """Require that a case has created no CUDA context on another rank's GPU."""
    for rank, gpus in enumerate(job.read(case, "new_contexts")):
        assert set(gpus) <= {rank % job.gpus}, f"{case}, rank {rank}: contexts on the GPUs {gpus}"


def assert_one_order(job, case):
    """Require that all ranks launch NCCL in one order, and only from the program's threads."""
    logs = job.read(case, "launches")
    assert not find_conflicts(logs), f"{case}: these pairs of ranks launch in different orders"
    threads = {Launch(*each).thread for log in logs for each in log}
    threads.discard("gradsum-connect")  # the program waits for that one
    assert not any(name.startswith("gradsum-") for name in threads), f"{case}: {threads}"


def assert_success(job):
    assert job.exit_codes == [0] * len(job.launchers), f"exit codes {job.exit_codes}{job.tail}"


def assert_finalized(job):
    warnings = re.findall(r"^.*(?:not finalized|finalize\(\) raised).*", job.log, re.MULTILINE)
    assert not warnings, "\n".join(warnings)


def measure_nccl_share(stock, ours, case):
    """Return NCCL's bytes between machines under gradsum, as a fraction of those under torchrun."""
    return sum(ours.read(case, "crossing_bytes")) / sum(stock.read(case, "crossing_bytes"))
