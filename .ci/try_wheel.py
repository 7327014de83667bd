"""Builds the sdist, a wheel from that sdist, installs it beside nothing else of ours and uses it.

The throw-away venv sees the dependencies of the venv that runs this (a .pth line), so nothing is
downloaded; packages of that venv that are installed as editable stay invisible to it.
A second wheel is built without a compiler, and must sum with numpy.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import venv
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
LIMIT = 1200.0  # seconds for a command; the build shares a busy machine with mypy and pytest
FILES = (
    "py.typed",
    "examples/digits.npz",
    "scheduler/coordinator/status/page.html",
    "deploy/files/skypilot/task.yaml",
    "deploy/files/slurm/gradsum.sbatch",
    "deploy/files/grafana/dashboard.json",
)
JOB = """
import torch, gradsum
gradsum.init()
total = gradsum.push_pull(torch.arange(5.0), average=False, name="t")
assert total.tolist() == [0.0, 1.0, 2.0, 3.0, 4.0], total
print("sum of", gradsum.size(), "worker is right")
gradsum.shutdown()
"""
BACKEND = """
import sys, torch, torch.distributed as dist
assert "gradsum" not in sys.modules
assert sys.modules["_gradsum_autoload"].__file__.startswith(sys.prefix)
dist.init_process_group("gradsum")
total = torch.arange(3.0)
dist.all_reduce(total)
assert total.tolist() == [0.0, 1.0, 2.0], total
print("torch finds the backend", dist.get_backend())
dist.destroy_process_group()
"""
KERNELS = """
from gradsum.proto import kernels
from gradsum.server.reduce.adder import Adder
total = Adder().start("bfloat16", bytes.fromhex("803f"), True)  # the mean of 1 and 3
total.add(bytes.fromhex("4040"))
assert bytes(total.finish(2, True).payload) == bytes.fromhex("0040")
print(kernels.unavailable or kernels.native.INSTRUCTIONS)
"""


def run(*command: str | Path, cwd: Path) -> str:
    """The output of a command; ends this program with that output when the command fails."""
    env = {k: v for k, v in os.environ.items() if not k.startswith(("PYTHON", "GRADSUM_"))}
    done = subprocess.run(
        [str(part) for part in command],
        cwd=cwd,
        env=env,
        text=True,
        timeout=LIMIT,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        check=False,
    )
    if done.returncode:
        raise SystemExit(f"{' '.join(map(str, command))}: exit {done.returncode}\n{done.stdout}")
    return done.stdout


def install(wheel: Path) -> Path:
    """Install a wheel into a venv beside it; returns the venv's bin folder."""
    folder = wheel.parent
    place = folder / "venv"
    venv.create(place, with_pip=False, symlinks=True)
    pip = (sys.executable, "-m", "pip", "--python", place, "--disable-pip-version-check")
    run(*pip, "install", "--quiet", "--no-deps", "--no-index", wheel, cwd=folder)
    (site,) = place.glob("lib/python*/site-packages")
    (site / "dependencies.pth").write_text(sysconfig.get_path("purelib") + "\n")
    source = ROOT / "src/gradsum"
    walk = os.walk(source, followlinks=True)
    inits = [Path(top, "__init__.py") for top, _, names in walk if "__init__.py" in names]
    wanted = [*FILES, *(str(init.relative_to(source)) for init in inits)]
    missing = [name for name in wanted if not (site / "gradsum" / name).is_file()]
    if missing:
        raise SystemExit(f"the wheel lacks {missing}")
    return place / "bin"


def check_kernels(bin_: Path, *, built: bool) -> None:
    """Check that an installation sums, and that it has the C extension exactly if expected."""
    said = run(bin_ / "python", "-c", KERNELS, cwd=bin_.parent).strip()
    if ("not built" in said) == built:
        raise SystemExit(f"kernels of a wheel built with{'' if built else 'out'} compiler: {said}")
    print("wheel: kernels:", said)


def build_without_compiler(folder: Path) -> Path:
    """Build a wheel from the sdist in ``folder``, with a compiler that does not exist."""
    (sdist,) = folder.glob("gradsum-*.tar.gz")
    pip = ("env", f"CC={folder / 'missing'}", sys.executable, "-m", "pip", "wheel", "-w", "plain")
    options = ("--no-deps", "--no-index", "--no-build-isolation", "--no-cache-dir")
    run(*pip, *options, sdist, cwd=folder)
    return next(folder.glob("plain/gradsum-*.whl"))


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="gradsum-wheel-") as name:
        folder = Path(name)
        run(sys.executable, "-m", "build", "--no-isolation", "--outdir", folder, ROOT, cwd=folder)
        bin_ = install(next(folder.glob("gradsum-*.whl")))
        compiler = (os.environ.get("CC") or sysconfig.get_config_var("CC")).split()[0]
        headers = Path(sysconfig.get_path("include"), "Python.h").exists()
        check_kernels(bin_, built=headers and shutil.which(compiler) is not None)
        check_kernels(install(build_without_compiler(folder)), built=False)
        where = run(bin_ / "python", "-c", "import gradsum; print(gradsum.__file__)", cwd=folder)
        if not where.startswith(str(folder.resolve())):
            raise SystemExit(f"imported {where.strip()}, not the wheel")
        run(bin_ / "gradsum", "--help", cwd=folder)
        run(bin_ / "gradsum", "files", "kubernetes", cwd=folder)
        digits = ("-m", "gradsum.examples.digits", "--epochs", "6", "--json")
        print("wheel:", run(bin_ / "python", *digits, cwd=folder).splitlines()[-1])
        launch = ("launch", "--standalone", "--nproc-per-node", "1", "--", "python", "job.py")
        for script in (JOB, BACKEND):
            (folder / "job.py").write_text(script)
            print("wheel:", run(bin_ / "gradsum", *launch, cwd=folder).strip())


if __name__ == "__main__":
    main()
