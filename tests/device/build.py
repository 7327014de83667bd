"""Builds the simulated device with the system's C++ compiler, without importing torch."""

import hashlib
import importlib.metadata
import importlib.util
import os
import subprocess
from pathlib import Path

TORCH = Path(importlib.util.find_spec("torch").origin).parent
TESTED_TORCH = "2.13"
"""The library uses internal interfaces, which change between releases."""

_SOURCE = Path(__file__).with_name("simulator") / "device.cpp"


def build_library():
    """Return the path of the shared library, compiling it if the source or torch has changed."""
    version = importlib.metadata.version("torch")
    if not version.startswith(f"{TESTED_TORCH}.") or any(TORCH.glob("lib/libtorch_cuda.*")):
        raise RuntimeError(f"the simulated device needs a CPU build of torch {TESTED_TORCH}")
    digest = hashlib.sha256(_SOURCE.read_bytes() + f"{version} {TORCH}".encode()).hexdigest()
    binary = Path(__file__).parents[2] / "build" / f"device-{digest[:12]}.so"
    if not binary.exists():
        binary.parent.mkdir(exist_ok=True)
        partial = f"{binary}.{os.getpid()}"
        flags = ["-std=c++20", "-O1", "-shared", "-fPIC", "-w", f"-I{TORCH}/include"]
        flags.append("-fvisibility-inlines-hidden")  # or torch would call this library's copies
        libraries = [f"-L{TORCH}/lib", f"-Wl,-rpath,{TORCH}/lib", "-lc10", "-ltorch_cpu"]
        command = [os.environ.get("CXX", "c++"), *flags, _SOURCE, *libraries, "-o", partial]
        subprocess.run(command, check=True, timeout=900)
        os.replace(partial, binary)
    return binary


if __name__ == "__main__":
    build_library()
