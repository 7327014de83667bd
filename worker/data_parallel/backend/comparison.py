"""``--compare``: times steps on the service and on the script's own backend, and keeps the faster.

Ranks need not agree on steps, only on the all-reduces of each group. They also must not wait for
each other in an asynchronous call. So the first rank that needs a decision makes it, and the others
read it from torch's store:

- A *lease* fixes the path of a number of calls of one group. It usually lasts for a block, so timed
  steps do not use the store. The lease after the verdict has no end.
- The first rank that completes a block starts the next one, or gives the verdict from its times.

On an accelerator, steps are timed by events, which are read only once they have completed.
"""

from __future__ import annotations

import json
import math
import sys
import threading
import time
import uuid
import weakref
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

import torch
from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook

from gradsum.ranges import format_ranges
from gradsum.system.verdict_file import Verdict, write_verdict
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.autograd import is_in_backward
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.data_parallel.backend import comparison_core as core
from gradsum.worker.data_parallel.backend.comparison_core import Path
from gradsum.worker.features.components import Resource
from gradsum.worker.interfaces import Session
from gradsum.worker.steps.optimizer_wrappers import parameters_of
from gradsum.worker.tensors import accelerators

_IDLE_STEPS: Final = 20
"""Steps without an all-reduce of gradients after which the user is told."""

_GRADIENT_SHARE: Final = 0.01
"""Outside of a backward pass, sums of a smaller share of the parameters are taken for metrics."""

_NO_GRADIENTS: Final = (
    "nothing to compare: no gradients have passed through torch.distributed's all-reduce, as those "
    "of DDP and HSDP do. Plain FSDP2 uses its own backend, or that of --collectives, to which "
    "--compare does not apply; attach() and DistributedOptimizer always use the service."
)
_NO_STEPS: Final = "nothing to compare: no step of an uncompiled torch.optim optimizer was seen."


def start_comparison(client: Client) -> None:
    """Start to follow optimizer steps if the job has the setting ``compare``. Idempotent."""
    if client.session.settings.compare and client.features.find(Comparison) is None:
        client.features.keep(Comparison(client.session))


def _agree(store: Any, key: str, proposal: object) -> Any:
    """Return the first proposal that any rank has made for a key, within the store's timeout."""
    if store.add(f"{key}/proposals", 1) == 1:  # not all stores have compare_set
        store.set(key, json.dumps(proposal))
    return json.loads(store.get(key))


def _is_capturing(device: torch.device) -> bool:
    ask = getattr(accelerators.get_module(device.type), "is_current_stream_capturing", None)
    return bool(ask and ask())


class _Moment(NamedTuple):
    """The end of a step on the host and, as an event, on the accelerator."""

    seconds: float
    device: torch.device
    event: Any

    @classmethod
    def record(cls, device: torch.device) -> _Moment:
        event = None
        if accelerators.has_streams(device):
            module = accelerators.get_module(device.type)
            event = module.current_stream(device).record_event(module.Event(enable_timing=True))
        return cls(time.perf_counter(), device, event)

    def measure_until(self, end: _Moment) -> float | None:
        """Return the seconds until ``end``, or None if the device has not got there."""
        if self.event is None:
            return end.seconds - self.seconds
        if not (self.event.query() and end.event.query()):
            return None
        return float(self.event.elapsed_time(end.event)) / 1000


