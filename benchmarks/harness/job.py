"""Starts the processes of a job and measures the wall and CPU time of its rounds."""

from __future__ import annotations

import multiprocessing
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import ExitStack
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final

import psutil

from benchmarks.harness import gpus, launched, proxy
from benchmarks.harness.cores import choose_cores, divide_cores
from benchmarks.harness.errors import Failed
from benchmarks.harness.links import Lab
from benchmarks.harness.rank import run_rank
from benchmarks.harness.spec import ROOT, Spec, Traits
from gradsum.proto.transport.keys import generate
from gradsum.system.parent_death import end_with_parent

WITHIN: Final = 180.0  # seconds for a process to start or end


def preload_modules(specs: Iterable[Spec]) -> None:
    """Import what the jobs need only once for all ranks. Has no effect after the first job."""
    modules = ["torch", "zmq", "torch._dynamo"]  # optimizers import the last one
    needs = {name for spec in specs for name in spec.needs}
    modules += ["transformers.models.gpt2.modeling_gpt2"] * ("transformers" in needs)
    modules += ["peft"] * ("peft" in needs)
    multiprocessing.set_forkserver_preload(modules)


def read_cpu_time(pids: Iterable[int]) -> float:
    """Return the total CPU seconds of these processes."""
    # The clocks of clock_getcpuclockid(3); /proc only counts ticks of 10 ms.
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


