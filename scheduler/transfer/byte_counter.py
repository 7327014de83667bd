"""Counts the bytes of payloads in one direction, for heartbeats. No I/O."""

from __future__ import annotations


class ByteCounter:
    """Keeps three entries of ``counters``.

    ``name`` has the bytes as they were transferred, ``name_plain`` the same payloads before
    condensing, and ``name_shared`` the part of both that stayed within the machine.
    """

    def __init__(self, counters: dict[str, int], name: str) -> None:
        self._counters = counters
        self._name, self._plain, self._shared = name, f"{name}_plain", f"{name}_shared"
        for key in self._name, self._plain, self._shared:
            counters.setdefault(key, 0)

    def add(self, plain: int, saved: int, is_local: bool) -> None:
        """Count a payload of ``plain`` bytes, of which condensing has left out ``saved``."""
        counters = self._counters
        counters[self._name] += plain - saved
        counters[self._plain] += plain
        if is_local:
            counters[self._shared] += plain

    @property
    def transferred(self) -> int:
        """The bytes as they were transferred."""
        return self._counters[self._name]

    @property
    def plain(self) -> int:
        """The bytes before condensing."""
        return self._counters[self._plain]
