"""The coordinator and the servers of a job as actors of Ray.

    with start(workers=4, servers=4) as service:
        ...                   # start the workers, as tasks or by ray.train, and give them `service`

Each worker trains inside ``with service.joined(rank, size):``. A machine with several workers gets
a relay. gradsum's connections are encrypted, and each process gets the keys of its role only. The
keys themselves travel through Ray, which encrypts nothing unless its TLS is configured. Ray must be
installed, and gradsum on all nodes.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import threading
import time
import uuid
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

from gradsum import config
from gradsum.deploy.service import worker_environment
from gradsum.deploy.service.planning import make_relay_variables
from gradsum.errors import ConfigError, Unreachable
from gradsum.proto.address import Address
from gradsum.proto.shm import segment
from gradsum.proto.transport import keys
from gradsum.proto.transport.ports import free_port
from gradsum.system.parent_death import end_with_parent

START_TIMEOUT: Final = 60.0  # seconds for a daemon to listen
ACTOR_TIMEOUT: Final = 180.0  # seconds for Ray to start an actor, and for its answer
GRACE: Final = 10.0  # seconds between SIGTERM and SIGKILL

Files = Mapping[str, str]
"""The contents of key files, by file name."""


class Service:
    """A handle to a service running on Ray. Pass it to workers; its only secret is the worker
    key."""

    def __init__(self, address: str, worker_keys: Files, owner: _ActorGroup) -> None:
        self.address = address
        self._keys = worker_keys
        self._owner: _ActorGroup | None = owner
        self._roster = owner.roster

    @contextmanager
    def joined(self, rank: int | None = None, size: int | None = None) -> Iterator[None]:
        """Join the job: call ``gradsum.init()`` on entry and ``gradsum.shutdown()`` on exit.

        An exception in the block is reported to the other workers. If several workers share a
        machine, they sum through a relay, unless the setting ``local`` is "off" or "group".

        With ``rank`` and ``size``, the block can call ``init_process_group()``: ``RANK`` and
        ``WORLD_SIZE`` are set, and by default ``LOCAL_RANK``, ``MASTER_ADDR`` and ``MASTER_PORT``.

        Args:
            rank: the rank of this worker. Not needed under ``ray.train``.
            size: the world size. Not needed under ``ray.train``.

        Raises:
            Unreachable: If the service has stopped, or the relay of this machine fails to start.
            ConfigError: If the setting ``site`` names a site.
        """
        import gradsum
        from gradsum.worker.session.global_session import default

        with ExitStack() as stack:
            place = {"GRADSUM_RANK": rank, "GRADSUM_WORLD_SIZE": size}
            job = {name: str(value) for name, value in place.items() if value is not None}
            job["GRADSUM_COORDINATOR"] = self.address
            job["GRADSUM_KEYS"] = stack.enter_context(_key_directory(self._keys))
            placed = rank is not None and size is not None
            if placed:  # Ray shows a task only its own GPUs, so its device is number 0
                job |= {"RANK": str(rank), "WORLD_SIZE": str(size)}
                job["LOCAL_RANK"] = os.environ.get("LOCAL_RANK", "0")
            stack.enter_context(_variables(job))  # a script's own init() finds the same settings
            stack.enter_context(self._relayed())
            needs_master = placed and "MASTER_ADDR" not in os.environ
            if needs_master and rank == 0:
                host = _own_address()
                port = os.environ.get("MASTER_PORT") or str(free_port(host))
                _ask(self._roster.set_master.remote({"MASTER_ADDR": host, "MASTER_PORT": port}))
            try:
                gradsum.init()
                if needs_master:  # init() has waited for rank 0
                    stack.enter_context(_variables(_ask(self._roster.master.remote())))
                yield
            except BaseException as error:
                if default.client is not None:
                    default.client.session.abort(f"{type(error).__name__}: {error}")
                raise
            finally:
                gradsum.shutdown()

    @contextmanager
    def _relayed(self) -> Iterator[None]:
        """Count this worker on its machine, and make the job wait for the relay if there is one.

        The first worker of a machine cannot know of later ones. With ``local`` at "auto" it uses
        the relay that they wait for.
        """
        import ray

        settings = config.load({}, os.environ)
        local = settings.local
        if settings.site:
            raise ConfigError(
                f"ray_service does not support sites, but site is {settings.site!r} "
                f"({settings.origin('site')})",
                hint="set GRADSUM_SITE=off for Ray's workers, or start the job with gradsum run",
            )
        if local not in ("auto", "relay"):
            yield
            return
        node = ray.get_runtime_context().get_node_id()
        machine, worker = segment.machine() or node, uuid.uuid4().hex
        try:
            relay = _ask(self._roster.arrive.remote(machine, node, worker, local == "relay"))
            if relay is not None:
                _ask(relay.address.remote(), f"the relay of {_own_address()} has not started")
            with _variables({} if relay is None else make_relay_variables(local)):
                yield
        finally:
            self._roster.leave.remote(machine, worker)

    def stop(self) -> None:
        """Stop all daemons. Does nothing outside the process that started the service."""
        if self._owner is not None:
            self._owner.stop()

    def __enter__(self) -> Service:
        return self

    def __exit__(self, *error: object) -> None:
        self.stop()

    def __getstate__(self) -> dict[str, Any]:
        return self.__dict__ | {"_owner": None}


def start(
    workers: int,
    servers: int,
    *,
    resources: Mapping[str, float] | None = None,
    strategy: str = "SPREAD",
    timeout: float = 300.0,
) -> Service:
    """Start a coordinator and servers as Ray actors, and return a handle to the service.

    Args:
        workers: the number of workers in a job.
        servers: the number of servers. Use one for each training machine: with fewer, a job can be
            slower than a ring all-reduce.
        resources: the Ray resources of each actor. Defaults to one CPU.
        strategy: the placement group strategy; ``STRICT_SPREAD`` uses one node per actor.
        timeout: seconds to wait for the resources.

    Raises:
        ConfigError: If Ray is not installed or the resources do not become available.
        Unreachable: If the coordinator or a server fails to start.
    """
    owner = _ActorGroup(dict(resources or {"CPU": 1}), servers + 1, strategy, timeout)
    try:
        with tempfile.TemporaryDirectory(prefix="gradsum-keys-") as name:
            folder = Path(name)
            keys.generate(folder)
            of_role = {role: _read(folder, role) for role in keys.ROLES}
        sizes = ("--workers", str(workers), "--servers", str(servers))
        address = owner.run(0, "coordinator", sizes, of_role["coordinator"])
        for place in range(1, servers + 1):
            owner.run(place, "server", ("--coordinator", address), of_role["server"])
        owner.start_roster(address, of_role["worker"])
    except BaseException:
        owner.stop()
        raise
    return Service(address, of_role["worker"], owner)


class _ActorGroup:
    """Owns the service's Ray placement group and actors."""

    def __init__(
        self, resources: dict[str, float], bundles: int, strategy: str, timeout: float
    ) -> None:
        try:
            import ray
            import ray.util as groups
        except ImportError:
            raise ConfigError("Ray is not installed", hint="pip install ray") from None
        self._ray, self._groups = ray, groups
        self._cpus = resources.get("CPU", 0)
        self._actors: list[Any] = []
        self.roster: Any = None
        self._group = groups.placement_group([resources] * bundles, strategy=strategy)
        if not self._group.wait(timeout):
            groups.remove_placement_group(self._group)
            raise ConfigError(
                f"Ray could not schedule {bundles} processes with {resources} ({strategy}) within "
                f"{timeout:g} s",
                hint="`ray status` shows what is free; ask for less, or add nodes",
            )

    def run(self, place: int, command: str, options: tuple[str, ...], files: Files) -> str:
        """Start a daemon as a Ray actor in the placement group, and return its address."""
        restarts = -1 if command == "server" else 0  # a new coordinator would know no running job
        actor = self._ray.remote(_Daemon).options(
            num_cpus=self._cpus, max_restarts=restarts, scheduling_strategy=self._in_bundle(place)
        )
        self._actors.append(actor.remote(command, options, files))
        return str(_ask(self._actors[-1].address.remote(), f"gradsum {command} has not started"))

    def start_roster(self, coordinator: str, worker_keys: Files) -> None:
        """Start the actor that tracks the workers, on the coordinator's node."""
        actor = self._ray.remote(_Roster).options(
            num_cpus=0, scheduling_strategy=self._in_bundle(0)
        )
        self.roster = actor.remote(coordinator, worker_keys)
        self._actors.append(self.roster)
        _ask(self.roster.master.remote(), "the service has not started")

    def _in_bundle(self, place: int) -> Any:
        from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

        return PlacementGroupSchedulingStrategy(self._group, placement_group_bundle_index=place)

    def stop(self) -> None:
        ended = [actor.stop.remote() for actor in reversed(self._actors)]
        self._ray.wait(ended, num_returns=len(ended), timeout=2 * GRACE) if ended else None
        self._groups.remove_placement_group(self._group)


