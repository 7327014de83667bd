"""Programs of gradsum 0.4.0 about conflicting admissions: python programs.py [NAME ...]

PYTHONPATH selects the release. Workers a, b, c and d add 1, 10, 100 and 1000 in each step, so a
sum shows who takes part. Workers import torch first and call init() only when told to.
"""

import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

WORKER = r"""
import contextlib, ctypes, json, os, sys, time
from pathlib import Path
import torch
import gradsum

name, value = sys.argv[1], int(sys.argv[2])
torch.set_num_threads(1)
gradsum.run, gradsum.State, gradsum.push_pull
with contextlib.suppress(ImportError):  # only keeps import time out of the measured waits
    import gradsum.worker.session.session
seen = {"ranks": []}

def tell(**news):
    seen.update(news)
    Path(name + ".tmp").write_text(json.dumps(seen))
    os.replace(name + ".tmp", name + ".json")

def train():
    seen.setdefault("answered", time.monotonic())
    tell(ranks=seen["ranks"] + [gradsum.rank()])
    state = gradsum.State(best=0.5)
    for _ in state.steps(20000):
        mine = torch.tensor([float(value), float(os.path.exists("stop"))])
        total, stop = gradsum.push_pull(mine, average=False, name="sum").tolist()
        if seen.get("sum") != int(total):
            tell(sum=int(total))
        if stop:
            break
        if os.path.exists(name + ".hold") and "holds" not in seen:
            tell(holds=True)
            ctypes.PyDLL(None).sleep(7)  # keeps the GIL
        time.sleep(0.05)

tell(ready=True)
deadline = time.monotonic() + 120
while not os.path.exists(name + ".go"):
    if time.monotonic() > deadline:
        sys.exit(9)
    time.sleep(0.02)
tell(began=time.monotonic())
try:
    gradsum.run(train)
except gradsum.GradsumError as error:
    seen.setdefault("answered", time.monotonic())
    tell(error=type(error).__name__)
    print(error, file=sys.stderr)
    sys.exit(1)
"""

VALUES = {"a": 1, "b": 10, "c": 100, "d": 1000}
PATIENCE = 4.0  # seconds in which 0.4.0 refuses, with a wide margin: it needs about 1
FOREIGN = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")


def poll(condition, limit, pause=0.03):
    deadline = time.monotonic() + limit
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(pause)
    return True


def need(condition, limit, what, pause=0.03):
    if not poll(condition, limit, pause):
        raise TimeoutError(what)


def variables(settings):
    return {f"GRADSUM_{key.upper()}": str(value) for key, value in settings.items()}


