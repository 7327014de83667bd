"""Programs that operate gradsum through its commands. Each gets a new ``Daemons`` and returns JSON.

To print what a release gives, name its ``src`` first in PYTHONPATH:

    python -m tests.promises.v0_4_0.commands.programs [NAME ...]
"""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import sys
import tempfile
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families

from tests.support.daemons import START, Daemons
from tests.support.held_port import held_port
from tests.support.polling import until

SCRIPTS = Path(__file__).with_name("scripts")
STORED = Path(__file__).with_name("stored")  # files that 0.4.0 has written
PROGRAMS = {}


def program(function):
    PROGRAMS[function.__name__] = function
    return function


def run_program(name, folder):
    with closing(Daemons(folder, GLOO_SOCKET_IFNAME="lo", GRADSUM_HEARTBEAT="0.2")) as shell:
        return PROGRAMS[name](shell)


def read_results(shell):
    return [json.loads(file.read_text()) for file in sorted(shell.folder.glob("result.*"))]


def read_json(process):
    assert process.wait() == 0, process.tail
    return json.loads(process.out)


def query(shell, *words):
    return read_json(shell.gradsum(*words, "--coordinator", shell.address, "--json"))


def pick(entry, names):
    return {name: entry[name] for name in names.split()}


def start_workers(shell, ranks, size, script, *arguments, **env):
    words = [sys.executable, str(SCRIPTS / script), *arguments]
    job = {"GRADSUM_COORDINATOR": shell.address, "WORLD_SIZE": str(size), **env}
    return [shell.spawn(words, RANK=str(rank), **job) for rank in ranks]


def wait_for_results(shell, workers):
    def has_all():
        has_exited = not all(worker.running for worker in workers)
        return has_exited or len(read_results(shell)) == len(workers)

    until(has_all, START, lambda: f"all ranks have a result: {workers[0].tail}")


def end(shell, workers):
    (shell.folder / "end").touch()
    return [worker.wait() for worker in workers]


def scrape(shell, *names):
    """Return the samples of the coordinator's metrics, by name, role and number."""
    address = re.findall("monitoring on http://([^/]+)/", shell.coordinator.out)[0]
    with closing(HTTPConnection(address, timeout=START)) as connection:
        connection.request("GET", "/metrics")
        text = connection.getresponse().read().decode()
    found = {}
    for family in text_string_to_metric_families(text):
        for name, labels, value, *_ in family.samples:
            if name in names:
                member = [labels[label] for label in ("role", "number") if label in labels]
                found[" ".join([name, *member])] = value
    return found


def start_monitored_job(shell, **env):
    """Start two workers, and wait until the coordinator has heard of their last steps."""
    shell.start(2, 1, 1, "--http", "127.0.0.1:0")
    workers = start_workers(shell, range(2), 2, "stepping.py", GRADSUM_JOB="ann", **env)
    wait_for_results(shell, workers)

    def is_idle():
        seconds = scrape(shell, "gradsum_idle_seconds").values()
        return len(seconds) == 2 and min(seconds) > 0.7

    until(is_idle, START, "both ranks are idle")
    return workers


# gradsum run


@program
def run_with_own_socket(shell):
    """Runs a script whose rank 0 listens at MASTER_PORT."""
    words = ["run", "--nproc-per-node", "2", str(SCRIPTS / "own_socket.py")]
    run = shell.gradsum(*words, TORCH_DISABLE_SHARE_RDZV_TCP_STORE="1")  # the default of 0.4.0
    return run.wait(), read_results(shell)


@program
def run_with_a_group_for_each_fold(shell):
    """Runs a script that creates its default process group several times."""
    run = shell.gradsum("run", "--standalone", "--nproc-per-node", "2", str(SCRIPTS / "folds.py"))
    return run.wait(), read_results(shell)


