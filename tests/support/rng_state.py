"""Lets ranks that are threads of one process call ``torch.get_rng_state``.

torch holds the generator's mutex while it allocates the result. In Python 3.11 that can start a
garbage collection, which releases the GIL to free a tensor. Another thread then waits for the mutex
while it holds the GIL, and the process hangs where no timeout can interrupt it.
"""

import gc
import threading

_lock = threading.Lock()

SEEDING = threading.RLock()
"""Held while a rank seeds or restores torch's generator, which all threads share."""


def read_rng_state(generator):
    """Return the state of a generator, with garbage collection paused."""
    with _lock:
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            return generator.get_state()
        finally:
            if was_enabled:
                gc.enable()
