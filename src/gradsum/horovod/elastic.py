"""``hvd.elastic``: Horovod's states, sampler and decorator for jobs whose ranks change."""

from __future__ import annotations

from gradsum.worker.horovod.elastic import ElasticSampler, ObjectState, TorchState, run
from gradsum.worker.horovod.errors import HostsUpdatedInterrupt

__all__ = ["ElasticSampler", "HostsUpdatedInterrupt", "ObjectState", "TorchState", "run"]
