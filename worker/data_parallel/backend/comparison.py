"""``--compare``: times steps on the service and on the script's own backend, and keeps the faster.

``--compare-all`` also moves the gathers and reduce-scatters of ``--collectives`` between the two;
see compared_shards.py.

Ranks need not agree on steps, only on each sequence of calls, which has a ``Route``. They also must
not wait for each other in an asynchronous call. So the first rank that needs a decision makes it,
and the others read it from torch's store:

- A *lease* fixes the path of a number of calls of one route. It usually lasts for a block, so timed
  steps do not use the store. The lease after the verdict has no end.
- The first rank that completes a block starts the next one, or gives the verdict from its times.

On an accelerator, steps are timed by events, which are read only once they have completed.

If the backend wins ``--compare-all``, the gather cache is freed, and so are the pinned memory and
the NCCL communicators of gradsum's gathers and reduce-scatters.
"""

from __future__ import annotations

import json
import math
import sys
import threading
import time
import uuid
import weakref
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

import torch
from torch.optim.optimizer import Optimizer

from gradsum.ranges import format_ranges
from gradsum.system.summary_notes import Verdict, write_verdict
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.autograd import is_in_backward
from gradsum.worker.data_parallel.backend import comparison_core as core
from gradsum.worker.data_parallel.backend.comparison_core import Path
from gradsum.worker.data_parallel.backend.same_choices import agree_on
from gradsum.worker.data_parallel.backend.step_hook import step_hook
from gradsum.worker.features.components import Resource
from gradsum.worker.interfaces import Session
from gradsum.worker.steps.optimizer_wrappers import parameters_of
from gradsum.worker.steps.traffic import traffic
from gradsum.worker.tensors import accelerators

_IDLE_STEPS: Final = 20
"""Steps without an all-reduce of gradients after which the user is told."""

_GRADIENT_SHARE: Final = 0.01
"""Outside of a backward pass, sums of a smaller share of the parameters are taken for metrics."""

_NO_GRADIENTS: Final = (
    "nothing to compare: no gradients have passed through torch.distributed's all-reduce, as those "
    "of DDP and HSDP do. For the shards of FSDP and ZeRO on several machines, pass "
    "--compare-all; attach() and DistributedOptimizer always use the service."
)
_NO_SHARDS: Final = (
    "nothing to compare: no gradients have passed through torch.distributed's all-reduce, and "
    "gradsum has carried no shards between machines (see docs/sharded.md); attach() and "
    "DistributedOptimizer always use the service."
)
_KEPT_SHARDS: Final = (
    " The shards of FSDP or ZeRO stayed with gradsum in all steps; --compare-all compares them too."
)
_LARGE_SHARE: Final = 0.1  # of the elements in all compared calls
_NO_STEPS: Final = "nothing to compare: no step of an uncompiled torch.optim optimizer was seen."


