"""A rank hangs in ``load_batch``, and every machine can tell where, without an address."""

import json
import re
import signal
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from benchmarks.harness.errors import Unavailable
from gradsum.proto.transport.keys import generate
from tests.support.daemons import START, Daemons
from tests.support.machines import emulate_machines
from tests.support.polling import until
from tests.support.processes import LIMIT

SCRIPT = str(Path(__file__).with_name("hanging_worker.py"))
PLACE = "in load_batch (hanging_worker.py:1"


@pytest.fixture
def processes(tmp_path):
    env = {"GRADSUM_STALL_WARNING": "1", "OMP_NUM_THREADS": "1", "TMPDIR": str(tmp_path)}
    with closing(Daemons(tmp_path, **env)) as daemons:
        yield daemons


def ask(command):
    command.wait(START)
    return command.out + command.err


def wait_for_place(query, rank, what=""):
    """Wait until the status names only ``rank`` and its place, for a wait in ``what``."""
    seen = []

    def has_place():
        command = query()
        code = command.wait(START)
        seen.append(command.tail)
        waits = json.loads(command.out).get("waits", []) if code == 0 else []
        places = [(it["rank"], it["function"]) for wait in waits for it in wait["places"]]
        return places == [(rank, "load_batch")] and what in waits[0]["what"]

    until(has_place, LIMIT, lambda: f"the status has the place: {seen[-1:]}")


@pytest.mark.parametrize(
    "acts",
    [
        {"model": "torch's", "backward": "the sum of"},
        pytest.param(
            {"barrier": "barrier", "broadcast": "broadcast", "all_gather": "gather"},
            marks=pytest.mark.long,
        ),
    ],
)
def test_each_kind_of_wait_names_the_place(processes, acts):
    job = processes.gradsum("run", "--standalone", "--nproc-per-node", "3", SCRIPT, *acts)

    def follow(act, what, start):
        until(lambda: f"hangs before {act}" in job.out, LIMIT, lambda: job.tail)
        wait_for_place(lambda: processes.gradsum("status", "--json"), 2, what)
        until(lambda: PLACE in job.err[start:], LIMIT, lambda: job.tail)
        (processes.folder / act).touch()

    for act, what in acts.items():
        follow(act, what, len(job.err))
    assert job.wait() == 0, job.tail
    assert job.err.count("gradsum run: the job's name is ") == 1


@pytest.mark.netns
@pytest.mark.parametrize(
    ("workers", "options", "act", "what"),
    [
        (1, "", "later", ""),
        pytest.param(2, "--local relay", "later", "sum", marks=pytest.mark.long),
        pytest.param(2, "--local group", "later", "sum", marks=pytest.mark.long),
        pytest.param(2, "--local group", "backward", "sum", marks=pytest.mark.long),
    ],
)
def test_a_hang_on_a_service_is_found_from_every_machine(processes, workers, options, act, what):
    folder, last = processes.folder, 2 * workers - 1
    generate(folder / "keys")
    with ExitStack() as stack:
        try:
            machines = stack.enter_context(emulate_machines(folder, 3))
        except Unavailable as why:
            pytest.skip(str(why))
        stack.callback(processes.close)

        def start(machine, command, *words):
            (temporary := folder / f"tmp{machine}").mkdir(exist_ok=True)
            line = [sys.executable, "-m", "gradsum", *command.split(), *words]
            line = machines[machine].command(line, folder)
            return processes.spawn(line, name=command.split()[0], TMPDIR=str(temporary))

        service = "--coordinator host2:7700 --keys keys"
        coordinator = start(2, "coordinator --bind host2:7700 --jobs 2 --servers 1 --keys keys")
        start(2, f"server --jobs 2 {service}")
        shared = (
            f"run {service} --nnodes 2 --nproc-per-node {workers} --master-addr host0 {options}"
        )
        nodes = [start(node, f"{shared} --node-rank {node}", SCRIPT, act) for node in (0, 1)]
        awaited = f"for rank {last} on host1, which is {PLACE}"
        nodes[0].wait_for_log(awaited, LIMIT)
        coordinator.wait_for_log(awaited, LIMIT)
        wait_for_place(lambda: start(0, "status --json"), last, what)
        nodes[1].wait_for_log("the job's name is", LIMIT)
        name = re.search(r"the job's name is '(.+)'", nodes[1].err)[1]
        assert name in ask(start(1, "jobs"))

        def has_records():
            coordinator.send_signal(signal.SIGUSR1)  # all processes write their records
            said = [ask(start(machine, "doctor --flight")) for machine in (0, 1)]
            answers[:] = [text.partition("\n\n")[0] for text in said]
            return all("load_batch" in answer for answer in answers)

        answers = []
        until(has_records, LIMIT, lambda: f"the records of each machine suffice: {answers}")
        assert not re.search("no process was waiting|has written no record", "".join(answers))

        nodes[0].terminate()
        coordinator.wait_for_log(awaited.replace(" is ", " was "), LIMIT)
