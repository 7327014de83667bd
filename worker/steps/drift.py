"""Reports fingerprints of the parameters that should be equal on several ranks.

The coordinator compares them, so no rank waits for another. A front end keeps a DriftCheck, and
tells it where each of its synchronized steps begins and ends.

- Fingerprints are compared only at the same *clock*: a count of the front end's collective
  operations, which ranks agree on even if they have taken different numbers of steps.
- They are taken when a step begins. By then all optimizers have finished the previous one, and
  weights that were swapped for an evaluation are back.
- With ``drift="auto"``, those of summed parameters (summed.py) carry a measure, by which the
  coordinator tells drift from rounding. Such a difference is certain if it is found at an
  optimizer's step. The step of a DDP or FSDP2 model begins earlier, when each rank may have added
  its own noise to the weights, so its summed parameters are read right after their update instead.
- A step reads one section of a large parameter, since it may itself use only a few rows. The
  comparison continues in the next steps until it has covered all sections.
- The last ones are taken when the process leaves the job, or when the front end is freed. They say
  what was written since the last step, since rank 0 may have loaded other weights to save them.
- A parameter that one rank leaves out, or has in another shape or dtype, is not compared there.
"""

from __future__ import annotations

import contextlib
import copy
import sys
import threading
import weakref
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import torch
from torch.nn.parameter import is_lazy
from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook

from gradsum.proto.control import Fingerprints
from gradsum.proto.limits import MAX_NAME
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.ddp import is_ignored_by_ddp
from gradsum.worker.compat.modules import plain_name
from gradsum.worker.compat.tensors import get_version
from gradsum.worker.features.components import LocalStepper, Resource
from gradsum.worker.polling import poll
from gradsum.worker.steps.measures import Measures
from gradsum.worker.steps.optimizer_wrappers import parameters_of
from gradsum.worker.steps.summed import Replicas, find_own, find_summed
from gradsum.worker.steps.weights import WriteProbe, to_local
from gradsum.worker.tensors import accelerators
from gradsum.worker.tensors.anchors import list_tables
from gradsum.worker.tensors.bulk import defer_collection
from gradsum.worker.tensors.checksums import (
    CPU_SECTION,
    Checksums,
    can_checksum,
    count_sections,
    select_section,
)
from gradsum.worker.tensors.holders import Holders, Named, find_holders

MAX_INTERVAL: Final = 1024
"""Maximum number of steps between two comparisons."""


class _Sample(NamedTuple):
    """Fingerprints whose checksums a device may still be computing."""

    parameters: list[tuple[str, str, int]]  # name, part and writes
    checksums: Checksums  # one more at the end, if it says whether the weights were overwritten
    sections: int  # of the largest parameter
    measures: Measures  # of the summed parameters


@dataclass
class _Updates:
    """A comparison of the parameters that optimizers have just updated."""

    covered: int = 0  # the steps that it has taken
    sections: int = 0  # the steps that it needs
    taken: set[int] = field(default_factory=set)  # the parameters of this step, by ID
    seen: weakref.WeakSet[Optimizer] = field(default_factory=weakref.WeakSet)


