"""Lets a fork exit without taking its server's libraries apart, which takes half a second.

The interpreter still shuts down as usual, and finalizes the script, gradsum and the process groups.
"""

import atexit
import ctypes
import gc
import sys
import weakref

FULL_EXIT = "TEST_FULL_EXIT"
"""With this variable, a fork exits like a new process."""

FINALIZED = ("gradsum", "_gradsum", "torch.distributed.distributed_c10d", "__", "sitecustomize")


def shorten_exit():
    """Exempt the libraries that are loaded now from the exit of this process."""
    kept = {
        name: module
        for name, module in sys.modules.items()
        if name.partition(".")[0] not in sys.stdlib_module_names and not name.startswith(FINALIZED)
    }
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(kept))

    # Among these, torch would remove its operators one by one.
    for finalizer in list(weakref.finalize._registry):
        finalizer.atexit = False

    def hide_modules(phase, info):
        if phase == "stop" and sys.is_finalizing():  # no other thread can import them any more
            for name in kept:
                sys.modules.pop(name, None)

    # The interpreter collects garbage once before it clears the modules in sys.modules.
    atexit.register(gc.callbacks.append, hide_modules)

    # C's exit handlers run in reverse order, so these two precede the libraries' destructors.
    libc = ctypes.CDLL(None)
    libc.on_exit(libc._exit, None)
    libc["__cxa_atexit"](libc.fflush, None, None)
