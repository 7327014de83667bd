"""The lines with which ``gradsum run`` ends: steps, verdict, traffic, bytes and bottleneck."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from gradsum.deploy.inspect.shares import describe_slow_link, describe_slow_machines
from gradsum.deploy.inspect.top.render import duration
from gradsum.deploy.terminal_text import printable
from gradsum.proto.limits import MAX_CONNECTIONS
from gradsum.ranges import format_bytes
from gradsum.scheduler.coordinator.status.job_status import Job, describe_hang, read_status
from gradsum.system.progress_file import Totals, read_earlier_steps, read_totals
from gradsum.system.summary_notes import Topic, Verdict, read_notes, read_verdict, read_verification

_MAX_REASONS: Final = 6
_FLOW_HINT: Final = (
    "hint: if the network limits each TCP flow, as clouds do, raise --connections on all machines, "
    f"up to {MAX_CONNECTIONS}"
)


def describe_run(folder: Path, status: Mapping[str, Any] | None) -> list[str]:
    """Return a few lines about the job, or none if no worker of this machine has joined.

    Args:
        folder: The workers' ``GRADSUM_NODE``.
        status: The coordinator's status after the job, or None if the coordinator is gone.
    """
    if not (workers := read_totals(folder)):
        return []
    latest = max(workers, key=lambda worker: worker.last)  # others may predate a restart
    job = _find_job(status or {})
    lines = [_describe_all_steps(latest, read_earlier_steps(folder))]
    if finding := read_verification(folder):
        lines.append(printable(f"verify: {finding}"))
    if verdict := read_verdict(folder):
        lines.append(printable(f"{verdict.flag.removeprefix('--')}: {verdict.text}"))
    lines.append(_describe_traffic(workers) + _explain_traffic(verdict))
    # A relay sends for this machine's workers, so only the coordinator knows these bytes.
    if (network := job["network"]) and network["gradients"]:
        lines.append(_describe_network(network))
    if any(worker.shards_plain for worker in workers):
        lines += _describe_shards(workers, verdict)
    for reason in read_notes(folder, Topic.KEPT_CALLS)[:_MAX_REASONS]:
        lines.append(printable(f"shards: {reason}"))
    if job["hang"]:
        return [*lines, printable(describe_hang(job))]
    bottleneck = _describe_bottleneck(job, verdict, is_known=status is not None)
    is_unmeasured = status is not None and job["bottleneck"] is None
    is_exchanged = latest.carried + latest.sealed > latest.served
    if is_exchanged and is_unmeasured and not _has_left_exchange(verdict):
        bottleneck = (
            "bottleneck: not measured; that takes some seconds of steps in which gradsum's sums "
            "and shards are at least a third of the bytes"
        )
    sums, gathers = _list_blocked_calls(folder, job, verdict)
    lines.append(". Also, ".join([bottleneck, *map(printable, [*sums, *gathers])]))
    lines += map(printable, _describe_slow(job, has_blocked_sums=bool(sums)))
    return lines


def _list_blocked_calls(
    folder: Path, job: Job, verdict: Verdict | None
) -> tuple[list[str], list[str]]:
    """Return why sums and why gathers block, unless that cannot have slowed the job down."""
    if _is_limited_by(job, "computation") or _has_left_exchange(verdict):
        return [], []
    sums = read_notes(folder, Topic.BLOCKED_SUMS)[:_MAX_REASONS]
    return sums, read_notes(folder, Topic.BLOCKED_GATHERS)


def _has_left_exchange(verdict: Verdict | None) -> bool:
    """Return whether a comparison has given the shards back to the script's own backend."""
    return verdict is not None and verdict.has_switched and verdict.flag == "--compare-all"


def _is_limited_by(job: Job, kind: str) -> bool:
    return job["bottleneck"] is not None and job["bottleneck"]["kind"] == kind


def _find_job(reply: Mapping[str, Any]) -> Job:
    status = read_status(reply)
    if status["job"] or status["service"] is None or not status["service"]["finished"]:
        return status
    return status["service"]["finished"][0]


