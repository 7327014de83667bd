"""CoordinatorLink: the connections of a member to its coordinator.

One connection carries messages, the other one is the pulse. Both follow the coordinator when its
host name gets another address, and forked children close their copies.
"""

from __future__ import annotations

from collections.abc import Sequence

import zmq

from gradsum.proto.address import Address
from gradsum.proto.transport.dealer import Dealer
from gradsum.proto.transport.fork_safety import let_go_in_children
from gradsum.proto.transport.keys import Keys
from gradsum.proto.transport.liveness import Liveness
from gradsum.proto.transport.name_lookup import NameLookup
from gradsum.proto.transport.sockets import CONTROL_LIMIT, FIRST_MS, Context, Socket


class CoordinatorLink:
    """pulse: routing id of the pulse connection, which Hello tells the coordinator."""

    __slots__ = ("__weakref__", "_dealer", "_pulse")

    def __init__(
        self,
        context: Context,
        addresses: Sequence[Address],
        names: NameLookup,
        *,
        pulse: bytes,
        heartbeat: float,
        keys: Keys | None,
    ) -> None:
        """With several addresses this waits up to a second until one accepts the connection, since
        earlier messages would be lost."""
        self._pulse = Liveness(pulse, heartbeat, keys)
        self._dealer = Dealer(
            context, addresses, names, max_message=CONTROL_LIMIT, heartbeat=heartbeat, keys=keys
        )
        self._moved()
        if len(self._dealer.places) > 1:
            self.socket.poll(FIRST_MS, zmq.POLLOUT)

    @property
    def socket(self) -> Socket:
        """The socket for messages."""
        return self._dealer.socket

    @property
    def missing(self) -> str:
        """Which host name cannot be resolved, and why."""
        return self._dealer.missing

    def follow(self, *, silent: bool) -> bool:
        """Connect to the coordinator's current addresses; True if they have changed. silent: the
        coordinator does not answer."""
        moved = self._dealer.follow(silent=silent)
        if moved:
            self._moved()
        return moved

    def _moved(self) -> None:
        places = self._dealer.places
        self._pulse.answer(places)
        let_go_in_children(self, *places)

    def close(self, linger: int) -> None:
        """linger: milliseconds for the last messages to go out."""
        self._pulse.close()
        self.socket.close(linger)
