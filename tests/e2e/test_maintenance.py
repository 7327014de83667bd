"""The maintenance commands of docs/reference/deployment.md work against a real service."""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import psutil
import pytest

from gradsum.deploy.service.queries import ask
from gradsum.errors import Unreachable
from gradsum.proto.transport.keys import Keys, generate
from tests.e2e.jobs import SCRIPT, MultiJobService, results
from tests.e2e.table_jobs import WORKER, endure
from tests.support.daemons import START, Daemons
from tests.support.held_port import held_port
from tests.support.polling import until
from tests.support.processes import Process

pytestmark = pytest.mark.long

ROOT = Path(__file__).parent.parent.parent


@pytest.fixture
def service(tmp_path: Path) -> Iterator[MultiJobService]:
    found = MultiJobService(tmp_path)
    yield found
    found.close()


def sums(workers: list[Process]) -> None:
    """Wait until workers that sum forever have got further. They check every value."""
    before = [len(worker.out) for worker in workers]
    for worker, size in zip(workers, before, strict=True):
        until(lambda w=worker, n=size: len(w.out) > n + 200, START, f"{worker.name} sums")


def recipe(service: MultiJobService, heading: str) -> None:
    """Run the shell block under a heading of the page, in the test's folder."""
    text = (ROOT / "docs/reference/deployment.md").read_text().partition(f"# {heading}\n")[2]
    block = re.search(r"```bash run\n(.*?)```", text, re.DOTALL)[1]
    script = f'gradsum() {{ "{sys.executable}" -m gradsum "$@"; }}\n{block}'
    subprocess.run(["bash", "-euc", script], cwd=service.folder, check=True, timeout=START)


@pytest.mark.parametrize(
    ("jobs", "server", "launch"),
    [
        ([], [], []),
        ([], ["--shards=2"], ["--local=relay", "--transport=tcp"]),
        (["--jobs=2"], ["--jobs=2"], []),
    ],
)
def test_servers_are_drained_in_turn_without_an_eviction(service, jobs, server, launch):
    generate(service.folder / "keys")
    service.start_coordinator("--keys=keys", "--workers=2", "--servers=2", *jobs)
    contact = ("--coordinator", service.address, "--keys=keys")
    admin, end = Keys(service.folder / "keys", "admin"), service.folder / "end"

    def train(steps: int) -> Process:
        words = ("--job=a", "--nproc-per-node=2", *launch, "--", sys.executable, SCRIPT, "1")
        return service.gradsum("launch", *contact, *words, str(end), str(steps))

    def weights(job: Process) -> set[tuple[str, int]]:
        assert job.wait(START) == 0, job.err
        found = [json.loads(text) for text in re.findall(r"\{.*\}", job.out)]
        assert len(found) == 2
        return {(each["weights"], each["steps"]) for each in found}

    def count() -> int:
        return len(ask(service.address, 20.0, admin, "a")["servers"])

    servers = [service.gradsum("server", *contact, *server) for _ in range(2)]
    job, full = train(0), 4 if "--shards=2" in server else 2
    until(lambda: "running" in job.out, START, "it trains")
    for _ in range(3):
        until(lambda: count() == full, START, "all servers are registered")
        old = servers.pop(0)
        old.terminate()
        assert old.wait(START) == 0
        assert "has released this server" in old.err, old.err
        servers.append(service.gradsum("server", *contact, *server))
    assert ask(service.address, 20.0, admin, "a")["evicted"]["server"] == 0
    end.touch()
    (drained,) = weights(job)
    assert "WARNING" not in job.err + service.coordinator.err
    end.unlink()
    assert weights(train(drained[1])) == {drained}


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_server_leaves_a_job_that_takes_no_steps(service, number):
    service.start(2, 1, 2)
    server = service.add_server("--drain-timeout=1")
    workers = service.plain("a", "forever:x")
    sums(workers)
    server.send_signal(number)
    assert server.wait(10.0) == 0
    assert ("not drained within" in server.err) == (number == signal.SIGTERM)
    sums(workers)


def test_a_job_survives_a_restart_of_every_daemon(service):
    with held_port() as port:
        bind, options = f"127.0.0.1:{port}", ("--workers=2", "--servers=2", "--journal=journal")
        service.start_coordinator(*options, "--jobs=2", bind=bind)
        agents, end = [service.agent(2) for _ in range(2)], service.folder / "end"
        workers = service.steady("a", 1, end)
        until(lambda: "running" in workers[1].out, START, "they train")
        service.coordinator.stop()
        wrong = service.gradsum("coordinator", "--bind", bind, *options)
        assert wrong.wait(START) == 2
        assert "add --jobs or remove --workers" in wrong.err
        service.start_coordinator(*options, "--jobs=2", bind=bind)
        for agent in agents:
            until(lambda: len(service.status("a")["servers"]) == 2, START, "two servers")
            service.coordinator.wait_for_log("is active", START)
            agent.terminate()
            assert agent.wait(START) == 0
            service.agent(2)
        assert service.status("a")["evicted"]["server"] == 0
        end.touch()
        assert len({result["weights"] for result in results(workers)}) == 1