def _describe_all_steps(worker: Totals, earlier: int) -> str:
    if not earlier:
        return _describe_steps(worker)
    last = _describe_steps(worker) if worker.steps else "steps: 0"
    return f"{last}, since the last restart; {earlier + worker.steps:,} in all"


def _describe_steps(worker: Totals) -> str:
    if not worker.steps:
        return "steps: unknown, since no step of a torch optimizer was seen"
    if worker.steps == 1:
        return "steps: 1, of unknown duration"
    mean = (worker.last - worker.first) / (worker.steps - 1)
    return f"steps: {worker.steps:,}, {duration(mean)} each on average after the first"


def _describe_traffic(workers: Sequence[Totals]) -> str:
    exchanged = sum(worker.carried + worker.sealed for worker in workers)
    served = exchanged + sum(worker.served for worker in workers)
    if not (total := served + sum(worker.forwarded for worker in workers)):
        return "traffic: no bytes went through the service"
    share = f"{served / total:.0%}"
    if 0 < served < total:
        share = {"0%": "under 1%", "100%": "over 99%"}.get(share, share)
    path = "gradsum" if exchanged else "the service"
    return (
        f"traffic: {share} of this machine's collective bytes went through {path} "
        "(not counting groups that kept their own backend)"
    )


def _explain_traffic(verdict: Verdict | None) -> str:
    if verdict is None or not verdict.backend:
        return ""
    if verdict.has_switched:
        return f", since {verdict.flag} chose {verdict.backend} for the remaining steps"
    return f", since {verdict.flag} ran some steps with {verdict.backend}"


def _describe_network(network: Mapping[str, float]) -> str:
    gradients, pushed = network["gradients"], network["gradients_condensed"]
    sums, pulled = network["sums"], network["sums_condensed"]
    text = (
        f"bytes: the job's {format_bytes(gradients)} of gradients took {format_bytes(pushed)} on "
        f"the network ({pushed / gradients:.0%})"
    )
    if sums < gradients / 100:  # in one hop, no sum returns
        return text
    share = f"{pulled / sums:.0%}"
    return f"{text}, and {format_bytes(sums)} of sums took {format_bytes(pulled)} ({share})"


def _describe_shards(workers: Sequence[Totals], verdict: Verdict | None) -> Iterator[str]:
    plain = sum(worker.shards_plain for worker in workers)
    sent = sum(worker.shards_sent for worker in workers)
    cached = sum(worker.cached for worker in workers)
    scope = ""
    if verdict is not None and verdict.backend and verdict.flag == "--compare-all":
        scope = "in the steps with gradsum, "
    cache = "was freed" if _has_left_exchange(verdict) else f"held {format_bytes(cached)}"
    yield (
        f"shards: {scope}this machine's {format_bytes(plain)} for other machines took "
        f"{format_bytes(sent)} on the network ({sent / plain:.1%}), which saved "
        f"{format_bytes(plain - sent)}; its gather cache {cache}"
    )
    waited = sum(worker.shards_waited for worker in workers) / len(workers)
    host = sum(worker.shards_host for worker in workers) / len(workers)
    yield (
        f"shards: the script waited {duration(waited)} in these calls, of which its host worked "
        f"on them for {duration(host)}"
    )


def _describe_slow(job: Job, *, has_blocked_sums: bool) -> Iterator[str]:
    """Yield the slow link, the remedies, and the shares of the slowest machines."""
    for label, text in describe_slow_link(job):
        yield f"{label}: {text}"
    pushed = job["network"]["gradients"] if job["network"] else 0
    uses_connections = pushed > (job["shards"]["sent"] if job["shards"] else 0)  # shards do not
    if uses_connections and _is_limited_by(job, "link") and not has_blocked_sums:
        yield _FLOW_HINT
    yield from describe_slow_machines(job)


def _describe_bottleneck(job: Job, verdict: Verdict | None, *, is_known: bool) -> str:
    if found := job["bottleneck"]:
        return printable(f"bottleneck: {found['kind']} ({found['text']})")
    if verdict is not None and verdict.has_switched:
        return f"bottleneck: not measured, since training continued with {verdict.backend}"
    if not is_known:
        return "bottleneck: unknown here; see the output on the coordinator's machine"
    return "bottleneck: unknown; measuring it takes some seconds of steps through the service"
