"""Blocking code on the virtual clock: only one thread runs at a time, so a seed decides all."""

import threading


class Killed(BaseException):
    """Unwinds the thread of a process that has died."""


class Thread(threading.Thread):
    """Runs ``program`` from one ``wait`` to the next, whenever the clock resumes it."""

    def __init__(self, clock, program):
        super().__init__(daemon=True)
        self.clock = clock
        self.ended = self.killed = False
        self._program = program
        self._bug = None
        self._turn, self._back = threading.Semaphore(0), threading.Semaphore(0)
        self.start()
        clock.after(0.0, self._resume)

    def run(self):
        self._turn.acquire()
        try:
            if not self.killed:
                self._program()
        except Killed:
            pass
        except BaseException as error:
            self._bug = error
        self.ended = True
        self._back.release()

    def _resume(self):
        if not self.ended:
            self._turn.release()
            assert self._back.acquire(timeout=60), "a thread blocks outside of the virtual clock"
            if self._bug is not None:
                raise self._bug

    def kill(self):
        self.killed = True
        self._resume()

    def wait(self, condition, seconds):
        """Let the clock run until the condition holds or the time is up, and return which."""
        deadline = self.clock.now + seconds

        def look():
            if self.ended or condition() or self.clock.now >= deadline:
                self._resume()
            else:
                self.clock.at(min(deadline, self.clock.now + 0.02), look)

        if not (self.killed or condition()):
            self.clock.after(0.0, look)
            self._back.release()
            self._turn.acquire()
        if self.killed:
            raise Killed
        return bool(condition())


class Event(threading.Event):
    def wait(self, timeout=None):
        limit = float("inf") if timeout is None else timeout
        return threading.current_thread().wait(self.is_set, limit)


def sleep(seconds):
    threading.current_thread().wait(lambda: False, seconds)