def test_table_servers_are_replaced_in_turn(tmp_path):
    daemons = Daemons(tmp_path, PYTHONPATH=str(ROOT))

    def listed() -> list[int]:
        return [each["pid"] for each in ask(daemons.address, 20.0)["table_servers"]]

    def start_server() -> Process:
        server = daemons.gradsum("table-server", "--coordinator", daemons.address)
        until(lambda: server.pid in listed(), START, "the table server is listed")
        return server

    def replace(worker: Process) -> None:
        worker.wait_for_log("whole 0.", START)
        for count, old in enumerate(servers, 1):
            start_server()
            old.terminate()
            assert old.wait(START) == 0
            assert "draining: serving 'default/items'" in old.err
            until(lambda n=count: worker.err.count("all rows are in place") >= n, START, "a copy")

    with contextlib.closing(daemons.start(2, 1)):
        servers = [start_server(), start_server()]
        steps, found = endure(daemons, "replaced", 0, replace)
        np.testing.assert_equal(found, endure(daemons, "undisturbed", steps, lambda _: None)[1])


def test_a_stopped_elastic_job_is_not_restarted(service):
    service.open(2, 1, "--min-workers=1")
    options = ("--job=a", "--nproc-per-node=2", "--min-workers=1", "--max-restarts=3")
    script = (sys.executable, SCRIPT, "1", "never", "0")
    job = service.gradsum("launch", "--coordinator", service.address, *options, "--", *script)
    until(lambda: "running" in job.out, START, "it trains")
    assert service.gradsum("stop", "a", "--coordinator", service.address).wait(START) == 0
    assert job.wait(START) == 1
    assert "starting it again" not in job.err
    until(lambda: not service.jobs, START, "the job is over")


def test_keys_are_rotated(service):
    recipe(service, "Worker and admin keys")  # makes keys, and new-worker beside them
    old, new = service.folder / "old-worker", service.folder / "new-worker"
    keys = service.folder / "keys"
    shutil.copytree(keys, old)

    def serve() -> list[Process]:
        service.start_coordinator("--keys=keys", "--jobs=2", "--servers=1")
        words = ("server", "--coordinator", service.address, "--keys=keys", "--jobs=2")
        return [service.gradsum(*words), service.coordinator]

    def launch(name: str, folder: Path, *acts: str) -> list[Process]:
        env = {"GRADSUM_JOB": name, "GRADSUM_KEYS": str(folder), "GRADSUM_CONNECT_TIMEOUT": "5"}
        return [service.worker(rank, 2, *acts, **env) for rank in (0, 1)]

    def end(processes: list[Process]) -> None:
        for process in processes:
            process.stop()

    daemons = serve()
    first, second = launch("a", old, "forever:x"), launch("b", new, "forever:x")
    sums(first + second)
    end(first)
    (keys / "allowed/worker.public").unlink()
    assert all(worker.wait(START) != 0 for worker in launch("c", old, "forever:x"))
    assert "with unknown key" in service.coordinator.err
    sums(second)
    end(second + daemons)

    recipe(service, "Coordinator and server keys")
    serve()
    sums(launch("d", keys, "forever:x"))
    with pytest.raises(Unreachable):
        ask(service.address, 2.0, Keys(old, "admin"))


def test_a_server_is_installed_without_torch_and_upgraded(service):
    clone, target = service.folder / "clone", service.folder / "opt" / "gradsum"
    skipped = shutil.ignore_patterns(".*", "__pycache__", "*.egg-info", "*.so", "build", "tests")
    shutil.copytree(ROOT, clone, symlinks=True, ignore=skipped)
    for is_upgrade in (False, True):
        command = [sys.executable, clone / "scripts/install_server.py", target]
        if is_upgrade:
            build = [target / "bin/pip", "wheel", "--no-deps", "--wheel-dir", service.folder, clone]
            subprocess.run(build, check=True, timeout=500)
            command += ["--wheel", *service.folder.glob("*.whl")]
        done = subprocess.run(command, capture_output=True, text=True, timeout=500)
        assert done.returncode == 0, done.stderr
        assert "ERROR" not in done.stderr
    assert not list(target.glob("lib/*/site-packages/torch*"))

    def start(*words: str) -> Process:  # env keeps the test's own interpreter out of it
        process = service.spawn(["env", "-i", str(target / "bin/gradsum"), *words])
        until(lambda: "ready on" in process.out, START, f"{words[0]} starts")
        return process

    start("coordinator", "--bind=127.0.0.1:0", "--workers=2", "--servers=1", "--port-file=address")
    service.address = (service.folder / "address").read_text().strip()
    for name in ("server", "table-server"):
        start(name, "--coordinator", service.address)
    sums(service.plain("a", "forever:x"))
    until(lambda: service.status()["table_servers"], START, "the table server is registered")


