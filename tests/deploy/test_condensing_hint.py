"""Both launchers name ``--no-condense`` where condensing only costs processor time."""

import re
import sys
from contextlib import closing

import pytest

from gradsum.deploy.launch.summary import describe_launch, describe_run
from gradsum.proto.transport.ports import find_lasting_port
from gradsum.system.progress_file import ProgressFile, Totals
from tests.support.processes import Processes

HINT = (
    "hint: processors limit this job, and condensing saves only 15% of its bytes; --no-condense on "
    "all machines saves that work, and changes no result"
)
# It blames a processor from the first sample on, whatever else this machine is doing.
COORDINATOR = """
import sys
from gradsum.cli import main
from gradsum.scheduler.coordinator import bottleneck_finder as finder
finder.MIN_SECONDS = finder.MIN_STEPS = 0.001
finder.classify = lambda members, link: finder.Bottleneck("processor", members[0].name, "busy")
sys.exit(main(sys.argv[1:]))
"""
SCRIPT = """
import os, sys, torch, gradsum
from gradsum.deploy.commands.status import ask
gradsum.init()
torch.manual_seed(gradsum.rank())
weight = torch.zeros(1 << 18, requires_grad=True)
optimizer = gradsum.DistributedOptimizer(torch.optim.SGD([weight], lr=0.1), [("weight", weight)])
is_measured = False
while not is_measured:
    optimizer.zero_grad()
    (weight * torch.randn(1 << 18)).sum().backward()
    optimizer.step()
    status = ask(os.environ["GRADSUM_COORDINATOR"], 60)
    found = torch.tensor([float(bool(status.get("bottleneck")))])
    is_measured = gradsum.push_pull(found, name="found").item() == 1
network = status["network"]
ratio = network["gradients_condensed"] / network["gradients"]
sys.stdout.write(f"ratio {ratio}\\n")  # the pieces of print() can mix with the other rank's
gradsum.shutdown()
"""


def describe_job(kind, pushed, pulled, name="job", plain=1000):
    network = {"gradients": plain, "gradients_condensed": pushed}
    network |= {"sums": plain, "sums_condensed": pulled}
    return {"job": name, "bottleneck": {"kind": kind, "text": "why"}, "network": network}


@pytest.mark.parametrize(
    "job, is_named",
    [
        (describe_job("processor", 850, 850), True),
        (describe_job("server", 850, 850), True),
        (describe_job("link", 850, 850), False),
        (describe_job("computation", 850, 850), False),
        (describe_job("unclear", 850, 850), False),
        (describe_job("processor", 360, 480), False),  # autocast
        (describe_job("processor", 360, 850), False),  # the same with three ranks
        (describe_job("processor", 710, 710), False),  # bfloat16
        (describe_job("processor", 1000, 1000), False),  # it is off
        (describe_job("processor", 0, 0, plain=0), False),  # shared memory
        (describe_job("processor", 850, 850) | {"shards": {"plain": 9000, "sent": 3000}}, False),
        ({"job": "job", "bottleneck": None, "network": None}, False),
    ],
)
def test_the_flag_is_named_only_if_processors_limit_plain_float32(tmp_path, job, is_named):
    with closing(ProgressFile(str(tmp_path), 0)) as file:
        file.write(Totals(2, 1.0, 2.0, 100, 0))
    expected = [HINT] if is_named else []
    assert [line for line in describe_run(tmp_path, job) if "--no-condense" in line] == expected
    assert describe_launch(job, "job") == expected


def test_launch_takes_no_hint_from_another_job():
    finished = [describe_job("processor", 850, 850, name) for name in ("anna", "bob-0123abcd")]
    status = {"job": None, "service": {"finished": finished}}
    assert describe_launch(status, "ann") == describe_launch(None, "bob") == []
    assert describe_launch(status, "bob") == [HINT]
    assert describe_launch(status | {"jobs": [{"job": "bob"}]}, "bob") == []


@pytest.mark.parametrize("launcher", ["run", "launch"])
def test_the_named_flag_turns_condensing_off_with_a_separate_service(tmp_path, launcher):
    (tmp_path / "train.py").write_text(SCRIPT)
    address = f"127.0.0.1:{find_lasting_port()}"
    with closing(Processes(tmp_path, GRADSUM_TRANSPORT="tcp", OMP_NUM_THREADS="1")) as processes:
        words = f"coordinator --bind {address} --workers 2 --servers 1"
        processes.spawn([sys.executable, "-c", COORDINATOR, *words.split()], name="coordinator")
        words = f"-m gradsum server --coordinator {address} --bind 127.0.0.1"
        processes.spawn([sys.executable, *words.split()], name="server")
        for flag, ratio in ("", 0.85), ("--no-condense", 1.0):
            script = f"--master-port {find_lasting_port()} train.py"
            if launcher == "launch":
                script = f"-- {sys.executable} train.py"
            words = f"{launcher} --coordinator {address} --nproc-per-node 2 {flag} {script}"
            code, out, err = processes.gradsum(*words.split()).finish()
            assert code == 0, err
            assert float(re.findall(r"ratio (\d\.\d+)", out)[0]) == pytest.approx(ratio, abs=0.03)
            assert ("--no-condense on all machines" in err) == (not flag), err
