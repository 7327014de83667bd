"""How a call on the exchange waits for its device, and how its errors end the job."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from gradsum.errors import StallTimeout
from gradsum.worker.data_parallel.sharded.channel import Channel
from gradsum.worker.data_parallel.sharded.job import ShardedJob
from gradsum.worker.polling import poll
from gradsum.worker.protocol.transfers import Ready
from gradsum.worker.tensors.lanes import Lanes


def wait_for_device(
    job: ShardedJob, channel: Channel, lanes: Lanes, event: Ready | None = None
) -> None:
    """Block until an event, or the current stream, is done. Raise if NCCL may have been aborted."""
    peers = job.peers
    event = event or lanes.record_event()
    with job.meter.measure("device"):
        for _ in poll(channel.timeout):
            if event.done():
                break
            channel.check()
        else:
            rank = f"rank {peers.rank}"
            text = f"{rank} has waited {channel.timeout:.0f} s for {lanes.device} in {channel.what}"
            hint = "look for an earlier call of NCCL that not all ranks have made"
            peers.fail(StallTimeout(text, peer=rank, hint=hint))
    channel.check()


@contextmanager
def fail_job_on_error(job: ShardedJob, channel: Channel) -> Iterator[None]:
    """Name the channel's call in an error, and fail the job, whose messages are out of step."""
    try:
        yield
    except BaseException as error:
        job.peers.report_interruption(channel.what, error)
        raise