class Job:
    """A service on loopback, its workers, and what a program has observed."""

    def __init__(self, folder):
        self.folder, self.children = Path(folder), []
        self.named, self.result, self.seconds = {}, {}, {}
        self.env = {
            k: v for k, v in os.environ.items() if not k.startswith("GRADSUM_") and k not in FOREIGN
        }
        paths = [p for p in self.env.get("PYTHONPATH", "").split(os.pathsep) if p]
        self.env["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, paths))
        self.env |= {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
        (self.folder / "flight").mkdir()
        self.env["GRADSUM_FLIGHT"] = str(self.folder / "flight")
        (self.folder / "train_script.py").write_text(WORKER)

    def spawn(self, name, words, **settings):
        with open(self.folder / f"{name}.log", "ab") as log:
            child = subprocess.Popen(
                [sys.executable, *words],
                cwd=self.folder,
                env=self.env | variables(settings),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self.children.append(child)
        self.named[name] = child
        return child

    def daemon(self, name, *words, **settings):
        file = self.folder / f"{name}.port"
        file.unlink(missing_ok=True)
        child = self.spawn(name, ["-m", "gradsum", *words, "--port-file", str(file)], **settings)
        need(
            lambda: (file.exists() and file.read_text().strip()) or child.poll() is not None,
            40,
            f"the port of {name}",
        )
        return file.read_text().strip()

    def serve(self, flags, **settings):
        self.env |= variables(settings)
        self.flags = ["--workers", "2", "--servers", "1", *flags.split()]
        self.address = self.daemon(
            "coordinator", "coordinator", "--bind", "127.0.0.1:0", *self.flags
        )
        self.daemon("server", "server", coordinator=self.address)

    def status(self):
        words = [sys.executable, "-m", "gradsum", "status", "--json", "--coordinator", self.address]
        done = subprocess.run(
            words, cwd=self.folder, env=self.env, capture_output=True, text=True, timeout=30
        )
        return json.loads(done.stdout) if done.returncode == 0 else {}

    def await_status(self, condition, what):
        need(lambda: condition(self.status()), 30, what, pause=0.2)

    def prepare(self, ranks, **settings):
        """Start workers, by name and rank. ``settings`` are for the newcomer c alone."""
        for name, rank in ranks.items():
            own = {} if rank is None else {"rank": rank, "world_size": 2}
            own |= settings if name == "c" else {}
            words = ["train_script.py", name, str(VALUES[name])]
            self.spawn(name, words, coordinator=self.address, **own)
        for name in ranks:
            need(lambda n=name: self.seen(n) or self.ended(n), 90, f"the imports of {name}", 0.1)
            if self.ended(name):
                raise RuntimeError(f"{name} has exited early")

    def seen(self, name):
        file = self.folder / f"{name}.json"
        return json.loads(file.read_text()) if file.exists() else {}

    def ended(self, name):
        return self.named[name].poll() is not None

    def go(self, *names):
        for name in names:
            (self.folder / f"{name}.go").touch()

    def start(self):
        self.go("a", "b")
        need(lambda: all(self.seen(n).get("sum") == 11 for n in "ab"), 45, "the first sum")

    def send(self, name, number):
        self.named[name].send_signal(number)

    def pause(self, name):
        self.send(name, signal.SIGSTOP)
        time.sleep(0.3)  # its last heartbeat has arrived

    def answered(self, name, limit):
        """Return whether init() of this worker returns or raises within the limit."""
        return poll(lambda: "answered" in self.seen(name), limit)

    def await_answer(self, name, limit=25):
        need(lambda: "answered" in self.seen(name), limit, f"the answer to {name}")
        seen = self.seen(name)
        self.seconds[f"init of {name}"] = round(seen["answered"] - seen["began"], 2)

    def await_sum(self, total, limit=20):
        """A sum that never comes shows in the result."""
        poll(lambda: self.seen("a").get("sum") == total, limit)

    def exit_code(self, name, limit=20):
        return self.named[name].returncode if poll(lambda: self.ended(name), limit) else "running"

    def finish(self, names, coordinator=True):
        (self.folder / "stop").touch()
        for name in names:
            code, seen = self.exit_code(name), self.seen(name)
            self.result[name] = {key: seen.get(key) for key in ("ranks", "sum", "error")}
            self.result[name]["exit"] = code
        if coordinator:
            self.result["coordinator_exit"] = self.exit_code("coordinator", 15)

    def close(self):
        for child in self.children:
            if child.poll() is None:
                child.kill()
        for child in self.children:
            with contextlib.suppress(subprocess.TimeoutExpired):
                child.wait(10)


def paused_short_start_timeout(job):
    """A surplus worker with start_timeout=1, while a worker pauses for less than the lease."""
    job.serve("--min-workers 1 --once", lease=40)
    job.prepare({"a": 0, "b": 1, "c": None}, start_timeout=1)
    job.start()
    job.pause("b")
    job.go("c")
    job.answered("c", 15)
    job.send("b", signal.SIGCONT)
    job.await_answer("c")
    job.finish("abc")


def restarted_coordinator(job):
    """Rank 1 dies while the coordinator is down. Then comes a duplicate of the healthy rank 0."""
    job.serve("--min-workers 1 --once --journal journal", lease=15)
    job.prepare({"a": 0, "b": 1, "c": 0})
    job.start()
    for name in ("coordinator", "b"):
        job.send(name, signal.SIGKILL)
        job.exit_code(name)
    job.daemon("coordinator", "coordinator", "--bind", job.address, *job.flags)
    job.await_status(
        lambda s: any(m["rank"] == 0 and m["connected"] for m in s.get("members", ())),
        "the return of rank 0",
    )
    job.go("c")
    job.result["answered_in_time"] = job.answered("c", PATIENCE)
    job.await_answer("c")
    job.await_sum(1, 25)
    job.finish("ac")


def duplicate_while_job_fails(job):
    """A duplicate of the healthy rank 0, while rank 1, which the job needs, stays stopped."""
    job.serve("--min-workers 2 --start-timeout 8", lease=6)
    job.prepare({"a": 0, "b": 1, "c": 0})
    job.start()
    job.pause("b")
    job.go("c")
    job.await_answer("c", 35)
    job.exit_code("a")
    job.finish("ac", coordinator=False)


def healthy_then_replaced(job):
    """Slow heartbeats: a duplicate of a healthy rank; then a killed rank is replaced at once."""
    job.serve("--min-workers 1 --once", heartbeat=1.5, suspect=4)
    job.prepare({"a": 0, "b": 1, "c": 1, "d": 1})
    job.start()
    job.go("c")
    job.result["answered_in_time"] = job.answered("c", PATIENCE + 1)
    job.await_answer("c")
    job.send("b", signal.SIGKILL)
    job.go("d")
    job.await_answer("d")
    job.await_sum(1001)
    job.finish("acd")


def busy_short_connect_timeout(job):
    """A duplicate of rank 0 with connect_timeout=1.7, while rank 1 holds the GIL."""
    job.serve("--min-workers 1 --once", suspect=6, lease=20)
    job.prepare({"a": 0, "b": 1, "c": 0}, connect_timeout=1.7)
    job.start()
    (job.folder / "b.hold").touch()
    need(lambda: job.seen("b").get("holds"), 10, "the busy call")
    time.sleep(0.3)
    job.go("c")
    job.await_answer("c")
    job.finish("abc")


def duplicate_during_pause(job, flags):
    job.serve(flags)
    job.prepare({"a": 0, "b": 1, "c": 0})
    job.start()
    job.pause("b")
    job.go("c")
    job.result["answered_in_time"] = job.answered("c", PATIENCE)
    job.send("b", signal.SIGCONT)
    job.await_answer("c")
    job.finish("abc")


def paused_bystander(job):
    """Default settings: a duplicate of the healthy rank 0, while rank 1 pauses briefly."""
    duplicate_during_pause(job, "--min-workers 1 --once")


def paused_fixed_job(job):
    """The same in a job that is not elastic."""
    duplicate_during_pause(job, "--once")


def not_started(job):
    """A duplicate of rank 0, which pauses briefly while it waits for rank 1."""
    job.serve("--min-workers 1 --once")
    job.prepare({"a": 0, "b": 1, "c": 0})
    job.go("a")
    job.await_status(lambda s: s.get("members"), "the registration of rank 0")
    job.pause("a")
    job.go("c")
    job.result["answered_in_time"] = job.answered("c", PATIENCE)
    job.send("a", signal.SIGCONT)
    job.await_answer("c")
    job.start()
    job.finish("abc")


def second_relay(job):
    """A second relay on the machine, while a worker pauses for less than the lease."""
    job.serve("--min-workers 1 --once", lease=40)
    job.daemon("relay", "server", "--relay", coordinator=job.address)
    job.await_status(lambda s: s.get("relays"), "the registration of the relay")
    job.prepare({"a": 0, "b": 1})
    job.start()
    job.pause("b")
    job.daemon("second", "server", "--relay", coordinator=job.address)
    began = time.monotonic()
    job.result["answered_in_time"] = poll(lambda: job.ended("second"), PATIENCE + 2)
    job.send("b", signal.SIGCONT)
    job.result["second_relay_exit"] = job.exit_code("second")
    job.seconds["second relay"] = round(time.monotonic() - began, 2)
    job.finish("ab")


PROGRAMS = {
    program.__name__: program
    for program in (  # the longest first
        paused_short_start_timeout,
        restarted_coordinator,
        duplicate_while_job_fails,
        second_relay,
        healthy_then_replaced,
        busy_short_connect_timeout,
        paused_bystander,
        not_started,
        paused_fixed_job,
    )
}


def run(name):
    began = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="r78-", ignore_cleanup_errors=True) as folder:
        job = Job(folder)
        try:
            PROGRAMS[name](job)
        except Exception as error:
            job.result["program_failed"] = f"{type(error).__name__}: {error}"
        finally:
            job.close()
        if "program_failed" in job.result or os.environ.get("SHOW_LOGS"):
            for log in sorted(job.folder.glob("*.log")):
                tail = log.read_text(errors="replace")[-2000:]
                sys.stderr.write(f"--- {name}: {log.name}\n{tail}\n")
    job.seconds["total"] = round(time.monotonic() - began, 1)
    return {"name": name, "result": job.result, "seconds": job.seconds}


if __name__ == "__main__":
    names = sys.argv[1:] or list(PROGRAMS)
    if unknown := sorted(set(names) - PROGRAMS.keys()):
        sys.exit(f"unknown programs {unknown}; there are {sorted(PROGRAMS)}")
    with ThreadPoolExecutor(5) as pool:
        lines = list(pool.map(run, names))
    for line in sorted(lines, key=lambda line: line["name"]):
        print(json.dumps(line, sort_keys=True))