class _Roster:
    """A Ray actor that knows the workers of each machine, and owns the relays.

    Ray decides where workers run, so relays start when they arrive. A relay outlives its workers,
    and serves later jobs too.
    """

    def __init__(self, coordinator: str, worker_keys: Files) -> None:
        self._options = ("--relay", "--coordinator", coordinator, "--http", "off")
        self._keys = worker_keys
        self._workers: dict[str, set[str]] = {}  # by machine, which may have several Ray nodes
        self._relays: dict[str, tuple[str, Any]] = {}  # node and actor, by machine
        self._master: dict[str, str] = {}

    def arrive(self, machine: str, node: str, worker: str, needs_relay: bool) -> Any:
        """Add a worker. Return the actor of its machine's relay, or None if it needs none."""
        import ray
        from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

        workers = self._workers.setdefault(machine, set())
        workers.add(worker)
        if len(workers) == 1 and not needs_relay:
            return None
        alive = {each["NodeID"] for each in ray.nodes() if each["Alive"]}
        if machine not in self._relays or self._relays[machine][0] not in alive:
            actor = ray.remote(_Daemon).options(
                num_cpus=0,  # the workers may hold all CPUs of the node
                max_restarts=-1,
                max_task_retries=-1,
                scheduling_strategy=NodeAffinitySchedulingStrategy(node, soft=False),
            )
            self._relays[machine] = node, actor.remote("server", self._options, self._keys)
        return self._relays[machine][1]

    def leave(self, machine: str, worker: str) -> None:
        self._workers.get(machine, set()).discard(worker)

    def set_master(self, variables: dict[str, str]) -> None:
        self._master = variables

    def master(self) -> dict[str, str]:
        """Return MASTER_ADDR and MASTER_PORT, as rank 0 of the latest job has chosen them."""
        return self._master

    def stop(self) -> None:
        import ray

        relays = [actor for _, actor in self._relays.values()]
        if relays:
            ended = [actor.stop.remote() for actor in relays]
            ray.wait(ended, num_returns=len(ended), timeout=1.5 * GRACE)
        for actor in relays:
            ray.kill(actor)


