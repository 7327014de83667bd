"""Detects that this installation transfers or sums more slowly than it could."""

from __future__ import annotations

import logging
from functools import cache

from gradsum.proto import kernels
from gradsum.proto.ciphers import AES_GCM, load_aegis
from gradsum.proto.transport.pump import bind_aegis, bind_libraries
from gradsum.settings.table import Settings

_SLOW = "slow while the training thread runs Python"


def uses_native_aegis(cipher: str) -> bool:
    """Return whether the C extension encrypts with AEGIS, given the setting ``cipher``."""
    return cipher != AES_GCM and load_aegis() is not None and bind_aegis(kernels.native)


def find_slow_path(cipher: str | None) -> tuple[str, str] | None:
    """Return how transfers are slowed down and the remedy, or None if they are not.

    ``cipher`` is the setting of that name, or None to disregard encryption.
    """
    if kernels.native is None:
        return f"{_SLOW}: {kernels.unavailable}", kernels.find_remedy()
    has_zmq, has_aes = bind_libraries(kernels.native)
    if not has_zmq:
        return f"{_SLOW}: pyzmq's libzmq is not accessible", "install a wheel of pyzmq from PyPI"
    if cipher is not None and not has_aes and not uses_native_aegis(cipher):
        text = "encrypted with the GIL, which slows training: OpenSSL's libcrypto was not found"
        return text, "install the system's OpenSSL library (libssl3)"
    return None


def warn_of_slow_transfers(settings: Settings) -> None:
    """Log once if this worker's transfers need the GIL."""
    if found := find_slow_path(settings.cipher if settings.keys and settings.encrypt else None):
        _warn_once(f"transfers are {found[0]}; {found[1]}")


def warn_of_slow_sums() -> None:
    """Log once if this server lacks the C extension."""
    if kernels.native is None:
        text = "sums and transfers are slower without the C kernels"
        _warn_once(f"{text}: {kernels.unavailable}; {kernels.find_remedy()}")


@cache
def _warn_once(text: str) -> None:
    logging.getLogger("gradsum").warning("%s", text)
