"""The authenticated ciphers that seal messages, from the ``aeg`` and ``cryptography`` packages.

Both have 128-bit keys and tags. The nonce is a message's number in little-endian order.
"""

from __future__ import annotations

import platform
from collections.abc import Callable
from functools import cache
from importlib import import_module
from typing import Any, Final, Protocol

import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from gradsum.errors import ConfigError
from gradsum.proto import kernels

AEGIS: Final = "aegis"  # AEGIS-128X2
AES_GCM: Final = "aes-gcm"  # AES-128-GCM
KEY_BYTES: Final = 16
TAG_BYTES: Final = 16


class Sealer(Protocol):
    """Applies a cipher to a body, with the head as associated data and ``number`` as the nonce."""

    def seal(self, key: bytes, number: int, head: bytes, body: Any, /) -> memoryview:
        """Return the ciphertext and its tag."""

    def unseal(self, key: bytes, number: int, head: bytes, body: memoryview) -> memoryview | None:
        """Return the plaintext, or None if the message is not authentic. May overwrite ``body``."""


SealerFactory = Callable[[str], Sealer]
"""Returns a Sealer for one direction of a connection, given the name of a cipher."""


def _lacks_avx() -> bool:
    """Return whether this is an x86-64 processor on which importing ``aeg`` would crash.

    The package is compiled with AVX throughout, including its detection of the processor.
    """
    if platform.machine() != "x86_64" or kernels.native is not None:  # the kernels need AVX2
        return False
    try:
        return not import_module("numpy._core._multiarray_umath").__cpu_features__["AVX"]
    except ImportError, AttributeError, KeyError:
        return True


@cache
def load_aegis() -> Any:
    """Return the module of AEGIS-128X2, or None if ``aeg`` is not installed or cannot run."""
    if _lacks_avx():
        return None
    try:
        from aeg import aegis128x2
    except ImportError:
        return None
    return aegis128x2


def list_ciphers(setting: str) -> tuple[str, ...]:
    """Return the ciphers that a value of the setting ``cipher`` allows, the fastest first."""
    if setting == AES_GCM or (setting == "auto" and load_aegis() is None):
        return (AES_GCM,)
    if _lacks_avx():
        raise ConfigError(f"cipher={AEGIS} needs a processor with AVX", hint="set cipher=auto")
    if load_aegis() is None:
        raise ConfigError(
            f"cipher={AEGIS} needs the package aeg", hint="pip install aeg, or set cipher=auto"
        )
    return (AEGIS,) if setting == AEGIS else (AEGIS, AES_GCM)


def create_sealer(cipher: str) -> Sealer:
    """Return a Sealer that calls the cipher's Python package."""
    return _AegisSealer() if cipher == AEGIS else _AesSealer()


def _allocate(nbytes: int) -> memoryview:
    return np.empty(nbytes, np.uint8).data


class _AegisSealer:
    def __init__(self) -> None:
        self._aegis = load_aegis()

    def seal(self, key: bytes, number: int, head: bytes, body: Any, /) -> memoryview:
        sealed = _allocate(len(body) + TAG_BYTES)
        self._aegis.encrypt(key, number.to_bytes(16, "little"), body, head, into=sealed)
        return sealed

    def unseal(self, key: bytes, number: int, head: bytes, body: memoryview) -> memoryview | None:
        plain = _allocate(len(body) - TAG_BYTES) if body.readonly else body[:-TAG_BYTES]
        try:
            self._aegis.decrypt(key, number.to_bytes(16, "little"), body, head, into=plain)
        except ValueError:
            return None
        return plain


class _AesSealer:
    def __init__(self) -> None:
        self._key = b""

    def _select_key(self, key: bytes) -> AESGCM:
        if key is not self._key:
            self._key, self._aead = key, AESGCM(key)
        return self._aead

    def seal(self, key: bytes, number: int, head: bytes, body: Any, /) -> memoryview:
        sealed = _allocate(len(body) + TAG_BYTES)
        self._select_key(key).encrypt_into(number.to_bytes(12, "little"), body, head, sealed)
        return sealed

    def unseal(self, key: bytes, number: int, head: bytes, body: memoryview) -> memoryview | None:
        plain = _allocate(len(body) - TAG_BYTES)
        try:
            self._select_key(key).decrypt_into(number.to_bytes(12, "little"), body, head, plain)
        except InvalidTag:
            return None
        return plain
