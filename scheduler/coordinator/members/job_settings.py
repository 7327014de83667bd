"""Configuration of a coordinator: number of members, slicing, timeouts.

A job's own settings replace the operator's while it runs; see own_settings.py. The heartbeat
interval, and the times that follow from it, grow as members arrive. Times are in seconds, sizes in
bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Final

from gradsum.errors import ConfigError
from gradsum.proto.limits import MAX_RANKS
from gradsum.scheduler.transfer.queue_presets import SCHEDULES
from gradsum.scheduler.tuning.slice_size import START
from gradsum.scheduler.tuning.tune_record import TuneRecord
from gradsum.scheduler.tuning.tuner import Setting
from gradsum.settings.table import Settings

HEARTBEATS_PER_SECOND: Final = (
    600  # target for total heartbeats per second, which costs under 10% of a core
)


@dataclass(slots=True)
class Config:
    """A coordinator's job settings. ``max_job_bytes=0`` means 75% of the servers' memory."""

    workers: int
    servers: int
    min_workers: int = 0  # an elastic job continues with at least this many workers; 0: not elastic
    max_workers: int = 0  # maximum for an elastic job; 0 means the initial number
    worker_limit: int = 0  # the most that a job's own ``max_workers`` may be; 0: no limit
    slice_bytes: int = START
    auto_slices: bool = False  # the slice size follows the measured links
    schedule_bytes: int | None = None  # the size that the schedule prescribes instead, if any
    tune: bool = False  # search for the best slice size, window and packing while the job runs
    # saved tuning results, by fingerprint
    learnt: Mapping[str, Setting] = field(default_factory=dict)
    pack_bytes: int = 1 << 20
    deterministic: bool = False
    heartbeat: float = 0.5
    suspect: float = 2.0
    lease: float = 10.0
    start_timeout: float = 300.0
    stall_warning: float = 5.0
    stall_timeout: float = 1800.0
    evict_after: float = 300.0
    max_tensors: int = 1_000_000
    max_job_bytes: int = 0
    waiting_every: float = 2.0  # seconds between two reports to members that wait for others
    resend: float = 1.0  # seconds until an unacknowledged plan is sent again
    end_grace: float = 5.0  # seconds for the workers of a failed job to exit
    fence_limit: float = 30.0  # seconds that ranks at a fence wait for the others
    replacement: float = 30.0  # seconds that a job without servers waits for a new one
    share: float = 1.0  # weight of the job on links that its servers share with those of other jobs
    one_job: bool = False  # the core serves only one job, as part of a multi-job service
    min_workers_wait: float = 0.0  # seconds that a job below its minimum waits for workers
    is_lease_given: bool = False  # by the user, so workers cannot extend it
    probe_links: bool = True  # otherwise all links count as equal
    min_servers: int = 0  # with which a job starts if the others are late; 0: it needs all
    is_launched: bool = False  # a launcher has started the coordinator for its own job
    runs_once: bool = False  # the coordinator exits after its first job
    reclaim_after: float = 0.0  # seconds after which a silent job makes way; 0: never
    machine: str = ""  # the ID of the coordinator's machine, as in a Hello; "": unknown
    # returns the most processes that have been members at once, with relays and further servers
    count_members: Callable[[], int] = field(default=int, compare=False, repr=False)

    @property
    def elastic(self) -> bool:
        """Whether the job continues when workers are lost."""
        return self.min_workers > 0

    @property
    def places(self) -> int:
        """The maximum number of workers in the job."""
        return max(self.workers, self.max_workers if self.elastic else 0)

    @property
    def beat(self) -> float:
        """The heartbeat interval in seconds, which is longer in large jobs."""
        many = max(self.places + self.servers, self.count_members()) / HEARTBEATS_PER_SECOND
        return max(self.heartbeat, min(many, self.lease / 3))

    @property
    def slowdown(self) -> float:
        """The factor by which the job's size lengthens the heartbeat interval."""
        return self.beat / self.heartbeat

    @property
    def tick(self) -> float:
        """Seconds between checks for timeouts and resends.

        Large jobs also act on heartbeats only at this interval.
        """
        return max(0.25, self.beat / 2)

    @property
    def silence(self) -> float:
        """Seconds without a message after which the coordinator suspects that a member has
        failed.
        """
        return max(self.suspect, 2 * self.beat)

    @property
    def reconnect(self) -> float:
        """Seconds that a disconnected member has to reconnect: one heartbeat interval plus a
        margin.
        """
        return self.beat + 0.25

    @property
    def server_wait(self) -> float:
        """Seconds for which a job that has ``min_servers`` waits for the others."""
        return min(self.lease, self.start_timeout / 2)

    @property
    def busy(self) -> float:
        """Seconds that a member may go without heartbeats while it still answers liveness
        probes.
        """
        return max(self.lease, self.stall_timeout)