class _Daemon:
    """A Ray actor that runs one gradsum daemon and exits if it dies, so that Ray can restart it."""

    def __init__(self, command: str, options: tuple[str, ...], files: Files) -> None:
        self._key_directory = _key_directory(files)
        file = Path(self._key_directory.name, "address")
        host = "127.0.0.1" if "--relay" in options else _own_address()
        bind = str(Address(host, 0)) if command == "coordinator" else host
        words = [sys.executable, "-m", "gradsum", command, "--bind", bind, *options]
        self._process = subprocess.Popen(
            [*words, "--keys", self._key_directory.name, "--port-file", str(file)],
            env=worker_environment.clean(os.environ),
            preexec_fn=partial(end_with_parent, os.getpid()),
        )
        end = time.monotonic() + START_TIMEOUT
        while not file.exists():
            if self._process.poll() is not None or time.monotonic() > end:
                self._process.kill()
                self._key_directory.cleanup()
                raise Unreachable(f"gradsum {command} has not started on {host}")
            time.sleep(0.05)
        self._address = file.read_text().strip()
        self._stopping = False
        threading.Thread(target=self._watch, daemon=True).start()

    def _watch(self) -> None:
        self._process.wait()
        if not self._stopping:
            self._key_directory.cleanup()
            os._exit(1)

    def address(self) -> str:
        return self._address

    def stop(self) -> None:
        self._stopping = True
        self._process.terminate()
        try:
            self._process.wait(GRACE)
        except subprocess.TimeoutExpired:
            text = f"killing its daemon (pid {self._process.pid}), {GRACE:g} s after SIGTERM"
            print(f"gradsum.ray_service: {text}", file=sys.stderr, flush=True)
            self._process.kill()
        self._key_directory.cleanup()  # Ray ends the actor without its exit handlers


def _ask(call: Any, failure: str = "the gradsum service is not running") -> Any:
    """Return the result of an actor call. Raise Unreachable if the actor is dead or silent."""
    import ray

    try:
        return ray.get(call, timeout=ACTOR_TIMEOUT)
    except ray.exceptions.RayError as error:
        hint = "see the Ray actor's log for the cause"
        raise Unreachable(f"{failure} on Ray", hint=hint) from error


@contextmanager
def _variables(values: Mapping[str, str]) -> Iterator[None]:
    """Set environment variables, and restore them on exit: Ray reuses processes for later tasks."""
    before = {name: os.environ[name] for name in values if name in os.environ}
    os.environ.update(values)
    try:
        yield
    finally:
        for name in values:
            os.environ.pop(name, None)
        os.environ.update(before)


def _own_address() -> str:
    """Return the address by which Ray reaches this node."""
    import ray

    here = ray.get_runtime_context().get_node_id()
    return str(next(n["NodeManagerAddress"] for n in ray.nodes() if n["NodeID"] == here))


def _key_directory(files: Files) -> tempfile.TemporaryDirectory[str]:
    """Write key files to a new temporary directory that only this user can read."""
    made = tempfile.TemporaryDirectory(prefix="gradsum-keys-")
    Path(made.name, "allowed").mkdir()
    for name, text in files.items():
        file = Path(made.name, name)
        file.touch(mode=0o600)
        file.write_text(text)
    return made


def _read(folder: Path, role: str) -> Files:
    """Load the secret key of ``role`` and the public keys of all roles."""
    paths = [folder / f"{role}.secret", *(folder / "allowed").iterdir()]
    return {str(path.relative_to(folder)): path.read_text() for path in paths}
