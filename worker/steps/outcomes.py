"""Reports what must differ between nodes, and what must agree, besides the weights (drift.py).

It covers elastic jobs and jobs of nodes, where torch's samplers and collectives see only a part of
the job. The coordinator compares the reports, so no rank waits for another or for its device.

- A *pass* is one sum of a model's gradients. Passes are counted from the last join.
- Local gradients must differ. Values that are constant over the sampled passes, or not finite,
  prove nothing. Dropout hides equal data in the gradients, so the model's inputs are compared too
  if a DistributedSampler divides data within a node. They may otherwise be equal on purpose.
- Learning rates and optimizer states must agree. They are reported at growing intervals, with a
  hash of the rates in between. Rates are rounded to float32, and states carry a measure.
  An unknown optimizer may keep a rank's own values, so its state proves nothing.
"""

from __future__ import annotations

import contextlib
import hashlib
import math
import struct
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Final

import torch
from torch.optim import Optimizer
from torch.utils.data import DistributedSampler

from gradsum.proto.control import Fingerprint, Fingerprints, Outcome
from gradsum.proto.limits import MAX_INT, MAX_NAME
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.ddp import is_ignored_by_ddp
from gradsum.worker.compat.tensors import get_sparse_values
from gradsum.worker.features.components import Component, LocalStepper, Resource, WrappedOptimizer
from gradsum.worker.features.nodes import Node
from gradsum.worker.steps.drift import MAX_INTERVAL, describe_part, is_enabled
from gradsum.worker.steps.input_hook import InputHook
from gradsum.worker.steps.instances import find_instances
from gradsum.worker.steps.measures import Measures
from gradsum.worker.steps.optimizer_wrappers import parameters_of
from gradsum.worker.steps.weights import to_local
from gradsum.worker.steps.wrapping import has_torch_step, original_class
from gradsum.worker.tensors.checksums import (
    Checksums,
    can_checksum,
    count_sections,
    select_section,
)
from gradsum.worker.tensors.holders import Named
from gradsum.worker.tensors.stream_copies import Download
from gradsum.worker.tensors.wire_bytes import wire_bytes

SAMPLED_PASSES: Final = frozenset((2, 3, 4, 30, 31, 32))
"""DDP rebuilds its buckets after the first pass. By the second series, GradScaler has settled."""

_MAX_FORWARDS: Final = 4  # of one pass
_MAX_INPUTS: Final = 256  # of one forward pass
_MAX_VALUES: Final = 1024  # of one gradient, which are compared besides its norm
_MAX_GROUPS: Final = 32
_MAX_STATES: Final = 8  # the parameters whose state is compared, and the entries of each
_OPTIONS: Final = ("weight_decay", "momentum", "betas", "eps")


def is_checked(client: Client) -> bool:
    """Return whether this job compares the outcomes of its ranks."""
    return is_enabled(client) and spans_nodes(client) and not client.split


def spans_nodes(client: Client) -> bool:
    """Return whether the job can have several nodes, or consists of single elastic workers."""
    node = client.features.find(Node)
    return client.session.elastic if node is None else node.places > node.size


@dataclass
class _Rates:
    """The learning rates of one optimizer since the last join."""

    point: tuple[str, int] = ("", 0)  # with the step's number
    passes: int = 0
    latest: dict[int, float] = field(default_factory=dict)  # by group
    history: int = 0  # a hash of all rates
    clocks: int = 0  # a hash of when they were used: a rank inside join() takes no steps

    def list_fingerprints(self) -> list[Fingerprint]:
        current = [
            (f"parameter group {index}", "", int.from_bytes(struct.pack(">d", abs(rate))), 0)
            for index, rate in self.latest.items()
        ]
        return [*current, ("", str(self.clocks), self.history % MAX_INT, 0)]