@program
def run_with_abbreviated_options(shell):
    """Runs a shell script that reads its variables and fails once, with shortened options."""
    script = """
        echo "[\\"$RANK $WORLD_SIZE $TORCHELASTIC_RESTART_COUNT $GRADSUM_JOB $GRADSUM_LOCAL\\",
            \\"$GRADSUM_STALL_WARNING $GRADSUM_DETERMINISTIC $*\\"]" > result.$RANK
        test "$TORCHELASTIC_RESTART_COUNT" = 1
    """
    options = [
        "--stand",
        "--nproc-per",
        "2",
        "--max-r",
        "1",
        "--monitor-i",
        "0.1",
        "--deterministic",
    ]
    command = ["--no-python", "sh", "-c", script, "sh", "--site", "a", "--lease", "1"]
    return shell.gradsum("run", *options, *command, GRADSUM_JOB="ann").wait(), read_results(shell)


@program
def run_on_two_unequal_nodes(shell):
    """Runs one and two workers that meet at a fixed address, where one node has a relay."""
    with held_port() as port:
        options = ["--nnodes", "2", "--master-addr", "127.0.0.1", "--master-port", str(port)]
        script = str(SCRIPTS / "summing.py")
        nodes = [
            shell.gradsum("run", *options, f"--node-rank={n}", f"--nproc-per-node={n + 1}", script)
            for n in range(2)
        ]
        return [node.wait() for node in nodes], read_results(shell)


@program
def run_on_two_nodes_with_a_restart(shell):
    """Runs two nodes that meet in a file, and start again after a worker has failed."""
    options = ["--nnodes", "2", "--max-restarts", "2", "--rdzv-backend", "c10d", "--rdzv-id", "ann"]
    options += ["--rdzv-endpoint", str(shell.folder / "store"), "--rdzv-conf", "store_type=file"]
    options += ["--local-addr", "127.0.0.1", str(SCRIPTS / "summing.py"), "fail-once"]
    nodes = [shell.gradsum("run", *options) for _ in range(2)]
    return [node.wait() for node in nodes], read_results(shell)


@program
def run_with_a_suspended_worker(shell):
    """Waits for a job to fail after the lease, in order to submit it again."""
    words = ["run", "--nproc-per-node", "2", str(SCRIPTS / "summing.py"), "suspend"]
    run = shell.gradsum(*words, GRADSUM_LEASE="10")  # later releases extend only the default
    file = shell.folder / "suspended"
    until(lambda: file.exists() and file.read_text(), START, "rank 1 is suspended")
    try:
        run.wait_for_log("PeerLost", START)
    finally:
        with suppress(ProcessLookupError):
            os.kill(int(file.read_text()), signal.SIGCONT)
    return run.wait(), read_results(shell)


@program
def run_until_terminated(shell):
    """Terminates a run whose script saves on SIGTERM, and has left a process in the background."""
    script = "setsid sleep 1000 & trap 'echo 1 > result.0; exit' TERM; touch ready; wait"
    run = shell.gradsum("run", "--standalone", "--no-python", "sh", "-c", script)
    until((shell.folder / "ready").exists, START, lambda: f"the script runs: {run.tail}")
    code = run.stop(START)
    until(lambda: not shell.find_pids(), START, "no process is left")
    return code, read_results(shell)


# gradsum launch


@program
def launch_with_a_settings_file(shell):
    """Launches a script that reads its variables, and relies on a sitecustomize of its own."""
    (shell.folder / "gradsum.toml").write_text('job = "ann"\nlease = "30s"\nbehavior = "0.3"\n')
    (shell.folder / "site").mkdir()
    (shell.folder / "site/sitecustomize.py").write_text("import sys; sys.has_site = True")
    names = "RANK WORLD_SIZE LOCAL_RANK GROUP_RANK MASTER_ADDR TORCHELASTIC_RUN_ID GRADSUM_JOB"
    names += " GRADSUM_LOCAL GRADSUM_NODE_SIZE GRADSUM_OVERRIDE_BACKEND"
    script = f"""if True:
        import json, os, sys
        found = [os.environ.get(name) for name in {names.split()}]
        with open("result." + found[0], "w") as file:
            json.dump([found, sys.has_site, os.path.isdir(os.environ["GRADSUM_NODE"])], file)
    """
    options = ["--standalone", "--nproc_per_node", "2", "--override-backend", "--local", "relay"]
    path = os.pathsep.join([str(shell.folder / "site"), os.environ.get("PYTHONPATH", "")])
    launch = shell.gradsum("launch", *options, "--", "python", "-c", script, PYTHONPATH=path)
    return launch.wait(), read_results(shell)


