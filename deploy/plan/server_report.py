"""Describes what CPU machines gain, in the text of ``gradsum plan``."""

from __future__ import annotations

from collections.abc import Iterator

from gradsum.deploy.plan.comparison import Comparison
from gradsum.deploy.plan.estimator.collective_times import takes_one_hop
from gradsum.deploy.plan.inputs import (
    Inputs,
)
from gradsum.deploy.plan.servers import MIN_GAIN, ServerAdvice, ServerRow
from gradsum.deploy.plan.wording import (
    RESOURCES,
    format_gib,
    format_rates,
    format_step,
    name_servers,
    pluralize,
    wrap,
)


def describe_servers(found: Comparison, servers: ServerAdvice) -> Iterator[str]:
    """Yield the table of CPU machines, and what to rent."""
    yield f"{'CPU machines':12}{'their share':>13}{'step':>10}{'speedup':>9}  transfer limited by"
    for row in servers.rows:
        cells = f"{row.servers:<12}{row.share:>13.0%} {format_step(row.seconds):>9}"
        yield f"{cells}{row.speedup:>9.2f}  {RESOURCES[row.transfer_limited_by]}"
    yield ""
    if servers.recommended:
        yield from wrap(_describe_rental(found.inputs, servers))
    else:
        yield from wrap(f"No CPU machine is worth renting. {_explain_none(found, servers)}")
    yield ""
    row = servers.get_row(servers.count)
    if row.crossing_seconds is not None:
        yield from _describe_crossing(found, row, row.crossing_seconds)
        yield ""


def _describe_rental(inputs: Inputs, servers: ServerAdvice) -> str:
    row = servers.get_row(servers.recommended)
    rates = servers.recommended_gbps
    gain = servers.get_row(0).seconds / row.seconds
    text = (
        f"Rent {name_servers(row.servers, servers.vcpus)} and {format_rates(rates)}. "
        f"A step is then {gain:.2f} times as fast as with none, and "
    )
    further = row.seconds / servers.best_seconds - 1
    if further < 0.001:
        text += "further machines gain nothing."
    else:
        text += f"further machines gain at most {further:.1%}."
    # A server keeps two copies of its share in float32.
    nbytes = 2 * 4 * inputs.training.trained * row.share
    if min(rates) == max(rates):
        memory = format_gib(nbytes / row.servers)
        text += f" Each needs {memory} of memory for its sums, besides its buffers."
    else:
        memory = format_gib(nbytes)
        text += f" Together they need {memory} of memory for their sums, besides their buffers."
    enough = pluralize(servers.recommended_vcpus, "vCPU")
    if servers.vcpus > servers.recommended_vcpus:
        text += f" A machine of {enough} would be enough."
    elif servers.vcpus < servers.recommended_vcpus:
        text += f" To keep up with a training machine, each would need {enough}."
    return text


def _explain_none(found: Comparison, servers: ServerAdvice) -> str:
    alone = servers.get_row(0)
    gain = alone.seconds / servers.best_seconds
    if gain >= MIN_GAIN:
        speedup = found.nccl.seconds / servers.best_seconds
        return f"With any number of them, the speedup over NCCL is at most {speedup:.2f}."
    text = f"They make a step at most {gain - 1:.1%} faster"
    if gain < 1.001:
        text = "They do not shorten the step"
    if takes_one_hop(found.inputs.machines, found.inputs.training):
        return f"{text}, since two training machines sum in one hop, without servers."
    if found.inputs.machines.count == 2 and alone.limited_by == "link":
        return f"{text}, since they cannot relieve the links of only two training machines."
    return f"{text}. Without them, it is limited by {RESOURCES[alone.limited_by]}."


def _describe_crossing(found: Comparison, row: ServerRow, seconds: float) -> Iterator[str]:
    text = f"With {name_servers(row.servers)}, cross_barrier "
    gain = row.seconds / seconds
    if gain < MIN_GAIN:
        yield f"{text}would gain at most {max(gain - 1, 0.001):.1%}."
        return
    text += (
        f"could shorten a step from {format_step(row.seconds)} to {format_step(seconds)} at "
        f"best, which is a speedup of {found.nccl.seconds / seconds:.2f} over NCCL. It hides at "
        "most one forward pass, and clipping or GradScaler removes that gain."
    )
    yield from wrap(text)
    yield "The script needs gradsum.DistributedOptimizer(..., cross_barrier=True) in place of DDP."
    if found.inputs.machines.gpus > 1:
        yield "It must have no process group, and the launcher needs --nonblocking."
