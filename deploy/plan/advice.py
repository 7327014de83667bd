"""Ends the text of ``gradsum plan`` with its verdict, and the commands to run."""

from __future__ import annotations

from collections.abc import Iterator

from gradsum.deploy.plan.comparison import MIN_SPEEDUP, Comparison, Variant
from gradsum.deploy.plan.doubts import MEASUREMENTS
from gradsum.deploy.plan.servers import TOLERANCE, ServerAdvice
from gradsum.deploy.plan.wording import (
    format_seconds,
    name_servers,
    wrap,
)


def advise(found: Comparison) -> Iterator[str]:
    """Yield which system to use, and how to start it."""
    machines = found.inputs.machines
    if machines.count == 1:
        yield "Stay with NCCL. On one machine, no bytes cross a link."
        return
    servers = found.servers
    adds_servers = servers is not None and _needs_server_command(servers)
    best: Comparison | Variant = found
    seconds = found.gradsum.seconds
    # The other commands for ZeRO-2 are estimated without CPU machines.
    if found.better and (found.better[0].sums == "machines" or not adds_servers):
        best = found.better[0]
        seconds = best.seconds
    start = "Create keys with gradsum keygen keys, and run this on each training machine:"
    if found.missing:
        remedies = "; and ".join(MEASUREMENTS[flag] for flag in found.missing)
        text = f"No advice yet, since a guess decides the answer. To get one, {remedies}."
        yield from wrap(text)
        yield "Or try gradsum. Create keys with gradsum keygen keys, and run this on each machine:"
    elif servers is not None and servers.recommended and best.advice == "nccl":
        yield (
            f"With {name_servers(servers.count)}, stay with NCCL. With {servers.recommended}, "
            "use gradsum."
        )
        yield start
    elif adds_servers and best.advice == "gradsum":
        yield f"Use gradsum. {start}"
    elif best.advice == "gradsum":
        yield "Use gradsum. Create keys with gradsum keygen keys, and run this on each machine:"
    elif best.speedup >= 1 / MIN_SPEEDUP:
        yield "Stay with NCCL, since gradsum would be about as fast. To try it anyway:"
    else:
        yield "Stay with NCCL, since gradsum would be slower."
        if found.inputs.nccl_seconds is None:
            enough = format_seconds(MIN_SPEEDUP * seconds)
            yield f"If a step under torchrun takes over {enough}, plan again with --nccl-step-ms."
        return
    words = ["gradsum run", *best.flags, "--keys keys", f"--nnodes {machines.count}"]
    words += [f"--nproc-per-node {machines.gpus}", "--node-rank $NODE --master-addr $MASTER"]
    yield f"  {' '.join(words)} train.py"
    if "--site" in best.flags:
        yield "Set SITE to the name of the machine's site."
    if adds_servers:
        yield "At the same time, run this on each CPU machine, with the same keys:"
        yield "  gradsum server --coordinator $MASTER --keys keys"
    compression = found.inputs.training.encoding.compression
    if compression != "none":
        call = f'gradsum.torch.attach(model, compression="{compression}")'
        yield f"The script must call {call} on its DDP model."
        return
    if "--compare" in best.flags:
        yield "This command does not encrypt gradients once NCCL has proved faster for them."
        yield "In a first run, add --verify to check values. --compare-all would time both systems."
        return
    yield "In a first run, add --compare-all to time both systems, and --verify to check values."


def _needs_server_command(servers: ServerAdvice) -> bool:
    """Return whether the recommended or the estimated job gains from CPU machines."""
    gain = servers.get_row(0).seconds / servers.get_row(servers.count).seconds
    return servers.recommended > 0 or gain > TOLERANCE
