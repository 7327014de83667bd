"""``gradsum jobs`` lists the jobs of a service."""

from __future__ import annotations

import json

from gradsum.deploy.inspect.status import format_finished, format_jobs
from gradsum.deploy.service.queries import ask
from gradsum.deploy.terminal_text import join_printable
from gradsum.proto.transport.keys import keys_of
from gradsum.scheduler.coordinator.status.job_status import read_status
from gradsum.settings.table import Settings


def show(settings: Settings, timeout: float, *, as_json: bool, finished: bool = True) -> int:
    """Print a line for each running job, and return 0.

    Recently finished jobs follow, unless ``finished`` is False.
    """
    reply = ask(settings.coordinator or "", timeout, keys_of(settings, "admin"))
    service = reply.get("service", {})
    shown = {
        "jobs": reply.get("jobs", service.get("running", [])),
        "most_jobs": reply.get("most_jobs", 1),
        "finished": service.get("finished", []) if finished else [],
    }
    if as_json:
        print(json.dumps(shown, indent=2))
        return 0
    jobs = read_status({"jobs": shown["jobs"]})["jobs"]
    print(join_printable(format_jobs(jobs)) if jobs else "no job is running")
    if ended := read_status({"jobs": shown["finished"]})["jobs"]:
        print(f"\n{join_printable(format_finished(ended))}")
    return 0
