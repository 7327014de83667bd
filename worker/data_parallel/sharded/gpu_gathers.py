"""Moves the windows of a gather on a GPU through four stages, which run side by side.

1. The download stream copies this rank's part of the next window to pinned memory.
2. The calling thread exchanges the current window with the counterparts.
3. The upload stream copies their parts of the last window into the call's output.
4. The caller's stream gathers the earlier windows within the machine.

Only the last stage uses the scratch tensor, so no copy waits for NCCL. No tensor needs
``record_stream``, which would delay the reuse of its memory: the host has seen each download end,
and the caller's stream has waited for each upload. The tensors of a coalesced call pass through the
stages one after the other.
"""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from gradsum.worker.data_parallel.sharded.cache import Bytes
from gradsum.worker.data_parallel.sharded.channel import Channel
from gradsum.worker.data_parallel.sharded.job import ShardedJob
from gradsum.worker.data_parallel.sharded.neighbors import Neighbors
from gradsum.worker.data_parallel.sharded.waits import wait_for_device
from gradsum.worker.data_parallel.sharded.windows import (
    Rows,
    Window,
    copy_rows,
    to_array,
    to_arrays,
    view_rows,
)
from gradsum.worker.protocol.transfers import Ready
from gradsum.worker.tensors.lanes import Lanes


class _HostRows(NamedTuple):
    """A column in pinned memory: this rank's row, those around it, and the bytes of all."""

    own: Tensor
    before: Tensor
    after: Tensor
    arrays: list[Bytes]


class GpuGather:
    """The pinned memory of one call, with rows of ``row_bytes`` for shards up to ``shard_bytes``.

    Windows alternate between two buffers. The first row of each is for the download, and the others
    are for the upload, so that these two copies need not wait for each other.

    Attributes:
        uploads: The event after each upload so far.
    """

    def __init__(
        self, job: ShardedJob, channel: Channel, lanes: Lanes, row_bytes: int, shard_bytes: int
    ) -> None:
        self.uploads: list[Ready] = []
        self._job = job
        self._channel = channel
        self._lanes = lanes
        self._row_bytes = row_bytes
        count = 2 if shard_bytes > row_bytes else 1
        nbytes = len(channel.column) * row_bytes
        self._buffers = [lanes.allocate_pinned(nbytes) for _ in range(count)]

    def launch_windows(
        self, shard: Tensor, dtype: torch.dtype, windows: list[Window], neighbors: Neighbors
    ) -> None:
        """Exchange a flat ``shard``, which is already in the output, and launch all kernels."""
        channel = self._channel
        lanes = self._lanes
        hosts = self._list_host_rows(windows, shard.dtype)
        # Earlier kernels of the caller may still write the shard, or use the output's memory. The
        # downloads wait for them, and each upload is launched only after a download has ended.
        start = lanes.record_event()
        downloads: list[Ready] = []
        for index, (window, host) in enumerate(zip(windows, hosts, strict=True)):
            for ahead in range(len(downloads), min(index + 2, len(windows))):
                download = partial(copy_rows, hosts[ahead].own, shard[windows[ahead].span])
                downloads.append(lanes.run_download(download, start))
            wait_for_device(self._job, channel, lanes, downloads[index])
            if index >= 2:
                self._wait_for_buffer()
            channel.compare_announcements()
            channel.gather(host.arrays, dtype, shard.nbytes, window.span.start * shard.itemsize)
            self.uploads.append(lanes.run_upload(partial(_upload, window.column, host)))
            lanes.wait_event(self.uploads[-1])
            copy_rows(window.local_column, window.column)
            neighbors.gather_window(window)

    def _wait_for_buffer(self) -> None:
        """Block until the upload of the window before the last has read its buffer."""
        if not self.uploads[-2].done():
            wait_for_device(self._job, self._channel, self._lanes, self.uploads[-2])

    def _list_host_rows(self, windows: list[Window], dtype: torch.dtype) -> list[_HostRows]:
        """Return the pinned rows of each window. Windows of equal length share their views."""
        position = self._channel.index
        hosts: list[_HostRows] = []
        for index, window in enumerate(windows):
            length = window.span.stop - window.span.start
            if index >= 2 and len(hosts[-2].own) == length:
                hosts.append(hosts[-2])
                continue
            buffer = self._buffers[index % 2].view(dtype)
            own = buffer[:length]
            rest = buffer[self._row_bytes // dtype.itemsize :]
            others = view_rows(rest, len(self._channel.counterparts), length)
            arrays = to_arrays(others)
            arrays.insert(position, to_array(own))
            hosts.append(_HostRows(own, others[:position], others[position:], arrays))
        return hosts


def _upload(column: Rows, host: _HostRows) -> None:
    if len(host.before):
        copy_rows(column[: len(host.before)], host.before)
    if len(host.after):
        copy_rows(column[-len(host.after) :], host.after)
