"""Wakes a process that waits for a file, so that it need not poll."""

import os
import select


class Doorbell:
    """A named pipe. Any process may ring; a ring is kept until the one listener waits."""

    def __init__(self, path):
        if not path.exists():
            os.mkfifo(path)
        self._pipe = os.open(path, os.O_RDWR | os.O_NONBLOCK)

    def ring(self):
        os.write(self._pipe, b".")

    def wait(self, timeout):
        poll = select.poll()
        poll.register(self._pipe, select.POLLIN)
        if poll.poll(1000 * timeout):
            os.read(self._pipe, 4096)

    def __del__(self):
        os.close(self._pipe)