def start_comparison(client: Client) -> None:
    """Start to follow optimizer steps if the job has ``compare`` or ``compare_all``. Idempotent."""
    if client.session.settings.compares_times and client.features.find(Comparison) is None:
        client.features.keep(Comparison(client.session))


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
    """One rank's side of the comparison. A new default process group starts it again.

    Attributes:
        covers_shards: Whether the calls that ``collectives`` carries change paths too.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self._rank, self._size = session.rank, session.size
        self._lock = threading.RLock()  # autograd's threads start all-reduces, too
        self._has_reported = False
        self._flag = "--compare-all" if session.settings.compare_all else "--compare"
        self._wants_shards = session.settings.compare_all and session.settings.carries_shards
        self._reset()
        step_hook.add_listener(self._after_step)
        if self._size == 1:
            self._report("nothing to compare: the job has one rank.")

    def _reset(self) -> None:
        self.covers_shards = False
        self.schedule = core.Schedule()
        self._holders: weakref.WeakSet[Route] = weakref.WeakSet()
        self._carried = traffic.carried  # before this comparison
        self._moved: Counter[bool] = Counter()  # elements, by whether they were shards
        self._first_parameter = 0  # its ID, in the last step that summed gradients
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
        if self._wants_shards:
            store.set(f"compare/shards/{self._rank}", "")

    def connect(self, store: Any) -> None:
        """Begin the comparison if all ranks have enrolled, after the default group's barrier."""
        self._reset()
        if not self._require_all_ranks(store, "compare/rank", "ignored"):
            self._has_reported = True
            return
        # The store may have the keys of an earlier attempt.
        self._prefix = f"compare/{store.get('compare/rank/0').decode()}"
        self._store = weakref.proxy(store)  # its port is freed with the default group
        if self._wants_shards:
            effect = "only all-reduces are compared"
            self.covers_shards = self._require_all_ranks(store, "compare/shards", effect)
            self.schedule = core.Schedule(covers_shards=self.covers_shards)

    def _require_all_ranks(self, store: Any, prefix: str, effect: str) -> bool:
        """Return whether all ranks have enrolled. If not, the first that has says so."""
        keys = [f"{prefix}/{rank}" for rank in range(self._size)]
        if store.check(keys):
            return True
        first = next(rank for rank, key in enumerate(keys) if store.check([key]))
        if first == self._rank:
            missing = format_ranges([r for r, key in enumerate(keys) if not store.check([key])])
            self._print(f"{effect}, since rank {missing} did not get it. Pass it on every machine.")
        return False

    def create_route(self, name: str, has_nccl: bool) -> Route | None:
        """Return the route of the group that all its ranks call ``name``, if the job compares."""
        return None if self._store is None or self._size == 1 else Route(self, name, has_nccl)

    def mark_active(self) -> None:
        """Raise if the job has failed, and keep this rank from being shown as stalled."""
        self._session.check()
        self._session.mark_active()

    def take_lease(self, group: str, call: int) -> tuple[Path, float]:
        """Return the path of a group's calls from this one on, and for how many calls it holds."""
        with self._lock:
            self._catch_up()
            schedule = self.schedule
            calls = math.inf if schedule.is_decided else schedule.estimate_calls(group)
            key = f"{self._prefix}/{group}/{call}"
            path, calls, block = agree_on(
                self._store, key, (schedule.path.value, calls, schedule.block)
            )
            if block > schedule.block:
                self._catch_up()
            return Path(path), calls

    def count_call(self, route: Route, tensors: Sequence[torch.Tensor]) -> None:
        """Record a call of the current step."""
        with self._lock:
            self.schedule.count_call(route.name, route.path)
            has_shards = route.release is not None  # quantized weights are gathered as integers
            if has_shards and route.path is Path.SERVICE:
                self._holders.add(route)
            for tensor in tensors:
                self._moved[has_shards] += tensor.numel()
                if has_shards or (tensor.is_floating_point() and tensor.numel() > 1):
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

    def _after_step(self, optimizer: Optimizer) -> None:
        if not self.schedule.is_decided:
            self._count_step(optimizer)
        if self.schedule.is_decided and self.schedule.path is Path.BACKEND and self._holders:
            self._release_routes()

    def _release_routes(self) -> None:
        """Free what the exchange holds for the routes that will never use it again."""
        if _is_capturing(self._device):
            return
        with self._lock:
            routes = list(self._holders)
        for route in routes:
            if route.release is not None and route.has_left_service():
                with self._lock:
                    self._holders.discard(route)
                route.release()

    def _count_step(self, optimizer: Optimizer) -> None:
        with self._lock:
            if self.schedule.is_decided or not self._follow(optimizer):
                return
            if _is_capturing(self._device):  # a captured event cannot be read
                return
            first_parameter = id(next(parameters_of(optimizer), None))
            if self._elements > self._parameters * _GRADIENT_SHARE:
                self._steps += 1
                self._first_parameter = first_parameter
                self._end_step()
                return
            self._elements = 0
            # DeepSpeed calls step() once for each part of the parameters. Only a call that updates
            # the same part again is a local step.
            if self._start is None or first_parameter == self._first_parameter:
                self._steps += 1
            if self._start is None and self._steps == _IDLE_STEPS and not self._has_reported:
                self._report_no_gradients()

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
            path = core.choose_path(times)
            verdict = core.describe_verdict(times, self._backend, is_mixed=self._has_both_kinds())
            verdict += self._describe_kept_shards()
        with suppress(RuntimeError, ReferenceError):  # after the last step, the store may be gone
            self._advance(*agree_on(self._store, self._name_next_block(), (path.value, verdict)))

    def _read_times(self) -> core.Times:
        times: dict[Path, list[float]] = {path: [] for path in Path}
        for path, start, end, steps in self._samples:
            if (seconds := start.measure_until(end)) is not None:
                times[path].append(seconds / steps)
        return times

    def _has_both_kinds(self) -> bool:
        least = min(self._moved[True], self._moved[False])
        return least > _LARGE_SHARE * self._moved.total()

    def _describe_kept_shards(self) -> str:
        return _KEPT_SHARDS if traffic.carried > self._carried and not self.covers_shards else ""

    def _report_no_gradients(self) -> None:
        self._report(_NO_SHARDS if self.covers_shards else _NO_GRADIENTS)

    def _report(self, text: str) -> None:
        self._has_reported, schedule = True, self.schedule
        backend = self._backend if schedule.block else ""  # the first block uses the service
        has_switched = schedule.is_decided and schedule.path is Path.BACKEND
        verdict = Verdict(text, backend, has_switched, self._flag)
        write_verdict(self._session.settings.node, self._rank, verdict)
        if self._rank == 0:
            self._print(text)

    def _print(self, text: str) -> None:
        """Write a line that the user has asked for, whatever the log level."""
        sys.stderr.write(f"gradsum {self._flag}: {text}\n")
        sys.stderr.flush()

    def close(self) -> None:
        """Report what an unfinished comparison has found."""
        has_begun = self._start is not None or self.schedule.block
        if has_begun and not self.schedule.is_decided:
            with suppress(RuntimeError):  # a failed device must not keep the rank from leaving
                needed = self.schedule.total_steps
                times = core.describe_times(self._read_times(), self._backend)
                self._report(
                    f"the run ended before the {needed} steps of a comparison: {times}. "
                    f"Steps with {self._backend} are not encrypted.{self._describe_kept_shards()}"
                )
        elif not self._has_reported and self._steps:
            self._report_no_gradients()
        elif not self._has_reported:
            self._report(_NO_STEPS)
        self.abort()

    def abort(self) -> None:
        """Stop following optimizer steps."""
        step_hook.remove_listener(self._after_step)


