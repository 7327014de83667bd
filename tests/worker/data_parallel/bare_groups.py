"""Process groups of the backend that belong to no job, and so forward all calls."""

from unittest.mock import Mock

from gradsum.worker.data_parallel.backend.gloo_links import GlooLinks
from gradsum.worker.data_parallel.backend.open_calls import OpenCalls
from gradsum.worker.data_parallel.backend.process_group import GradsumGroup, GroupParts
from gradsum.worker.data_parallel.backend.timeouts import BackendTimeout


def create_bare_group(store, rank, size, timeout, nccl=None, check_job=lambda: None, losses=None):
    links = GlooLinks(store, rank, size, timeout, check_job, has_nccl=nccl is not None)
    calls = OpenCalls(tuple(range(size)), rank, watches_losses=losses is not None)
    timeouts = dict.fromkeys(["cpu", "cuda"], BackendTimeout(links.backend, timeout))
    parts = GroupParts(Mock(), calls, links, timeouts, nccl=nccl, losses=losses)
    return GradsumGroup(store, rank, size, parts)
