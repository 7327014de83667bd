# Buffers are contiguous and may be unaligned. Types are codes from kernels.TYPES.
# Lengths that do not match, unsupported types and partial overlaps raise ValueError.
# While a Pump has payload threads, the idle ones take parts of each large addition or write.

from collections.abc import Callable
from typing import Any

INSTRUCTIONS: str

def add(out: Any, out_type: int, a: Any, a_type: int, b: Any, b_type: int, divisor: int, /) -> bool:
    """Compute ``(a + b) / divisor`` in float32 and round it to nearest even into ``out``.

    ``out`` and ``a`` are float32 or of ``b_type``, and ``out`` may be an operand. Only a 16-bit
    result can have a divisor other than 1, which is then at least the number of summands.

    Returns False, with both operands unchanged, if the sum might overflow or add two NaNs, or if
    the divisor is too large. The caller then uses numpy.
    """

def divide(out: Any, offset: int, source: Any, source_type: int, divisor: int, /) -> None:
    """Write ``source / divisor`` as float32 to ``out``, from byte ``offset`` on."""

def copy(out: Any, offset: int, source: Any, /) -> None:
    """Copy ``source`` to ``out``, from byte ``offset`` on."""

def tune(is_tuned: bool, /) -> bool:
    """Choose the loops for this processor, as on import, or the general ones.

    Returns whether they differ from the general ones. Tests call it, while no kernel runs.
    """

def locate(buffer: Any, /) -> tuple[int, int]:
    """Return the address of a buffer and its length in bytes."""

# The payload threads take a piece of a batch each, so no piece may write what another uses.

def encode_differences(batch: tuple[tuple[Any, Any, Any], ...], width: int, /) -> tuple[bytes, ...]:
    """Return the difference of each ``(new, base, copy)``, and write ``new`` to the other two.

    They are disjoint, and ``copy`` may be None.
    """

def apply_differences(batch: tuple[tuple[Any, Any, Any], ...], width: int, /) -> tuple[int, ...]:
    """Apply the body of each ``(body, base, copy)`` to its base, and copy that if there is a copy.

    Returns 1 for a valid body, and 0 for one that has changed nothing since it is invalid.
    Bodies must not change during the call.
    """

def add_pieces(
    batch: tuple[tuple[Any, tuple[Any, ...]], ...], type: int, divisor: int, /
) -> tuple[int, ...]:
    """Add the parts of each ``(out, parts)`` in order in float32, divide, and round into ``out``.

    ``out`` may be a part. Returns the bytes of each before the range that ``add`` would decline.
    From there on ``out`` is unchanged.
    """

class Condenser:
    """A payload that is condensed when it is first read, or by the pump that sends it.

    ``width`` is the size of its numbers, or 0 to leave out only rows of zeros. ``divisor`` may have
    scaled them. As a buffer it is the condensed form, or the payload if that form would exceed
    ``most`` bytes. After ``Pump.seal`` or ``Pump.send`` has taken it unread, reading raises
    BufferError, unless it ``is_shared``. Then any number of messages can have it as their body.
    """

    size: int
    """The bytes to send, or 0 until they are known."""
    nbytes: int
    """The bytes of the payload."""

    def __init__(
        self, payload: Any, width: int, divisor: int, most: int, is_shared: bool = ..., /
    ) -> None: ...

class Condensed:
    """A received payload of ``nbytes``, whose condensed form ``body`` must not change.

    ``add``, as ``b``, ``add_pieces``, ``divide`` and ``copy`` expand it straight into their result.
    As a buffer it is the writable payload, which is expanded on first use.
    An invalid body raises ValueError.
    """

    nbytes: int

    def __init__(self, body: Any, nbytes: int, /) -> None: ...

def retry_sends(descriptor: int, /) -> bool:
    """Retry a TCP connection's unsent bytes until it is closed. Return False on failure."""

def note_send() -> None:
    """Wake the thread of ``retry_sends`` for a message that no Pump sends."""

def bind_zmq(path: str | None, /) -> bool:
    """Look up libzmq's functions in a library or its dependencies, and return whether all exist."""

def bind_aes(path: str | None, /) -> bool:
    """Look up libcrypto's functions, like ``bind_zmq``. Only later pumps use them."""

