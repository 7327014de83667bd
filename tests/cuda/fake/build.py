"""Builds the fake CUDA, on which this Python's CUDA build of torch runs without a GPU.

Source FOLDER/activate to use it. It reads these variables:

    FAKE_GPUS      the GPUs of a machine (2), at most 16
    FAKE_MACHINE   the number of this machine (0), below 16
    FAKE_DIR       a directory that all ranks share, for NCCL's sockets (/tmp)
    FAKE_DELAY_US  the delay before each task of a stream (200)
    MBIT           the rate of a link, for the time of collectives between machines (unlimited)

Like the real one, it loads each kernel at its first launch, unless CUDA_MODULE_LOADING is EAGER.
"""

import argparse
import fcntl
import hashlib
import importlib.metadata
import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

SOURCES = Path(__file__).resolve().parent
SITE = Path(sysconfig.get_path("platlib"))
COMPILER = shlex.split(os.environ.get("CXX") or "c++")
COMPILE_SECONDS = 900


def write(path: Path, text: str) -> None:
    """Replace a file atomically, since running jobs may read it."""
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_name(f"{path.name}.{os.getpid()}")
    partial.write_text(text)
    partial.replace(path)


def compile_library(target: Path, inputs: list[Path], flags: list[str]) -> None:
    """Build a shared library, unless its inputs, its flags and torch are unchanged."""
    sources = [str(path) for path in inputs if path.suffix == ".cpp"]
    command = [*COMPILER, "-std=c++20", "-shared", "-fPIC", *sources, *flags]
    facts = [command, importlib.metadata.version("torch"), *map(Path.read_text, inputs)]
    digest = hashlib.sha256(repr(facts).encode()).hexdigest()
    stamp = target.with_suffix(".sha256")
    if target.exists() and stamp.exists() and stamp.read_text() == digest:
        return
    target.parent.mkdir(exist_ok=True)
    partial = target.with_suffix(".partial")
    if subprocess.call([*command, "-o", partial], timeout=COMPILE_SECONDS):
        sys.exit(f"cannot compile {target.name} of the fake CUDA, which needs C++20")
    partial.replace(target)
    write(stamp, digest)


def compile_libraries(folder: Path) -> None:
    for name in ("fp16", "bf16", "fp8"):  # nccl.h includes them, and they need a full toolkit
        write(folder / f"include/cuda_{name}.h", "")
    includes = [folder / "include", SITE / "torch/include", *sorted(SITE.glob("nvidia/*/include"))]
    includes.append(SITE / "triton/backends/nvidia/include")  # has crt/, unlike NVIDIA's wheels
    flags = ["-fvisibility-inlines-hidden", *(f"-isystem{path}" for path in includes)]
    kernels = [SOURCES / "kernels.cpp", SOURCES / "runtime.h"]
    kernel_flags = [*flags, f"-L{SITE}/torch/lib", "-lc10", "-lc10_cuda", "-ltorch_cpu"]
    runtime = sorted({*SOURCES.glob("*.cpp"), *SOURCES.glob("*.h")} - {SOURCES / "kernels.cpp"})
    runtime_flags = [*flags, "-O1", "-pthread", "-Wl,-soname,libcuda.so.1"]
    with ThreadPoolExecutor() as pool:
        jobs = [
            pool.submit(compile_library, folder / "python/fake_kernels.so", kernels, kernel_flags),
            pool.submit(compile_library, folder / "lib/libcuda.so.1", runtime, runtime_flags),
        ]
    for job in jobs:
        job.result()
    if not (nvml := folder / "lib/libnvidia-ml.so.1").exists():
        nvml.symlink_to("libcuda.so.1")


def install(folder: Path) -> None:
    """Write the Python part, its entry point, and the script that activates the fake."""
    for name in ("fake_norms.py", "fake_cuda.py"):
        write(folder / "python" / name, (SOURCES / name).read_text())
    metadata = folder / "python/fake_cuda-0.dist-info"
    write(metadata / "METADATA", "Name: fake_cuda\nVersion: 0\n")
    write(metadata / "entry_points.txt", "[torch.backends]\nfake_cuda = fake_cuda:load\n")
    hook = 'import os, sys; sys.path += os.environ.get("FAKE_PYTHON", "").split()\n'
    write(SITE / "fake_cuda.pth", hook)
    variables = {
        "LD_PRELOAD": folder / "lib/libcuda.so.1",
        "LD_LIBRARY_PATH": folder / "lib",
        "FAKE_PYTHON": folder / "python",  # not PYTHONPATH, which tests replace
        "TORCH_DISABLE_NATIVE_JIT": 1,  # torch's own Triton kernels
    }
    lines = [f"export {name}={shlex.quote(str(value))}\n" for name, value in variables.items()]
    lines.append(f'export PATH={shlex.quote(sysconfig.get_path("scripts"))}:"$PATH"\n')
    write(folder / "activate", "".join(lines))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", nargs="?", type=Path, default=Path(sys.prefix, "fake-cuda"))
    folder = parser.parse_args().folder.resolve()
    if not shutil.which(COMPILER[0]):
        sys.exit(f"the fake CUDA needs a C++ compiler, but {COMPILER[0]} is missing: install g++")
    if not (SITE / "torch/lib/libtorch_cuda.so").exists():
        sys.exit(f"{sys.executable} has no CUDA build of torch: install one")
    if set(str(folder)) & set(" :"):
        sys.exit(f"LD_PRELOAD cannot name {folder}: choose a path without spaces or colons")
    folder.mkdir(parents=True, exist_ok=True)
    with open(folder / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        compile_libraries(folder)
        install(folder)


if __name__ == "__main__":
    main()
