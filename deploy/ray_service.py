"""The coordinator and the servers of a job as actors of Ray.

    with start(workers=4, servers=2) as service:
        ...                   # start the workers, as tasks or by ray.train, and give them `service`

Each worker trains inside ``with service.joined(rank, size):``. Connections are encrypted, and each
process gets the keys of its role only. Ray must be installed, and gradsum on all nodes.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

from gradsum.deploy.launch import worker_environment
from gradsum.errors import ConfigError, Unreachable
from gradsum.proto.transport import keys
from gradsum.system.parent_death import end_with_parent

START_TIMEOUT: Final = 60.0  # seconds for a daemon to listen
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

    @contextmanager
    def joined(self, rank: int | None = None, size: int | None = None) -> Iterator[None]:
        """Join the job: call ``gradsum.init()`` on entry and ``gradsum.shutdown()`` on exit.

        An exception in the block is reported to the other workers.

        Args:
            rank: the rank of this worker. Not needed under ``ray.train``.
            size: the world size. Not needed under ``ray.train``.
        """
        import gradsum
        from gradsum.worker.session.global_session import default

        with _key_directory(self._keys) as keys_folder:
            place = {"GRADSUM_RANK": rank, "GRADSUM_WORLD_SIZE": size}
            job = {name: str(value) for name, value in place.items() if value is not None}
            job |= {"GRADSUM_COORDINATOR": self.address, "GRADSUM_KEYS": keys_folder}
            os.environ |= job  # so that a script's own init() finds the same settings
            try:
                gradsum.init()
                yield
            except BaseException as error:
                if default.client is not None:
                    default.client.session.abort(f"{type(error).__name__}: {error}")
                raise
            finally:
                gradsum.shutdown()
                for name in job:  # Ray reuses processes for later tasks
                    os.environ.pop(name, None)

    def stop(self) -> None:
        """Stop the coordinator and servers. Does nothing outside the process that started them."""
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
        servers: the number of servers.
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
        from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

        where = PlacementGroupSchedulingStrategy(self._group, placement_group_bundle_index=place)
        restarts = -1 if command == "server" else 0  # a new coordinator would know no running job
        actor = self._ray.remote(_Daemon).options(
            num_cpus=self._cpus, max_restarts=restarts, scheduling_strategy=where
        )
        self._actors.append(actor.remote(command, options, files))
        try:
            return str(self._ray.get(self._actors[-1].address.remote()))
        except self._ray.exceptions.RayActorError as error:
            hint = "see the Ray actor's log for the cause"
            raise Unreachable(f"gradsum {command} has not started on Ray", hint=hint) from error

    def stop(self) -> None:
        ended = [actor.stop.remote() for actor in reversed(self._actors)]
        self._ray.wait(ended, num_returns=len(ended), timeout=2 * GRACE) if ended else None
        self._groups.remove_placement_group(self._group)


class _Daemon:
    """A Ray actor that runs one gradsum daemon and exits if it dies, so that Ray can restart it."""

    def __init__(self, command: str, options: tuple[str, ...], files: Files) -> None:
        self._key_directory = _key_directory(files)
        file = Path(self._key_directory.name, "address")
        host = _own_address()
        bind = f"{host}:0" if command == "coordinator" else host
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
            self._process.kill()
        self._key_directory.cleanup()  # Ray ends the actor without its exit handlers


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
