"""Spends the seconds of a rank's charges, by letting its streams and threads sleep."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import wraps
from typing import Any, Final

import torch

from benchmarks.scale.costs import RESOURCES
from benchmarks.scale.ledger import Ledger
from benchmarks.workloads.cuda_steps import CYCLES_PER_SECOND

_PRIORITY: Final = -3  # torch recycles the streams of each priority, and nobody else uses this one


class Resources:
    """The resources of this rank's machine. The rows that share a process use them in turn.

    Attributes:
        kind: The kind of training of the running row.
        sums: The path of its all-reduces, if that is not the default one.
        takes_one_hop: Whether the all-reduces of its machines would go past the servers.
        ledger: That of the running step, or None between steps.
        is_timed: Whether charges take time. During the warm-up they are only counted.
        streams: For each resource, the stream on which work waits for its turn.
    """

    def __init__(self) -> None:
        self.kind = ""
        self.sums = ""
        self.takes_one_hop = False
        self.ledger: Ledger | None = None
        self.is_timed = False
        self.streams = {name: torch.cuda.Stream(priority=_PRIORITY) for name in RESOURCES}

    def delay_thread(self, charge: str, nbytes: int) -> None:
        """Block the calling thread for the time of a charge."""
        if seconds := self._count_charge(charge, nbytes):
            time.sleep(seconds)

    def delay_stream(self, charge: str, nbytes: int) -> float:
        """Occupy the current stream for the time of a charge, and return that time."""
        if seconds := self._count_charge(charge, nbytes):
            torch.cuda._sleep(int(CYCLES_PER_SECOND * seconds))
        return seconds

    def start_work(self, charge: str, nbytes: int) -> torch.cuda.Stream:
        """Queue a charge on its resource, behind the current stream. Return where it runs."""
        current = torch.cuda.current_stream()
        if self.ledger is None:
            return current
        stream = self.streams[self.ledger.costs[charge].resource]
        stream.wait_stream(current)
        with torch.cuda.stream(stream):
            self.delay_stream(charge, nbytes)
        return stream

    def run_work(self, charge: str, nbytes: int) -> None:
        """Queue a charge on its resource, and make the current stream wait for its end."""
        if self.ledger is not None and not self.ledger.costs[charge].seconds_per_gb:
            self._count_charge(charge, nbytes)  # a single GPU has no NCCL that orders its streams
        else:
            torch.cuda.current_stream().wait_stream(self.start_work(charge, nbytes))

    def wait_for_scatter(self) -> None:
        """Make an all-reduce of HSDP wait for its input, the latest call within the machine."""
        if self.kind == "hsdp":
            torch.cuda.current_stream().wait_stream(self.streams["local"])

    def _count_charge(self, charge: str, nbytes: int) -> float:
        if self.ledger is None:
            return 0.0
        seconds = self.ledger.add_charge(charge, nbytes)
        return seconds if self.is_timed else 0.0


def wrap_calls(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace a function by ``wrapper``, which gets the original before the call's arguments."""
    original = getattr(owner, name)

    @wraps(original)
    def call(*args: Any, **kwargs: Any) -> Any:
        return wrapper(original, *args, **kwargs)

    setattr(owner, name, call)


def precede_calls(owner: Any, name: str, charge: Callable[..., None]) -> None:
    """Pass the positional arguments of each call of a function to ``charge`` first."""

    def call(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        charge(*args)
        return original(*args, **kwargs)

    wrap_calls(owner, name, call)