def bind_aegis(encrypt: int, decrypt: int, /) -> None:
    """Set the addresses of libaegis's ``aegis128x2_encrypt`` and ``aegis128x2_decrypt``."""

class Message:
    """The memory of a received or kept body; the ``obj`` of its memoryview."""

    unsealed: int
    """The message number with which ``run`` has decrypted it; -1 if that failed, 0 if not tried."""

class Pump:
    """Sends, waits and receives for one thread.

    With ``defers``, ``send``, ``seal`` and ``defer_writes`` only queue their work, and ``run`` or
    ``flush`` does it in order. Small writes and bodies are processed at once in any case.
    ``priority_offset`` is the position of the priority, an int64, in the head of a frame.

    After ``start_threads``, the process has at least that many threads until ``close``. They do
    the queued work and decrypt arrivals, with the same results, and only during a call.
    """

    waited: float
    """Seconds that the last ``run`` waited for the GIL."""
    delegated: float
    """Seconds for which the caller of ``run`` has waited for payload threads, in total."""
    threads: int
    """The payload threads. They are fewer than requested if the system has refused some."""
    refused: list[tuple[Any, bytes]]
    """Receives the key and the route of each queued message that a ROUTER has not sent."""

    def __init__(self, defers: bool, priority_offset: int, /) -> None: ...
    def start_threads(self, count: int, /) -> int:
        """Start payload threads, unless this pump has some, and return ``threads``."""
    def watch(
        self,
        key: Any,
        fd: int,
        socket: int,
        monitor_fd: int,
        monitor: int,
        flags: int,
        inbox: list[Any] | None,
        descriptors: dict[bytes, int] | None,
        /,
    ) -> int:
        """Add a source and return its index. ``run`` reports it as ``key``.

        Sockets are given by address; 0 means a plain descriptor, or no monitor. They must stay open
        until ``unwatch``. Messages are appended to ``inbox`` if it is given and empty.
        """

    def unwatch(self, index: int, /) -> None:
        """Do the queued work, and remove a source."""

    def touch(self, index: int, /) -> None:
        """Make the next ``run`` ask a socket that was used without this pump."""

    def send(self, index: int, route: bytes, head: bytes, body: Any, /) -> bool:
        """Send a message, and return False if that is known to fail."""

    def send_and_keep(self, index: int, route: bytes, head: bytes, body: Any, /) -> Message:
        """Send like ``send``, and return a buffer that shares the body's memory with libzmq.

        It is empty until the queued work is done. Then it has the condensed and sealed bytes, even
        if the connection has failed.
        """

    def has_failed(self, index: int, /) -> bool:
        """Return whether a connection that must keep its order has refused a message."""

    def defer_writes[T](self, function: Callable[..., T], /, *args: Any) -> T:
        """Call a function, and queue its calls of ``copy`` and ``divide`` if this pump defers."""

    def finish_writes(self) -> bool:
        """Do the queued work with the GIL if it writes little. Return whether no write remains."""

    def has_aes(self) -> bool:
        """Return whether ``cipher`` may be 0, for AES-GCM. 1, for AEGIS, needs ``bind_aegis``."""

    def seal(self, cipher: int, key: bytes, number: int, head: bytes, body: Any, /) -> memoryview:
        """Return the memory of a body's ciphertext and tag, which is filled before it is sent.

        An unread Condenser is returned itself, and ``send`` encrypts it.
        """

    def unseal(self, cipher: int, key: bytes, number: int, head: bytes, body: Any, /) -> bool:
        """Decrypt a body in place, and return whether it is authentic."""

    def expect(
        self, index: int, cipher: int, key: bytes, number: int, budget: int, route: bytes = ..., /
    ) -> None:
        """Make ``run`` decrypt the next batch of a connection, whose last message had ``number``.

        It stops after ``budget`` messages.
        """

    def run(
        self, timeout: float, batch_end: float, priority: int, limit: int, frames: int = ..., /
    ) -> set[Any]:
        """Do the queued work, wait up to ``timeout`` seconds, and return the ready sources' keys.

        After a data frame it waits for more until ``batch_end``, in monotonic seconds, unless
        ``frames`` have arrived, a frame's priority is below ``priority``, or a source has delivered
        ``limit`` bytes.
        """

    def flush(self) -> None:
        """Do the queued work."""

    def close(self) -> None:
        """Drop the queued work and the sources, and release the buffers that libzmq has sent."""
