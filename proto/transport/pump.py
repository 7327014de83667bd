"""A poller that does a whole turn's socket and payload work in one call of the C extension.

pyzmq releases the GIL in every call. Beside a thread that runs Python, getting it back takes 5 ms
each time. A NativePoller releases it once per turn: it writes, encrypts and sends what was queued,
waits, receives and decrypts. It behaves like a Poller, which serves where it is unavailable.
"""

from __future__ import annotations

import logging
from functools import cache, partial
from importlib import import_module
from typing import Any, Final

import zmq
import zmq.backend

from gradsum.proto import kernels
from gradsum.proto.ciphers import AEGIS, AES_GCM, TAG_BYTES, Sealer
from gradsum.proto.data import PRIORITY_OFFSET
from gradsum.proto.sealing import KeyState
from gradsum.proto.transport.poller import BATCH, LATEST, Mode, Poller, Received, cffi_lock
from gradsum.system.busy_time import record_delegated_time

BATCH_BYTES: Final = 4 << 20  # taken from one socket in a turn, for each thread that works on them
BATCH_RATE: Final = 16e9  # further bytes for each second that the last turn waited for the GIL
_COUNTER: Final = 1  # the flag of an eventfd; the others are those of Mode
_LIBCRYPTO: Final = ("libcrypto.so.3", "libcrypto.so.1.1")
_CODES: Final = {AES_GCM: 0, AEGIS: 1}  # as in cipher.h
_BUFFERS: Final = "const uint8_t *, size_t, const uint8_t *, const uint8_t *"  # head, nonce, key
_AEGIS_FUNCTIONS: Final = {
    "aegis128x2_encrypt": f"int(*)(uint8_t *, size_t, const uint8_t *, size_t, {_BUFFERS})",
    "aegis128x2_decrypt": f"int(*)(uint8_t *, const uint8_t *, size_t, size_t, {_BUFFERS})",
}

log = logging.getLogger("gradsum")


@cache
def bind_libraries(native: Any) -> tuple[bool, bool]:
    """Give the C extension the functions of libzmq and libcrypto, and return which it has found.

    It uses pyzmq's libzmq, and the libcrypto of Python's hashlib or else the system's.
    """
    backend = import_module(zmq.backend.Socket.__module__)
    try:
        crypto = getattr(import_module("_hashlib"), "__file__", None)
    except ImportError:
        crypto = None
    path = getattr(backend, "__file__", "")
    has_zmq = path.endswith(".so") and native.bind_zmq(path)
    return has_zmq, any(map(native.bind_aes, (crypto, *_LIBCRYPTO)))


@cache
def bind_aegis(native: Any) -> bool:
    """Give the C extension the functions of ``aeg``, and return whether it has the expected ones.

    The package exports no symbols, so their addresses come from its cffi module.
    """
    try:
        from aeg._loader import ffi, lib

        with cffi_lock:
            functions = [ffi.addressof(lib, name) for name in _AEGIS_FUNCTIONS]
            if list(map(ffi.typeof, functions)) != list(map(ffi.typeof, _AEGIS_FUNCTIONS.values())):
                return False
            addresses = [int(ffi.cast("uintptr_t", each)) for each in functions]
    except ImportError, AttributeError:
        return False
    native.bind_aegis(*addresses)
    return True


def create_poller(*wakers: int, defers: bool = False, threads: int = 0) -> Poller:
    """Return a NativePoller, or a Poller if the C extension is unavailable.

    Args:
        wakers: Eventfds with which other threads end a ``poll``.
        defers: Leave the work for payloads to the next ``poll``, which does it without the GIL.
        threads: The payload threads to start. They do that work, and take parts of this process's
            large additions and copies, until the poller is closed.
    """
    native = kernels.native
    if native is None or not bind_libraries(native)[0]:
        return Poller(*wakers)
    return NativePoller(native, wakers, defers, threads)


class _NativeSealer:
    """Encrypts in a pump, and accepts the bodies that it has already decrypted."""

    def __init__(self, pump: Any, code: int, message_type: Any) -> None:
        self.seal = partial(pump.seal, code)
        self._unseal = partial(pump.unseal, code)
        self._message_type = message_type

    def unseal(self, key: bytes, number: int, head: bytes, body: memoryview) -> memoryview | None:
        owner: Any = body.obj
        if type(owner) is self._message_type and owner.unsealed:
            is_authentic = owner.unsealed == number
        else:
            is_authentic = self._unseal(key, number, head, body)
        return body[:-TAG_BYTES] if is_authentic else None


