"""Says why a model's gradients take a slower path: on rank 0, and once for each reason."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Final

import torch
import torch.distributed as dist

from gradsum.system.summary_notes import Topic, add_notes
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.autograd import is_in_backward
from gradsum.worker.features.local_remedies import advise_local

log = logging.getLogger(__name__)

LARGE_ELEMENTS: Final = 1 << 18
"""Smaller sums, such as SyncBatchNorm's or those of metrics, are not taken for gradients."""

WRAPPED_ALL_REDUCE: Final = (
    "the script wraps torch.distributed.all_reduce, and may read each sum at once"
)

NESTED_PASS: Final = "a checkpoint nests another pass in it; set use_reentrant=False"
BLOCKING_SCATTERS: Final = (
    'a group of the backend "gradsum" completes an asynchronous reduce-scatter at once; start all '
    "launchers with --nonblocking, or with GRADSUM_NONBLOCKING=1"
)
_BLOCKING_GROUP: Final = (
    "--local group completes an asynchronous all-reduce at once; start all launchers without it"
)
_BLOCKING_GATHERS: Final = (
    "asynchronous all-gathers block until their shards have arrived, so they overlap only with "
    "kernels that were launched before; --compare-all gives them to NCCL if that is faster"
)
_COMPARE: Final = "--compare gives them to NCCL if that is faster, without encryption"


def explain_relay(client: Client, reason: str, remedy: str | None = None) -> None:
    """Say why the GPUs of a machine each send all their gradients through the host.

    Without a ``remedy``, the message tells how to get ``local=group``.
    """
    if _is_news(client, reason):
        _log_relay(client, reason, f"to sum them there, {remedy or advise_group(client)}")


def explain_own_all_reduces(
    client: Client, device: torch.device, reason: str, *, overlaps: bool
) -> None:
    """Like ``explain_relay_on``, for all-reduces that ``local=group`` would complete at once.

    That would end their overlap with the pass. If they have none, it pays only with NVLink.
    """
    if device.type == "cuda" and client.session.local_size > 1 and _is_news(client, reason):
        advice = _COMPARE
        if not overlaps:
            advice += f"; to sum them on GPUs that have NVLink, {advise_group(client)}"
        _log_relay(client, reason, advice)


def _log_relay(client: Client, reason: str, advice: str) -> None:
    path = "take the relay" if client.session.relayed else "go to the servers"
    log.info("gradients %s without a sum on the GPUs, because %s; %s", path, reason, advice)


def explain_relay_on(
    client: Client, device: torch.device, reason: str, remedy: str | None = None
) -> None:
    """Call ``explain_relay`` if ``device`` is one of several GPUs on this machine."""
    if device.type == "cuda" and client.session.local_size > 1:
        explain_relay(client, reason, remedy)


def explain_manual_sum(client: Client, tensors: object) -> None:
    """Say that the relay takes the large GPU tensors of push_pull or Horovod's allreduce."""
    given = tensors if isinstance(tensors, list | tuple) else (tensors,)
    on_gpus = [each for each in given if isinstance(each, torch.Tensor) and each.is_cuda]
    if on_gpus and client.session.relayed and count_gradient_elements(on_gpus) >= LARGE_ELEMENTS:
        remedy = "sum them with DistributedOptimizer"
        explain_relay_on(client, on_gpus[0].device, "the script sums them itself", remedy)


def count_gradient_elements(tensors: Iterable[torch.Tensor]) -> int:
    """Return the elements of those tensors that may be gradients."""
    return sum(t.numel() for t in tensors if t.is_floating_point() or t.is_complex())


def advise_group(client: Client) -> str:
    """Return all that the user must do so that this job runs with ``local=group``."""
    if not (dist.is_available() and dist.is_nccl_available()):
        first = "install a build of torch that has NCCL"
    else:
        first = client.session.group_obstacle
    if not first:
        return advise_local("group")
    if client.session.settings.local == "group":
        return first
    return f"{first}, and {advise_local('group')}"


def explain_blocking(client: Client, reason: str) -> None:
    """Say why sums do not overlap with the backward pass, here and in the summary."""
    text = f"sums block the backward pass instead of overlapping with it, because {reason}"
    _report(client, Topic.BLOCKED_SUMS, text)


def explain_group(client: Client, tensors: list[torch.Tensor]) -> None:
    """Say that ``local=group`` blocks an asynchronous all-reduce, if that sums gradients."""
    if is_in_backward() and tensors[0].is_cuda:
        if count_gradient_elements(tensors) >= LARGE_ELEMENTS:
            explain_blocking(client, _BLOCKING_GROUP)


def explain_gathers(client: Client) -> None:
    """Say that all-gathers block although the script has made them asynchronous."""
    _report(client, Topic.BLOCKED_GATHERS, _BLOCKING_GATHERS)


def _report(client: Client, topic: Topic, text: str) -> None:
    if not client.turn(f"note that {text}"):
        add_notes(client.session.settings.node, topic, text)
        if client.session.rank == 0:
            log.info("%s", text)


def _is_news(client: Client, reason: str) -> bool:
    return client.session.rank == 0 and not client.turn(f"note that {reason}")
