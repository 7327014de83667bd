"""HTTP responses of the monitoring endpoint, built from the status of a job or a server."""

from __future__ import annotations

import base64
import hashlib
import json
import math
import re
from collections.abc import Mapping, Sequence
from functools import cache
from http import HTTPStatus
from itertools import chain
from pathlib import Path
from typing import Any

from gradsum.proto.http.request import JSON, Answer, say
from gradsum.scheduler.coordinator.status.exposition import CONTENT_TYPE, Family, Sample, render
from gradsum.scheduler.coordinator.status.job_status import read_status
from gradsum.scheduler.coordinator.status.metrics import families


def alive() -> Answer:
    """Return the response to the liveness probe, ``/healthz``."""
    return say(HTTPStatus.OK, "ok")


def ready(reason: str) -> Answer:
    """Return the response to ``/readyz``: 200 if ``reason`` is empty, else 503 with the reason."""
    return say(HTTPStatus.SERVICE_UNAVAILABLE if reason else HTTPStatus.OK, reason or "ready")


def metrics(snapshots: Sequence[Mapping[str, Any]]) -> Answer:
    """Return the response to ``/metrics``. Samples without a job label are summed over all jobs."""
    if len(snapshots) == 1:
        return Answer(HTTPStatus.OK, render(families(snapshots[0])), CONTENT_TYPE)
    whole: dict[str, tuple[Family, dict[Any, Sample]]] = {}
    for family in chain.from_iterable(map(families, snapshots)):
        _, found = whole.setdefault(family.name, (family, {}))
        for sample in family.samples:
            place = (sample.suffix, *sample.labels.items())
            before = found[place].value if place in found else 0
            found[place] = sample._replace(value=before + sample.value)
    merged = [family._replace(samples=list(found.values())) for family, found in whole.values()]
    return Answer(HTTPStatus.OK, render(merged), CONTENT_TYPE)


def live(data: Mapping[str, Any]) -> Answer:
    """Return the response to ``/live.json``, in which each status has all keys, for the page."""
    shared = read_status({name: data[name] for name in ("service", "table_servers")})
    jobs = [job | {"status": read_status(job["status"])} for job in data["jobs"]]
    service = {"service": shared["service"], "table_servers": shared["table_servers"]}
    return as_json({**data, **service, "jobs": jobs})


def as_json(value: Any) -> Answer:
    """Return a response with ``value`` as strict JSON, whatever other processes put in it."""
    text = json.dumps(_strict(value), indent=2, default=repr, allow_nan=False)
    return Answer(HTTPStatus.OK, f"{text}\n".encode("utf-8", "replace"), JSON)


def _strict(value: Any) -> Any:
    """Recursively replace NaN and infinity with None, and convert keys to strings."""
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if isinstance(value, Mapping):
        return {str(key): _strict(item) for key, item in value.items()}
    return [_strict(item) for item in value] if isinstance(value, list | tuple) else value


def not_ready_reason(snapshot: Mapping[str, Any]) -> str:
    """Return why the job is not running, or an empty string if it is."""
    if snapshot["state"] == "running":
        return ""
    if snapshot["failure"]:
        return f"the job has failed: {snapshot['failure']}"
    awaited = "a job" if snapshot["state"] == "idle" else "the first plan"
    return f"{snapshot['state']}, waiting for {snapshot['missing'] or awaited}"


@cache
def page() -> Answer:
    """Return the live page.

    Its Content-Security-Policy allows only the page's own script and style, by hash.
    """
    text = Path(__file__).with_name("page.html").read_text(encoding="utf-8")
    policy = (
        f"default-src 'none'; script-src {_hash(text, 'script')}; "
        f"style-src {_hash(text, 'style')}; connect-src 'self'; base-uri 'none'; "
        "form-action 'none'; frame-ancestors 'none'"
    )
    return Answer(
        HTTPStatus.OK,
        text.encode(),
        "text/html; charset=utf-8",
        {"Content-Security-Policy": policy},
    )


def _hash(text: str, tag: str) -> str:
    found = re.search(f"<{tag}>(.*?)</{tag}>", text, re.DOTALL)
    if found is None:
        raise ValueError(f"the HTML of the monitoring page has no {tag}")
    digest = hashlib.sha256(found[1].encode()).digest()
    return f"'sha256-{base64.b64encode(digest).decode()}'"