class Job:
    """A running job. Its processes and files are removed when ``stack`` closes."""

    def __init__(self, spec: Spec, lab: Lab | None, stack: ExitStack) -> None:
        self.spec = spec
        self.nbytes = 0
        self.traits = Traits()
        self._lab = lab
        self._stack = stack
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="gradsum-")))
        self._env = self._create_environment()
        self._pids: dict[str, list[int]] = {"workers": [], "servers": [], "coordinator": []}
        self._io_threads: dict[str, list[Path]] = {}
        self._ranks: list[Connection] = []
        self._launchers: list[subprocess.Popen[bytes]] = []
        if spec.launched:
            if spec.uses_cuda and spec.servers:  # the launchers then use this service
                self._start_service()
            self._start_launchers()
            return
        if spec.system == "gradsum":
            self._start_service()
        elif spec.system == "floor":
            words = ["benchmarks.workloads.floor", str(spec.workers), str(self._folder / "port")]
            self._env["FLOOR_SERVER"] = self._read_address(self._start("servers", "c0", words))
        for name, size in spec.tenants or (("", spec.workers),):
            for rank in range(size):
                self._start_rank(name, rank, size)

    def wait_until_joined(self) -> None:
        """Wait for all ranks to join the job."""
        if self.spec.launched:
            for pid, connection in self._await_start(self._launchers, self._callers.accept_ranks):
                self._pids["workers"].append(pid)
                self._ranks.append(connection)
        self.traits, *_ = [self._receive(rank) for rank in self._ranks]

    def replace_workload(self, spec: Spec) -> None:
        """Give the ranks the workload of another job that needs the same processes."""
        self.spec = spec
        self.traits, *_ = self._call_ranks(spec)

    def set_up(self) -> None:
        """Set up the workload, and find the processes of the servers' shards."""
        self.nbytes = self._call_ranks("start")[0]
        servers = self._pids["servers"]
        children = [child.pid for pid in servers for child in psutil.Process(pid).children(True)]
        servers += set(children) - {*servers, *self._pids["workers"]}

    def end_warm_up(self) -> None:
        """Tell the ranks that the next rounds count."""
        self._call_ranks("end_warm_up")

    def tear_down(self) -> None:
        """Let the ranks free what their workload holds."""
        self._call_ranks("tear_down")

    def watch_io_threads(self) -> None:
        """Measure ZeroMQ's threads separately from now on."""
        for role in ("workers", "servers"):
            self._io_threads[role] = [
                task / "schedstat"
                for pid in self._pids[role]
                for task in Path(f"/proc/{pid}/task").iterdir()
                if (task / "comm").read_text().startswith("ZMQbg/IO")
            ]

    def run_round(self) -> dict[str, float]:
        """Run one round and return its measurements. Raise Failed if its result is wrong.

        These are the ``seconds`` of the slowest rank, rank 0's details, and the CPU seconds of each
        role, such as ``workers_cpu``. Relays count as workers, whose machines they run on.
        """
        self._call_ranks("begin_round")
        before = self._read_clocks()
        seconds = max(self._call_ranks("time_round"))
        used = {name: now - before[name] for name, now in self._read_clocks().items()}
        if wrong := sum(self._call_ranks("check_round")):
            raise self._create_error(f"{wrong} wrong elements")
        return {"seconds": seconds, **used, **self._call_first_rank("read_details")}

    def read_results(self) -> list[list[float]]:
        """Return each rank's numbers that must agree with those of all others."""
        return self._call_ranks("read_result")

    def read_summary(self) -> dict[str, Any]:
        """Return the ranks' summaries. Of a value that several report, the largest counts."""
        merged: dict[str, Any] = {}
        for summary in self._call_ranks("read_summary"):
            for name, value in summary.items():
                merged[name] = max(merged[name], value) if name in merged else value
        return merged

    def read_slice_bytes(self) -> int:
        """Return the slice size in use, or 0 if the job has none."""
        if self.spec.system != "gradsum" or self.spec.tenants:
            return self.spec.slice_bytes
        return int(self._call_first_rank("read_status")["slice_bytes"])

    def _create_environment(self) -> dict[str, str]:
        spec = self.spec
        settings = {"LOG_LEVEL": "WARNING", "FLIGHT": str(self._folder)}
        if not spec.uses_cuda:
            settings |= {"TRANSPORT": "tcp", "LOCAL": "off"}
        if spec.relays:
            settings |= {"TRANSPORT": "auto", "LOCAL": "relay"}
        if spec.slice_bytes:
            settings["SLICE_BYTES"] = str(spec.slice_bytes)
        if spec.keys:
            generate(self._folder / "keys")
            settings["KEYS"] = str(self._folder / "keys")
        settings.update(spec.settings)
        inherited = filter(None, [os.environ.get("PYTHONPATH")])  # may hold optional peers
        return {f"GRADSUM_{name}": value for name, value in settings.items()} | {
            **dict(spec.variables),
            "OMP_NUM_THREADS": "1",
            "GLOO_SOCKET_IFNAME": "eth0" if self._lab else "lo",
            "PYTHONPATH": os.pathsep.join([str(spec.tree / "src"), str(ROOT), *inherited]),
        }

    def _start_service(self) -> None:
        spec = self.spec
        security = [] if spec.keys else ["--insecure"]
        common = [f"--jobs={len(spec.tenants)}" if spec.tenants else "--once", *security]
        machines = [f"w{number}" for number in range(spec.machines)]
        hosts = [f"c{number}" for number in range(spec.servers)] + machines * spec.colocated
        home = "c0" if spec.launched else "w0"
        words = ["gradsum", "coordinator", "--bind", f"{self._host(home)}:0", *common]
        words += ["--workers", str(spec.workers), "--servers", str(len(hosts))]
        words += ["--port-file", str(self._folder / "port"), *spec.coordinator_flags]
        coordinator = self._start("coordinator", home, words)
        self._env["GRADSUM_COORDINATOR"] = self._read_address(coordinator)
        for node in hosts:
            words = ["gradsum", "server", "--shards=1", "--bind", self._host(node), *common]
            if spec.delay:
                self._start_proxy(self._start("servers", node, [*words, "--advertise", proxy.NEAR]))
            else:
                self._start("servers", node, words)
        kind = "w" if spec.tables_colocated else "c"
        for node in (f"{kind}{number}" for number in range(spec.table_servers)):
            words = ["gradsum", "table-server", "--bind", self._host(node), *security]
            self._start("servers", node, words)
        for node in machines * spec.relays:
            self._start("workers", node, ["gradsum", "server", "--relay", "--once"])
        self._env["GRADSUM_TABLE_SERVERS"] = str(spec.table_servers)

    def _start_launchers(self) -> None:
        """Run the launcher on each machine. All its processes but the ranks count as servers."""
        spec = self.spec
        self._callers = launched.Callers(spec, self._folder)
        self._stack.callback(self._callers.close)
        for number, words in enumerate(
            launched.list_commands(spec, self._host("w0"), self._folder)
        ):
            node, env = f"w{number}", {"TMPDIR": str(self._folder)}
            if node in spec.site_numbers:
                env["GRADSUM_SITE"] = f"site{spec.site_numbers[node]}"
            if spec.fake_cuda:
                env |= {"FAKE_MACHINE": str(number), "FAKE_GPUS": str(spec.per_machine)}
                env |= dict.fromkeys(("FAKE_DIR", "TRITON_CACHE_DIR"), str(self._folder))
                env["MBIT"] = f"{spec.mbit:g}"
            if spec.gpu:
                env |= gpus.create_variables(number)
            self._launchers.append(self._start("servers", node, words, env))
            self._stack.callback(launched.kill_tree, self._launchers[-1])

    def _start_proxy(self, server: subprocess.Popen[bytes]) -> None:
        def find_ports() -> list[str]:
            sockets = psutil.Process(server.pid).net_connections("tcp")
            ports = [str(end.laddr.port) for end in sockets if end.status == psutil.CONN_LISTEN]
            return ports if len(ports) == 2 else []  # for control and for data

        words = [proxy.__name__, str(self.spec.mbit), str(self.spec.delay)]
        self._start(None, "", [*words, *self._await_start([server], find_ports)])

    def _host(self, node: str) -> str:
        return self._lab.address(node) if self._lab else "127.0.0.1"

    def _choose_cores(self, node: str) -> Collection[int]:
        if self.spec.gpu and self._lab:
            return divide_cores(self._lab.nodes.index(node), len(self._lab.nodes))
        return choose_cores()[1:] if self.spec.reserves_core else os.sched_getaffinity(0)

    def _start(
        self, role: str | None, node: str, module: list[str], env: Mapping[str, str] | None = None
    ) -> subprocess.Popen[bytes]:
        """Run a module on a node. Its CPU time counts for ``role``, if it has one."""
        words, parent = [sys.executable, "-m", *module], os.getpid()
        host = self._host(node) if self.spec.launched else node  # torchrun looks up its host name
        cores = self._choose_cores(node)

        def prepare_child() -> None:
            end_with_parent(parent)
            os.sched_setaffinity(0, cores)

        with (self._folder / "log").open("ab") as log:
            process = subprocess.Popen(
                self._lab.command(node, words, host) if self._lab else words,
                stdout=log,
                stderr=log,
                env={**os.environ, **self._env, **(env or {})},
                preexec_fn=prepare_child,
            )
        self._stack.callback(process.wait, WITHIN)
        self._stack.callback(process.kill)
        if role is not None:
            self._pids[role].append(process.pid)
        return process

    def _read_address(self, process: subprocess.Popen[bytes]) -> str:
        file = self._folder / "port"
        return self._await_start(
            [process], lambda: file.read_text().strip() if file.exists() else ""
        )

    def _await_start[T](self, processes: list[subprocess.Popen[bytes]], find: Callable[[], T]) -> T:
        """Wait until ``find`` returns something that the processes create as they start."""
        deadline = time.monotonic() + WITHIN
        while not (created := find()):
            has_exited = any(process.poll() is not None for process in processes)
            if has_exited or time.monotonic() > deadline:
                raise self._create_error("the service did not start")
            time.sleep(0.01)
        return created

    def _start_rank(self, tenant: str, rank: int, size: int) -> None:
        spec, index = self.spec, len(self._ranks)
        context: Any = multiprocessing.get_context("forkserver" if spec.forked else "spawn")
        ours, theirs = context.Pipe()
        env = self._env | {"RANK": str(rank), "WORLD_SIZE": str(size)}
        env["LOCAL_RANK"] = str(rank % spec.per_machine)
        env["LOCAL_WORLD_SIZE"] = str(spec.per_machine)
        if tenant:
            env["GRADSUM_JOB"] = tenant
        node = f"w{index // spec.per_machine}"
        place = (self._lab.space(node).pid, node) if self._lab else None
        args = spec, env, self._folder, place, theirs
        process = context.Process(target=run_rank, args=args)
        with theirs:
            process.start()
        self._ranks.append(self._stack.enter_context(ours))
        self._stack.callback(process.join, WITHIN)
        self._stack.callback(process.kill)
        self._pids["workers"].append(process.pid)

    def _call_first_rank(self, method: str) -> Any:
        self._ranks[0].send(method)
        return self._receive(self._ranks[0])

    def _call_ranks(self, command: str | Spec) -> list[Any]:
        for rank in self._ranks:
            rank.send(command)
        return [self._receive(rank) for rank in self._ranks]

    def _receive(self, rank: Connection) -> Any:
        try:
            if rank.poll(self.traits.deadline):
                return rank.recv()
            what = f"did not answer within {self.traits.deadline:g} s"
        except EOFError, OSError:
            what = "has exited"
        raise self._create_error(f"rank {self._ranks.index(rank)} {what}")

    def _read_clocks(self) -> dict[str, float]:
        clocks = {f"{role}_cpu": read_cpu_time(pids) for role, pids in self._pids.items()}
        for role, files in self._io_threads.items():
            clocks[f"{role}_io"] = sum(int(file.read_text().split()[0]) for file in files) / 1e9
        return clocks

    def _create_error(self, what: str) -> Failed:
        output = (self._folder / "log").read_text(errors="replace")
        return Failed(f"{what}: {self.spec}\n{output[-4000:]}")
