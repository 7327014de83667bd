"""Keeps the servers and relays of a launcher out of every job but its own (E15).

- A launcher gives its ID to its workers and its daemons. A job owns a daemon if one of its workers
  has the daemon's ID.
- Until all workers of a job are there, nobody knows which daemons it owns. So any daemon may
  register then, and the foreign ones are dismissed before the first plan.
- A foreign daemon that comes later is held back. It repeats its Hello, and is admitted together
  with the first worker of its launcher.
- A relay with the key of another user is foreign too, whoever has started it (E19).
- If no worker of a job has an ID and the job cannot start otherwise, it gets the idle daemons on
  its own machines after a while.
"""

from __future__ import annotations

from typing import Final

from gradsum.proto.control import Hello, Waiting
from gradsum.scheduler.coordinator.members.admission import refuse_malformed
from gradsum.scheduler.coordinator.members.job_settings import Config
from gradsum.scheduler.coordinator.members.member import WORKER, Member
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.coordinator.members.outbox import Outbox

WAITS_FOR_OWNER: Final = "this process serves only the job of its launcher, and waits for that"
WAITS_FOR_KEY: Final = "the job belongs to another key; this relay waits for a job of its own key"
MAX_HELD: Final = 4096  # further daemons are admitted at their next Hello instead


class OwnedDaemons:
    """Finds the daemons that belong to other jobs, and holds them back."""

    def __init__(self, config: Config, members: Membership, outbox: Outbox) -> None:
        self._config = config
        self._members = members
        self._outbox = outbox
        self._held: dict[bytes, Hello] = {}  # by routing ID

    def _is_foreign(self, hello: Hello) -> bool:
        if hello.role == WORKER:
            return False
        if not self._members.admits_key(hello):
            return True
        if not hello.owner:
            return False
        # A command may hide the launcher's ID from its workers, as a container does. A coordinator
        # that a launcher has started then has no other servers.
        if self._config.is_launched and not self._members.list_owners():
            return False
        return not self._members.owns(hello)

    def list_foreign(self) -> list[Member]:
        """Return the members that the job does not own. Its workers must be there."""
        return [each for each in self._members.everyone() if self._is_foreign(each.hello)]

    def hold_back(self, peer: bytes, hello: Hello) -> bool:
        """Answer a Hello and return True if it is that of a new daemon that the job does not own.

        The job's workers must be there, unless the daemon has another user's key.
        """
        members = self._members
        if not self._is_foreign(hello):
            return False
        if members.known(peer, hello) or refuse_malformed(hello):
            return False
        if len(self._held) < MAX_HELD:
            self._held[peer] = hello
        text = WAITS_FOR_OWNER if members.admits_key(hello) else WAITS_FOR_KEY
        self._outbox.peer(peer, Waiting(text))
        return True

    def take_held(self, owner: str) -> list[tuple[bytes, Hello]]:
        """Return the routing ID and the Hello of each daemon of a launcher that was held back."""
        found = [(peer, hello) for peer, hello in self._held.items() if hello.owner == owner]
        for peer, _ in found:
            del self._held[peer]
        return found

    def forget(self, peer: bytes) -> None:
        """Forget a daemon that has registered, or whose connection has closed."""
        self._held.pop(peer, None)
