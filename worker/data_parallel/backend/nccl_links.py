"""Connects a group's NCCL when torch would have, although the service and Gloo run its first calls.

Scripts rely on that before they capture a graph, and before a ``batch_isend_irecv`` of some ranks.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import Any, Final

import torch
import torch.distributed as dist

from gradsum.errors import GradsumError
from gradsum.worker.compat.c10d import GroupRequest, Store
from gradsum.worker.data_parallel.backend.devices import find_nccl_name
from gradsum.worker.exchange.gloo import connect_in_background
from gradsum.worker.exchange.nccl import MEMORY_REMEDY, describe_shortage, make_room, warm_up
from gradsum.worker.interfaces import Session
from gradsum.worker.polling import poll
from gradsum.worker.tensors.accelerators import is_capturing

log = logging.getLogger(__name__)

CONNECT_TIMEOUT: Final = 120.0
"""Seconds for NCCL to connect ranks that have just met."""
ARRIVAL_TIMEOUT: Final = 10.0
_NETWORK_REMEDY: Final = (
    "check NCCL_SOCKET_IFNAME and the firewall, and call torch.cuda.set_device() before the first "
    "barrier"
)
_ARRIVALS: Final = "NCCL warm-up/arrivals"
_VERDICT: Final = "NCCL warm-up/verdict"


class NcclLinks:
    """The connections of one group's NCCL backend.

    Args:
        replaced: The backend that the script has asked for, or "" for "gradsum".
        device: The GPU to which it is bound, and with which torch connects it.

    Attributes:
        needs_warm_up: Whether the script expects its next collective on a GPU to connect NCCL.
        has_had_collective: Whether the script has made a call that would have connected it.
        runs_barriers: Whether torch would run a barrier without ``device_ids`` on NCCL.
    """

    def __init__(
        self, session: Session, backend: Any, replaced: str, device: torch.device | None
    ) -> None:
        self._session = session
        self._backend = backend
        self._device = device
        options = getattr(backend, "options", None)
        is_lazy = device is None or "lazy" in replaced or getattr(options, "lazy_init", False)
        self._is_connected = not is_lazy
        self.needs_warm_up = bool(replaced) and is_lazy and backend.size() > 1
        self.has_had_collective = False
        self.runs_barriers = "cpu" not in replaced or device is not None

    @property
    def is_connected(self) -> bool:
        """Whether NCCL has connected all ranks, so that some of them can make a batch alone."""
        return self._is_connected

    def warm_up(self, store: Store, device: torch.device | None) -> None:
        """Connect ranks that have just met. A failure only warns, as they may never need NCCL."""
        self.needs_warm_up = False
        if not self._are_all_here(store):
            return
        chosen, deadline = device or self.guess_device(), time.monotonic() + CONNECT_TIMEOUT

        def check() -> None:
            self._session.check()
            if time.monotonic() > deadline:
                raise TimeoutError(f"not connected after {CONNECT_TIMEOUT:g} s")

        def connect() -> None:
            torch.cuda.set_device(chosen)  # a new thread would use device 0
            make_room(chosen)
            warm_up(self._backend, chosen)
            self._is_connected = True

        try:
            connect_in_background(connect, check)
        except GradsumError:
            raise
        except (RuntimeError, TimeoutError) as error:
            remedy = _NETWORK_REMEDY
            if shortage := describe_shortage(chosen, error, is_connecting=True):
                remedy = f"{shortage}; {MEMORY_REMEDY}"
            log.warning(
                "NCCL could not connect rank %d to the other ranks of a process group. Sums do "
                "not need it, but other collectives on GPUs do: %s. The error was: %s",
                self._session.rank,
                remedy,
                error,
            )

    def launch(self, start: Callable[[], Any], device: torch.device) -> Any:
        """Start one of the script's calls on NCCL, and make room for the first one.

        NCCL allocates its memory in that call. If gradsum has run the group's earlier calls, that
        is later than under torchrun, and torch's cache may have filled the GPU meanwhile.
        """
        if self._is_connected or is_capturing(device):
            return start()
        make_room(device)
        try:
            work = start()
        except RuntimeError as error:  # it may also concern the script's arguments
            if shortage := describe_shortage(device, error, is_connecting=False):
                error.args = (f"{shortage}; {MEMORY_REMEDY}. {error}",)
            raise
        self._is_connected = True
        return work

    def _are_all_here(self, store: Store) -> bool:
        """Return whether all ranks warm up now. Otherwise NCCL would match that with another call.

        A rank may be in ``gradsum.join()``, or have made its call on another thread.
        """
        size = self._backend.size()
        try:
            count = store.add(_ARRIVALS, 1)
            for _ in poll(ARRIVAL_TIMEOUT, longest_pause=0.005):
                if count < size:
                    count = store.add(_ARRIVALS, 0)
                if count >= size or store.check([_VERDICT]):
                    break
            return store.compare_set(_VERDICT, "", "all" if count >= size else "some") == b"all"
        except RuntimeError:  # the store's host has left
            return False

    def guess_device(self) -> torch.device:
        """Return the GPU of a call that names none."""
        if self._device is not None:
            return self._device
        index = torch.cuda.current_device()
        if index == 0:  # the script may not have chosen one
            index = self._session.local_rank % torch.cuda.device_count()
        return torch.device("cuda", index)


def pass_on_device(request: GroupRequest) -> None:
    """Give a subgroup of NCCL that torch creates the ``device_id`` of the default group."""
    uses_nccl = bool(find_nccl_name(request.backend))
    if uses_nccl and not request.is_default and (device := find_default_device()) is not None:
        request.set_default_device(device)


def find_default_device() -> torch.device | None:
    """Return the GPU to which torch would have bound the default group, if that has NCCL."""
    world: Any = dist.group.WORLD
    return world.device if getattr(world, "has_nccl", False) else None
