"""Builds the simulated device with the system's C++ compiler, without importing torch."""

import hashlib
import importlib.metadata
import importlib.util
import os
import subprocess
from pathlib import Path

TORCH = Path(importlib.util.find_spec("torch").origin).parent
TESTED_TORCH = "2.16"
"""The library uses internal interfaces, which change between releases."""

_SOURCES = Path(__file__).with_name("simulator")
_CUDA_LIBRARY = TORCH / "lib" / "libtorch_cuda.so"
_OPTIONS = [
    *("-std=c++20", "-O1", "-shared", "-fPIC", "-w", f"-I{TORCH}/include"),
    "-fvisibility-inlines-hidden",  # or torch would call this library's copies
    *(f"-L{TORCH}/lib", f"-Wl,-rpath,{TORCH}/lib", "-lc10", "-ltorch_cpu"),
]
# libc10_cuda registers a device guard and an allocator, so it must load before they are replaced.
_STAND_IN_OPTIONS = [f"-Wl,-soname,{_CUDA_LIBRARY.name}", "-Wl,--no-as-needed", "-lc10_cuda"]


def build_libraries():
    """Return the paths of the shared libraries, in the order in which to load them."""
    if not importlib.metadata.version("torch").startswith(f"{TESTED_TORCH}."):
        raise RuntimeError(f"the simulated device needs torch {TESTED_TORCH}")
    if not _CUDA_LIBRARY.exists():
        return [_build("device")]
    return [_build("no_cuda", _STAND_IN_OPTIONS, _add_missing_symbols), _build("device")]


def _build(name, options=(), complete=str):
    """Return the path of a library, compiling it if its source or torch has changed."""
    source = (_SOURCES / f"{name}.cpp").read_text()
    key = f"{source} {importlib.metadata.version('torch')} {TORCH}"
    digest = hashlib.sha256(key.encode()).hexdigest()
    binary = Path(__file__).parents[2] / "build" / f"{name}-{digest[:12]}.so"
    if not binary.exists():
        binary.parent.mkdir(exist_ok=True)
        partial = f"{binary}.{os.getpid()}"
        compiler = os.environ.get("CXX", "c++")
        command = [compiler, "-x", "c++", "-", *_OPTIONS, *options, "-o", partial]
        subprocess.run(command, input=complete(source), text=True, check=True, timeout=900)
        os.replace(partial, binary)
    return binary


def _add_missing_symbols(source):
    """Define each other symbol that torch's Python module takes from its CUDA libraries."""
    wanted = _list_symbols(TORCH / "lib" / "libtorch_python.so", "--undefined-only")
    offered = set()
    for library in (_CUDA_LIBRARY, *TORCH.glob("lib/libtorch_nvshmem.so")):
        offered |= _list_symbols(library, "--defined-only")
    lines = [source]
    for symbol in sorted(wanted & offered):
        if symbol.startswith("_ZTI"):  # the type information of a class
            lines.append(f'TYPE({symbol}, "{symbol.removeprefix("_ZTI")}")')
        elif symbol not in source:
            lines.append(f"MISSING({symbol})")
    return "\n".join(lines)


def _list_symbols(library, kind):
    listing = subprocess.check_output(["nm", "--dynamic", kind, library], text=True, timeout=300)
    return {line.split()[-1] for line in listing.splitlines()}


if __name__ == "__main__":
    build_libraries()
