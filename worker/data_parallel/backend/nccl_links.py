"""Connects a group's NCCL when torch would have, although the service and Gloo run its first calls.

Scripts rely on that before they capture a graph, and before a ``batch_isend_irecv`` of some ranks.
"""

from __future__ import annotations

import logging
import time
from typing import Any, Final

import torch
import torch.distributed as dist

from gradsum.errors import GradsumError
from gradsum.worker.compat.c10d import GroupRequest, Store
from gradsum.worker.exchange.gloo import connect_in_background
from gradsum.worker.exchange.nccl import warm_up
from gradsum.worker.interfaces import Session

log = logging.getLogger(__name__)

CONNECT_TIMEOUT: Final = 120.0
"""Seconds for NCCL to connect ranks that have just met."""
ARRIVAL_TIMEOUT: Final = 10.0
_ARRIVALS: Final = "NCCL warm-up/arrivals"
_VERDICT: Final = "NCCL warm-up/verdict"


class NcclLinks:
    """The connections of one group's NCCL backend.

    Args:
        replaced: The backend that the script has asked for, or "" for "gradsum".
        device: The group's ``device_id``, with which torch connects it.

    Attributes:
        needs_warm_up: Whether the script expects its next collective on a GPU to connect NCCL.
        runs_barriers: Whether it expects that of a barrier too.
    """

    def __init__(
        self, session: Session, backend: Any, replaced: str, device: torch.device | None
    ) -> None:
        self._session = session
        self._backend = backend
        self.device = device
        self.needs_warm_up = bool(replaced) and device is None and backend.size() > 1
        self.runs_barriers = "cpu" not in replaced

    def inherit_device(self) -> None:
        """Connect a new subgroup if the default group has a ``device_id``. Collective."""
        if self.device is None and (device := _find_default_device()) is not None:
            self._backend.eager_connect_single_device(device)
            self.needs_warm_up = False

    def warm_up(self, store: Store, device: torch.device | None) -> None:
        """Connect ranks that have just met. A failure only warns, as they may never need NCCL."""
        self.needs_warm_up = False
        if not self._are_all_here(store):
            return
        chosen, deadline = device or self._guess_device(), time.monotonic() + CONNECT_TIMEOUT

        def check() -> None:
            self._session.check()
            if time.monotonic() > deadline:
                raise TimeoutError(f"not connected after {CONNECT_TIMEOUT:g} s")

        try:
            connect_in_background(lambda: warm_up(self._backend, chosen), check)
        except GradsumError:
            raise
        except (RuntimeError, TimeoutError) as error:
            log.warning(
                "NCCL could not connect rank %d to the other ranks of a process group: %s. Sums do "
                "not need it, but other collectives on GPUs do: check NCCL_SOCKET_IFNAME and the "
                "firewall, and call torch.cuda.set_device() before the first barrier",
                self._session.rank,
                error,
            )

    def _are_all_here(self, store: Store) -> bool:
        """Return whether all ranks warm up now. Otherwise NCCL would match that with another call.

        A rank may be in ``gradsum.join()``, or have made its call on another thread.
        """
        deadline, size = time.monotonic() + ARRIVAL_TIMEOUT, self._backend.size()
        try:
            count = store.add(_ARRIVALS, 1)
            while count < size and time.monotonic() < deadline and not store.check([_VERDICT]):
                time.sleep(0.005)
                count = store.add(_ARRIVALS, 0)
            return store.compare_set(_VERDICT, "", "all" if count >= size else "some") == b"all"
        except RuntimeError:  # the store's host has left
            return False

    def _guess_device(self) -> torch.device:
        index = torch.cuda.current_device()
        if index == 0:  # the script may not have chosen one
            index = self._session.local_rank % torch.cuda.device_count()
        return torch.device("cuda", index)


def pass_on_device(request: GroupRequest) -> None:
    """Give a subgroup of NCCL that torch creates the ``device_id`` of the default group."""
    uses_nccl = "nccl" in request.backend or request.backend == "undefined"
    if uses_nccl and not request.is_default and (device := _find_default_device()) is not None:
        request.set_default_device(device)


def _find_default_device() -> torch.device | None:
    links: NcclLinks | None = getattr(dist.group.WORLD, "nccl_links", None)
    return None if links is None else links.device