class _Reporter(Resource):
    """Sends the fingerprints of all checks of one job, once they have reached the host."""

    def __init__(self, client: Client) -> None:
        self.client = weakref.ref(client)
        """Not kept by the checks: the collector clears the weak references in what it frees."""
        self.checks: weakref.WeakSet[DriftCheck] = weakref.WeakSet()
        self.models: weakref.WeakKeyDictionary[torch.nn.Module, str] = weakref.WeakKeyDictionary()
        """The name of each model's first check, so that all its checks give one warning."""
        self.probes: weakref.WeakValueDictionary[str, WriteProbe] = weakref.WeakValueDictionary()
        self.followers: weakref.WeakValueDictionary[int, DriftCheck] = weakref.WeakValueDictionary()
        """The checks that read their summed parameters after an optimizer's step, by ID."""
        self.started = 0
        """The number of checks that have begun a step."""
        self.queue: deque[tuple[str, str, int, _Sample]] = deque()  # point, model and step
        self.session = client.session
        self._summed: set[int] | None = None
        settings = client.session.settings
        self._fatal = settings.drift == "error" or settings.strict
        self._timeout = settings.shutdown_timeout
        self._hook = register_optimizer_step_post_hook(self._after_update)

    def find_summed(self) -> set[int]:
        """Return the IDs of the parameters that get a measure. They are found once for a step."""
        if self._summed is None:
            client = self.client()
            is_judged = self.session.settings.drift == "auto"
            self._summed = find_summed(client) if client and is_judged else set()
        return self._summed

    def _after_update(self, optimizer: Optimizer, *_: object) -> None:
        if torch.compiler.is_dynamo_compiling():
            return
        self._summed = None
        for reference in self.probes.valuerefs():
            if (probe := reference()) is not None:
                probe.mark()
        for follower in self.followers.valuerefs():
            if (check := follower()) is not None:
                check.inspect_update(optimizer)

    def send(self) -> None:
        """Send the queued fingerprints that are ready."""
        while True:
            try:
                point, model, step, sample = entry = self.queue.popleft()
            except IndexError:  # autograd's threads send, too
                return
            if not (sample.checksums.done() and sample.measures.done()):
                self.queue.appendleft(entry)
                return
            totals = sample.checksums.read()
            loaded = totals.pop() if len(totals) > len(sample.parameters) else 0
            texts = {index: each.encode() for index, each in sample.measures.read().items()}
            prints = tuple(
                (name, part + texts.get(index, ""), totals[index], writes + loaded)
                for index, (name, part, writes) in enumerate(sample.parameters)
            )
            if prints:
                message = Fingerprints(point, model, step, self._fatal, prints)
                self.session.report_fingerprints(message)

    def close(self) -> None:
        """Send the last fingerprints, before the process leaves the job."""
        with contextlib.suppress(RuntimeError):  # a failed device must not keep it from leaving
            for check in list(self.checks):
                check.finish()
            for _ in poll(self._timeout):  # the device may wait for a lost rank
                self.send()
                if not self.queue:
                    break
        self.abort()

    def abort(self) -> None:
        """Stop all checks."""
        for check in list(self.checks):
            check.cancel()
        self.queue.clear()
        self._hook.remove()


def is_enabled(client: Client) -> bool:
    """Return whether this job compares its replicas."""
    session = client.session
    is_shared = session.size > 1 or session.elastic
    return is_shared and session.settings.drift != "off" and session.has_coordinator


