"""A worker's requests to push past the relays that ``local=auto`` has chosen, or to them (L6)."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

from gradsum.errors import StallTimeout
from gradsum.proto.control import ChooseRoute
from gradsum.scheduler.coordinator.changes.relay_demand import RelayDemand, is_lossy
from gradsum.scheduler.coordinator.changes.route_choice import DIRECT_TIMEOUT
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.settings.table import Settings
from gradsum.worker.network.io_thread import IOThread
from gradsum.worker.network.job_state import JobState
from gradsum.worker.protocol.core import Core
from gradsum.worker.protocol.handle import Future

log = logging.getLogger("gradsum.worker")


class RouteRequests:
    """Asks the coordinator for a route, and waits until this rank's plan has it."""

    def __init__(
        self,
        settings: Settings,
        job: JobState,
        io_thread: IOThread,
        send: Callable[[ChooseRoute, str], Future],
        wait: Callable[[Future, float], object],
    ) -> None:
        """Use the session's functions that ``send`` a request and ``wait`` for a future."""
        self._stall_timeout = settings.stall_timeout
        self._job = job
        self._send, self._wait = send, wait
        self._io_thread = io_thread
        may_stand_by = settings.has_auto_relay and not settings.site
        self._is_fixed = not may_stand_by  # this rank's route cannot change any more
        self._has_asked = False  # for the direct route
        self._demand = RelayDemand()
        self._counted = 0  # entries of the table that ``_demand`` includes

    def request_direct(self) -> None:
        """Ask for a plan without relays, and wait a few seconds for it. Only the first call asks.

        A rank that has not been admitted yet gets the route of the running job.
        """
        core = self._io_thread.core
        plan = None if core is None else core.plan
        if self._is_fixed or self._has_asked or plan is None or not plan.relayed:
            return
        self._has_asked = True
        self._wait_for_route("leaving the relays")

    def prepare_for(self, specs: Sequence[TensorSpec]) -> None:
        """Wait for the route that the sums of tensors which were just registered will take."""
        if any(map(is_lossy, specs)):
            self.require_relays()
        else:
            self._await_due_relays()

    def _await_due_relays(self) -> None:
        """Wait a few seconds for relays that stand by, if the latest tensors bring them back.

        Relays group the additions by machine, which changes the rounding. Without this wait,
        timing would decide which sum is the first to pass through them.
        """
        core = self._io_thread.core
        if self._is_fixed or self._job.outside or core is None:
            return
        if core.plan is None or not core.plan.message.direct:
            return
        was_needed = self._demand.needs_relays
        fresh = core.table.since(self._counted)
        self._counted += len(fresh)
        # Only the coordinator knows which ranks share a machine. It answers at once if none do.
        self._demand = self._demand.add(fresh, shares_machine=lambda ranks: True)
        if self._demand.needs_relays and not was_needed:
            self._wait_for_route("bringing back the relays")

    def _wait_for_route(self, what: str) -> None:
        try:
            self._wait(self._send(ChooseRoute(0, True), what), DIRECT_TIMEOUT + 1.0)
        except StallTimeout:
            log.info("the coordinator does not answer; sums keep their route for now")

    def require_relays(self) -> None:
        """Bring back relays that stand by, and keep them until the job ends.

        Raises StallTimeout if they are not back within ``stall_timeout``.
        """
        if self._is_fixed or self._job.outside:
            return
        what = "bringing back the relays (GRADSUM_LOCAL=relay always keeps them)"
        self._wait(self._send(ChooseRoute(0, False), what), self._stall_timeout)
        adopted = self._job.create_future(what)  # the reply overtakes a plan that was lost
        self._io_thread.watch(_has_relays_back, adopted)
        self._wait(adopted, self._stall_timeout)
        self._is_fixed = True


def _has_relays_back(core: Core) -> bool:
    return core.plan is not None and not core.plan.message.direct