class Outcomes(Resource):
    """Sends the reports of a job's checks, once their values have reached the host."""

    def __init__(self, client: Client) -> None:
        self.checks: weakref.WeakSet[OutcomeCheck] = weakref.WeakSet()
        self.rates: dict[str, dict[str, _Rates]] = {}
        """By check and optimizer. The last ones are sent at the end, when a model may be gone."""
        self.queue: deque[tuple[Sequence[Download], Callable[[], None]]] = deque()
        self._session = client.session
        self.has_loop = False

    def begin_iteration(self) -> None:
        """Hook the models for a step of a State's loop, and from now on only for such steps."""
        self.has_loop = True
        for check in list(self.checks):
            check.watch_inputs()

    def inspect_optimizer(self, optimizer: Optimizer, step: int) -> None:
        """Record that an optimizer has taken the job's step number ``step``."""
        for check in list(self.checks):
            check.inspect_optimizer(optimizer, step)
        self.send_ready()

    def send(
        self,
        kind: Outcome,
        point: str,
        step: int,
        prints: Sequence[Fingerprint],
        *,
        is_certain: bool = True,
    ) -> None:
        """Send a report. ``is_certain`` tells whether any difference in it proves a mistake."""
        settings = self._session.settings
        is_fatal = settings.strict or (is_certain and settings.drift != "warn")
        message = Fingerprints(f"{kind} {point}", kind.value, step, is_fatal, tuple(prints))
        self._session.report_fingerprints(message)

    def send_ready(self) -> None:
        """Send the queued reports for which no device is still computing."""
        while self.queue:
            try:
                downloads, send = entry = self.queue.popleft()
            except IndexError:  # autograd's threads send, too
                return
            if not all(download.done() for download in downloads):
                self.queue.appendleft(entry)
                return
            send()

    def close(self) -> None:
        with contextlib.suppress(RuntimeError):  # a failed device must not keep it from leaving
            self.send_ready()
        for optimizers in self.rates.values():
            for rates in optimizers.values():
                self.send(Outcome.RATES, *rates.point, rates.list_fingerprints())
        self.abort()

    def abort(self) -> None:
        for check in list(self.checks):
            check.cancel()
        self.queue.clear()
        self.rates.clear()


@dataclass
class _Pass:
    """What a rank has computed alone in one pass."""

    gradients: list[Download] = field(default_factory=list)  # each a norm and some values
    inputs: list[Checksums] = field(default_factory=list)
    arguments: list[object] = field(default_factory=list)  # the inputs that are not tensors
    is_opaque: bool = False  # the data may be in an input that cannot be read


