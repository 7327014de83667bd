"""Limits of a multi-job service, and the refusals for jobs that exceed them."""

from __future__ import annotations

from typing import Final, NamedTuple

from gradsum.errors import UsageError
from gradsum.proto.control import Hello, Refusal

UNIQUE_NAME_HINT: Final = "give each job its own name (--job, GRADSUM_JOB)"


class ServiceLimits(NamedTuple):
    """Limits of a multi-job service.

    ``jobs`` is the most jobs at once, or 0 for any number. ``workers`` is both the maximum and the
    default world size of a job. If it is 0, there is no limit and each job must set its own.
    """

    jobs: int
    servers: int
    workers: int = 0
    elastic: bool = False
    min_servers: int = 0

    def describe(self) -> str:
        """Return the limits in a few words."""
        if self.jobs:
            return f"up to {self.jobs} jobs, {self.servers} servers expected for each"
        if self.servers > 1:
            return f"any number of jobs, {self.servers} servers expected for each"
        return "any number of jobs"

    def size(self, hello: Hello) -> int:
        """Return the world size of the job that this registration request (Hello) starts, or 0
        if it is unknown.
        """
        return self.workers if hello.world is None else hello.world

    def refusal(self, hello: Hello) -> Refusal | None:
        """Return a refusal if a new job's world size is missing or too large, else None."""
        size = self.size(hello)
        if size < 1:
            return Refusal(
                f"the world size of job {hello.job!r} is not set",
                "set WORLD_SIZE, as gradsum launch and torchrun do, or start the coordinator with "
                "--workers",
            )
        if self.workers and size > self.workers:
            return Refusal(
                f"job {hello.job!r} asks for {size} workers, this service admits {self.workers}",
                "use fewer workers, or start the coordinator with a larger --workers",
            )
        return None

    def only_joins(self, hello: Hello) -> bool:
        """Return whether a worker waits for a running elastic job, and never starts one."""
        if hello.rank is not None or hello.world is not None:
            return False
        # A job may be elastic by its own settings, and only a launcher with --join omits the size.
        return self.elastic or (bool(hello.launcher) and not self.workers)

    def refuse_further_job(self, running: int) -> Refusal | None:
        """Return a refusal if the job limit is reached, without revealing other jobs' names."""
        if not self.jobs or running < self.jobs:
            return None
        return Refusal(
            f"this service is at its limit of {self.jobs} concurrent jobs",
            "wait for a job to finish, or start the coordinator with a larger --jobs",
        )


def refuse_name(hello: Hello) -> Refusal | None:
    """Return a refusal if the job name is empty or unprintable, else None."""
    if hello.job and hello.job.isprintable():
        return None
    text = "a job name must be printable" if hello.job else "this process has no job name"
    return Refusal(text, "set it with --job or GRADSUM_JOB; a relay needs this release of gradsum")


def refuse_world_size(hello: Hello, size: int) -> Refusal | None:
    """Return a refusal if a worker's world size differs from the running job's, else None."""
    if hello.world in (None, size):
        return None
    text = (
        f"job {hello.job!r} is running with {size} workers, but this process has world size "
        f"{hello.world}"
    )
    return Refusal(text, UNIQUE_NAME_HINT)


def unknown_job_error(job: str) -> UsageError:
    """Return the error for a request that names a job that is not running."""
    name = job if len(job) <= 80 else f"{job[:80]}..."
    return UsageError(f"no job {name!r} is running", hint="gradsum jobs lists the running jobs")