class Comparison(Resource):
    """One rank's side of the comparison. A new default process group starts it again."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._rank, self._size = session.rank, session.size
        self._lock = threading.RLock()  # autograd's threads start all-reduces, too
        self._has_reported = False
        self._reset()
        self._hook = register_optimizer_step_post_hook(self._after_step)
        if self._size == 1:
            self._report("nothing to compare: the job has one rank.")

    def _reset(self) -> None:
        self.schedule = core.Schedule()
        self._store: Any = None
        self._prefix = ""
        self._counter = core.StepCounter()
        self._optimizer: weakref.ref[Optimizer] | None = None
        self._device, self._parameters = torch.device("cpu"), 0
        self._backend = "Gloo"
        self._start: _Moment | None = None
        self._steps, self._elements = 0, 0.0  # since ``_start``
        self._samples: list[tuple[Path, _Moment, _Moment, int]] = []

    def enroll(self, store: Any) -> None:
        """Tell the other ranks that this one compares, before the default group's barrier."""
        store.set(f"compare/rank/{self._rank}", uuid.uuid4().hex)

    def connect(self, store: Any) -> None:
        """Begin the comparison if all ranks have enrolled, after the default group's barrier."""
        self._reset()
        keys = [f"compare/rank/{rank}" for rank in range(self._size)]
        if store.check(keys):  # the store may have the keys of an earlier attempt
            self._prefix = f"compare/{store.get(keys[0]).decode()}"
            self._store = weakref.proxy(store)  # its port is freed with the default group
            return
        first = next(rank for rank, key in enumerate(keys) if store.check([key]))
        self._has_reported = True
        if first == self._rank:
            missing = format_ranges([r for r, key in enumerate(keys) if not store.check([key])])
            _print(f"ignored, since rank {missing} did not get it. Pass it on every machine.")

    def create_route(self, name: str, has_nccl: bool) -> Route | None:
        """Return the route of the group that all its ranks call ``name``, if the job compares."""
        return None if self._store is None or self._size == 1 else Route(self, name, has_nccl)

    def mark_active(self) -> None:
        """Raise if the job has failed, and keep this rank from being shown as stalled."""
        self._session.check()
        if job := getattr(self._session, "job", None):
            job.called = time.monotonic()

    def take_lease(self, group: str, call: int) -> tuple[Path, float]:
        """Return the path of a group's calls from this one on, and for how many calls it holds."""
        with self._lock:
            self._catch_up()
            schedule = self.schedule
            calls = math.inf if schedule.is_decided else schedule.estimate_calls(group)
            key = f"{self._prefix}/{group}/{call}"
            path, calls, block = _agree(
                self._store, key, (schedule.path.value, calls, schedule.block)
            )
            if block > schedule.block:
                self._catch_up()
            return Path(path), calls

    def count_call(self, route: Route, tensors: Sequence[torch.Tensor]) -> None:
        """Record an all-reduce of the current step."""
        with self._lock:
            self.schedule.count_call(route.name, route.path)
            for tensor in tensors:
                if tensor.is_floating_point() and tensor.numel() > 1:
                    self._elements += math.inf if is_in_backward() else tensor.numel()
                    if route.has_nccl and tensor.is_cuda:
                        self._backend = "NCCL"

    def _name_next_block(self) -> str:
        return f"{self._prefix}/block/{self.schedule.block + 1}"

    def _catch_up(self) -> None:
        """Enter the blocks that other ranks have started."""
        while not self.schedule.is_decided and self._store.check([self._name_next_block()]):
            self._advance(*json.loads(self._store.get(self._name_next_block())))

    def _advance(self, path: str, verdict: str) -> None:
        self.schedule.advance(Path(path))
        if verdict:
            self._report(verdict)

    def _after_step(self, optimizer: Optimizer, *_: object) -> None:
        if not torch.compiler.is_dynamo_compiling() and not self.schedule.is_decided:
            self._count_step(optimizer)

    @untraced
    def _count_step(self, optimizer: Optimizer) -> None:
        with self._lock:
            if self.schedule.is_decided or not self._follow(optimizer):
                return
            if _is_capturing(self._device):  # a captured event cannot be read
                return
            self._steps += 1
            if self._elements > self._parameters * _GRADIENT_SHARE:
                self._end_step()
                return
            self._elements = 0
            if self._start is None and self._steps == _IDLE_STEPS and not self._has_reported:
                self._report(_NO_GRADIENTS)

    def _follow(self, optimizer: Optimizer) -> bool:
        """Return whether this optimizer's steps are the ones that are timed."""
        followed = self._optimizer() if self._optimizer else None
        if followed is None or (self._start is None and self._elements):
            self._counter = core.StepCounter()
        if not self._counter.ends_step(id(optimizer)):
            return False
        if optimizer is not followed:
            self._optimizer = weakref.ref(optimizer)
            trained = [p for p in parameters_of(optimizer) if p.requires_grad]
            self._parameters = sum(p.numel() for p in trained)
            self._device = next((p.device for p in trained if not p.is_cpu), torch.device("cpu"))
        return True

    def _end_step(self) -> None:
        """Record a step that has summed gradients, along with the local steps before it."""
        schedule, start, end = self.schedule, self._start, _Moment.record(self._device)
        if schedule.end_step() and start is not None and start.device == end.device:
            self._samples.append((schedule.path, start, end, self._steps))
        self._start, self._steps, self._elements = end, 0, 0
        if schedule.remaining_steps:
            return
        path, verdict = schedule.next_path, ""
        if path is None:
            times = self._read_times()
            if not all(times.values()):  # the device is a whole block behind
                return
            path, verdict = core.choose_path(times), core.describe_verdict(times, self._backend)
        with suppress(RuntimeError, ReferenceError):  # after the last step, the store may be gone
            self._advance(*_agree(self._store, self._name_next_block(), (path.value, verdict)))

    def _read_times(self) -> core.Times:
        times: dict[Path, list[float]] = {path: [] for path in Path}
        for path, start, end, steps in self._samples:
            if (seconds := start.measure_until(end)) is not None:
                times[path].append(seconds / steps)
        return times

    def _report(self, text: str) -> None:
        self._has_reported, schedule = True, self.schedule
        backend = self._backend if schedule.block else ""  # the first block uses the service
        has_switched = schedule.is_decided and schedule.path is Path.BACKEND
        write_verdict(self._session.settings.node, self._rank, Verdict(text, backend, has_switched))
        if self._rank == 0:
            _print(text)

    def close(self) -> None:
        """Report what an unfinished comparison has found."""
        has_begun = self._start is not None or self.schedule.block
        if has_begun and not self.schedule.is_decided:
            with suppress(RuntimeError):  # a failed device must not keep the rank from leaving
                needed = sum(block.steps for block in core.BLOCKS)
                times = core.describe_times(self._read_times(), self._backend)
                self._report(
                    f"the run ended before the {needed} steps of a comparison: {times}. "
                    f"Steps with {self._backend} are not encrypted."
                )
        elif not self._has_reported:
            self._report(_NO_GRADIENTS if self._steps else _NO_STEPS)
        self.abort()

    def abort(self) -> None:
        """Stop following optimizer steps."""
        self._hook.remove()


class Route:
    """Chooses the path of each all-reduce of one process group, equally on all its ranks."""

    def __init__(self, comparison: Comparison, name: str, has_nccl: bool) -> None:
        self._comparison = comparison
        self.name, self.has_nccl = name, has_nccl
        self.path = Path.SERVICE
        self._calls, self._lease_end = 0, 0.0

    def choose_path(self, tensors: Sequence[torch.Tensor]) -> Path:
        """Count an all-reduce that either path can run, and return the one that it takes."""
        self._comparison.mark_active()
        if self._lease_end != math.inf:
            if self._calls == self._lease_end:
                self.path, calls = self._comparison.take_lease(self.name, self._calls)
                self._lease_end += calls
            self._calls += 1
            self._comparison.count_call(self, tensors)
        return self.path


def _print(text: str) -> None:
    """Write a line that the user has asked for, whatever the log level."""
    sys.stderr.write(f"gradsum --compare: {text}\n")
    sys.stderr.flush()
