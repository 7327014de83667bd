"""Lists what an estimate of ``gradsum plan`` has assumed."""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from typing import Final

from gradsum.deploy.plan.estimator.collective_times import (
    REPLICATED,
    SERVED,
    takes_one_hop,
)
from gradsum.deploy.plan.estimator.link_bytes import PRECISIONS
from gradsum.deploy.plan.inputs import (
    Inputs,
)
from gradsum.deploy.plan.network import has_servers
from gradsum.deploy.plan.wording import (
    format_exact_size,
    format_gb,
    format_seconds,
)

_INTERCONNECTS: Final = {"pcie": "PCIe", "nvlink": "NVLink", "measured": "as given"}
_FAST_GBPS: Final = 25.0  # above which NCCL is reported not to fill a link


def list_assumptions(inputs: Inputs, args: argparse.Namespace) -> Iterator[str]:
    """Yield each assumption, beginning with those that a flag can replace."""
    yield from _list_given_values(inputs, args)
    yield from _list_job_assumptions(inputs)
    yield from _list_network_assumptions(inputs, args)


def _list_given_values(inputs: Inputs, args: argparse.Namespace) -> Iterator[str]:
    """Yield what the user can correct, with the flag that does so."""
    machines = inputs.machines
    training = inputs.training
    values = {
        "--workers": machines.count,
        "--workers-per-machine": machines.gpus,
        "--vcpus": inputs.vcpus,
        "--memory": format_exact_size(inputs.memory),
        "--gbps": f"{machines.link:g}",
        "--interconnect": inputs.interconnect,
        "--bus": f"{machines.bus:g}",
        "--precision": training.encoding.precision,
        "--micro-batches": training.micro_batches,
    }
    omitted = [f"{flag} {value}" for flag, value in values.items() if flag not in args.given]
    if omitted:
        yield f"You did not give these values: {', '.join(omitted)}."
    compute = f"A step computes for {format_seconds(training.compute)}"
    if args.step_ms is not None and machines.gpus > 1:
        yield f"{compute}. The rest of --step-ms is spent waiting for NCCL within the machine."
    elif inputs.is_timed:
        yield f"{compute}."
    else:
        yield f"{compute}, which is only a guess. Time a step on one machine, and pass --step-ms."


def _list_job_assumptions(inputs: Inputs) -> Iterator[str]:
    machines = inputs.machines
    training = inputs.training
    encoding = training.encoding
    if machines.gpus > 1:
        source = _INTERCONNECTS[inputs.interconnect]
        yield f"NCCL reaches {machines.local:.1f} GB/s within a machine ({source})."
    else:
        yield "With one GPU on a machine, --interconnect has no effect."
    if machines.count == 1:
        yield "With one machine, the link and the host's cores and memory have no effect."
        return
    yield _describe_nccl(inputs)
    sizes = f"The gradients are {format_gb(training.gradient_gb)} of "
    sizes += PRECISIONS[encoding.precision]
    if training.gathered_bytes:
        sizes += f", and weights are gathered in {8 * training.weight_bytes} bits"
    yield f"{sizes}."
    if training.adapters and training.strategy == "fsdp1":
        yield "The adapters are wrapped separately, as by PEFT, so only they are reduce-scattered."
    if training.micro_batches > 1 and training.strategy == "ddp":
        yield "Only the last micro-batch is summed, as with no_sync()."
    elif training.micro_batches > 1:
        yield "The gradients of every micro-batch are summed between the machines."
    if training.gathered_bytes and encoding.condense:
        yield "Weights change as in fine-tuning. A higher learning rate sends more bytes."
    if encoding.compression != "none":
        yield (
            f"gradsum compresses the gradients to {encoding.compression}, which loses precision, "
            "and NCCL does not. The estimate omits the CPU time of compression."
        )
    threads = machines.threads.for_shards
    if training.strategy in SERVED and takes_one_hop(machines, training):
        yield "The two machines send their gradients directly to each other, without servers."
    elif training.strategy in REPLICATED:
        threads = machines.threads.for_sums
    yield (
        f"gradsum encrypts, and has {threads} payload threads for each GPU. A vCPU is as fast as a "
        "core of a 2 GHz Xeon. Links have no latency, and no limit for one flow."
    )
    yield "The formulas were checked against a scale model. gradsum has not run on a real GPU."


def _describe_nccl(inputs: Inputs) -> str:
    machines = inputs.machines
    if inputs.nccl_seconds is not None:
        return "NCCL's step is the one that you measured."
    if machines.nccl is not None:
        text = f"NCCL reaches {machines.nccl:g} Gbit/s between the machines"
        if machines.nccl > machines.link:
            text += " in all-reduces of all GPUs, and fills the link in other calls"
        return f"{text}. gradsum fills the link."
    text = "NCCL fills the link."
    if machines.link > _FAST_GBPS:
        text += " On so fast a link it often reaches only about half, and gradsum then gains more."
    return f"{text} If you have measured it, pass --nccl-step-ms or --nccl-gbps."


def _list_network_assumptions(inputs: Inputs, args: argparse.Namespace) -> Iterator[str]:
    network = inputs.machines.network
    is_measured = inputs.nccl_seconds is not None or inputs.machines.nccl is not None
    if network.ring_gbps < max(network.machines) and not is_measured:
        yield "NCCL sends in a ring, at the pace of the slowest link."
    if network.sites:
        yield (
            f"A step waits for one round trip of {1e3 * network.round_trip:g} ms between the "
            "sites. The machines of a site carry equal parts of its traffic, and their relays "
            "take no CPU time."
        )
    elif args.sites is not None:
        yield "gradsum run ignores a single site, and so does the plan."
    if not has_servers(args) or takes_one_hop(inputs.machines, inputs.training):
        return
    text = "The training machines' own servers sum the bytes that the CPU machines do not."
    if args.spare_gbps is None:
        text = f"A CPU machine has the link of a training machine. {text}"
    yield text
    yield (
        "With CPU machines, the formulas were checked only for VGG-16 in float32, on four training "
        "machines and four CPU machines."
    )