@program
def launch_and_read_exit_codes(shell):
    """Tells the ends of a job apart by the launcher's exit code and its finished file."""
    scripts = {
        "done": "sleep 1000 & exit 0",
        "failed": "exit 7",
        "killed": "kill -KILL $$",
        "terminated": "trap 'exit 0' TERM; kill -TERM $PPID; sleep 1000 & wait",
        "warned": "trap 'exit 0' USR1; kill -USR1 $PPID; sleep 1000 & wait",
    }
    found = {}
    for name, script in scripts.items():
        options = ["--standalone", "--finished-file", name, "--no-python"]
        code = shell.gradsum("launch", *options, "--", "sh", "-c", script).wait()
        found[name] = code, (shell.folder / name).exists()
    return found


@program
def launch_two_nodes_that_serve(shell):
    """Launches two nodes of two workers, each with its own server and relay."""
    (shell.folder / "end").touch()
    with held_port() as port:
        options = ["--serve", "--coordinator", f"127.0.0.1:{port}", "--job", "ann", "--nnodes", "2"]
        command = ["--nproc-per-node", "2", "--", "python", str(SCRIPTS / "stepping.py")]
        nodes = [shell.gradsum("launch", *options, "--node-rank", n, *command) for n in "01"]
        return [node.wait() for node in nodes], read_results(shell)


@program
def launch_and_lose_the_coordinator(shell):
    """Finishes a job although the coordinator that its launcher serves has been killed."""
    with held_port() as port:
        shell.address = f"127.0.0.1:{port}"
        options = ["--serve", "--coordinator", shell.address, "--nproc-per-node", "2"]
        launch = shell.gradsum("launch", *options, "--", "python", str(SCRIPTS / "stepping.py"))
        until(lambda: len(read_results(shell)) == 2, START, lambda: f"it trains: {launch.tail}")
        (coordinator,) = shell.find_pids("gradsum coordinator ")
        os.kill(coordinator, signal.SIGKILL)
        launch.wait_for_log("starting it again", START)
        status = query(shell, "status", "--timeout", str(START))
        return pick(status, "state tensors bytes"), end(shell, [launch]), read_results(shell)


# a separate service


@program
def start_with_the_minimum(shell):
    """Starts an elastic job without one of its workers."""
    (shell.folder / "end").touch()
    shell.start(2, 1, 1, "--min-workers", "1", "--start-timeout", "1")
    (worker,) = start_workers(shell, [0], 2, "stepping.py")
    return worker.wait(), read_results(shell)


@program
def query_a_job(shell):
    """Reads the status, the live view and the metrics of a job, and later how it has ended."""
    workers = start_monitored_job(shell)
    status, top = query(shell, "status"), query(shell, "top", "--once", "--interval", "0.1")
    names = "steps_total sent_bytes_total received_bytes_total member_up evictions_total workers"
    found = {
        "status": pick(status, "job state failure missing tensors bytes workers servers_expected"),
        "members": [pick(each, "rank step state connected") for each in status["members"]],
        "servers": [pick(each, "index state connected") for each in status["servers"]],
        "top": pick(top, "job state step workers_expected missing tensors bytes relays waits"),
        "rows": [pick(each, "rank state step unreachable") for each in top["workers"]],
        "metrics": scrape(shell, *(f"gradsum_{name}" for name in names.split())),
        "codes": end(shell, workers),
        "results": read_results(shell),
    }
    finished = query(shell, "status")["service"]["finished"]
    return found | {"finished": [pick(each, "job state workers step") for each in finished]}


@program
def count_bytes_over_tcp(shell):
    """Computes the bytes of gradients that a job has summed over TCP from its metrics."""
    workers = start_monitored_job(shell, GRADSUM_TRANSPORT="tcp", GRADSUM_CONDENSE="0")
    found = scrape(shell, "gradsum_sent_bytes_total", "gradsum_received_bytes_total")
    return found, end(shell, workers)


