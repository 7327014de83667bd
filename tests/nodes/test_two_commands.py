"""A whole service of ``gradsum coordinator --keys`` and ``gradsum server``, on three machines."""

import json
import os
import re
import shlex
import sys
from contextlib import ExitStack, closing

import pytest

from benchmarks.harness.errors import Unavailable
from gradsum.proto.transport.keys import generate
from tests.support import ROOT
from tests.support.daemons import START, Daemons
from tests.support.machines import emulate_machines
from tests.support.polling import until
from tests.support.processes import LIMIT

KEYS = "our keys"
WORKER = ("--", sys.executable, str(ROOT / "tests/e2e/plain_worker.py"))


@pytest.fixture
def start(tmp_path):
    generate(tmp_path / KEYS)
    path = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
    variables = {"PYTHONPATH": path, "XDG_STATE_HOME": str(tmp_path / "state")}
    with ExitStack() as stack:
        try:
            machines = stack.enter_context(emulate_machines(tmp_path, 3))
        except Unavailable as why:
            pytest.skip(str(why))
        processes = stack.enter_context(closing(Daemons(tmp_path, **variables)))

        def spawn(machine, *words):
            command = machines[machine].command([sys.executable, "-m", "gradsum", *words], tmp_path)
            return processes.spawn(command, name=words[0])

        yield spawn


@pytest.mark.netns
def test_two_jobs_of_different_sizes_run_at_once_and_outlast_a_restart(start):
    coordinator = start(0, "coordinator", "--keys", KEYS)
    until(lambda: "train.py" in coordinator.out, START, lambda: coordinator.tail)
    (printed,) = re.findall(r"^  gradsum (server .*)", coordinator.out, re.MULTILINE)
    options = shlex.split(printed)[1:]

    def launch(size):
        return start(2, "launch", *options, f"--nproc-per-node={size}", *WORKER, "forever:x")

    def wait_for_sums(job):
        before = job.out.count("sum x")
        until(lambda: job.out.count("sum x") > before + 20, LIMIT, lambda: job.tail)

    def read_status():
        query = start(0, "status", "--json", f"--timeout={START}", *loopback)
        assert query.wait() == 0, query.tail
        return json.loads(query.out)["service"]

    loopback = "--coordinator", "127.0.0.1", "--keys", KEYS
    jobs = [launch(2)]
    advice = f"start one with: gradsum {printed}"
    until(lambda: advice in coordinator.err, START, lambda: coordinator.tail)
    start(1, *shlex.split(printed))
    wait_for_sums(jobs[0])
    jobs.append(launch(1))
    wait_for_sums(jobs[1])

    coordinator.terminate()
    assert coordinator.wait(START) == 0
    coordinator = start(0, "coordinator", "--keys", KEYS)
    running = read_status()["running"]
    assert sorted(job["workers"] for job in running) == [1, 2]
    assert {job["state"] for job in running} == {"running"}
    for job in jobs:
        wait_for_sums(job)