def config_of(
    settings: Settings,
    workers: int,
    servers: int,
    elastic: tuple[int, int] = (0, 0),
    learnt: Mapping[str, TuneRecord] = MappingProxyType({}),
    min_servers: int = 0,
) -> Config:
    """Build a coordinator's configuration, or raise ConfigError for invalid member counts.

    ``elastic`` is the minimum and maximum number of workers. A minimum of 0 means fixed membership,
    and a maximum of 0 means the initial number. ``learnt`` holds earlier jobs' tuning results.
    """
    least, most = elastic
    require_bounds(workers, least, most)
    for name, value in (("workers", workers), ("servers", servers)):
        if value < 1:
            raise ConfigError(f"--{name} {value} is out of range", hint="it must be at least 1")
        if value > MAX_RANKS:
            raise ConfigError(
                f"--{name} {value} is out of range", hint=f"it must be at most {MAX_RANKS}"
            )
    if not 0 <= min_servers <= servers:
        raise ConfigError(
            f"--min-servers {min_servers} is out of range",
            hint=f"it must be from 1 to --servers ({servers})",
        )
    wait = settings.min_workers_wait or 0.0
    if least:
        require_short_wait(wait, settings.stall_timeout)
    fixed = SCHEDULES[settings.schedule].slice_bytes
    return Config(
        workers=workers,
        servers=servers,
        min_workers=least,
        max_workers=most,
        worker_limit=most or workers,
        min_workers_wait=wait,
        slice_bytes=settings.slice_bytes or fixed or START,
        auto_slices=settings.slice_bytes is None and fixed is None,
        schedule_bytes=fixed,
        pack_bytes=settings.pack_bytes,
        tune=settings.tune,
        probe_links=settings.probe_links,
        learnt={key: record.setting for key, record in learnt.items()},
        deterministic=settings.deterministic,
        heartbeat=settings.heartbeat,
        suspect=settings.suspect,
        lease=settings.lease,
        is_lease_given=settings.origin("lease") != "default",
        start_timeout=settings.start_timeout,
        stall_warning=settings.stall_warning,
        stall_timeout=settings.stall_timeout,
        evict_after=settings.evict_after,
        replacement=settings.connect_timeout,
        max_tensors=settings.max_tensors,
        max_job_bytes=settings.max_job_bytes,
        min_servers=min_servers,
        is_launched=bool(settings.launcher),
        reclaim_after=settings.reclaim_after or 0.0,
    )


def require_bounds(workers: int, least: int, most: int) -> None:
    """Raise ConfigError unless a job that starts with ``workers`` can have these bounds."""
    if not 0 <= least <= workers:
        raise ConfigError(
            f"--min-workers {least} is out of range",
            hint=f"it must be from 1 to the number of workers at the start, {workers}",
        )
    if most and (not least or not workers <= most <= MAX_RANKS):
        hint = f"it requires --min-workers, and must be from {workers} to {MAX_RANKS}"
        raise ConfigError(f"--max-workers {most} is invalid", hint=hint)


def require_short_wait(wait: float, stall_timeout: float) -> None:
    """Raise ConfigError if workers would fail before their job has stopped waiting for more."""
    if wait >= stall_timeout:
        raise ConfigError(
            f"min_workers_wait ({wait:g} s) must be less than stall_timeout "
            f"({stall_timeout:g} s), after which waiting workers fail",
            hint="raise stall_timeout for the coordinator and the workers",
        )