class DriftCheck:
    """Has the replicas of a model compared at growing intervals, and at the end.

    Args:
        name: Identifies the check on all ranks that hold replicas.
        model: The module whose parameters are compared. It is referenced weakly.
        parameters: Returns further parameters with their names.
        trainable_only: Whether to leave out the frozen parameters of ``model``.
        pending: Returns the parameters whose update is delayed, which are left out.
        subject: Checks with the same subject give one warning. Defaults to one for each model.
    """

    _reporter: _Reporter | None = None

    def __init__(
        self,
        client: Client,
        name: str,
        model: torch.nn.Module | None = None,
        parameters: Callable[[], Named] = list,
        *,
        trainable_only: bool = False,
        pending: Callable[[], Iterable[torch.Tensor]] = list,
        subject: str = "",
    ) -> None:
        self._name, self._subject = name, subject or name
        self._model = None if model is None else weakref.ref(model)
        self._parameters, self._pending = parameters, pending
        self._trainable_only = trainable_only
        self._clock = self._step = self._steps = 0
        self._started = 0  # the reporter's count at the last step
        self._due = self._keeps_sample = False
        self._first_section = 0  # of the current comparison
        self._covered = self._sections = 0  # the steps that it has taken, and that it needs
        self._sample: _Sample | None = None
        self._trained: Named = []  # kept for the last comparison, which the model may not live to
        self._holders: dict[int, Holders | None] = {}  # by ID; their records die with the model
        self._versions: list[int] = []
        self._listed: Named | None = None  # the trainable parameters when the sample was taken
        self._probe: WriteProbe | None = None
        self._follows_optimizers = False
        self._measured: set[int] = set()  # IDs, for the last comparison, when no front end is left
        self._updates: _Updates | None = None
        self._updated: set[int] = set()  # the IDs of the parameters that this comparison has read
        if is_enabled(client):
            reporter = client.features.find(_Reporter) or client.features.keep(_Reporter(client))
            self._reporter = reporter
            reporter.checks.add(self)
            if model is not None:
                self._subject = reporter.models.setdefault(model, self._subject)

    @property
    def model(self) -> torch.nn.Module | None:
        """The module whose parameters are compared, if it is known and alive."""
        return None if self._model is None else self._model()

    def follow_optimizers(self) -> None:
        """Read the summed parameters after their update, since a step begins before its passes."""
        self._follows_optimizers = True
        if self._reporter is not None:
            self._reporter.followers[id(self)] = self

    def begin_step(self, *, accumulates: bool = False) -> None:
        """Take the fingerprints if a comparison is due. A rank may call this alone, or repeatedly.

        With ``accumulates``, the coming backward pass stays local, and the fingerprints are kept
        for the next one: sharpness-aware training perturbs each rank's weights in between.
        """
        if (reporter := self._reporter) is None:
            return
        if not self._started:
            self._started = reporter.started = reporter.started + 1
        if (self._due or self._covered < self._sections) and not self._keeps_sample:
            with defer_collection(len(self._trained)):
                named = self._list_parameters()
                if self._due:
                    self._listed = _select_trainable(named)
                else:  # a DTensor counts as a whole here
                    named = [(n, p) for n, p in named if p.numel() * p.element_size() > CPU_SECTION]
                self._sample = self._take_sample(
                    reporter,
                    [(name, p) for name, p in named if id(p) not in self._updated],
                    covered=self._covered,
                    is_settled=not self._follows_optimizers,
                )
        self._keeps_sample = accumulates

    def end_step(self, clock: int, step: int) -> None:
        """Record a step that all replicas take, and send the fingerprints of its beginning.

        Args:
            clock: A growing number that all ranks pass for this step, and for no other.
            step: The step's number in messages.
        """
        if (reporter := self._reporter) is None or clock <= self._clock:
            return
        if self._sample is not None:
            reporter.queue.append(
                (f"{self._name} {clock}", self._subject, self._step, self._sample)
            )
            self._covered, self._sections = self._covered + 1, self._sample.sections
        if self._listed is not None:
            self._hold(reporter, self._listed)
        elif not self._steps:
            self._hold(reporter, _select_trainable(self._list_parameters()))
        self._due = self._is_due(clock)
        if self._due:  # about the step's number, so an unfinished comparison is continued
            self._first_section, self._covered = clock // (clock - self._clock) - 1, 0
            self._updates = _Updates() if self._follows_optimizers else None
            self._updated = set()
        elif (updates := self._updates) is not None and updates.taken:
            is_complete = updates.covered + 1 >= updates.sections
            self._updates = None if is_complete else _Updates(updates.covered + 1)
        self._sample = self._listed = None
        self._keeps_sample, self._started = False, reporter.started
        self._clock, self._step, self._steps = clock, step, self._steps + 1
        self._versions = [get_version(parameter) for _, parameter in self._trained]
        if reporter.queue:
            reporter.send()

    def inspect_update(self, optimizer: Optimizer) -> None:
        """Send fingerprints of the summed parameters that an optimizer has updated, if due."""
        if (reporter := self._reporter) is None:
            return
        if self._keeps_sample:
            self._note_local_step(reporter, optimizer)
            return
        if (updates := self._updates) is None or optimizer in updates.seen:
            return
        updates.seen.add(optimizer)
        if not (summed := reporter.find_summed()):
            self._updates = None
            return
        with defer_collection(len(self._trained)):
            wanted = summed.intersection(map(id, parameters_of(optimizer))) - updates.taken
            # A script that divides the updates among its ranks drops the others' gradients.
            named = [
                (name, p)
                for name, p in self._list_parameters()
                if id(p) in wanted and p.grad is not None
            ]
            sample = self._take_sample(reporter, named, covered=updates.covered, is_settled=True)
        updates.taken.update(id(p) for _, p in named)
        updates.sections = max(updates.sections, sample.sections)
        self._updated |= updates.taken
        if sample.parameters:
            point = f"{self._name} {self._clock} updated"
            reporter.queue.append((point, self._subject, self._step, sample))
            reporter.send()

    def _note_local_step(self, reporter: _Reporter, optimizer: Optimizer) -> None:
        """Record a step inside ``no_sync()``, after which the replicas differ on purpose."""
        firsts = [p for group in optimizer.param_groups for p in group["params"][:1]]
        if any(id(p) in self._holders for p in firsts):
            if (client := reporter.client()) is not None and (model := self.model) is not None:
                client.features.get(Replicas).stepped_locally.add(model)

    def _hold(self, reporter: _Reporter, trained: Named) -> None:
        """Keep the trainable parameters for the last comparison."""
        self._trained = trained
        tensors = [parameter for _, parameter in trained]
        self._holders = dict(zip(map(id, tensors), find_holders(tensors), strict=True))
        if self._model is not None and trained:
            used = [p for _, p in trained if p.grad is not None] or [trained[-1][1]]
            reporter.probes[self._name] = self._probe = WriteProbe(used[-1])

    def _count_writes(self) -> dict[int, int]:
        """Return how often each trainable parameter was written since the last step, by ID."""
        pairs = zip(self._trained, self._versions, strict=True)
        return {id(p): get_version(p) - version for (_, p), version in pairs}

    def compare_now(self, clock: int, step: int, *, always: bool = False) -> None:
        """Send fingerprints if they are due, for replicas that are only equal at such points.

        Args:
            clock: See ``end_step``.
            step: The number of the last step, for messages.
            always: Whether to send them in any case, since this may be the last such point.
        """
        if (reporter := self._reporter) is None:
            return
        if not self._started:
            self._started = reporter.started = reporter.started + 1
        if always or self._is_due(clock):
            sample = self._take_sample(reporter, self._list_parameters())
            reporter.queue.append((f"{self._name} {clock}", self._subject, step, sample))
        self._clock = clock
        reporter.send()

    def finish(self) -> None:
        """Queue the last fingerprints, unless another front end has taken over the training."""
        reporter = self._reporter
        if reporter is not None and self._steps and self._started == reporter.started:
            # Frozen weights are left out: merging adapters writes them through ``.data``.
            is_freed = self._model is not None and self._model() is None
            with defer_collection(len(self._trained)):
                current = [] if is_freed else _select_trainable(self._list_parameters())
                named = list({id(p): (name, p) for name, p in (*self._trained, *current)}.values())
                probes = [self._probe.detect_change()] if self._probe else []
                sample = self._take_sample(reporter, named, self._count_writes(), probes)
            point = f"{self._name} {self._clock} end"
            if self._reporter is not None:  # a garbage collection may have canceled it meanwhile
                reporter.queue.append((point, self._subject, self._step, sample))
        self.cancel()

    def cancel(self) -> None:
        """Stop comparing, and release the parameters."""
        self._reporter = self._sample = self._listed = self._probe = None
        self._trained, self._versions, self._holders = [], [], {}

    def __del__(
        self, suppress: Any = contextlib.suppress, is_finalizing: Any = sys.is_finalizing
    ) -> None:
        if is_finalizing():  # torch no longer counts references, and aborts on a temporary's view
            return
        # gradsum's own threads must not wait for a device, which may be waiting for their sums.
        with suppress(Exception):  # any thread may get here, even after globals are gone
            is_own_thread = threading.current_thread().name.startswith("gradsum-")
            if self._reporter and (not is_own_thread or all(p.is_cpu for _, p in self._trained)):
                # This thread's streams may not be those that write the parameters, or free them.
                devices = {p.device for _, p in self._trained if accelerators.has_streams(p.device)}
                for device in devices:
                    accelerators.synchronize_device(device)
                probe = copy.copy(self._probe)  # keeps its values allocated while they are read
                self.finish()
                for device in devices:
                    accelerators.synchronize_device(device)
                del probe

    def _is_due(self, clock: int) -> bool:
        """Return whether the clock has passed a power of two or, later, a fixed interval."""
        last = self._clock
        interval = MAX_INTERVAL << (clock - last >> 1).bit_length()  # it may tick for each bucket
        return clock.bit_length() > last.bit_length() or clock // interval > last // interval

    def _list_parameters(self) -> Named:
        """Return the parameters, without those that the model declares to be each rank's own."""
        model = self.model
        named: Named = [] if model is None else list(model.named_parameters())
        left_out = set() if model is None else find_own(model)
        by_id = {id(p): (name, p) for name, p in self._parameters()}
        for name, parameter in _select_trainable(named) if self._trainable_only else named:
            by_id[id(parameter)] = plain_name(name), parameter
        return [(n, p) for n, p in by_id.values() if id(p) not in left_out and not is_lazy(p)]

    def _take_sample(
        self,
        reporter: _Reporter,
        named: Named,
        writes: dict[int, int] | None = None,
        probes: Iterable[torch.Tensor] = (),
        *,
        covered: int | None = None,
        is_settled: bool = False,
    ) -> _Sample:
        """Read whole parameters or, after ``covered`` steps of a comparison, their next section."""
        client = reporter.client()
        parameters = []
        tensors: list[torch.Tensor] = []
        measured = {}
        summed = reporter.find_summed() if writes is None else self._measured
        skipped = {id(table.anchor) for table in list_tables()} | set(map(id, self._pending()))
        for steps in client.features.select(LocalStepper) if client else ():
            if steps.drift is not self:
                skipped.update(map(id, steps.parameters.values()))
        rank = client.session.rank if client else -1
        counts: dict[tuple[str, str], int] = {}
        most = 0
        for (name, p), recorded in zip(named, find_holders(p for _, p in named), strict=True):
            holders = recorded or self._holders.get(id(p))
            if id(p) in skipped or is_ignored_by_ddp(p):
                continue
            if not is_replica(holders, rank):
                continue
            if can_checksum(local := to_local(p)):
                label = holders.label if holders else name
                part = describe_part(name, p, local, holders)
                if covered is not None:
                    sections = count_sections(local)
                    most = max(most, sections)
                    if sections <= covered:
                        continue
                    if sections > 1:
                        index = (self._first_section + covered) % sections
                        local = select_section(local, index, sections)
                        part += f" {index}/{sections}"
                written = writes.get(id(p), 0) if writes else 0
                counts[label, part] = count = counts.get((label, part), 0) + 1  # several models
                parameters.append((label[-MAX_NAME:], f"{part} #{count}", written))
                if id(p) in summed:
                    measured[len(tensors)] = local
                    self._measured.add(id(p))
                tensors.append(local)
        measures = Measures(reporter.session, measured, is_settled=is_settled)
        return _Sample(parameters, Checksums([*tensors, *probes]), most, measures)


def is_replica(holders: Holders | None, rank: int) -> bool:
    """Return whether this rank and another one hold a tensor."""
    return holders is None or (rank in holders.ranks and len(holders.ranks) > 1)


def _select_trainable(named: Named) -> Named:
    return [(name, p) for name, p in named if p.requires_grad and not p.is_inference()]


def describe_part(name: str, parameter: Any, local: torch.Tensor, holders: Holders | None) -> str:
    """Return what replicas have in common: type, shape and the part of the whole tensor."""
    part = f"{local.device.type} {local.dtype} {list(local.shape)}"
    if holders:
        part += f" {hash(holders.ranks)} {name}"
    if hasattr(parameter, "device_mesh"):
        places = zip(
            parameter.device_mesh.get_coordinate() or (), parameter.placements, strict=False
        )
        part += str([index for index, placement in places if not placement.is_replicate()])
    return part[:MAX_NAME]
