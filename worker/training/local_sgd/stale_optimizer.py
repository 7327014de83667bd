"""DistributedOptimizer with ``slack`` or ``window``: ranks may run ahead of each other.

Each rank steps with its own gradients, and the changes of its parameters are summed in the
background. The methods of a wrapped optimizer exist here, too, so that a training loop need not
change; those that would wait for mean gradients have nothing to do.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from typing import Any, cast

import torch

from gradsum.errors import UsageError
from gradsum.worker.calls.auto_compression import settled
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.same_names import entries, require_same, same_settings
from gradsum.worker.tensors.compression import Compressor
from gradsum.worker.tensors.parameter_names import ParameterNames
from gradsum.worker.training.added_class import add_class, reduced
from gradsum.worker.training.local_sgd.clock import Clock
from gradsum.worker.training.local_sgd.division import alike, divide
from gradsum.worker.training.local_sgd.lone_steps import LoneSteps
from gradsum.worker.training.local_sgd.outer_optimizer import average
from gradsum.worker.training.local_sgd.outer_steps import OuterSteps
from gradsum.worker.training.local_sgd.running_steps import Running, RunningSteps
from gradsum.worker.training.wrappable import require_alone


class Stale(torch.optim.Optimizer):
    """What is added to the class of an optimizer whose rank may run ahead."""

    _steps: LoneSteps

    @property
    def windows(self) -> int:
        """Number of steps of this rank."""
        return self._steps.windows

    def flush(self) -> None:
        """Give all ranks the same parameters, with all that they have learnt. All ranks call it."""
        self._steps.finish()

    def synchronize(self) -> None:
        """Nothing to wait for: gradients are this rank's own."""

    @contextlib.contextmanager
    def skip_synchronize(self) -> Iterator[None]:
        """No effect."""
        yield

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        """No effect: gradients are not sent."""
        yield

    def set_backward_passes_per_step(self, passes: int) -> None:
        """No effect: ``step()`` uses what the backward passes before it have accumulated."""

    def __reduce_ex__(self, protocol: Any) -> Any:
        """Copies and pickles are plain optimizers: they do not take part in the job."""
        return reduced(self)


def wrap_stale(
    client: Client,
    optimizer: torch.optim.Optimizer,
    named_parameters: Iterable[tuple[str, torch.Tensor]] | None,
    model: torch.nn.Module | None,
    compression: Compressor | str | None,
    *,
    slack: int | None,
    window: int,
) -> Stale:
    """Make ``optimizer`` a Stale one, in place. Blocks until every rank has wrapped it. slack: None
    for no bound."""
    client.session.check()
    require_alone(optimizer)
    compressor = settled(client, compression, client.session.settings.compression)
    if slack is None and compression is not None and compressor.name != "none":
        raise UsageError(
            f"slack=None with compression={compressor.name}",
            hint="leave out compression: what it loses would add up in the common parameters",
        )
    named = ParameterNames(optimizer.param_groups, named_parameters, model).fresh(
        optimizer.param_groups
    )
    if not client.session.elastic:
        settings = f"slack={slack}, window={window}, compression={compressor.name}"
        same_settings(client, "DistributedOptimizer()", settings)
        require_same(client, "DistributedOptimizer()", entries(named), 0)
    name = client.session.next_group("outer")
    parameters = [parameter for _, parameter in named]
    steps: LoneSteps
    if slack is None:
        values = [Running(f"{name}.{kind}", flat) for kind, flat in alike(parameters)]
        steps = RunningSteps(client, optimizer, values, name=name, window=window)
    else:
        clock = Clock.stale(window, slack)
        fragments = divide(name, parameters, [clock], compressor, average)
        steps = OuterSteps(client, optimizer, fragments, name=name, early=True)
    add_class(optimizer, Stale)
    wrapped = cast(Stale, optimizer)
    wrapped._steps = steps
    return wrapped