class NativePoller(Poller):
    """Implements Poller with the C extension's Pump."""

    def __init__(self, native: Any, wakers: tuple[int, ...], defers: bool, threads: int) -> None:
        self._pump = pump = native.Pump(defers, PRIORITY_OFFSET)
        self.refused = pump.refused
        self.start_threads(threads)
        self._indices: dict[Any, int] = {}
        self._inboxes: dict[Any, list[Received]] = {}
        self._descriptors: dict[Any, dict[bytes, int]] = {}
        self.used = set()
        self.defer_writes = pump.defer_writes
        self._native, self._defers = native, defers
        self._seals_aes = defers and pump.has_aes()  # cryptography is faster, but needs the GIL
        for waker in wakers:
            self._indices[waker] = pump.watch(waker, waker, 0, -1, 0, _COUNTER, None, None)

    def start_threads(self, threads: int) -> None:
        self.threads = self._pump.start_threads(threads)
        if self.threads < threads:
            log.warning(
                "only %d of %d payload threads could start, which is slower on fast links; raise "
                "the limit on threads (ulimit -u, or a container's pids.max), or lower "
                "payload_threads",
                self.threads,
                threads,
            )

    def register(self, source: Any, *, monitor: Any = None, mode: Mode | None = None) -> None:
        if isinstance(source, int):
            self._indices[source] = self._pump.watch(source, source, 0, -1, 0, 0, None, None)
            return
        if mode is not None:
            self._inboxes[source] = []
            if mode is Mode.LOSSY or mode & (Mode.ROUTED | Mode.FRAMES):
                self._descriptors[source] = {}
        self._indices[source] = self._pump.watch(
            source,
            source.getsockopt(zmq.FD),
            source.underlying,
            *((-1, 0) if monitor is None else (monitor.getsockopt(zmq.FD), monitor.underlying)),
            0 if mode is None else mode.value,
            self._inboxes.get(source),
            self._descriptors.get(source),
        )

    def unregister(self, socket: Any) -> None:
        self._inboxes.pop(socket, None)
        self._descriptors.pop(socket, None)
        self.used.discard(socket)
        if (index := self._indices.pop(socket, None)) is not None:
            self._pump.unwatch(index)

    def __len__(self) -> int:
        return len(self._indices)

    def send(self, socket: Any, route: bytes, head: bytes, body: memoryview | None) -> bool:
        index = self._indices.get(socket)
        return index is not None and self._pump.send(index, route, head, body)

    def send_and_keep(self, socket: Any, route: bytes, head: bytes, body: Any) -> Any:
        return self._pump.send_and_keep(self._indices[socket], route, head, body)

    def has_failed(self, socket: Any) -> bool:
        return socket in self._indices and self._pump.has_failed(self._indices[socket])

    def receive(self, socket: Any) -> list[Received]:
        inbox = self._inboxes[socket]
        messages = inbox[:]
        inbox.clear()
        return messages

    def find_descriptor(self, socket: Any, route: bytes) -> int:
        return self._descriptors[socket][route]

    def _has_cipher(self, cipher: str) -> bool:
        return bind_aegis(self._native) if cipher == AEGIS else self._seals_aes

    def create_sealer(self, cipher: str) -> Sealer:
        if self._has_cipher(cipher):
            return _NativeSealer(self._pump, _CODES[cipher], self._native.Message)
        return super().create_sealer(cipher)

    def expect(self, socket: Any, state: KeyState, route: bytes = b"") -> None:
        cipher, key, last_message, budget = state
        if self._has_cipher(cipher) and socket in self._indices:
            index = self._indices[socket]
            self._pump.expect(index, _CODES[cipher], key, last_message, budget, route)

    def finish_writes(self) -> bool:
        return bool(self._pump.finish_writes())

    def poll(
        self, timeout: int, batch_end: float = 0.0, priority: int = 0, frames: int = BATCH
    ) -> set[Any]:
        pump = self._pump
        while self.used:
            if (index := self._indices.get(self.used.pop())) is not None:
                pump.touch(index)
        limit = BATCH_BYTES * (self.threads or 1) + int(BATCH_RATE * self.gil_wait)
        ready: set[Any] = pump.run(min(timeout, LATEST) / 1000, batch_end, priority, limit, frames)
        self.gil_wait = pump.waited
        if self.threads:
            record_delegated_time(pump.delegated)
        return ready

    def flush(self) -> None:
        if self._defers:
            self._pump.flush()

    def close(self) -> None:
        if self.threads:
            record_delegated_time(0.0)  # another thread may get this one's ID
        self._indices.clear()
        self._pump.close()