class Route:
    """Chooses the path of each call in a sequence that is the same on all ranks of a group.

    A group has one route for its all-reduces, and branches of it for its shards.

    Attributes:
        release: Frees what the exchange holds for a route of shards. None for all-reduces.
    """

    def __init__(self, comparison: Comparison, name: str, has_nccl: bool) -> None:
        self._comparison = comparison
        self.name, self.has_nccl = name, has_nccl
        self.path = Path.SERVICE
        self.release: Callable[[], None] | None = None
        self._calls, self._lease_end = 0, 0.0
        self._lock = threading.RLock()  # another thread may step an optimizer

    @property
    def covers_shards(self) -> bool:
        """Whether the group's gathers and reduce-scatters are compared too."""
        return self._comparison.covers_shards

    def create_branch(self, name: str, release: Callable[[], None]) -> Route:
        """Return the route for a sequence of the group's gathers and reduce-scatters."""
        branch = Route(self._comparison, f"{self.name} {name}", self.has_nccl)
        branch.release = release
        return branch

    def choose_path(self, tensors: Sequence[torch.Tensor]) -> Path:
        """Count a call that either path can run, and return the one that it takes."""
        self._comparison.mark_active()
        with self._lock:
            if self._lease_end != math.inf:
                self._renew_lease()
                self._calls += 1
                self._comparison.count_call(self, tensors)
            return self.path

    def has_left_service(self) -> bool:
        """Return whether all ranks agree that the backend runs all further calls."""
        with self._lock:
            with suppress(
                RuntimeError, ReferenceError
            ):  # after the last step, the store may be gone
                self._renew_lease()
            return self.path is Path.BACKEND and self._lease_end == math.inf

    def _renew_lease(self) -> None:
        if self._calls == self._lease_end:
            self.path, calls = self._comparison.take_lease(self.name, self._calls)
            self._lease_end += calls
