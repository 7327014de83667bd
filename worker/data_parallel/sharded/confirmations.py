"""Confirms among a machine's ranks that the kernels of a gather on GPUs were not aborted.

If a rank dies, NCCL may abort its neighbors' kernels before they learn of the death. Their streams
then go on with invalid weights. So each rank tells its neighbors when its own kernels have ended,
and a result counts only once all of them have said so.

One rank may block in a gather from which its neighbor has already returned. If that neighbor sent
its message only at the end of its backward pass, it would first wait for the blocked rank in the
next call. So a thread sends that message, and ranks need not agree on which calls block.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from gradsum.worker.data_parallel.hierarchical.ranks import MachineRanks
from gradsum.worker.data_parallel.sharded.channel import Channel
from gradsum.worker.data_parallel.sharded.channel_thread import ChannelThread
from gradsum.worker.data_parallel.sharded.job import ShardedJob
from gradsum.worker.data_parallel.sharded.waits import wait_for_device
from gradsum.worker.protocol.transfers import Ready
from gradsum.worker.tensors.lanes import GATHER_THREAD, Lanes


class Confirmations:
    """Confirms the gathers of the channel ``calls``, in their order."""

    def __init__(self, job: ShardedJob, machines: MachineRanks, calls: Channel) -> None:
        self._job = job
        self._calls = calls
        self._channel = Channel(job, machines, f"{calls.name} confirmations")
        self.thread = ChannelThread(job, self._channel, GATHER_THREAD)

    def confirm_now(self, lanes: Lanes) -> None:
        """Block until the running call, whose kernels are on the current stream, is confirmed."""
        self.require_all()
        self._prepare_task(lanes)()

    def confirm_later(self, lanes: Lanes) -> None:
        """Like ``confirm_now``, but leave the wait to ``require_all``."""
        confirm = self._prepare_task(lanes)

        def run() -> None:
            with self._job.meter.measure("confirm"):
                confirm()

        self.thread.submit_task(run)

    def require_all(self) -> None:
        """Block until the gathers so far are confirmed, or raise. Any thread may call it."""
        if self.thread.last is not None:
            with self._job.meter.measure("device"):
                self.thread.last.result()

    def _prepare_task(self, lanes: Lanes) -> Callable[[], None]:
        calls = self._calls
        end = lanes.record_event()
        return partial(self._confirm, calls.description, calls.timeout, calls.what, lanes, end)

    def _confirm(
        self, description: str, timeout: float, what: str, lanes: Lanes, end: Ready
    ) -> None:
        self._channel.begin_call(description, timeout, what)
        wait_for_device(self._job, self._channel, lanes, end)
        self._channel.meet_neighbors()