@program
def stop_a_job_and_the_service(shell):
    """Stops a job by its name and then the daemons, and checks the exit codes."""
    shell.start(2, 1)
    workers = start_workers(shell, range(2), 2, "tuned.py", GRADSUM_JOB="ann")
    until(lambda: query(shell, "status")["state"] == "running", START, "the job runs")
    where = "--coordinator", shell.address
    codes = [shell.gradsum(*words, *where).wait() for words in (["stop", "bob"], ["stop", "ann"])]
    codes += [worker.wait() for worker in workers]
    until(lambda: query(shell, "status")["state"] == "idle", START, "the job has ended")
    jobs = query(shell, "jobs", "--finished")["finished"]
    codes += [daemon.stop(START) for daemon in reversed(shell.all)]
    return codes, [pick(job, "job state") for job in jobs]


@program
def start_with_a_stored_journal(shell):
    """Starts the service with the journal of an earlier one, and runs the next job."""
    shutil.copy(STORED / "journal", shell.folder)
    (shell.folder / "end").touch()
    shell.start(2, 1, 1, "--journal", "journal", "--suspect", "1", "--lease", "3")

    def has_only_new_members():
        status = query(shell, "status")
        return status["state"] == "idle" and len(status["servers"]) == 1

    until(has_only_new_members, START, "the members of the journal are gone")
    workers = start_workers(shell, range(2), 2, "stepping.py", GRADSUM_JOB="ann")
    return [worker.wait() for worker in workers], read_results(shell)


def tune(shell, *arguments):
    """Tune a job, and return the keys under which its file has the results."""
    file = shell.folder / "tuned.json"
    shell.start(2, 1, 1, "--tune", "--tune-file", str(file))
    with held_port() as port:
        store = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
        workers = start_workers(shell, range(2), 2, "tuned.py", *arguments, **store)
        until(file.exists, START, lambda: f"the job is tuned: {workers[0].tail}")
        return end(shell, workers), list(json.loads(file.read_text())["jobs"])


@program
def tune_an_optimizer(shell):
    """Tunes a job with DistributedOptimizer, whose next run finds the result by its key."""
    return tune(shell)


@program
def tune_ddp(shell):
    """Tunes a job with DDP on the backend, whose next run finds the result by its key."""
    return tune(shell, "ddp")


# commands without a job


@program
def plan_the_servers(shell):
    """Asks how many CPU machines a job should get."""
    options = ["--model", "resnet50", "--workers", "4", "--gbps", "5", "--step-ms", "150"]
    usage = shell.gradsum("plan", "--help")
    if usage.wait() == 0 and "--no-condense" in usage.out:  # 0.4.0 does not condense
        options.append("--no-condense")
    plan = read_json(shell.gradsum("plan", *options, "--servers", "0,2,4", "--json"))
    return plan["knee"], [round(row["seconds"], 4) for row in plan["rows"]]


@program
def plan_with_a_profile(shell):
    """Reads the size, the computation and the all-reduce of a model from its plan."""
    layer = {"name": "dense", "tensors": [1 << 20, 1024], "forward": 0.01, "backward": 0.02}
    (shell.folder / "profile.json").write_text(json.dumps([layer]))
    options = ["--profile", "profile.json", "--workers", "3", "--gbps", "2.5e0"]
    options += ["--servers", "0..1"]
    plan = read_json(shell.gradsum("plan", *options, "--workers_per_machine=2", "--json"))
    return pick(plan, "nbytes workers rate compute assumed all_reduce"), len(plan["rows"])


@program
def bench_with_short_numbers(shell):
    """Checks a machine with a short benchmark of three workers."""
    options = ["--workers", "3", "--mb", "1", "--rounds", "2", "--warmup", "1", "--wire", "bf16"]
    options += ["--against", "both", "--transport", "tcp", "--json"]
    found = read_json(shell.gradsum("bench", "push-pull", *options))
    return pick(found, "workers bytes tensors wire links wrong_elements"), sorted(found["gradsum"])


def main():
    import gradsum

    print(gradsum.__file__, file=sys.stderr)
    for name in sys.argv[1:] or PROGRAMS:
        with tempfile.TemporaryDirectory() as folder:
            print(f'"{name}": {json.dumps(run_program(name, Path(folder)))},', flush=True)


if __name__ == "__main__":
    main()
