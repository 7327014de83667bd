"""``gradsum run`` and ``launch --serve``: one command on each machine, here all on loopback."""

import json
import os
import signal
import socket
import sys
from contextlib import suppress

import pytest

from gradsum.proto.transport.keys import generate
from gradsum.proto.transport.ports import find_lasting_port
from tests.nodes import torchrun_worker
from tests.support import ROOT
from tests.support.polling import until
from tests.support.processes import LIMIT, Processes

SCRIPT = ("-m", torchrun_worker.__name__)
SUM = """
import os, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
dist.all_reduce(total := torch.tensor(dist.get_rank() + 1.0))
open(f"sum-{total:.0f}-{dist.group.WORLD.name()}", "w").close()
time.sleep(600 * (total == 1).item())
"""


@pytest.fixture
def machines(tmp_path):
    generate(tmp_path / "keys")
    path = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
    processes = Processes(tmp_path, PYTHONPATH=path, OMP_NUM_THREADS="1")
    yield processes
    processes.close()


def start(machines, words, *command):
    return machines.gradsum(*words.split(), *command)


def check_results(folder, ranks, first_step=0):
    model = torchrun_worker.make_model()
    for step in range(torchrun_worker.STEPS):
        torchrun_worker.take_step(model, step)
    expected = ["gradsum", first_step, pytest.approx(model.weight.flatten().tolist(), abs=1e-6)]
    assert [json.loads(file.read_text()) for file in folder.glob("result-*")] == [expected] * ranks


def test_unequal_machines_train_as_one_process_through_a_restart(machines, tmp_path):
    shared = f"run --nnodes 2 --master_port={find_lasting_port()} --keys keys --max-restarts 1"
    options = "--node-rank 1 --nproc-per-node 2", "--node-rank 0"
    for node in [start(machines, f"{shared} {each}", *SCRIPT, "crash") for each in options]:
        code, _, err = node.finish(LIMIT)
        assert code == 0 and "gradsum run: steps: 2," in err, err  # steps since the restart
    check_results(tmp_path, 3, first_step=2)


def test_the_service_grows_with_a_range_of_nodes(machines, tmp_path):
    words = f"run --nnodes 1:2 --rdzv-backend c10d --rdzv-endpoint localhost:{find_lasting_port()}"
    words += " --rdzv-conf last_call_timeout=6 --keys keys --no-python"
    first = start(machines, words, sys.executable, "-c", SUM)
    until((tmp_path / "sum-1-gradsum").exists, LIMIT)
    for node in start(machines, words, sys.executable, "-c", SUM), first:
        code, _, err = node.finish(LIMIT)
        assert code == 0, err
    assert (tmp_path / "sum-3-gradsum").exists()


@pytest.mark.parametrize(
    "command",
    [
        "run",
        pytest.param(
            "launch --serve --override-backend --grace 60 --coordinator 127.0.0.1:{}",
            marks=pytest.mark.long,
        ),
    ],
)
@pytest.mark.fresh
def test_sigterm_to_every_process_lets_all_ranks_finish(machines, tmp_path, command):
    shared = f"{command.format(find_lasting_port())} --nnodes 2 --keys keys --local relay"
    shared += f" --master-port {find_lasting_port()}"
    nodes = [start(machines, f"{shared} --node-rank {n}", *SCRIPT, "wait") for n in (1, 0)]
    until(lambda: len([*tmp_path.glob("waiting-*")]) == 2, LIMIT)
    for pid in machines.find_pids():
        os.kill(pid, signal.SIGTERM)
    assert [node.finish(LIMIT)[0] for node in nodes] == [1 if command == "run" else 143] * 2
    check_results(tmp_path, 2)


@pytest.mark.fresh
def test_a_taken_port_is_avoided_and_sigkill_leaves_no_process(machines, tmp_path):
    script = 'setsid sleep 600 & echo "$GRADSUM_COORDINATOR" > new; mv new address; sleep 600'
    with socket.socket() as other:
        with suppress(OSError):  # another test may have it
            other.bind(("127.0.0.1", 7700))
            other.listen()
        node = start(machines, "run --standalone --no-python sh -c", script)
        until((tmp_path / "address").exists, LIMIT)
        assert int((tmp_path / "address").read_text().split(":")[1]) != other.getsockname()[1]
    (coordinator,) = machines.find_pids("gradsum coordinator")
    os.kill(coordinator, signal.SIGKILL)
    until(lambda: set(machines.find_pids("gradsum coordinator")) - {coordinator}, LIMIT)
    os.killpg(node.pid, signal.SIGKILL)
    until(lambda: not machines.find_pids(), LIMIT)


def test_different_keys_are_named_on_both_machines(machines, tmp_path):
    generate(tmp_path / "other")
    shared = f"run --nnodes 2 --master-port {find_lasting_port()}"
    options = "--keys keys", "--keys other --node-rank 1"
    for node in [start(machines, f"{shared} {each}", *SCRIPT) for each in options]:
        code, _, err = node.finish(LIMIT)
        assert code == 2 and f"node 1 ({socket.gethostname()}, 127.0.0.1) has keys with" in err
        assert "gradsum keygen" in err and "Traceback" not in err


@pytest.mark.parametrize(
    ("words", "code", "remedy"),
    [
        ("run --nnodes 2 --bind 192.0.2.1", 2, "gradsum keygen"),
        ("run --nnodes 2 --master-port {taken}", 1, "choose another port"),
        ("run --standalone --coordinator 127.0.0.1:{taken}", 5, "port is in use"),
        ("launch --serve --coordinator 127.0.0.1:{taken}", 5, "port is in use"),
        ("launch --serve --bind 192.0.2.1", 2, "gradsum keygen"),
        ("launch --serve --nnodes 2 --node-rank 1", 2, "add --coordinator"),
        ("launch --serve --join --coordinator 127.0.0.1:{free} --start-timeout 1", 3, "node 0"),
        ("launch --nnodes 1:4", 2, "--min-workers"),
        ("launch --rdzv-backend c10d", 2, "gradsum run"),
        ("launch --standalone --max-restarts 2", 1, "use gradsum run"),
    ],
)
def test_mistakes_are_named_with_their_remedy(machines, words, code, remedy):
    with socket.create_server(("127.0.0.1", 0)) as other:
        words = words.format(taken=other.getsockname()[1], free=find_lasting_port())
        found, _, err = start(machines, words, "--no-python", "false").finish(LIMIT)
    assert found == code and remedy in err and "Traceback" not in err, err


def test_serve_keeps_the_coordinator_for_other_nodes_and_logs_no_warning(machines):
    script = (
        "import gradsum, time; gradsum.init(); time.sleep(3 * gradsum.rank()); gradsum.shutdown()"
    )
    shared = f"launch --serve --nnodes 2 --coordinator 127.0.0.1:{find_lasting_port()} --keys keys"
    shared += " --local relay --stall-warning 200"
    for node in [start(machines, f"{shared} --node-rank {n} -- python -c", script) for n in (1, 0)]:
        code, _, err = node.finish(LIMIT)
        assert code == 0 and "WARNING" not in err and "ERROR" not in err, err
