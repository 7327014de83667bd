"""A launcher's connections to coordinators, for ``--failover`` and the wait for the leader."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

import zmq

from gradsum.errors import ProtocolError
from gradsum.proto.address import Address, parse_address
from gradsum.proto.control import CONTROL, EndingReport, LauncherReport, Refusal
from gradsum.proto.transport.dealer import Dealer
from gradsum.proto.transport.key_check import KeyCheck
from gradsum.proto.transport.keys import Keys, find_private_keys
from gradsum.proto.transport.name_lookup import NameLookup
from gradsum.proto.transport.port_probe import PortProbe
from gradsum.proto.transport.sockets import CONTROL_LIMIT, NOW, new_context

_LOOKUP: Final = 0.1  # seconds to wait for a private key; after a refusal, it is asked for again


class StandbyLinks:
    """Sends reports and receives replies without blocking.

    A connection is replaced after ``patience`` silent seconds, so that a machine that returns is
    found without TCP's backoff, and gets no old reports.
    """

    def __init__(self, keys: Keys | None, patience: float) -> None:
        self._keys, self._patience = keys, patience
        self._context, self._names = new_context(), NameLookup()
        self._links: dict[int, tuple[Dealer, KeyCheck]] = {}
        self._due: dict[int, float] = {}
        self._private: dict[int, Keys] = {}  # the latest private key of each machine
        self._port_probe = PortProbe()

    @property
    def is_refused(self) -> bool:
        """Whether ``probe_ports`` has found that no coordinator listens at any of the addresses."""
        return self._port_probe.is_refused

    def probe_ports(self, now: float, *, is_silent: bool) -> None:
        """Find out whether coordinators that are silent have exited."""
        if is_silent:
            places = [place for dealer, _ in self._links.values() for place in dealer.places]
            self._port_probe.update(places, now)
        else:
            self._port_probe.reset()

    def send(
        self, report: LauncherReport | EndingReport, addresses: Mapping[int, str], now: float
    ) -> None:
        """Send a report to these machines, and close the connections to all others."""
        for index in self._links.keys() - addresses.keys():
            self._disconnect(index)
        data = CONTROL.encode(report)
        for index, address in addresses.items():
            if index not in self._links or now >= self._due[index]:
                self._connect(index, parse_address(address))
                self._due[index] = now + self._patience
            dealer, _ = self._links[index]
            dealer.follow(silent=False)
            with suppress(zmq.Again):  # its name is not resolved yet
                dealer.socket.send(data, NOW)

    def receive(self, now: float, *, explains: bool) -> Iterator[tuple[int, Any]]:
        """Yield the messages that have arrived, each with its machine's index.

        A machine that refuses the keys yields a Refusal. With ``explains``, this may block to find
        out why a handshake has failed.
        """
        for index, (dealer, check) in self._links.items():
            check.update(probe=explains)
            if keys := check.renew_keys(dealer.places):
                self._private[index] = keys
                dealer.change_keys(keys)
            if check.refusal is not None:
                yield index, Refusal(*check.refusal)
            while dealer.socket.poll(0):
                self._due[index] = now + self._patience
                with suppress(ProtocolError):
                    yield index, CONTROL.decode(dealer.socket.recv())

    def _connect(self, index: int, address: Address) -> None:
        self._disconnect(index)
        if index not in self._private:
            if found := find_private_keys([address], "worker", self._keys, _LOOKUP):
                self._private[index] = found
        keys = self._private.get(index, self._keys)
        check = KeyCheck(keys, "worker")
        self._names.look_up(address.host)
        dealer = Dealer(
            self._context,
            [address],
            self._names,
            max_message=CONTROL_LIMIT,
            heartbeat=0.0,
            keys=keys,
            prepare=check.watch,
        )
        self._links[index] = dealer, check

    def _disconnect(self, index: int) -> None:
        if index in self._links:
            dealer, check = self._links.pop(index)
            del self._due[index]
            check.close()
            dealer.socket.close(0)

    def close(self) -> None:
        """Close all connections."""
        for index in list(self._links):
            self._disconnect(index)
        self._port_probe.reset()
        self._names.close()
        self._context.term()
