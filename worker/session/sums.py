"""Registers a worker's tensors, and starts their sums and broadcasts."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from gradsum.errors import GradsumError, UsageError
from gradsum.proto import control
from gradsum.proto.codings.names import form_of
from gradsum.scheduler.plan import slicing
from gradsum.scheduler.plan.policy import validate_policy
from gradsum.scheduler.plan.table import TensorSpec, require_own_spec
from gradsum.worker.features.local_remedies import advise_local
from gradsum.worker.features.site_limits import require_site_support
from gradsum.worker.interfaces import Wait
from gradsum.worker.network.timeline import make_handle
from gradsum.worker.protocol.events import Abandon
from gradsum.worker.protocol.handle import Handle
from gradsum.worker.protocol.packed_op import PackedOp
from gradsum.worker.protocol.transfers import NO_KEY, Op, Ready, Sink
from gradsum.worker.session.call_rules import CallRules
from gradsum.worker.session.lifetime import Lifetime
from gradsum.worker.session.message_sizes import split_items
from gradsum.worker.session.requests import Requests
from gradsum.worker.session.route_requests import RouteRequests
from gradsum.worker.session.waits import Waits, describe_wait

REGISTER_BATCH: Final = 2_000
"""The tensors in one request, unless they are too long for a control message."""


class Sums:
    """The tensors of a session. See worker/interfaces.py for the methods without a docstring.

    Attributes:
        specs: Each registered tensor and the valid sizes of its pushes, by key.
    """

    def __init__(
        self,
        lifetime: Lifetime,
        requests: Requests,
        rules: CallRules,
        routes: RouteRequests,
        waits: Waits,
        find_group_obstacle: Callable[[], str],
    ) -> None:
        self._lifetime = lifetime
        self._job = lifetime.job
        self._io_thread = lifetime.io_thread
        self._requests = requests
        self._rules = rules
        self._routes = routes
        self._waits = waits
        self._find_group_obstacle = find_group_obstacle
        self._lock = threading.Lock()
        self.specs: dict[int, tuple[TensorSpec, tuple[int, int]]] = {}

    def register(
        self, specs: Sequence[TensorSpec], group: str = "", pool: tuple[str, int] = ("", 0)
    ) -> list[int]:
        """Register tensors with the coordinator and return their keys. Blocks for the reply.

        Raises MismatchError if ranks disagree, or NotBuilt if a policy is unsupported.
        """
        self._lifetime.check()
        relayed = self._io_thread.relayed
        may_group = relayed and not self._find_group_obstacle()
        for spec in specs:
            require_valid(spec, relayed, self._lifetime.settings.site, may_group=may_group)
        keys: list[int] = []
        starts = range(0, max(len(specs), 1), REGISTER_BATCH)
        batches = (tuple(specs[start : start + REGISTER_BATCH]) for start in starts)
        parts = [part for batch in batches for part in split_items(batch)]
        for number, part in enumerate(parts, 1):
            message = control.Register(0, group, part, number == len(parts), pool)
            keys += self._requests.call(message, f"registering {len(part)} tensors")
        if not self._rules.joined:
            self._routes.prepare_for(specs)
        with self._lock:
            for key, spec in zip(keys, specs, strict=True):
                self.specs[key] = spec, (spec.nbytes, spec.held)
        return keys

    def submit(
        self,
        key: int,
        version: int,
        source: memoryview | None,
        sink: Sink | None,
        priority: int = 0,
        ready: Ready | None = None,
    ) -> Handle:
        """Start an asynchronous sum or broadcast of a tensor and return its handle.

        ``source`` must stay valid and unchanged until the handle is done. Raises UsageError if its
        size differs from the registered one.
        """
        spec, sizes = self.specs[key]
        if source is not None and source.nbytes not in sizes:
            raise UsageError(
                f"the pushed buffer has the wrong size for tensor {spec.name!r}: {source.nbytes} "
                f"bytes given, {spec.nbytes} registered",
                tensor=spec.name,
            )
        self._waits.pushed[key] = version
        return self._start(Op(key, spec.name, version, source, sink, priority, None, ready), spec)

    def submit_packed(
        self,
        tensors: tuple[slicing.UnitMember, ...],
        pushed: int,
        version: int,
        source: memoryview | None,
        sink: Sink | None,
        priority: int = 0,
        ready: Ready | None = None,
    ) -> Handle:
        if self._job.refusals:  # the I/O thread checks only the first name
            for tensor in tensors:
                if error := self._job.refused(self.specs[tensor.key][0].name):
                    raise error.renew()
        spec, _ = self.specs[tensors[0].key]
        op = PackedOp(tensors, pushed, spec.name, version, source, sink, priority, ready)
        self._waits.packed[op.key] = version, tensors
        return self._start(op, spec)

    def _start(self, op: Op, spec: TensorSpec) -> Handle:
        """Pass an operation to the I/O thread and return its handle. Raise if it is not allowed."""
        self._lifetime.check()
        self._rules.require_may_submit(spec)
        op.is_strict = _is_torch_deterministic()
        job = self._job
        timeout = self._lifetime.settings.stall_timeout
        handle = op.handle = make_handle(op, timeout, self._lifetime.timeline, job.waited)
        job.called = time.monotonic()
        self._io_thread.submit(op)
        if job.failure is not None:  # the I/O thread may have exited before seeing this handle
            handle.finish(job.failure)
        return handle

    def abandon(self, prefixes: tuple[str, ...], error: GradsumError) -> None:
        """Fail the pending and later sums whose names have one of these prefixes."""
        if not self._lifetime.is_open or self._job.failure is not None:
            return
        self._io_thread.post(partial(self._io_thread.server_io.abandon, Abandon(prefixes, error)))
        self._io_thread.withdraw_from_fence()
        limit = self._lifetime.settings.shutdown_timeout
        with suppress(GradsumError):  # the job has ended, and with it these sums
            self._lifetime.wait_until(lambda core: True, limit, "abandoning sums")
            self._io_thread.completions.drain(limit)

    def excuse_lost_pushes(self, key: int) -> None:
        if (core := self._io_thread.core) is not None:
            core.audit.excused.add(key)

    def find_wait(self, threads: Sequence[int]) -> Wait | None:
        for thread in threads:
            if wait := self._waits.requests.get(thread):
                return wait
            if (op := self._job.waited.blocked.get(thread)) is not None and op.key != NO_KEY:
                return describe_wait(op, self.specs[op.key][0], self._job.ranks)
        return None


def require_valid(
    spec: TensorSpec, relayed: bool, site: str | None = None, *, may_group: bool = True
) -> None:
    """Validate a tensor before registration.

    Raise NotBuilt for an unsupported policy, and UsageError for an invalid name or shape or for a
    tensor that cannot be used with relays or in a site. ``may_group`` tells whether the job would
    accept ``GRADSUM_LOCAL=group`` in place of its relays.
    """
    validate_policy(spec.policy, spec.name)
    require_own_spec(spec)
    if site:
        require_site_support(spec, site)
    form = form_of(spec.wire)
    if form is None or not relayed:
        return
    if form.feedback or form.momentum:
        raise UsageError(
            f"tensor {spec.name!r}: compression {spec.wire.rpartition('/')[0]!r} keeps state on "
            "each rank, but relays sum the ranks of each machine first",
            tensor=spec.name,
            hint=advise_local("group" if may_group else "off"),
        )


def _is_torch_deterministic() -> bool:
    """Return whether the script has asked torch for reproducible results. It may not use torch."""
    torch = sys.modules.get("torch")
    return torch is not None and torch.are_deterministic_algorithms_enabled()
