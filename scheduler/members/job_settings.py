"""Configuration of a coordinator: number of members, slicing, time limits.

Nothing here changes while the coordinator runs. Times are in seconds, sizes in bytes.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Final

from gradsum.errors import ConfigError
from gradsum.proto.limits import MAX_RANKS
from gradsum.scheduler.transfer.queue_presets import SCHEDULES
from gradsum.scheduler.transfer.slice_size import START
from gradsum.scheduler.tuning.tune_record import TuneRecord
from gradsum.scheduler.tuning.tuner import Setting
from gradsum.settings.table import Settings

BEATS: Final = 600  # heartbeats of all members in a second: they take less than a tenth of a core


@dataclass(frozen=True, slots=True)
class Config:
    """``max_job_bytes`` 0: three quarters of the servers' memory."""

    workers: int
    servers: int
    min_workers: int = 0  # an elastic job continues with at least this many workers; 0: not elastic
    max_workers: int = 0  # most workers of an elastic job; 0: as many as at the start
    slice_bytes: int = START
    auto_slices: bool = False  # the slice size follows the measured links
    tune: bool = False  # search for the best slice size, window and packing while the job runs
    learnt: Mapping[str, Setting] = field(default_factory=dict)  # by fingerprint: first to be tried
    pack_bytes: int = 1 << 20
    deterministic: bool = False
    heartbeat: float = 0.5
    suspect: float = 2.0
    lease: float = 10.0
    start_timeout: float = 300.0
    stall_warning: float = 5.0
    stall_timeout: float = 1800.0
    max_tensors: int = 1_000_000
    max_job_bytes: int = 0
    waiting_every: float = 2.0  # s between two reports to members that wait for others
    resend: float = 1.0  # s until an unacknowledged plan is sent again
    end_grace: float = 5.0  # s for the workers of a failed job to exit
    fence_limit: float = 30.0  # s that ranks at a fence wait for the others
    replacement: float = 30.0  # s that a job without servers waits for a new one
    share: float = 1.0  # weight of the job on links that its servers share with those of other jobs
    one_job: bool = False  # in a service of several jobs, which has a core for each

    @property
    def elastic(self) -> bool:
        """Whether the job continues when workers are lost."""
        return self.min_workers > 0

    @property
    def places(self) -> int:
        """The most workers that a job can have."""
        return max(self.workers, self.max_workers if self.elastic else 0)

    @property
    def beat(self) -> float:
        """Seconds between two heartbeats of a member; large jobs have fewer."""
        many = (self.places + self.servers) / BEATS
        return max(self.heartbeat, min(many, self.lease / 3))

    @property
    def tick(self) -> float:
        """Seconds between two checks for silent members and due repeats, and in large jobs for what
        follows from heartbeats."""
        return max(0.25, self.beat / 2)

    @property
    def silence(self) -> float:
        """Seconds of silence after which a member is suspected."""
        return max(self.suspect, 2 * self.beat)

    @property
    def reconnect(self) -> float:
        """Seconds that a member has to reconnect: its next heartbeat comes within this time."""
        return self.beat + 0.25

    @property
    def busy(self) -> float:
        """Seconds that a member may be silent while its process is alive."""
        return max(self.lease, self.stall_timeout)


def config_of(
    settings: Settings,
    workers: int,
    servers: int,
    elastic: tuple[int, int] = (0, 0),
    learnt: Mapping[str, TuneRecord] = MappingProxyType({}),
) -> Config:
    """The configuration from the settings; ConfigError for invalid numbers of members.

    elastic: least and most workers of an elastic job. A least of 0 means fixed membership, a most
    of 0 the number of workers at the start. learnt: tuning results of earlier jobs.
    """
    least, most = elastic
    if not 0 <= least <= workers:
        raise ConfigError(f"--min-workers {least}", hint=f"from 1 to --workers, {workers}")
    if most and (not least or most < workers):
        hint = f"with --min-workers, and at least --workers, {workers}"
        raise ConfigError(f"--max-workers {most}", hint=hint)
    for name, value in (("workers", workers), ("servers", servers)):
        if value < 1:
            raise ConfigError(f"--{name} {value}", hint=f"a job has at least one of its {name}")
        if value > MAX_RANKS:
            raise ConfigError(f"--{name} {value}", hint=f"at most {MAX_RANKS}")
    fixed = SCHEDULES[settings.schedule].slice_bytes
    return Config(
        workers=workers,
        servers=servers,
        min_workers=least,
        max_workers=most,
        slice_bytes=settings.slice_bytes or fixed or START,
        auto_slices=settings.slice_bytes is None and fixed is None,
        pack_bytes=settings.pack_bytes,
        tune=settings.tune,
        learnt={key: record.setting for key, record in learnt.items()},
        deterministic=settings.deterministic,
        heartbeat=settings.heartbeat,
        suspect=settings.suspect,
        lease=settings.lease,
        start_timeout=settings.start_timeout,
        stall_warning=settings.stall_warning,
        stall_timeout=settings.stall_timeout,
        replacement=settings.connect_timeout,
        max_tensors=settings.max_tensors,
        max_job_bytes=settings.max_job_bytes,
    )
