"""Keeps imported modules out of garbage collections.

With torch loaded, a full collection takes several tenths of a second, and in a forked process it
copies the whole heap. Objects created after the block are collected as usual.
"""

import atexit
import contextlib
import gc
import sys

MANY_MODULES = 20


@contextlib.contextmanager
def frozen_heap():
    """Pause the collector inside the block, then exempt all existing objects from collection."""
    if gc.get_freeze_count():  # a fork, whose exit would be slow if its server's heap was unfrozen
        yield
        return
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
        atexit.register(gc.unfreeze)  # or Triton reports its frozen objects as leaks


@contextlib.contextmanager
def freezing_imports():
    """If the block imports many modules, exempt the objects that outlive it from collection.

    This also shortens the search for optimizers in each later ``gradsum.init()``.
    """
    before = len(sys.modules)
    yield
    if len(sys.modules) - before >= MANY_MODULES:
        gc.collect()
        gc.freeze()
