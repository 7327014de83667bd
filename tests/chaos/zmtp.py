"""Message borders in a ZeroMQ byte stream (ZMTP 3, any mechanism), one direction. No I/O.

A stream is a greeting of 64 bytes, then frames: a byte of flags, the length in one or eight bytes,
the body. Frames with MORE belong together; a message is never split. Commands (PING, PONG, and the
handshake with a data port's ticket) are given out at once, even between the frames of a message, so
connections stay alive whatever becomes of messages.
"""

from __future__ import annotations

from typing import Final, NamedTuple

GREETING: Final = 64
MORE: Final = 1
LONG: Final = 2
COMMAND: Final = 4
ROOM: Final = 1 << 20
FIRST_ROOM: Final = 1 << 14  # clearing a large buffer for each connection would delay its handshake


class Message(NamedTuple):
    """Bytes as they came; ``bodies``: where the frames' contents are in them. Without any it is a
    part of the greeting, or a command."""

    raw: bytes
    bodies: tuple[slice, ...]


class Splitter:
    """Bytes are written into ``room()``, ``take(n)`` gives what is whole by then."""

    __slots__ = ("_at", "_buffer", "_filled", "_frames", "_greeting", "_total")

    def __init__(self) -> None:
        self._buffer = bytearray(FIRST_ROOM)
        self._filled = 0  # bytes that have come
        self._at = 0  # where the next frame begins; before it are frames of an unfinished message
        self._frames: list[tuple[int, int, int]] = []  # begin, body, end
        self._greeting = GREETING
        self._total = 0

    def room(self) -> memoryview:
        """Where the next bytes go."""
        if self._total >= FIRST_ROOM and len(self._buffer) - self._filled < ROOM // 4:
            larger = bytearray(2 * max(len(self._buffer), ROOM))
            larger[: self._filled] = memoryview(self._buffer)[: self._filled]
            self._buffer = larger
        return memoryview(self._buffer)[self._filled :]

    def take(self, count: int) -> list[Message]:
        """``count`` bytes have been written: what is whole now."""
        self._filled += count
        self._total += count
        found = []
        with memoryview(self._buffer) as view:
            if self._greeting and self._filled:
                part = min(self._greeting, self._filled)
                found.append(Message(bytes(view[:part]), ()))
                self._greeting -= part
                self._at = part
            done = 0 if self._frames else self._at
            while (frame := self._frame()) is not None:
                begin, _, end = frame
                self._at = end
                if view[begin] & COMMAND:
                    found.append(Message(bytes(view[begin:end]), ()))
                else:
                    self._frames.append(frame)
                    if not view[begin] & MORE:
                        found.append(self._message(view))
                if not self._frames:
                    done = end
            self._drop(view, done)
        return found

    def _frame(self) -> tuple[int, int, int] | None:
        """The next frame, if all of it is there."""
        at, buffer = self._at, self._buffer
        if self._filled < at + 2:
            return None
        if buffer[at] & LONG:
            body = at + 9
            end = body + int.from_bytes(buffer[at + 1 : body], "big")
        else:
            body = at + 2
            end = body + buffer[at + 1]
        return None if self._filled < max(body, end) else (at, body, end)

    def _message(self, view: memoryview) -> Message:
        frames, self._frames = self._frames, []
        bodies, at = [], 0
        for begin, body, end in frames:
            bodies.append(slice(at + body - begin, at + end - begin))
            at += end - begin
        raw = b"".join(view[begin:end] for begin, _, end in frames)
        return Message(raw, tuple(bodies))

    def _drop(self, view: memoryview, done: int) -> None:
        """Bytes that were given out make room; the rest moves to the front."""
        if not done:
            return
        rest = self._filled - done
        view[:rest] = view[done : self._filled]
        self._filled, self._at = rest, self._at - done
        self._frames = [(a - done, b - done, c - done) for a, b, c in self._frames]
