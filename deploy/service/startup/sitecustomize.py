"""Runs in every Python process below a worker, which may be of an environment without gradsum."""

import os
import sys


def _start() -> None:
    try:
        import _gradsum_autoload
    except ImportError:
        pass
    else:
        _gradsum_autoload.start()

    # Run the sitecustomize module that this one hides.
    sys.path[:] = [entry for entry in sys.path if entry != os.path.dirname(__file__)]
    this = sys.modules.pop("sitecustomize")
    try:
        import sitecustomize  # type: ignore[import-not-found, unused-ignore]  # noqa: F401
    except ModuleNotFoundError as error:
        if error.name != "sitecustomize":
            raise
    finally:
        sys.modules.setdefault("sitecustomize", this)
        if "_GRADSUM_PRELOAD" in os.environ:  # preload.VARIABLE
            from gradsum.deploy.service import preload

            preload.start()


if __name__ == "sitecustomize":
    _start()
