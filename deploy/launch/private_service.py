"""Gives a service without keys a private key, which keeps out the machine's other users."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Final

from gradsum.deploy.launch.addresses import look_up
from gradsum.errors import ConfigError
from gradsum.proto.address import Address
from gradsum.proto.transport import private_key
from gradsum.settings.runs import make_id
from gradsum.settings.table import Settings

_RETRY: Final = 0.05  # seconds


def needs_private_key(settings: Settings | None) -> bool:
    """Return whether a service that this launcher starts gets one. It then stays on loopback."""
    return settings is not None and not (settings.keys or settings.insecure)


def create_variables(settings: Settings | None) -> dict[str, str]:
    """Return the variable with a new key, if a service with these settings needs one."""
    return {private_key.VARIABLE: private_key.create()} if needs_private_key(settings) else {}


@contextmanager
def share_variables(settings: Settings, machines: Sequence[Address]) -> Iterator[dict[str, str]]:
    """Yield the variable with the key of all launchers of a ``--failover`` list on this machine.

    They start in any order, and any of them may be lost. So each offers the key under a name of
    the list, and the one that gets that name first decides.

    Raises:
        ConfigError: If the process that has that name does not give this user a key.
    """
    if not needs_private_key(settings):
        yield {}
        return
    places = {Address(look_up(host) or host, port) for host, port in machines}
    name = f"gradsum-key-{make_id(*sorted(map(str, places)))}"
    deadline = time.monotonic() + settings.connect_timeout
    while True:
        found = private_key.fetch(name) or private_key.find(places)
        key = found or private_key.create()
        with closing(private_key.Offer(name, key, waits=found is not None)) as offer:
            if found or offer.is_first:
                yield {private_key.VARIABLE: key}
                return
        if time.monotonic() > deadline:
            raise ConfigError(
                f"--failover {','.join(map(str, machines))} is in use by a launcher of another "
                "user, or by one that is suspended",
                hint="list other ports, or give all launchers the same --keys",
            )
        time.sleep(_RETRY)