@pytest.mark.parametrize("name", ["gradsum-0.1.0-py3-none-any.whl", "README.md"])
def test_a_wheel_of_another_release_is_refused_before_anything_is_installed(tmp_path, name):
    (tmp_path / name).touch()
    words = [sys.executable, ROOT / "scripts/install_server.py", "opt", "--wheel", name]
    done = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, timeout=500)
    assert done.returncode == 2
    assert "is not of this clone's release" in done.stderr
    assert not (tmp_path / "opt").exists()


def test_an_older_python_is_refused_before_anything_is_installed(tmp_path):
    script = str(ROOT / "scripts/install_server.py")
    code = f"import runpy, sys; sys.version_info = 3, 13; runpy.run_path({script!r})['main']()"
    words = [sys.executable, "-c", code, "opt"]
    done = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, timeout=500)
    assert done.returncode == 2
    assert "needs Python 3.14 or newer" in done.stderr
    assert not (tmp_path / "opt").exists()


def test_an_environment_of_an_older_python_is_left_alone(tmp_path):
    (tmp_path / "bin").mkdir()
    for name in ("pyvenv.cfg", "bin/pip"):
        (tmp_path / name).touch()
    python = tmp_path / "bin/python"
    python.write_text(
        f"#!{sys.executable} -I\nimport sys\nsys.version_info = 3, 13\nexec(sys.argv[-1])\n"
    )
    python.chmod(0o755)
    words = [sys.executable, ROOT / "scripts/install_server.py", tmp_path]
    done = subprocess.run(words, capture_output=True, text=True, timeout=500)
    assert done.returncode == 1
    assert done.stderr.startswith(f"cannot use {tmp_path}") and "too old" in done.stderr


def test_a_coordinator_with_keys_reports_a_port_that_is_taken(service):
    generate(service.folder / "keys")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        bind = f"--bind=127.0.0.1:{taken.getsockname()[1]}"
        process = service.gradsum("coordinator", bind, "--jobs=1", "--servers=1", "--keys=keys")
        assert process.wait(START) == 5
    assert process.err.startswith("gradsum: cannot listen on")


@pytest.mark.parametrize(
    "words",
    [
        "table-server",
        "server",
        "server --shards=2",
        "server --jobs=2",
        "server --shards=2 --jobs=2",
    ],
)
def test_only_the_main_process_reports_to_systemd_and_sigusr2_ends_none(service, words):
    service.start_coordinator("--jobs=2", "--servers=1")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind("")
        manager.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        manager.settimeout(START)
        name = f"@{manager.getsockname()[1:].decode()}"
        process = service.gradsum(
            *words.split(), "--coordinator", service.address, NOTIFY_SOCKET=name
        )
        said, credentials, *_ = manager.recvmsg(999, 99)
    assert said.startswith(b"READY=1")
    assert struct.unpack("3i", credentials[0][2])[0] == process.pid
    until(lambda: "ready on" in process.out, START, "it listens")
    for each in (process, service.coordinator):
        for member in (*psutil.Process(each.pid).children(recursive=True), each):
            member.send_signal(signal.SIGUSR2)
    service.status()
    for each in (process, service.coordinator):
        each.terminate()
        assert each.wait(START) == 0


def test_table_servers_of_two_jobs_drain_across_a_restart_of_the_coordinator(service):
    def start_server() -> Process:
        return service.gradsum("table-server", "--coordinator", service.address)

    def train(job: str, steps: int) -> Process:
        path = service.folder / f"{job}.npz"
        options = ("--coordinator", service.address, f"--job={job}", "--table-servers=2")
        words = (*WORKER, "endure", str(path), str(steps))
        return service.gradsum("launch", *options, "--", "env", f"PYTHONPATH={ROOT}", *words)

    with held_port() as port:
        bind, options = f"127.0.0.1:{port}", ("--servers=1", "--journal=journal", "--jobs=2")
        service.start_coordinator(*options, bind=bind)
        service.agent(2)
        old = [start_server(), start_server()]
        jobs = {name: train(name, 0) for name in "ab"}
        for job in jobs.values():
            job.wait_for_log("whole 0.", 4 * START)
        old[0].send_signal(signal.SIGHUP)
        old[1].send_signal(signal.SIGINT)
        for job in jobs.values():
            job.wait_for_log("no other has room", START)
        service.coordinator.stop()
        new = [start_server(), start_server()]
        service.start_coordinator(*options, bind=bind)
        assert [server.wait(2 * START) for server in old] == [0, 0]
        (service.folder / "stop").touch()
        assert [job.wait(START) for job in jobs.values()] == [0, 0]
        assert train("undisturbed", int(jobs["a"].out.split()[-1])).wait(4 * START) == 0
        with np.load(service.folder / "a.npz") as found:
            with np.load(service.folder / "undisturbed.npz") as expected:
                np.testing.assert_equal(dict(found), dict(expected))
        new[0].terminate()
        assert new[0].wait(START) == 0
