"""The blocks of LocalSGD and DiLoCo: ranks train alone for many steps, and sum the differences now
and then."""

from __future__ import annotations

from types import TracebackType
from typing import Self

import torch

from gradsum.errors import UsageError
from gradsum.integers import whole
from gradsum.worker.calls import broadcast
from gradsum.worker.calls.auto_compression import settled
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.same_names import entries, require_same, same_settings
from gradsum.worker.tensors.compression import Compressor
from gradsum.worker.training.local_sgd.clock import Clock
from gradsum.worker.training.local_sgd.division import divide, trained
from gradsum.worker.training.local_sgd.fragment import Advance
from gradsum.worker.training.local_sgd.outer_optimizer import OuterOptimizer, average
from gradsum.worker.training.local_sgd.outer_steps import OuterSteps
from gradsum.worker.training.wrappable import require_alone


class LocalSteps:
    """A context manager. Inside, ``optimizer`` trains on each rank alone."""

    def __init__(
        self,
        client: Client,
        model: torch.nn.Module,
        optimizer: torch.optim.Optimizer,
        sync_every: int,
        *,
        outer: torch.optim.Optimizer | None = None,
        fragments: int = 1,
        overlap: int = 0,
        compression: Compressor | str | None = None,
    ) -> None:
        """See ``wrappers.DiLoCo``. outer: None to average the parameters."""
        every, parts = whole(sync_every, "sync_every", 1), whole(fragments, "fragments", 1)
        behind = whole(overlap, "overlap", 0)
        if parts > every:
            raise UsageError(
                f"fragments={parts}, but sync_every={every}",
                hint="use fewer fragments: each is sent after another step",
            )
        require_alone(optimizer)
        named = trained(model, optimizer)
        if outer is not None:
            require_alone(outer)
            _require_all(outer, named)
        self._client = client
        self._model = model
        self._optimizer = optimizer
        self._outer = outer
        self._clocks = [Clock(every, behind, every * (part + 1) // parts) for part in range(parts)]
        self._compression = compression
        self._steps: OuterSteps | None = None

    def __enter__(self) -> Self:
        if self._steps is not None:
            raise UsageError("this block is in use", hint="leave it before you enter it again")
        client, named = self._client, trained(self._model, self._optimizer)
        compressor = settled(client, self._compression, client.session.settings.compression)
        if not client.session.elastic:  # there the State gives all ranks the same
            same_settings(client, "LocalSGD() or DiLoCo()", self._settings(compressor.name))
            require_same(client, "LocalSGD() or DiLoCo()", entries(named), 0)
            broadcast.parameters(client, self._model.state_dict(), prefix="local steps.")
            if self._outer is not None:
                broadcast.optimizer_state(client, self._outer)
        name = client.session.next_group("outer")
        advance: Advance = average if self._outer is None else OuterOptimizer(self._outer)
        fragments = divide(name, [p for _, p in named], self._clocks, compressor, advance)
        self._steps = OuterSteps(client, self._optimizer, fragments, name=name, outer=self._outer)
        return self

    def _settings(self, compression: str) -> str:
        """What must be the same on all ranks."""
        clock = self._clocks[0]
        if self._outer is None:
            return f"LocalSGD(sync_every={clock.every}, compression={compression})"
        return (
            f"DiLoCo(sync_every={clock.every}, fragments={len(self._clocks)}, "
            f"overlap={clock.behind}, compression={compression})"
        )

    def flush(self) -> None:
        """Give all ranks the same parameters at once, with all that they have learnt, for example
        to save a checkpoint. All ranks call it after equally many steps."""
        if self._steps is None:
            raise UsageError("flush() outside of the block", hint="call it inside, on all ranks")
        self._steps.finish()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        steps, self._steps = self._steps, None
        if steps is not None:
            try:
                if kind is None and not steps.left:
                    steps.finish()
            finally:
                steps.close()


def _require_all(outer: torch.optim.Optimizer, named: list[tuple[str, torch.Tensor]]) -> None:
    """UsageError unless the outer optimizer has all that the inner one trains."""
    held = {id(p) for group in outer.param_groups for p in group["params"]}
    lacking = [name for name, parameter in named if id(parameter) not in held]
    if lacking:
        raise UsageError(
            f"the outer optimizer lacks {len(lacking)} parameters, such as {lacking[0]!r}",
            tensor=lacking[0],
            hint="give it all that the inner one has: model.parameters()",
        )
