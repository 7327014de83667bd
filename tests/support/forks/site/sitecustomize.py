"""Runs at the start of every Python process below a test, and hands its command to a fork."""

import os
import sys

import fork_client

fork_client.stand_in()

# This process runs its command itself, after the sitecustomize module that this one hides.
del sys.modules["fork_client"]
sys.path[:] = [entry for entry in sys.path if entry != os.path.dirname(__file__)]
this = sys.modules.pop("sitecustomize")
try:
    import sitecustomize  # noqa: F401
except ModuleNotFoundError as error:
    if error.name != "sitecustomize":
        raise
finally:
    sys.modules.setdefault("sitecustomize", this)