class OutcomeCheck:
    """Has the data of a model, and the optimizers of its parameters, compared between nodes.

    Args:
        name: The prefix of the model's sums, which is the same on all ranks.
        model: The module that the script calls, if it is known. It is referenced weakly.
        parameters: Returns the parameters whose gradients are summed, with their names.
    """

    def __init__(
        self,
        client: Client,
        name: str,
        model: torch.nn.Module | None,
        parameters: Callable[[], Named],
    ) -> None:
        self.name = name
        self.summed: dict[int, str] = {}
        """The names of the parameters by ID, once a pass has summed their gradients."""
        self._client, self._parameters = client, parameters
        self._model = None if model is None else weakref.ref(model)
        self._fence: int | None = None
        self._passes = self._clock = 0
        self.sampled: list[_Pass] = []
        """The series that ends with the current pass, or nothing if that is not sampled."""
        self._hook: InputHook | None = None
        self._reads_inputs = False
        self._outcomes: Outcomes | None = None
        if is_checked(client):
            features = client.features
            self._outcomes = features.find(Outcomes) or features.keep(Outcomes(client))
            self._outcomes.checks.add(self)

    def add_gradient(self, gradient: torch.Tensor | None) -> None:
        """Record a gradient, or a bucket of them, before it is summed."""
        if not self.sampled or gradient is None:
            return
        values = to_local(get_sparse_values(gradient) if gradient.is_sparse else gradient)
        if can_checksum(values) and values.itemsize > 1:
            kind = torch.promote_types(values.dtype, torch.float32)
            norm = torch.linalg.vector_norm(values, dtype=kind)
            spread = values.reshape(-1)[:: values.numel() // _MAX_VALUES + 1].clone()
            self.sampled[-1].gradients.append(Download([norm, spread]))

    def add_inputs(self, inputs: object) -> None:
        """Record the arguments of a forward pass."""
        if not self.sampled or len((current := self.sampled[-1]).inputs) >= _MAX_FORWARDS:
            return
        leaves = list(islice(_flatten(inputs), _MAX_INPUTS))
        current.is_opaque |= len(leaves) == _MAX_INPUTS
        tensors = []
        try:
            for leaf in leaves:
                if isinstance(leaf, torch.Tensor) and can_checksum(local := to_local(leaf)):
                    tensors.append(local)
                elif isinstance(leaf, str | int | float | None):
                    current.arguments.append(leaf)
                else:
                    current.is_opaque = True
        except RuntimeError:  # the tensors of torch.func have no storage
            current.is_opaque = True
        if not current.is_opaque:
            current.inputs.append(Checksums(tensors))

    def end_pass(self, clock: int | None = None) -> None:
        """Count a pass. ``clock`` is its number on all ranks, if some of them may miss passes."""
        if (outcomes := self._outcomes) is None:
            return
        roster = self._client.session.roster
        if self._fence is None and (node := self._client.features.find(Node)) is not None:
            self._reads_inputs = _has_sampler(node.size)
        if self._fence is None or (roster.joined and roster.fence != self._fence):
            self._fence, self._passes, self.sampled = roster.fence, 0, []
            outcomes.rates[self.name] = {}
        self._passes += 1
        self._clock = self._passes if clock is None else clock
        if _is_due(self._passes - 1, self._passes):
            self.summed = {id(p): name for name, p in self._parameters()}
        if self._passes + 1 in SAMPLED_PASSES:
            self.sampled.append(_Pass())
            if outcomes.has_loop:  # the script may export its model after this step
                self._remove_hook()
            else:
                self.watch_inputs()
        elif sampled := self.sampled:
            self._stop_sampling()
            self._queue_data(outcomes, sampled)
        outcomes.send_ready()

    def inspect_optimizer(self, optimizer: Optimizer, step: int) -> None:
        """Record the step of an optimizer, if it trains any of the parameters."""
        if (outcomes := self._outcomes) is None:
            return
        groups, name = {}, ""
        for index, group in enumerate(optimizer.param_groups[:_MAX_GROUPS]):
            if (first := next(filter(self._is_replica, group["params"]), None)) is not None:
                groups[index], name = group, name or self.summed[id(first)][-MAX_NAME:]
        if not groups:
            return
        name += f" {type(optimizer).__name__}"
        known = outcomes.rates[self.name]
        rates = known.get(name) or known.setdefault(name, _Rates())
        if rates.passes == self._passes:  # a step without a sum, which a rank may take alone
            return
        rates.latest = {i: _round(g["lr"]) for i, g in groups.items() if _is_number(g.get("lr"))}
        rates.history = hash((rates.history, *rates.latest.values()))
        rates.clocks = hash((rates.clocks, self._clock))
        rates.point = f"{self._describe_point()} {name}", step
        if _is_due(rates.passes, self._passes):
            outcomes.send(Outcome.RATES, *rates.point, rates.list_fingerprints())
            self._queue_state(outcomes, optimizer, groups, rates)
        rates.passes = self._passes

    def list_trained(self) -> list[int]:
        """Return the IDs of the trainable parameters that have been summed."""
        return [id(p) for _, p in self._parameters() if p.requires_grad and id(p) in self.summed]

    def cancel(self) -> None:
        """Stop comparing."""
        self._outcomes = None
        self._stop_sampling()

    def _is_replica(self, parameter: torch.Tensor) -> bool:
        return id(parameter) in self.summed and not is_ignored_by_ddp(parameter)

    def _describe_point(self) -> str:
        return f"{self.name} {self._fence} {self._clock}"

    def _queue_data(self, outcomes: Outcomes, passes: list[_Pass]) -> None:
        """Queue digests of the data with their owner. Two owners of one are a difference."""
        node = self._client.features.find(Node)  # its ranks may share data, as with TP
        owner = self._client.session.rank if node is None else node.number
        # The gradient of a lesser model, such as a temperature, may follow from averaged values.
        is_main = all(len(check.summed) <= len(self.summed) for check in outcomes.checks)
        point = self._describe_point()

        def send() -> None:
            prints = [(name, digest, owner, 0) for name, digest in _digest_data(passes).items()]
            outcomes.send(Outcome.DATA, point, 0, prints, is_certain=is_main and node is not None)

        downloads = [each for one in passes for each in (*one.gradients, *one.inputs)]
        outcomes.queue.append((downloads, send))

    def _queue_state(
        self, outcomes: Outcomes, optimizer: Optimizer, groups: dict[int, Any], rates: _Rates
    ) -> None:
        """Queue the options of the groups, and the state of a few parameters."""
        features, state = self._client.features, getattr(optimizer, "state", {})
        if features.select(LocalStepper):
            return
        entries: list[tuple[str, Any]] = [
            (f"{key!r} of parameter group {index}", group.get(key))
            for index, group in groups.items()
            for key in (_OPTIONS if index in rates.latest else ("lr", *_OPTIONS))
        ]
        pending = {id(p) for other in features.select(Component) for p in other.list_pending()}
        trained = [p for p in parameters_of(optimizer) if p.requires_grad and self._is_replica(p)]
        for parameter in trained[:: len(trained) // _MAX_STATES + 1]:
            if id(parameter) not in pending and isinstance(own := state.get(parameter), dict):
                name = self.summed[id(parameter)][-MAX_NAME // 2 :]
                entries += [(f"{key!r} of {name!r}", own[key]) for key in islice(own, _MAX_STATES)]
        node = features.find(Node)  # even a plain tensor may be the state of a shard
        column = f"{rates.clocks} {node.local_rank if node else 0}"
        tensors: dict[tuple[str, str], torch.Tensor] = {}
        for name, value in entries:
            numbers = tuple(value) if isinstance(value, tuple | list) else (value,)
            if numbers and all(isinstance(each, int | float) for each in numbers):
                tensors[name, column] = torch.tensor(numbers, dtype=torch.float64, device="cpu")
            elif isinstance(value, torch.Tensor) and can_checksum(local := to_local(value)):
                part = f"{column} {describe_part(name, value, local, None)}"
                sections = count_sections(local)
                tensors[name, part] = select_section(local, 0, sections) if sections > 1 else local
        session = self._client.session
        checksums = Checksums([*tensors.values()])
        is_wrapped = isinstance(optimizer, WrappedOptimizer)
        kind = original_class(optimizer) if is_wrapped else type(optimizer)
        is_settled = session.settings.drift != "warn" and has_torch_step(kind)
        measures = Measures(session, dict(enumerate(tensors.values())), is_settled=is_settled)
        keys = [*tensors]
        point = rates.point

        def send() -> None:
            totals = checksums.read()
            # Only the norm counts: processors may give the eigenvectors in a state other signs.
            texts = {i: each._replace(total=0.0).encode() for i, each in measures.read().items()}
            prints = [
                (name, part + texts.get(index, ""), totals[index] % MAX_INT, 0)
                for index, (name, part) in enumerate(keys)
            ]
            outcomes.send(Outcome.STATE, *point, prints, is_certain=False)

        outcomes.queue.append(([checksums, measures], send))

    def watch_inputs(self) -> None:
        """Hook the model for the sampled passes. By now it has been copied and compiled."""
        model = self._model() if self._model and self.sampled and self._reads_inputs else None
        if self._hook or model is None or isinstance(model, torch.jit.ScriptModule):
            return
        if _watching.setdefault(id(model), self) is self:
            self._hook = InputHook(model, _before_forward)
            weakref.finalize(self, self._hook.remove)

    def _stop_sampling(self) -> None:
        self._remove_hook()
        self.sampled = []

    def _remove_hook(self) -> None:
        if self._hook is not None:
            self._hook.remove()
            for key in [key for key, check in _watching.items() if check is self]:
                del _watching[key]
        self._hook = None


_watching: Final[weakref.WeakValueDictionary[int, OutcomeCheck]] = weakref.WeakValueDictionary()
"""By the ID of the model. The hook has no state, so that it does nothing in a copy."""


def _before_forward(model: torch.nn.Module, args: Any, kwargs: Any) -> None:
    if torch.compiler.is_compiling() or not torch.is_grad_enabled():
        return
    if (check := _watching.get(id(model))) is not None:
        check.add_inputs((args, kwargs))


def _flatten(value: object, depth: int = 6) -> Iterator[object]:
    if depth and isinstance(value, Mapping | list | tuple):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _flatten(item, depth - 1)
    else:
        yield value


def _has_sampler(replicas: int) -> bool:
    """Return whether a DistributedSampler for so many ranks exists. This searches all objects."""
    samplers = find_instances(DistributedSampler)
    return any(vars(sampler).get("num_replicas") == replicas for sampler in samplers)


def _digest_data(passes: list[_Pass]) -> dict[str, str]:
    """Return digests of the inputs and the gradients, unless they prove nothing."""
    found: dict[str, object] = {}
    inputs = [[checksums.read() for checksums in each.inputs] for each in passes]
    if _varies(inputs) and not any(each.is_opaque for each in passes):
        found["inputs, from a DistributedSampler that sees only one node"] = (
            inputs,
            [each.arguments for each in passes],
        )
    gradients = [sorted(map(_read_gradient, each.gradients)) for each in passes]
    finite = [each for each in gradients if 0 < sum(norm for norm, _ in each) < math.inf]
    if _varies(finite):
        found["gradients"] = finite
    return {name: hashlib.sha256(repr(value).encode()).hexdigest() for name, value in found.items()}


def _read_gradient(download: Download) -> tuple[float, bytes]:
    norm, values = download.targets
    return norm.item(), hashlib.sha256(wire_bytes(values)).digest()


def _round(rate: Any) -> float:
    """Return a rate with the precision of float32, since machines round a cosine differently."""
    return float(struct.unpack("f", struct.pack("f", min(float(rate), 1e38)))[0])


def _varies(samples: Sequence[Sequence[object]]) -> bool:
    return len({repr(sample) for sample in samples if sample}) > 1


def _is_number(value: object) -> bool:
    is_on_host = isinstance(value, torch.Tensor) and value.is_cpu and value.numel() == 1
    return is_on_host or isinstance(value, int | float)


def _is_due(last: int, now: int) -> bool:
    return now.bit_length() > last.bit_length() or now // MAX_INTERVAL > last // MAX_INTERVAL
