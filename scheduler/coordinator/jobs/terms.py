"""Terms: what a service offers to each job, and the refusals of jobs that ask for more."""

from __future__ import annotations

from typing import Final, NamedTuple

from gradsum.errors import UsageError
from gradsum.proto.control import Hello, Refusal

NAMES: Final = "two jobs need two names (--job, GRADSUM_JOB)"


class Terms(NamedTuple):
    """``workers``: the most of a job, and the number of one that does not say how many it has; 0:
    no limit, and each job says it."""

    jobs: int
    servers: int
    workers: int = 0
    elastic: bool = False

    def size(self, hello: Hello) -> int:
        """The number of workers of the job that this Hello begins; 0 if it is not known."""
        return self.workers if hello.world is None else hello.world

    def refusal(self, hello: Hello) -> Refusal | None:
        """Why the job that this Hello would begin is not admitted."""
        size = self.size(hello)
        if size < 1:
            return Refusal(
                f"this process does not say how many workers job {hello.job!r} has",
                "set WORLD_SIZE, as gradsum launch and torchrun do, or start the coordinator with "
                "--workers",
            )
        if self.workers and size > self.workers:
            return Refusal(
                f"job {hello.job!r} asks for {size} workers, this service admits {self.workers}",
                "start fewer, or the coordinator with a larger --workers",
            )
        return None

    def full(self) -> Refusal:
        """The refusal of one job too many. It does not name the others."""
        return Refusal(
            f"this service runs {self.jobs} jobs, and no more at the same time",
            "wait for the end of one, or start the coordinator with a larger --jobs",
        )


def refuse_name(hello: Hello) -> Refusal | None:
    """The refusal of a worker or relay whose job has no usable name."""
    if hello.job and hello.job.isprintable():
        return None
    text = "the name of a job is printable text" if hello.job else "this process names no job"
    return Refusal(text, "set it with --job or GRADSUM_JOB; a relay needs this release of gradsum")


def mismatch(hello: Hello, size: int) -> Refusal | None:
    """The refusal of a worker that expects another size of a job that runs."""
    if hello.world in (None, size):
        return None
    text = f"a job {hello.job!r} of {size} workers is running, this process is one of {hello.world}"
    return Refusal(text, NAMES)


def unknown(job: str) -> UsageError:
    """The error for a request that names a job which does not run."""
    name = job if len(job) <= 80 else f"{job[:80]}..."
    return UsageError(f"no job {name!r} is running", hint="gradsum jobs lists those that are")
